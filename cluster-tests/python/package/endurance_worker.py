"""A worker of `test_endurance.py`: python endurance_worker.py sql|numpy JOB DIRECTORY CHECKPOINTS.

In step n, each worker adds n to the row n % ROWS of its table. It also adds the number that its peer
has sent in the step before.
"""

import json
import os
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Protocol

import dos_cluster
import numpy as np

ROWS, ROW_BYTES, STEPS_PER_JOURNAL = 64, 32 << 10, 10
name, job_name, directory, checkpoints = sys.argv[1:]
peer = {"sql": "numpy", "numpy": "sql"}[name]


class Table(Protocol):
    def add(self, row: int, amount: int) -> None: ...
    def sums(self) -> list[int]: ...


class Database:
    def __init__(self, db: sqlite3.Connection) -> None:
        self.db = db
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = OFF")
        db.execute("PRAGMA wal_autocheckpoint = 100")
        db.execute("CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, sum, ballast)")
        rows = [(row, ROW_BYTES) for row in range(ROWS)]
        db.executemany("INSERT OR IGNORE INTO t VALUES (?, 0, randomblob(?))", rows)
        db.commit()

    def add(self, row: int, amount: int) -> None:
        update = "UPDATE t SET sum = sum + ?, ballast = randomblob(?) WHERE id = ?"
        self.db.execute(update, (amount, ROW_BYTES, row))
        self.db.commit()

    def sums(self) -> list[int]:
        return [it for (it,) in self.db.execute("SELECT sum FROM t ORDER BY id")]


class Arrays:
    """The sums are mapped and never flushed. The ballast is replaced by renames."""

    def __init__(self, top: Path) -> None:
        self.top = top
        if not (top / "sums").exists():
            np.zeros(ROWS, np.int64).tofile(top / "sums")
        self.mapped = np.memmap(top / "sums", np.int64, "r+")

    def add(self, row: int, amount: int) -> None:
        self.mapped[row] += amount
        np.save(self.top / "new.npy", np.frombuffer(os.urandom(ROW_BYTES), np.uint8))
        (self.top / "new.npy").replace(self.top / f"{row}.npy")

    def sums(self) -> list[int]:
        return [int(it) for it in self.mapped]


@contextmanager
def opened(top: Path) -> Iterator[Table]:
    if name == "numpy":
        yield Arrays(top)
    else:
        with closing(sqlite3.connect(top / "state.db")) as db:
            yield Database(db)


def step(worker: dos_cluster.Worker, table: Table, n: int) -> None:
    received = 0
    if n > 0:
        number, place = divmod(n - 1, STEPS_PER_JOURNAL)
        journal = f"{job_name}/{peer}/out-{number}"
        received = int(cluster.read(journal, place * 8192, confirmed=True))
        worker.remove_journal(f"out-{number - 1}")
    table.add(n % ROWS, n + received)
    worker.open_journal(f"out-{n // STEPS_PER_JOURNAL}").append(b"%8192d" % (7 * n))


cluster = dos_cluster.connect(timeout=60)
job = cluster.job(job_name, ["sql", "numpy"])
while True:
    with (
        suppress(dos_cluster.RolledBack),
        job.resume(name, directory) as worker,
        opened(worker.directory) as table,
    ):
        for n in range(worker.last_checkpoint.number, int(checkpoints)):
            step(worker, table, n)
            job.wait(worker.checkpoint())
            print(n, flush=True)
        print(json.dumps(table.sums()))
        break
