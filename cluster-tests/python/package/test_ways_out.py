"""Every way to get a worker's files gives those of its checkpoint."""

import os
import random
import shutil
import signal
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

from harness.waits import wait_until
from servers import WithServers
from trees import BLOCK, Content, change_at_random, content

OLD_JOURNAL = Path(__file__).parents[2] / "compat/data/job-directory-0.6.0.journal"


def corrupt(top: Path, dice: random.Random) -> None:
    """Flips a bit in some files, the library's tables included, and leaves their times as they were."""
    files = [it for it in top.rglob("*") if it.is_file() and not it.is_symlink()]
    files = sorted(it for it in files if not it.name.startswith(".dos-worker"))
    for path in dice.sample(files, len(files) // 2):
        before = path.stat()
        if before.st_size > 0 and path.name != "w.journal":
            with path.open("r+b") as file:
                at = file.seek(dice.randrange(before.st_size))
                flipped = bytes([file.read(1)[0] ^ 1])
                os.pwrite(file.fileno(), flipped, at)
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


class WaysOut(WithServers):
    flags = "--archive archive --archive-every 1s"

    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(os.umask, os.umask(0o022))
        self.out = self.top / "out"

    def fetch(self, command: str, flags: str = "") -> Content:
        shutil.rmtree(self.out, ignore_errors=True)
        self.said = self.servers.dos(f"{command} {self.name}/w --to {self.out} {flags}")
        return content(self.out)

    def is_archived(self, number: int) -> bool:
        with suppress(AssertionError):
            self.fetch("backup restore archive", "-o json")
            return f':{number}"' in self.said
        return False

    def others(self, number: int, flags: str = "") -> dict[str, Content]:
        """The files from the command line."""
        backup = self.top / f"backup-{number}"
        self.servers.dos(f"backup create {backup}")
        wait_until("the archive has the checkpoint", partial(self.is_archived, number))
        commands = ["restore --copy", f"backup restore {backup}"]
        commands.append("backup restore archive")
        return {it: self.fetch(it, flags) for it in commands}

    def test_all_equal_a_plain_copy(self) -> None:
        dice = random.Random(int(os.environ.get("DOS_TEST_SEED", "1")))
        expected: Content = {}
        for turn in range(30):
            with self.resume() as worker:
                self.assertEqual(content(worker.directory), expected, turn)
                for _ in range(dice.randint(1, 5)):
                    expected = content(worker.directory)
                    number = worker.checkpoint().number
                    for _ in range(dice.randint(0, 25)):
                        with suppress(OSError, ValueError):
                            change_at_random(worker, dice)

            self.job.copy("w", self.top / str(turn))
            self.assertEqual(content(self.top / str(turn)), expected, turn)
            if turn % 15 == 14:
                for command, found in self.others(number).items():
                    self.assertEqual(found, expected, (turn, command))

            # Otherwise the next resume finds a stale directory.
            match turn % 6:
                case 1 | 4:
                    corrupt(self.top / "w", dice)
                case 2:
                    shutil.rmtree(self.top / "w")
                case 5:
                    self.assertEqual(self.fetch("restore"), expected, turn)
                    shutil.rmtree(self.top / "w")
                    self.out.rename(self.top / "w")

    def test_the_methods_alone_save_the_same(self) -> None:
        dice = random.Random(1)
        for turn in range(8):
            with self.resume(scan=False) as worker:
                for _ in range(30):
                    name = "/".join(dice.choices("abc", k=dice.randint(1, 3)))
                    with suppress(ValueError):
                        if dice.random() < 0.4:
                            worker.remove(name)
                        else:
                            worker.write_at(name, dice.randrange(BLOCK), b"%d" % turn)
                worker.checkpoint()
                expected = content(worker.directory)
            self.assertEqual(self.fetch("restore --copy"), expected, turn)

    def test_one_path_is_fetched_alone(self) -> None:
        with self.resume() as worker:
            for name in ("models/a", "models/b", "other"):
                worker.write(name, name.encode())
            worker.open_journal("events").append(b"1")
            number = worker.checkpoint().number
            whole = content(worker.directory)

        expected = {it: whole[it] for it in ("models", "models/b")}
        for command, found in self.others(number, "--path models/b").items():
            self.assertEqual(found, expected, command)
        self.assertRaisesRegex(
            AssertionError, "no such path", self.fetch, "restore --copy", "--path x"
        )

    def test_a_directory_of_release_0_6_is_migrated(self) -> None:
        worker = f"{self.name}/w"
        self.servers.dos(f"worker open {worker}")
        self.servers.dos(
            f"journal append {worker}/w.journal {OLD_JOURNAL} --kind ops --epoch 1"
        )
        self.servers.dos(f"checkpoint commit {worker} 1 --epoch 1")
        self.job.add_savepoint("old")

        def assert_is_old(top: Path) -> None:
            modes = {name: it[0] & 0o777 for name, it in content(top).items()}
            self.assertEqual(
                modes,
                {"key": 0o600, "empty": 0o755, "private": 0o700, "private/data": 0o644},
            )
            self.assertEqual((top / "private/data").read_bytes(), b"data" * 5000)

        self.fetch("restore --copy")
        assert_is_old(self.out)
        for scan in (False, True):
            with self.resume(scan=scan) as resumed:
                assert_is_old(resumed.directory)
                resumed.checkpoint()
                expected = content(resumed.directory)
            self.assertEqual(self.fetch("restore --copy"), expected)
            self.job.rewind("old")

    def test_an_interrupted_resume_leaves_no_file_in_sight(self) -> None:
        with self.resume() as worker:
            worker.write("state", os.urandom(24 << 20))
            worker.checkpoint()
            expected = content(worker.directory)
            worker.write("state", os.urandom(24 << 20))

        top = self.top / "w"
        resume = f"dos_cluster.connect().job({self.name!r}, ['w']).resume('w', '{top}')"
        process = self.servers.start(
            sys.executable, "-c", f"import dos_cluster; {resume}"
        )
        while not (top / ".dos-replaced/.dos-given-up").exists():
            self.assertIsNone(process.poll())
        process.send_signal(signal.SIGKILL)
        process.wait()

        self.assertEqual(content(top), {})
        self.assertIn("restoring", (top / ".dos-worker").read_text())
        self.assertEqual(content(self.resume().directory), expected)
