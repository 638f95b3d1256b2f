"""A job's output: consumed exactly once, released, and held still by an operator."""

import json
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import unittest
import zlib
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import dos_cluster as dos
from harness.waits import wait_until
from output_worker import KEPT_BYTES
from servers import EXAMPLES, PORTS, PROGRAM, Servers, WithServers

WORKER = str(Path(__file__).with_name("output_worker.py"))
SEED = int(os.environ.get("DOS_TEST_SEED", "1"))
CHECKPOINTS, STEP = 1000, 50


class Output(WithServers):
    def setUp(self) -> None:
        super().setUp()
        self.out, self.outside = f"{self.name}/w/out", dos.connect(timeout=60)

    def write(self, *records: bytes, release: int = 0) -> None:
        with self.resume() as worker:
            for record in records:
                worker.open_journal("out").append(record)
                worker.open_journal("out").release(release)
                worker.checkpoint()

    def stat(self) -> dict[str, int]:
        return dict(json.loads(self.servers.dos(f"journal stat {self.out} -o json")))

    def test_an_outsider_gets_only_confirmed_bytes_unless_it_asks_for_more(
        self,
    ) -> None:
        worker = self.resume()
        for confirmed, record in ((b"", b"ann;"), (b"ann;", b"bob;")):
            journal = worker.open_journal("out")
            journal.sync(journal.append(record))
            self.assertEqual(self.outside.read(self.out), confirmed)
            self.assertEqual(
                self.servers.dos(f"journal read {self.out}"), confirmed.decode()
            )
            self.assertEqual(
                self.outside.read(self.out, confirmed=False), confirmed + record
            )
            self.assertEqual(self.cluster.read(self.out), confirmed + record)
            worker.checkpoint()

    def test_a_stored_place_is_refused_only_if_a_rewind_may_have_cut_it(self) -> None:
        self.write(b"ann;")
        self.job.add_savepoint("good")
        self.write(b"bob;")
        live = self.outside.follow(self.out, timeout=60)
        chunk = next(live)
        self.assertEqual((chunk, chunk.checkpoint.number), (b"ann;bob;", 2))
        stored: list[int | str] = [live.cursor, live.position]

        # A crash discards nothing that was confirmed.
        with self.resume().open_journal("out") as journal:
            journal.append(b"lost")
        self.doCleanups()
        self.write(b"eve;")
        for start in stored:
            self.assertEqual(dos.connect().read(self.out, start), b"eve;")

        self.job.rewind("good")
        for more in (b"c;", b"dave dave;"):
            self.write(more)
            for follower in [
                live,
                self.cluster.follow(self.out, stored[1]),
                *(dos.connect().follow(self.out, it) for it in stored),
            ]:
                with self.assertRaises(dos.Rewound) as caught:
                    next(follower)
                self.assertEqual(caught.exception.position, 4)

        again = self.outside.follow(self.out, caught.exception.cursor)
        self.assertEqual(next(again), b"c;dave dave;")
        self.assertEqual(self.outside.read(self.out), b"ann;c;dave dave;")
        self.assertRaises(dos.Rewound, self.outside.read, self.out, stored[1])
        self.assertEqual(self.outside.read(self.out, 16), b"")
        self.write(b"fay;")
        self.assertEqual(dos.connect().read(self.out, again.cursor), b"fay;")

        # The job's name and the journal's are used again.
        self.servers.dos(f"job rm {self.name} --now --yes")
        shutil.rmtree(self.top / "w")
        self.write(b"another job's output, which is longer")
        self.assertRaisesRegex(
            dos.Error, "another journal", self.outside.read, self.out, again.cursor
        )

    def test_a_new_job_of_the_same_name_confirms_nothing_of_the_removed_one(
        self,
    ) -> None:
        """Each job but the first begins after one that was rolled back."""
        for names in (["w", "peer"], ["a", "b"], ["c", "d"]):
            job, out = self.cluster.job(self.name, names), f"{self.name}/{names[0]}/out"
            for completed in (0, 2, 1):
                with ExitStack() as stack:
                    first, second = (
                        stack.enter_context(job.resume(it, self.top / it))
                        for it in names
                    )
                    for _ in range(completed):
                        first.open_journal("out").append(b"ann;")
                        first.checkpoint()
                        job.wait(second.checkpoint())
                    first.open_journal("out").append(b"bob;")
                    first.checkpoint()
            for it in (out, self.out):
                self.assertEqual(self.outside.read(it), b"ann;" * 3)
            self.servers.dos(f"job rm {self.name} --yes")

    def test_released_bytes_are_freed_once_no_checkpoint_needs_them(self) -> None:
        self.write(b"a" * 100_000)
        self.job.add_savepoint("all")
        self.servers.dos(f"job set {self.name} --keep-checkpoints 0 --yes")
        self.write(b"b", release=100_000)
        with self.resume() as worker:
            self.assertEqual((self.top / "w/out").read_bytes(), bytes(100_000) + b"b")
            self.assertLess((self.top / "w/out").stat().st_blocks * 512, 20_000)
            self.assertRaisesRegex(
                ValueError, "ends at", worker.open_journal("out").release, 100_002
            )
            worker.checkpoint()

        self.job.copy("w", self.top / "copy", at="all")
        self.assertEqual((self.top / "copy/out").read_bytes(), b"a" * 100_000)
        self.job.remove_savepoint("all")
        wait_until("the bytes are freed", lambda: self.stat()["first"] == 100_000)
        with self.assertRaisesRegex(dos.Released, "offset 100000") as caught:
            next(self.outside.follow(self.out, 7))
        self.assertEqual(
            next(self.outside.follow(self.out, caught.exception.cursor)), b"b"
        )

        self.servers.dos(f"backup create {self.top}/backup")
        self.servers.dos(
            f"backup restore {self.top}/backup {self.name}/w --to {self.top}/back"
        )
        self.assertEqual((self.top / "back/out").read_bytes(), bytes(100_000) + b"b")


