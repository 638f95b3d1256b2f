"""W1 and W4 through the package and through the Rust client, in turns on the same servers.

Then the time that the scan adds to a checkpoint, and that of a resume.
"""

import json
import os
import shutil
import sqlite3
import statistics
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import dos_cluster
from servers import Servers

# Writers, appends in flight, and bytes of an append.
SHAPES = {"W1": (1, 1, 1 << 10), "W4": (4, 8, 64 << 10)}
WARM_UP, SECONDS = 1, 2


def write(cluster: dos_cluster.Cluster, window: int, size: int, nth: int) -> float:
    """Returns the MB that have become durable in a second."""
    data, ends, reached = os.urandom(size), deque[int](), []
    with cluster.open_journal(f"bench/w/{size}-{nth}") as journal:
        for seconds in (WARM_UP, SECONDS):
            began = time.monotonic()
            while time.monotonic() < began + seconds:
                ends.append(journal.append(data))
                if len(ends) == window:
                    journal.sync(ends.popleft())
            reached.append(journal.end)
        return (reached[1] - reached[0]) / (time.monotonic() - began) / 1e6


def checkpoint_ms(worker: dos_cluster.Worker) -> float:
    began = time.monotonic()
    worker.checkpoint()
    return (time.monotonic() - began) * 1000


def measure_scans(top: Path) -> None:
    cluster = dos_cluster.connect()
    scanning, plain = (
        cluster.job(name, ["w"]).resume("w", top / name, scan=name == "scanning")
        for name in ("scanning", "plain")
    )
    for n in range(1000):
        for worker in (scanning, plain):
            worker.write(f"{n % 10}/{n}", os.urandom(64 << 10))
    pairs = [(checkpoint_ms(scanning), checkpoint_ms(plain)) for _ in range(200)]
    on, off = map(statistics.median, zip(*pairs))
    print(f"1,000 unchanged files: {on:.1f} ms with the scan, {off:.1f} ms without")

    with closing(sqlite3.connect(scanning.directory / "db")) as db:
        db.execute("CREATE TABLE t(data)")
        db.executemany("INSERT INTO t VALUES (randomblob(4000))", [()] * 51_200)
        times = []
        for row in range(1, 22):
            db.execute("UPDATE t SET data = randomblob(4000) WHERE rowid = ?", [row])
            db.commit()
            times.append(checkpoint_ms(scanning))
    print(f"one row of an open database of 200 MiB: {statistics.median(times):.0f} ms")

    scanning.close()
    for directory in ("intact", "missing"):
        began = time.monotonic()
        cluster.job("scanning", ["w"]).resume("w", top / "scanning").close()
        print(
            f"a resume when the directory is {directory}: {time.monotonic() - began:.2f} s"
        )
        shutil.rmtree(top / "scanning")


with Servers() as servers, ThreadPoolExecutor() as pool:
    servers.form()
    measure_scans(servers.top)
    for name, (writers, window, size) in SHAPES.items():
        ratios = []
        for _ in range(5):
            rust = json.loads(
                servers.dos(
                    f"bench {name} --warm-up {WARM_UP}s --measure {SECONDS}s -o json"
                )
            )
            python = sum(
                pool.map(
                    partial(write, dos_cluster.connect(), window, size), range(writers)
                )
            )
            ratios.append(python / rust["mb_s"])
        print(
            f"{name}: {statistics.median(ratios):.2f} of Rust's rate, {min(ratios):.2f} to {max(ratios):.2f}"
        )
