"""A checkpoint saves what other code has written into the worker's directory."""

import fcntl
import mmap
import os
import random
import shutil
import socket
import sqlite3
import subprocess
import sys
import unittest
from collections.abc import Callable
from contextlib import closing, suppress
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

import dos_cluster as dos
from harness.waits import wait_until
from servers import WithServers

BLOCK = 16 << 10
Content = dict[str, tuple[int, bytes | None]]


def content(top: Path) -> Content:
    """The mode and a hash of each path, without the library's own."""
    found: Content = {}
    for path in top.rglob("*"):
        name = str(path.relative_to(top))
        if not name.startswith((".dos-", "w.journal")):
            found[name] = (
                path.stat().st_mode,
                None if path.is_dir() else sha256(path.read_bytes()).digest(),
            )
    return found


def change_at_random(worker: dos.Worker, dice: random.Random) -> None:
    """One change, to so few paths that files and directories often take each other's names."""

    def some_path() -> str:
        return "/".join(dice.choices("abc", k=dice.randint(1, 3)))

    def some_size() -> int:
        return max(0, dice.randint(0, 3) * BLOCK + dice.choice([-1, 0, 1, 5000]))

    name, at, size = some_path(), some_size(), some_size()
    path = worker.directory / name
    data = dice.randbytes(size) if dice.random() < 0.7 else bytes(size)
    match dice.randrange(13):
        case 0 | 1:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
        case 2:
            before = path.stat()
            with path.open("r+b") as file:
                file.seek(at)
                file.write(data)
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        case 3:
            with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
                mapped[dice.randrange(len(mapped))] ^= 1
        case 4:
            os.truncate(path, 0 if dice.random() < 0.5 else at)
            os.truncate(path, size)
        case 5:
            path.replace(worker.directory / some_path())
        case 6:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        case 7:
            path.mkdir(parents=True)
        case 8:
            path.chmod(dice.choice([0o700, 0o750, 0o755]))
        case 9:
            worker.write(name, data)
        case 10:
            worker.write_at(f"./{name}", at, data)
        case 11:
            worker.truncate(name, size)
        case 12:
            worker.remove(name)


