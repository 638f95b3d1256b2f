"""`status` tells a job that has lost its workers from one that has ended on purpose."""

import json
import sys

from harness.waits import wait_until
from servers import WithServers

BEGIN = """
import dos_cluster, os, sys
def resume():
    return dos_cluster.connect(timeout=60).job(sys.argv[1], ["w"]).resume("w", sys.argv[2])
"""
LOST = {
    "killed": "w = resume(); os.kill(os.getpid(), 9)",
    "raises": "w = resume(); sys.stderr = None; 1 / 0",
    "fails": "with resume(): sys.exit(1)",
}
ENDED = {
    "returns": "resume().checkpoint()",
    "closes": "resume().close(); os._exit(0)",
    "leaves": "with resume(): sys.exit(0)",
    "stopped": LOST["killed"],
}


class Ending(WithServers):
    flags = "--worker-late-after 1s"

    def down(self) -> set[str]:
        findings = json.loads(self.servers.dos("status -o json"))["findings"]
        found = [it["facts"] for it in findings if it["check"] == "workers_down"]
        return {fact.split()[4] for facts in found for fact in facts}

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