class ExactlyOnce(unittest.TestCase):
    """One server with an archive, two workers, and the manual's consumer."""

    def setUp(self) -> None:
        self.servers = Servers()
        self.addCleanup(self.servers.close)
        self.top = self.servers.top = Path(
            self.servers.enter_context(TemporaryDirectory())
        )
        os.environ["DOS_CLUSTER_ENDPOINTS"] = PORTS["n1"].endpoint
        os.environ.pop("DOS_CLUSTER_IDENTITY", None)
        (self.top / "archive").mkdir()
        self.dice, self.running = (
            random.Random(SEED),
            dict[str, subprocess.Popen[str]](),
        )
        self.aim_at(0)
        self.start("server")
        self.servers.dos("init --timeout 60s")

    def start(self, *names: str) -> None:
        server = f"{PORTS['n1'].serve('n1')} --log error --archive archive --archive-every 1s"
        lines = {
            "server": [PROGRAM, *server.split()],
            "consumer": [
                sys.executable,
                f"{EXAMPLES}/consumer.py",
                "pay/w1/out",
                "rows.db",
            ],
        }
        for name in names:
            line = lines.get(name, [sys.executable, WORKER, name, name, "goal"])
            self.running[name] = self.servers.start(*line)
        wait_until("the server listens", PORTS["n1"].are_open)

    def kill(self, *names: str) -> None:
        for name in names:
            self.assertIsNone(self.running[name].poll(), f"{name} has ended by itself")
            self.running[name].kill()
            self.running[name].wait()

    def aim_at(self, goal: int) -> None:
        (self.top / "goal.new").write_text(str(goal))
        (self.top / "goal.new").replace(self.top / "goal")

    def line(self) -> int:
        for name, process in self.running.items():
            self.assertIn(process.poll(), (None, -9), f"{name} has ended by itself")
        jobs = json.loads(self.servers.dos("job list -o json --timeout 60s"))["jobs"]
        return int(jobs[0]["line"].split(":")[1]) if jobs and jobs[0]["line"] else 0

    def reach(self, number: int) -> None:
        wait_until(f"the line is at {number}", lambda: self.line() >= number)

    def table(self) -> list[int]:
        length, checksum = 0, 0
        with (
            suppress(sqlite3.OperationalError),
            closing(sqlite3.connect(self.top / "rows.db")) as db,
        ):
            for position, line in db.execute(
                "SELECT * FROM lines ORDER BY position"
            ).fetchall():
                self.assertEqual(position, length)
                length, checksum = (
                    length + len(line) + 1,
                    zlib.crc32(line + b"\n", checksum),
                )
        return [length, checksum]

    def expect_the_output_in_the_table(self) -> None:
        with TemporaryDirectory() as copy:
            dos.connect(timeout=60).job("pay", []).copy("w1", copy)
            state = json.loads(Path(copy, "state").read_bytes())
        wait_until(
            "the table equals the output", lambda: self.line() and self.table() == state
        )

    def crash(self) -> None:
        names = self.dice.sample(["w1", "w2"], self.dice.randint(1, 2))
        self.kill(*names)
        if self.dice.random() < 0.5:
            shutil.rmtree(self.top / names[0])
        self.start(*names)

    def roll_back(self) -> None:
        self.servers.dos("job rollback pay")

    def rewind(self) -> None:
        self.servers.dos("job rewind pay --at before --yes")

    def stop_and_rewind(self) -> None:
        """The manual's way back after a bad version."""
        self.servers.dos("job stop pay")
        self.kill("w1", "w2")
        self.rewind()
        at = self.line()
        self.start("w1", "w2")
        if self.running["consumer"].poll() is None:
            self.expect_the_output_in_the_table()
        self.assertEqual(self.line(), at)
        self.servers.dos("job start pay")

    def stop(self) -> None:
        self.servers.dos("job stop pay")
        self.servers.dos("job start pay")

    def lose_the_cluster(self) -> None:
        """The archive lacks the last second, which may include a rewind."""
        if self.dice.random() < 0.5:
            self.rewind()
        self.restore_the_cluster()

    def restore_the_cluster(self) -> None:
        self.kill("server", "w1", "w2")
        for name in ("n1", "w1", "w2"):
            shutil.rmtree(self.top / name)
        self.servers.dos("backup restore archive --data-dir n1")
        self.start("server")
        self.servers.dos("job list --timeout 60s")
        self.start("w1", "w2")

    def await_the_archive(self) -> None:
        status = json.loads(self.servers.dos("status -o json"))
        applied = status["nodes"][0]["applied_index"]

        def has_all() -> bool:
            now = json.loads(self.servers.dos("status -o json"))
            uploads = now["archive"]["uploads"] or {"applied_index": 0}
            return uploads["applied_index"] >= applied and not uploads["behind_workers"]

        wait_until("the archive has caught up", has_all)

    def test_a_read_that_is_under_way_goes_on_in_the_restored_cluster(self) -> None:
        """That cluster has the same count of truncations, and fewer bytes."""
        self.start("w1", "w2", "consumer")
        self.aim_at(1)
        self.reach(1)
        self.await_the_archive()
        for goal in range(20, 140, 20):
            self.aim_at(goal)
            self.reach(goal - 12)
            self.restore_the_cluster()
            self.reach(goal)
            self.expect_the_output_in_the_table()

    def test_the_table_equals_the_output_whatever_happens(self) -> None:
        faults = [
            self.crash,
            self.roll_back,
            self.rewind,
            self.stop,
            self.stop_and_rewind,
        ]
        faults = [*faults * 3, *[self.lose_the_cluster] * 2]
        self.dice.shuffle(faults)
        self.start("w1", "w2", "consumer")
        for goal in range(STEP, CHECKPOINTS + 1, STEP):
            fault = faults.pop() if faults and goal > 2 * STEP else None
            if fault:
                self.servers.dos("job bookmark pay before")
            self.aim_at(goal)
            self.reach(goal - self.dice.randrange(STEP))
            is_away = self.dice.random() < 0.5
            if is_away:
                self.kill("consumer")
            if fault:
                fault()
            self.reach(goal)
            if is_away:
                self.start("consumer")
            self.expect_the_output_in_the_table()
            job = dos.connect(timeout=60).job("pay", [])
            if job.savepoints():
                job.remove_savepoint("before")
        self.assertEqual(faults, [])

        # Both workers have written four times what they keep.
        self.assertGreater(self.table()[0], 3.5 * KEPT_BYTES)
        wait_until(
            "the released bytes are freed",
            lambda: (
                json.loads(self.servers.dos("job show pay -o json"))["bytes"]
                < 2.75 * KEPT_BYTES
            ),
        )
