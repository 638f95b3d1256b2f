"""Checkpoints and resumes cost what has changed, and a limit never blocks the way out."""

import json
import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import dos_cluster as dos
from harness.waits import wait_until
from servers import WithServers
from trees import BLOCK, content

MIB = 1 << 20


def traffic_of(work: Callable[[], object]) -> int:
    """The bytes on loopback meanwhile. These tests have a network of their own."""

    def received() -> int:
        lines = Path("/proc/net/dev").read_text().splitlines()
        return next(int(it.split()[1]) for it in lines if it.split()[0] == "lo:")

    before = received()
    work()
    return received() - before


class Costs(WithServers):
    def sent_by_checkpoint(self, worker: dos.Worker) -> int:
        before = self.servers.journals(f"{self.name}/w")["w.journal"]
        worker.checkpoint()
        return self.servers.journals(f"{self.name}/w")["w.journal"] - before

    def kept_bytes(self) -> int:
        listed = json.loads(self.servers.dos(f"worker list {self.name} -o json"))
        return sum(int(it["bytes"]) for it in listed["workers"])

    def limit(self, mib: int) -> None:
        self.servers.dos(f"job set {self.name} --max-bytes {mib}MiB --yes")

    def test_a_row_or_a_rename_sends_little_and_a_resume_fetches_little(self) -> None:
        for mib in (2, 20):
            path = self.top / "w" / str(mib)
            with self.resume() as worker, closing(sqlite3.connect(path)) as db:
                db.execute("CREATE TABLE t(data)")
                rows = [()] * mib * 256
                db.executemany("INSERT INTO t VALUES (randomblob(4000))", rows)
                db.commit()
                self.assertGreater(self.sent_by_checkpoint(worker), len(rows) * 4000)
                self.assertEqual(self.sent_by_checkpoint(worker), 0)
                for row in (100, 200):
                    db.execute("UPDATE t SET data = 'saved' WHERE rowid = ?", [row])
                    db.commit()
                    self.assertLess(self.sent_by_checkpoint(worker), 4 * BLOCK)

                path = path.rename(f"{path}.db")
                self.assertLess(self.sent_by_checkpoint(worker), 1000)
            expected, inode = content(path.parent), path.stat().st_ino

            with path.open("r+b") as file:
                file.write(b"not saved")
            self.assertLess(traffic_of(lambda: self.resume().close()), MIB)
            self.assertEqual(content(path.parent), expected)
            self.assertEqual(path.stat().st_ino, inode)

    def test_files_that_replace_others_send_what_differs(self) -> None:
        worker = self.resume()
        states = {name: os.urandom(MIB) for name in "ab"}
        for turn in range(4):
            for name, state in states.items():
                (worker.directory / "new").write_bytes(state + b"%d" % turn)
                (worker.directory / "new").replace(worker.directory / name)
            sent = self.sent_by_checkpoint(worker)
            self.assertLess(sent, 2000 if turn else 3 * MIB)

    def test_a_new_file_costs_the_same_beside_many_private_ones(self) -> None:
        worker = self.resume()
        for files in (300, 3000):
            for _ in range(files):
                (worker.directory / os.urandom(8).hex()).touch(0o600)
            worker.checkpoint()
            (worker.directory / os.urandom(8).hex()).write_bytes(os.urandom(100))
            self.assertLess(self.sent_by_checkpoint(worker), 1000)

    def test_savepoints_of_removed_journals_cost_no_log_entries(self) -> None:
        def entries() -> int:
            status = json.loads(self.servers.dos("status -o json"))
            return max(int(it["applied_index"]) for it in status["nodes"])

        worker = self.resume()
        for number in range(1, 21):
            worker.open_journal(f"out-{number}").append(b"1")
            worker.checkpoint()
            self.job.add_savepoint(f"s{number}")
            worker.remove_journal(f"out-{number}")
            if number in (2, 20):
                worker.checkpoint()
                before = entries()
                for _ in range(20):
                    worker.checkpoint()
                self.assertLess(entries() - before, 2 * 20)

        self.job.remove_savepoint("s1")
        worker.checkpoint()
        self.assertNotIn("out-1", self.servers.journals(f"{self.name}/w"))

    def test_a_rewritten_state_stays_near_the_limit_of_its_job(self) -> None:
        job = self.cluster.job(self.name, ["w", "peer"])
        with (
            job.resume("w", self.top / "w") as worker,
            job.resume("peer", self.top / "peer") as peer,
        ):
            self.limit(12)
            for _ in range(9):
                for it in (worker, peer):
                    it.write("state", os.urandom(2 * MIB))
                    checkpoint = it.checkpoint(timeout=60)
                job.wait(checkpoint)
                self.assertLess(self.kept_bytes(), 22 * MIB)

    def test_a_small_removal_lets_no_large_write_pass_the_limit(self) -> None:
        job = self.cluster.job(self.name, ["w", "peer"])
        with (
            job.resume("w", self.top / "w") as worker,
            job.resume("peer", self.top / "peer") as peer,
        ):
            self.limit(2)
            worker.open_journal("out").append(b"1")
            worker.checkpoint()
            peer.checkpoint()
            worker.remove_journal("out")
            worker.checkpoint()
            peer.write("state", os.urandom(12 * MIB))
            self.assertRaises(dos.OutcomeUnknown, peer.checkpoint, timeout=2)
            self.assertLess(self.kept_bytes(), 6 * MIB)

    def test_a_worker_at_its_limit_resumes_and_frees_space(self) -> None:
        with self.resume() as worker:
            worker.write("model", os.urandom(6 * MIB))
            worker.open_journal("out").append(os.urandom(6 * MIB))
            worker.checkpoint()
        self.limit(4)

        with self.resume() as worker:
            worker.remove_journal("out")
            for _ in range(2):
                worker.checkpoint(timeout=60)
            self.assertEqual(
                set(self.servers.journals(f"{self.name}/w")), {"w.journal"}
            )

            (worker.directory / "model").unlink()
            worker.checkpoint(timeout=60)
            wait_until("the space is freed", lambda: self.kept_bytes() < MIB)
            worker.write("state", os.urandom(MIB))
            worker.checkpoint(timeout=60)
