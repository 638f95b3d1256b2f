"""A checkpoint saves what other code has written into the worker's directory."""

import fcntl
import mmap
import os
import shutil
import socket
import sqlite3
import struct
import subprocess
import sys
import unittest
from collections.abc import Callable
from contextlib import closing
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import dos_cluster as dos
from harness.waits import wait_until
from servers import WithServers
from trees import BLOCK, Content, content


class Directory(WithServers):
    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(os.umask, os.umask(0o022))

    def saved(self) -> Content:
        with TemporaryDirectory() as copy:
            self.job.copy("w", copy)
            return content(Path(copy))

    def test_the_workers_own_writes_and_holes_are_not_sent_by_the_scan(self) -> None:
        worker = self.resume()
        for size in (5 * BLOCK + 7, 2 * BLOCK + 9):
            worker.write("state", os.urandom(size))
        with (worker.directory / "sparse").open("wb") as file:
            file.seek(1 << 40)
            file.write(b"end")
        worker.checkpoint()
        self.assertLess(
            self.servers.journals(f"{self.name}/w")["w.journal"], 7 * BLOCK + 2000
        )

    def test_a_mapping_that_outlives_checkpoints_is_saved(self) -> None:
        for place, size in product((self.top, Path("/dev/shm")), (3 * BLOCK, 16 << 20)):
            with (
                TemporaryDirectory(dir=place) as top,
                self.job.resume("w", Path(top, "w")) as worker,
            ):
                # The large file is read only once.
                worker.truncate("array", size)
                with Path(top, "w/array").open("r+b") as file:
                    mapped = mmap.mmap(file.fileno(), 0)

                # Only the first write to a page changes a timestamp. A copy takes many clock ticks.
                for value in (1, 2, 3, 4):
                    mapped[BLOCK] = value
                    if value == 4:
                        mapped.close()
                    worker.checkpoint()
                    self.assertEqual(
                        self.saved(), content(worker.directory), (place, size, value)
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
            ("pipe", os.mkfifo, "named pipe"),
            ("out", Path.touch, "a journal"),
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

        for pattern in ("", "../a", "*.tmp\n"):
            self.assertRaisesRegex(ValueError, "exclude", self.resume, [pattern])

    def test_a_file_and_a_journal_may_have_a_name_one_after_the_other(self) -> None:
        with self.resume() as worker:
            worker.write("out/part", b"1")
            worker.checkpoint()
            self.job.add_savepoint("with-file")
            shutil.rmtree(worker.directory / "out")
            self.assertRaisesRegex(ValueError, "or had it", worker.open_journal, "out")
            self.assertRaisesRegex(
                ValueError, "reserves", worker.write, ".dos-volume/format", b""
            )
            worker.checkpoint()
            worker.open_journal("out").append(b"2")
            worker.checkpoint()

        self.job.rewind("with-file")
        with self.resume() as worker:
            self.assertEqual(worker.read("out/part"), b"1")
            worker.checkpoint()

    def test_a_path_that_a_resume_could_not_create_is_refused(self) -> None:
        worker = self.resume()
        deep = worker.directory.joinpath(*["d" * 200] * 19)
        deep.mkdir(parents=True)
        (deep / ("f" * (4090 - len(str(deep))))).touch()
        self.assertRaisesRegex(dos.Error, "path is longer", worker.checkpoint)

    def test_a_file_that_is_still_open_for_writing_fails_the_resume(self) -> None:
        path = self.top / "w/state"
        with self.resume() as worker:
            worker.write("state", b"1")
            worker.checkpoint()

        with path.open("r+b") as file:
            self.assertRaisesRegex(dos.Error, "w/state.*open for writing", self.resume)
            mapped = mmap.mmap(file.fileno(), 0)
        with self.resume() as worker:
            self.assertRaisesRegex(dos.Error, "w/state.*open for", worker.checkpoint)
            mapped.close()
            self.assertRaisesRegex(dos.Error, "w/state.*open for", worker.checkpoint)

        hold = f"import time; file = open('{path}', 'ab'); print(flush=True); time.sleep(600)"
        child = self.servers.start(sys.executable, "-c", hold)
        assert child.stdout
        child.stdout.readline()
        self.assertRaisesRegex(dos.Error, "w/state.*open for writing", self.resume)
        child.kill()
        child.wait()

        with self.resume(exclude=["log"]), (self.top / "w/log").open("w") as log:
            unsaved = os.dup(log.fileno())
            self.addCleanup(os.close, unsaved)
        self.assertEqual(self.resume(exclude=["log"]).read("state"), b"1")

    def test_a_resume_changes_no_file_that_others_can_reach(self) -> None:
        with self.resume() as worker:
            for name in ("linked", "read"):
                worker.write(name, b"confirmed")
            worker.checkpoint()
            for name in ("linked", "read"):
                worker.write(name, b"later")

        os.link(self.top / "w/linked", self.top / "published")
        with (self.top / "w/read").open("rb") as reader, self.resume() as worker:
            self.assertEqual(reader.read(), b"later")
            self.assertEqual((self.top / "published").read_bytes(), b"later")
            self.assertEqual(worker.read("linked"), b"confirmed")
            self.assertEqual(worker.read("read"), b"confirmed")

    def test_a_file_that_moves_is_never_missed(self) -> None:
        worker = self.resume()
        for name in (
            "a/item",
            "b/stays",
            *(f"{it}/{n}" for it in "ab" for n in range(50)),
        ):
            worker.write(name, b"1")
        worker.checkpoint()
        move = f"""import os, time
os.chdir("{worker.directory}")
while True:
    for _ in range(30):
        os.rename("a/item", "b/item"); time.sleep(0.001); os.rename("b/item", "a/item")
    time.sleep(0.3)"""
        mover = self.servers.start(sys.executable, "-c", move)
        self.addCleanup(mover.kill)
        for _ in range(15):
            worker.checkpoint()
            self.assertEqual(sum(it.endswith("/item") for it in self.saved()), 1)
        self.assertIsNone(mover.poll())

    def test_a_copy_is_no_more_open_than_the_workers_files(self) -> None:
        worker, copy = self.resume(), self.top / "copy"
        worker.write("shared", b"1")
        (worker.directory / "shared").chmod(0o600)
        # Version 2, and then the owner, user 0, the group, the mask and the others.
        entries = [(1, 6, -1), (2, 6, 0), (4, 0, -1), (16, 6, -1), (32, 0, -1)]
        acl = b"\2\0\0\0" + b"".join(struct.pack("<HHi", *it) for it in entries)
        os.setxattr(worker.directory / "shared", "system.posix_acl_access", acl)
        worker.checkpoint()

        copy.mkdir(0o755)
        self.job.copy("w", copy)
        modes = [it.stat().st_mode & 0o777 for it in (copy, copy / "shared")]
        self.assertEqual(modes, [0o700, 0o600])

    def test_a_reader_of_the_database_fails_no_checkpoint(self) -> None:
        worker, path = self.resume(), self.top / "w/db"
        with closing(sqlite3.connect(path, isolation_level=None)) as db:
            db.execute("PRAGMA journal_mode=WAL")
            db.execute("CREATE TABLE t AS SELECT randomblob(2000000) AS data")
            visit = f"""import os, sqlite3, time
db = sqlite3.connect("file:{path}?mode=ro", uri=True); print(flush=True)
while True:
    db.execute("SELECT count(*) FROM t").fetchall()
    os.link("{path}", "{self.top}/link"); os.remove("{self.top}/link"); time.sleep(0.005)"""
            reader = self.servers.start(sys.executable, "-c", visit)
            self.addCleanup(reader.kill)
            assert reader.stdout
            reader.stdout.readline()
            for number in range(1, 31):
                db.execute("INSERT INTO t VALUES (?)", [number])
                self.assertEqual(worker.checkpoint().number, number)
            self.assertIsNone(reader.poll())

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
