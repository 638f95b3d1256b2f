"""`status` tells a job that has lost its workers or keeps crashing from one that has ended."""

import json
import sys
from contextlib import suppress

from harness.waits import wait_until
from servers import WithServers

BEGIN = """
import atexit, dos_cluster, os, signal, sys, threading
sys.stderr = None
def in_thread(work):
    thread = threading.Thread(target=work); thread.start(); thread.join()
def resume():
    return dos_cluster.connect(timeout=60).job(sys.argv[1], ["w"]).resume("w", sys.argv[2])
"""
LOST = {
    "killed": "w = resume(); os.kill(os.getpid(), 9)",
    "raises": "atexit.register(resume().close); 1 / 0",
    "exits": "w = resume(); sys.exit('fatal')",
    "fails": "with resume(): sys.exit(1)",
    "thread": "with resume(): in_thread(lambda: 1 / 0)",
    "interrupted": "with resume(): signal.default_int_handler(2, None)",
}
ENDED = {
    "returns": "with resume() as w: in_thread(w.checkpoint); in_thread(sys.exit)",
    "closes": "resume().close(); os._exit(0)",
    "leaves": "with resume(): sys.exit(0)",
    "stopped": LOST["killed"],
}


class Ending(WithServers):
    flags = "--worker-late-after 1s"

    def facts(self, check: str) -> list[str]:
        findings = json.loads(self.servers.dos("status -o json"))["findings"]
        return [fact for it in findings if it["check"] == check for fact in it["facts"]]

    def down(self) -> set[str]:
        return {fact.split()[4] for fact in self.facts("workers_down")}

    def test_a_crash_loop_is_a_finding_and_one_event(self) -> None:
        for _ in range(4):
            with suppress(ZeroDivisionError), self.resume():
                raise ZeroDivisionError
        wait_until("the loop is found", lambda: bool(self.facts("rollback_loop")))
        self.assertRegex(self.facts("rollback_loop")[0], "3 times.*worker w ")
        listed = self.servers.dos(f"events {self.name}")
        self.assertRegex(listed, r"(?s)complete since .*rolled back .*\(3 times since")

        self.job.wait(self.resume().checkpoint())
        wait_until("the finding is gone", lambda: not self.facts("rollback_loop"))

    def test_only_a_job_whose_workers_are_lost_is_a_finding(self) -> None:
        self.resume()  # it runs, and does nothing
        for name, end in (ENDED | LOST).items():
            directory = str(self.top / name)
            self.servers.start(
                sys.executable, "-c", BEGIN + end, name, directory
            ).wait()
            if name == "stopped":
                self.servers.dos("job stop stopped")
            if name == "returns":
                self.servers.dos(f"restore returns/w --to {self.top}/restored")
        wait_until("the lost jobs are found", lambda: self.down() >= LOST.keys())
        self.assertEqual(self.down(), LOST.keys())

        with self.cluster.job("killed", ["w"]).resume("w", self.top / "killed"):
            self.assertNotIn("killed", self.down())

        def events() -> list[tuple[str, bool]]:
            listed = json.loads(self.servers.dos("events killed -o json"))["events"]
            return [(it["cause"], it["is_ongoing"]) for it in listed]

        expected = [("workers_lost", False), ("worker_restarted", False)]
        wait_until("the outage has ended", lambda: events() == expected)
