"""A Bytewax dataflow for two processes. Each of two inputs counts up to the number in the file
`limit`, and adds its numbers to ten sums. Each new sum is appended to the file `sums`."""

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import bytewax.operators as op
from bytewax.dataflow import Dataflow
from bytewax.inputs import FixedPartitionedSource, StatefulSourcePartition

SHARED = Path(os.environ["SHARED"])


def append(name: str, line: object) -> None:
    with open(SHARED / name, "a") as file:
        file.write(f"{line}\n")


class Count(StatefulSourcePartition[int, int]):
    def __init__(self, done: int) -> None:
        self.done = done
        append("resumed", done)

    def next_batch(self) -> list[int]:
        limit = int((SHARED / "limit").read_text() or 0)
        batch = list(range(self.done, limit)[:10])
        self.done += len(batch)
        return batch

    def next_awake(self) -> datetime:
        return datetime.now(UTC) + timedelta(milliseconds=50)

    def snapshot(self) -> int:
        return self.done


class Counts(FixedPartitionedSource[int, int]):
    def list_parts(self) -> list[str]:
        return ["first", "second"]

    def build_part(
        self, step_id: str, for_part: str, resume_state: int | None
    ) -> Count:
        return Count(resume_state or 0)


def add(before: int | None, number: int) -> tuple[int, int]:
    total = (before or 0) + number
    return total, total


flow = Dataflow("sums")
keyed = op.key_on("key", op.input("numbers", flow, Counts()), lambda it: str(it % 10))
op.inspect(
    "sums",
    op.stateful_map("add", keyed, add),
    lambda _, it: append("sums", f"{it[0]} {it[1]}"),
)
