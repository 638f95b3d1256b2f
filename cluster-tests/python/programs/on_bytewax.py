"""A Bytewax dataflow that sums the numbers, with its recovery partition in the mount."""

import sqlite3
from contextlib import closing
from datetime import timedelta
from time import sleep

import bytewax.operators as op
from bytewax.dataflow import Dataflow
from bytewax.inputs import FixedPartitionedSource, StatefulSourcePartition
from bytewax.recovery import RecoveryConfig, init_db_dir
from bytewax.testing import run_main
from witness import DIR, log, verify


class Counter(StatefulSourcePartition[int, int]):
    def __init__(self, number: int) -> None:
        self.number = number
        self.snapshotted = 0

    def next_batch(self) -> list[int]:
        # Bytewax reads on only when the previous epoch is in the recovery partition.
        if self.snapshotted:
            log("ack", self.snapshotted)
            self.snapshotted = 0
        sleep(0.001)
        self.number += 1
        return [self.number]

    def snapshot(self) -> int:
        self.snapshotted = self.number
        return self.number


class Numbers(FixedPartitionedSource[int, int]):
    def list_parts(self) -> list[str]:
        return ["all"]

    def build_part(
        self, step_id: str, for_part: str, resume_state: int | None
    ) -> Counter:
        verify(resume_state or 0)
        return Counter(resume_state or 0)


def add(total: int | None, number: int) -> tuple[int, int]:
    total = (total or 0) + number
    assert total == number * (number + 1) // 2
    return total, total


partition = DIR / "part-0.sqlite3"
if not partition.exists():
    init_db_dir(DIR, 1)
with closing(sqlite3.connect(partition)) as db:
    assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
flow = Dataflow("sum")
numbers = op.key_on("key", op.input("numbers", flow, Numbers()), lambda _: "all")
op.inspect("drop", op.stateful_map("add", numbers, add), lambda _step, _sum: None)
run_main(
    flow, epoch_interval=timedelta(milliseconds=10), recovery_config=RecoveryConfig(DIR)
)
