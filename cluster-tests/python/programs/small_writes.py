"""small_writes.py DIRECTORY COUNT [ENDPOINTS]: times the Python package for `everyday.py`.

Prints each call with the nanoseconds that it takes for 100 bytes. That includes its share
of one sync after COUNT calls. Without servers, the calls go to an ordinary file.
"""

import asyncio
import os
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

import dos_cluster

RECORD = bytes(range(100))
TOP, COUNT = Path(sys.argv[1]), int(sys.argv[2])


def report(call: str, work: Callable[[], object]) -> None:
    os.sync()
    times = []
    for _ in range(3):
        began = time.monotonic_ns()
        work()
        times.append(time.monotonic_ns() - began)
    print(call, statistics.median(times) / COUNT)


def to_file() -> None:
    with open(TOP / "records", "ab") as file:
        descriptor = file.fileno()
        for _ in range(COUNT):
            os.write(descriptor, RECORD)
        os.fsync(file)


def append(journal: dos_cluster.Journal) -> None:
    for _ in range(COUNT):
        journal.append(RECORD)
    journal.sync()


async def append_async(journal: dos_cluster.Journal) -> None:
    for _ in range(COUNT):
        await journal.append_async(RECORD)
    await journal.sync_async()


def write_at(worker: dos_cluster.Worker) -> None:
    name = f"records-{worker.last_checkpoint.number}"
    for nth in range(COUNT):
        worker.write_at(name, nth * len(RECORD), RECORD)
    worker.checkpoint()


def to_cluster(cluster: dos_cluster.Cluster) -> None:
    with cluster.open_journal("records/w/log") as journal:
        report("append", lambda: append(journal))
        report("append_async", lambda: asyncio.run(append_async(journal)))
    with cluster.job("state", ["w"]).resume("w", TOP / "state") as worker:
        report("write_at", lambda: write_at(worker))


if sys.argv[3:]:
    to_cluster(dos_cluster.connect(sys.argv[3]))
else:
    for name in ("append", "append_async", "write_at"):
        report(name, to_file)
