"""W1 and W4 through the package and through the Rust client, in turns on the same servers."""

import json
import os
import statistics
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from functools import partial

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


with Servers() as servers, ThreadPoolExecutor() as pool:
    servers.form()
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
