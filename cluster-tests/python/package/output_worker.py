"""A worker whose output differs in each run: python output_worker.py w1|w2 DIRECTORY GOAL.

It makes checkpoints up to the number in the file GOAL. Its state has the length and the
checksum of all its output, of which it keeps the last KEPT_BYTES.
"""

import json
import os
import sys
import time
import zlib
from contextlib import suppress
from pathlib import Path

import dos_cluster

KEPT_BYTES = 2 << 20


def work(job: dos_cluster.Job, worker: dos_cluster.Worker, goal: Path) -> None:
    length, checksum = json.loads(worker.read("state") or "[0, 0]")
    out = worker.open_journal("out")
    assert out.end == length
    while True:
        while worker.last_checkpoint.number >= int(goal.read_text()):
            worker.check()
            time.sleep(0.02)
        for size in os.urandom(4):
            line = os.urandom(8 * size).hex().encode() + b"\n"
            length, checksum = out.append(line), zlib.crc32(line, checksum)
        out.release(max(0, length - KEPT_BYTES))
        worker.write("state", json.dumps([length, checksum]).encode())
        job.wait(worker.checkpoint())


if __name__ == "__main__":
    name, directory, goal = sys.argv[1:]
    job = dos_cluster.connect(timeout=60).job("pay", ["w1", "w2"])
    while True:
        with suppress(dos_cluster.RolledBack), job.resume(name, directory) as worker:
            work(job, worker, Path(goal))