class Directory(WithServers):
    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(os.umask, os.umask(0o022))

    def saved(self) -> Content:
        with TemporaryDirectory() as copy:
            self.job.copy("w", copy)
            return content(Path(copy))

    def sent_by_checkpoint(self, worker: dos.Worker) -> int:
        before = self.servers.journals(f"{self.name}/w")["w.journal"]
        worker.checkpoint()
        return self.servers.journals(f"{self.name}/w")["w.journal"] - before

    def test_each_resume_equals_a_plain_copy(self) -> None:
        dice = random.Random(int(os.environ.get("DOS_TEST_SEED", "1")))
        expected: Content = {}
        for turn in range(25):
            with self.resume() as worker:
                self.assertEqual(content(worker.directory), expected, turn)
                for _ in range(dice.randint(1, 5)):
                    expected = content(worker.directory)
                    worker.checkpoint()
                    for _ in range(dice.randint(0, 20)):
                        with suppress(OSError, ValueError):
                            change_at_random(worker, dice)

            # The command line replays the whole journal instead, and restores only the files.
            if turn % 5 == 4:
                self.servers.dos(
                    f"restore {self.name}/w --at line --to {self.top}/{turn}"
                )
                files = [
                    {name: data for name, (_, data) in it.items() if data is not None}
                    for it in (content(self.top / str(turn)), expected)
                ]
                self.assertEqual(files[0], files[1], turn)

    def test_one_row_of_a_large_database_sends_little(self) -> None:
        rows = int(os.environ.get("DOS_TEST_DATABASE_MIB", "20")) * 256
        with self.resume() as worker, closing(sqlite3.connect(self.top / "w/db")) as db:
            db.execute("CREATE TABLE t(data)")
            db.executemany("INSERT INTO t VALUES (randomblob(4000))", [()] * rows)
            db.commit()
            self.assertGreater(self.sent_by_checkpoint(worker), rows * 4000)
            self.assertEqual(self.sent_by_checkpoint(worker), 0)

        with self.resume() as worker, closing(sqlite3.connect(self.top / "w/db")) as db:
            db.execute("UPDATE t SET data = 'new' WHERE rowid = 1000")
            db.commit()
            self.assertLess(self.sent_by_checkpoint(worker), 4 * BLOCK)
            self.assertEqual(self.saved(), content(worker.directory))

    def test_the_workers_own_writes_and_holes_are_not_sent_by_the_scan(self) -> None:
        worker = self.resume()
        for size in (5 * BLOCK + 7, 2 * BLOCK + 9):
            worker.write("state", os.urandom(size))
        with (worker.directory / "sparse").open("wb") as file:
            file.seek(1 << 40)
            file.write(b"end")
        worker.checkpoint()
        self.assertLess(
            self.servers.journals(f"{self.name}/w")["w.journal"], 7 * BLOCK + 1000
        )

    def test_a_mapping_that_outlives_checkpoints_is_saved(self) -> None:
        for place in (self.top, "/dev/shm"):
            with (
                TemporaryDirectory(dir=place) as top,
                self.job.resume("w", Path(top, "w")) as worker,
            ):
                worker.write("array", bytes(3 * BLOCK))
                with Path(top, "w/array").open("r+b") as file:
                    mapped = mmap.mmap(file.fileno(), 0)

                # Only the first write to a page changes a timestamp. A copy takes many clock ticks.
                for value in (1, 2, 3, 4):
                    mapped[BLOCK] = value
                    if value == 4:
                        mapped.close()
                    worker.checkpoint()
                    self.assertEqual(
                        self.saved(), content(worker.directory), (place, value)
                    )

    def test_a_file_that_keeps_changing_is_refused_until_it_stops(self) -> None:
        worker, path = self.resume(), self.top / "w/busy"
        path.write_bytes(bytes(16 << 20))
        writer = f"""import itertools, mmap
file = open({str(path)!r}, "r+b"); mapped = mmap.mmap(file.fileno(), 0); print(flush=True)
for n in itertools.count(): mapped[:8] = mapped[-8:] = n.to_bytes(8, "big")"""
        busy = self.servers.start(sys.executable, "-c", writer)
        assert busy.stdout
        busy.stdout.readline()

        def is_refused() -> bool:
            try:
                worker.checkpoint()
            except dos.FileChanged as error:
                self.assertRegex(str(error), "busy.*changed while it was being saved")
                return True
            return False

        # On a busy machine, the writer may get no turn during a checkpoint.
        wait_until("a checkpoint is refused", is_refused)
        before = worker.last_checkpoint.number
        busy.kill()
        busy.wait()
        self.assertEqual(worker.checkpoint().number, before + 1)
        self.assertEqual(self.saved(), content(worker.directory))

    def test_a_checkpoint_releases_no_lock_of_a_library(self) -> None:
        worker, path = self.resume(), self.top / "w/locked"
        with path.open("wb") as file:
            fcntl.lockf(file, fcntl.LOCK_EX)
            worker.checkpoint()
            worker.read("locked")
            rival = f"import fcntl; fcntl.lockf(open({str(path)!r}, 'ab'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
            tried = subprocess.run(
                [sys.executable, "-c", rival], capture_output=True, check=False
            )
            self.assertIn(b"BlockingIOError", tried.stderr)

    def test_what_cannot_be_saved_is_refused_by_name(self) -> None:
        worker = self.resume(exclude=["*.sock"])
        worker.open_journal("out")
        top = worker.directory
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(self.servers.top / "socket"))
            (self.servers.top / "socket").replace(top / "excluded.sock")

        cases: list[tuple[str, Callable[[Path], None], str]] = [
            ("latest", lambda it: it.symlink_to("elsewhere"), "symbolic link"),
            ("pipe", os.mkfifo, "named pipe"),
            ("out", Path.touch, "a journal"),
            (".dos-attributes", Path.touch, "reserves"),
        ]
        for name, make, why in cases:
            make(top / name)
            self.assertRaisesRegex(dos.Error, f"w/{name}.*{why}", worker.checkpoint)
            (top / name).unlink()
        self.assertEqual(worker.checkpoint().number, 1)

    def test_excluded_paths_are_left_out_and_the_scan_can_be_off(self) -> None:
        names = ["a.tmp", "d/b.tmp", "cache/c", "d/cache/kept", "d/logs/e", "kept"]
        with self.resume() as worker:
            worker.write("old.tmp", b"saved before it was excluded")
            worker.checkpoint()

        with self.resume(exclude=["*.tmp", "/cache/", "d/l*s", "kept/"]) as worker:
            for name in names:
                (worker.directory / name).parent.mkdir(parents=True, exist_ok=True)
                (worker.directory / name).touch()
            worker.checkpoint()
        self.assertEqual(set(self.saved()), {"d", "d/cache", "d/cache/kept", "kept"})

        with self.resume(scan=False) as worker:
            (worker.directory / "link").symlink_to("kept")
            worker.write("new", b"1")
            worker.checkpoint()
        self.assertEqual(
            set(self.saved()), {"d", "d/cache", "d/cache/kept", "kept", "new"}
        )

        for pattern in ("", "../a", "[a", "!kept"):
            self.assertRaisesRegex(ValueError, "exclude", self.resume, [pattern])

    def test_no_name_is_taken_that_would_fail_the_next_resume(self) -> None:
        worker = self.resume()
        worker.write("out/part", b"1")
        worker.checkpoint()
        shutil.rmtree(worker.directory / "out")
        self.assertRaisesRegex(ValueError, "has or had", worker.open_journal, "out")
        self.assertRaisesRegex(
            ValueError, "reserves", worker.write, ".dos-attributes", b""
        )

    def test_a_deleted_directory_is_not_saved_as_an_empty_one(self) -> None:
        worker = self.resume()
        worker.write("state", b"kept")
        worker.checkpoint()
        shutil.rmtree(worker.directory)
        worker.directory.mkdir()
        self.assertRaisesRegex(dos.Error, "deleted or replaced", worker.checkpoint)
        self.assertEqual(set(self.saved()), {"state"})

    def test_a_resume_spares_the_directory_of_another_worker(self) -> None:
        worker, other = self.resume(), self.cluster.job("inner", ["x"])
        with other.resume("x", self.top / "w/sub/x") as inner:
            inner.write("state", b"kept")
        self.assertRaisesRegex(dos.Error, "sub/x.*another worker", worker.checkpoint)
        worker.close()
        self.assertRaisesRegex(dos.Error, "sub/x.*another worker", self.resume)
        self.assertEqual((self.top / "w/sub/x/state").read_bytes(), b"kept")

    def test_a_resume_spares_the_files_of_another_user(self) -> None:
        worker, path = self.resume(), self.top / "w/theirs"
        path.touch()
        try:
            os.chown(path, 12345, -1)
        except OSError as error:
            raise unittest.SkipTest(
                "needs root: the file gets another owner"
            ) from error
        self.assertRaisesRegex(dos.Error, "theirs.*another user", worker.checkpoint)
        worker.close()
        self.assertRaisesRegex(dos.Error, "theirs.*another user", self.resume)
        self.assertTrue(path.exists())
