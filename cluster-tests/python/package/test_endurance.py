"""A job can run for ever: its results stay exact, and its disk use stays level."""

import json
import os
import random
import shutil
import sys
from pathlib import Path

import dos_cluster as dos
from harness.waits import wait_until
from servers import WithServers, disk_use

CHECKPOINTS = int(os.environ.get("DOS_TEST_CHECKPOINTS", "300"))
MIB = 1 << 20


def written_bytes() -> int:
    counters = dict(
        it.split(": ") for it in Path("/proc/self/io").read_text().splitlines()
    )
    return int(counters["wchar"])


class Endurance(WithServers):
    def test_sqlite_and_numpy_under_kills_and_lost_directories(self) -> None:
        program = [sys.executable, str(Path(__file__).with_name("endurance_worker.py"))]
        lines = {
            it: [*program, it, self.name, f"{self.top}/{it}", str(CHECKPOINTS)]
            for it in ("sql", "numpy")
        }
        workers = {name: self.servers.start(*line) for name, line in lines.items()}

        # The disk use is measured at each step that `sql` reports.
        dice, step, sizes = random.Random(1), 0, dict[int, int]()
        for fault_at in range(20, CHECKPOINTS - 20, 30):
            output = workers["sql"].stdout
            assert output
            while step < fault_at:
                step = int(output.readline())
                sizes[step] = max(disk_use(self.top / it) for it in workers)

            for name in dice.sample(sorted(workers), dice.randint(1, 2)):
                workers[name].kill()
                workers[name].wait()
                if dice.random() < 0.5:
                    shutil.rmtree(self.top / name)
                workers[name] = self.servers.start(*lines[name])

        expected = [
            sum(n + 7 * max(n - 1, 0) for n in range(row, CHECKPOINTS, 64))
            for row in range(64)
        ]
        for worker in workers.values():
            self.assertEqual(
                json.loads(worker.communicate(timeout=200)[0].splitlines()[-1]),
                expected,
            )

        # The files take up to 3 MiB, and the journal 4 MiB plus the changes of one checkpoint.
        peaks = [
            max(size for n, size in sizes.items() if n // 100 == it)
            for it in range(CHECKPOINTS // 100)
        ]
        print(
            "MiB on a worker's disk, for each hundred:",
            *(f"{it / MIB:.1f}" for it in peaks),
        )
        self.assertLess(max(peaks), 10 * MIB)
        self.assertLessEqual(len(self.servers.journals(f"{self.name}/sql")), 3)

    def test_a_rewritten_state_takes_at_most_three_times_its_size(self) -> None:
        size = int(os.environ.get("DOS_TEST_STATE_MIB", "5")) * MIB
        with self.resume() as worker:
            for _ in range(20):
                (worker.directory / "state").write_bytes(state := os.urandom(size))
                worker.checkpoint()
                self.assertLess(disk_use(self.top), 3 * size + MIB // 2)
                wait_until(
                    "the disk space is freed", lambda: disk_use(self.top) < size + MIB
                )

        before = written_bytes()
        self.assertEqual(self.resume().read("state"), state)
        self.assertLess(written_bytes() - before, size + MIB)

    def test_a_removed_journal_goes_once_no_rollback_needs_it(self) -> None:
        job, worker = self.cluster.job(self.name, ["w", "peer"]), f"{self.name}/w"
        with (
            job.resume("w", self.top / "w") as w,
            job.resume("peer", self.top / "p") as peer,
        ):
            old = w.open_journal("old")
            old.append(b"kept")
            w.checkpoint()
            peer.checkpoint()

            w.remove_journal("old")
            w.remove_journal("unknown")
            self.assertRaisesRegex(ValueError, "removed", old.append, b"more")
            self.assertRaisesRegex(ValueError, "removed", w.open_journal, "old")
            w.checkpoint()
            w.checkpoint()

        # The removal was not confirmed, so the rollback undoes it.
        with (
            job.resume("w", self.top / "w") as w,
            job.resume("peer", self.top / "p") as peer,
        ):
            self.assertEqual(self.cluster.read(f"{worker}/old"), b"kept")
            w.remove_journal("old")
            w.checkpoint()
            peer.checkpoint()

        with job.resume("w", self.top / "w") as w:
            w.checkpoint()
            self.assertEqual(list(self.servers.journals(worker)), ["w.journal"])
            self.assertFalse((w.directory / "old").exists())
            self.assertEqual(w.open_journal("old").end, 0)

    def test_a_copy_fences_nobody(self) -> None:
        worker = self.resume()
        for value in (b"1", b"2"):
            worker.write("state", value)
            worker.open_journal("out").append(value)
            made = worker.checkpoint()
            self.job.add_savepoint(f"v{value.decode()}")
        worker.write("state", b"unconfirmed")

        first = dos.Checkpoint(0, 1)
        for nth, (at, id, out) in enumerate(
            [(None, made, b"12"), ("v1", first, b"1"), (first, first, b"1")]
        ):
            copy = self.top / str(nth)
            self.assertEqual(self.job.copy("w", copy, at=at), id)
            files = {it.name: it.read_bytes() for it in copy.iterdir()}
            self.assertEqual(files, {"state": out[-1:], "out": out})

        self.assertRaisesRegex(dos.Error, "not empty", self.job.copy, "w", copy)
        self.assertRaisesRegex(
            dos.Error, "no savepoint", self.job.copy, "w", self.top / "x", at="v3"
        )
        self.assertEqual(worker.checkpoint().number, 3)
