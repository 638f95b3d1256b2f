"""What the manual says a job is. Each member has one journal, and nothing here runs a command."""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

# The model relies on so many checkpoints before the line. The cluster keeps ten.
KEPT = 4


class Id(NamedTuple):
    """The id of a checkpoint."""

    rollback_epoch: int
    number: int

    def __str__(self) -> str:
        return f"{self.rollback_epoch}:{self.number}"


# The content of each worker's journal.
Journals = dict[str, str]


class Other(Enum):
    """The state of a mirror or a plain writer."""

    WRITES = auto()
    # It has outlived its cluster, or its job was removed.
    FENCED = auto()


@dataclass
class Job:
    name: str
    # Of all members, also the removed ones.
    journals: Journals = field(default_factory=dict)
    others: dict[str, Other] = field(default_factory=dict)
    # What other writers than the members have written, by WORKER/JOURNAL.
    beside: dict[str, str] = field(default_factory=dict)
    # The workers that the recovery line waits for, or did so when the job was removed.
    roster: set[str] = field(default_factory=set)
    # The recovery line and all checkpoints whose work it includes, in order.
    complete: dict[Id, Journals] = field(default_factory=dict)
    # The checkpoints after the line, with the workers that have made them.
    begun: dict[Id, Journals] = field(default_factory=dict)
    # The complete checkpoints that a rollback can still name.
    kept: list[Id] = field(default_factory=list)
    # The checkpoints that the last rollback has dropped.
    discarded: list[Id] = field(default_factory=list)
    savepoints: dict[str, Id] = field(default_factory=dict)
    is_removed: bool = False
    # The members that no restart brings back.
    removed_by_operator: set[str] = field(default_factory=set)
    # That of the last rollback. `None` after a removal or a disaster, until the next rollback.
    rollback_epoch: int | None = 0
    # The same, but it outlasts a removal and a disaster.
    last_rollback_epoch: int = 0
    # The epochs of the processes that may write.
    epochs: dict[str, int] = field(default_factory=dict)

    @property
    def line(self) -> Id | None:
        return max(self.complete, default=None)

    @property
    def is_running(self) -> bool:
        return self.rollback_epoch is not None and bool(self.roster) and self.roster == self.epochs.keys()

    @property
    def awaits_restores(self) -> bool:
        """Whether the job was rolled back, and no worker has been restored since."""
        return self.rollback_epoch is not None and not self.epochs

    def lead_of(self, worker: str) -> int:
        """How many checkpoints the worker has made after the line."""
        return sum(worker in it for it in self.begun.values())

    def next_number(self, worker: str) -> int:
        return (self.line.number if self.line else 0) + self.lead_of(worker) + 1

    def has_checkpoint_since_rollback(self, worker: str) -> bool:
        made = self.complete | self.begun
        return any(id.rollback_epoch == self.rollback_epoch and worker in it for id, it in made.items())

    def savepoints_after(self, target: Id) -> list[str]:
        return [name for name, id in self.savepoints.items() if id > target]

    def add_worker(self, worker: str, epoch: int) -> None:
        self.journals[worker] = ""
        self.roster.add(worker)
        self.epochs[worker] = epoch

    def remove_worker(self, worker: str) -> None:
        self.roster.remove(worker)
        self.removed_by_operator.add(worker)
        del self.epochs[worker]
        self.move_line()

    def commit(self, worker: str, id: Id) -> None:
        self.begun.setdefault(id, {})[worker] = self.journals[worker]
        self.move_line()

    def move_line(self) -> None:
        for id in sorted(self.begun):
            if self.roster <= self.begun[id].keys():
                self.complete[id] = {worker: it for worker, it in self.begun.pop(id).items() if worker in self.roster}
                self.kept = [*self.kept[-KEPT:], id]

    def roll_back(self, target: Id, rollback_epoch: int) -> None:
        self.discarded = [id for id in self.complete | self.begun if id > target]
        self.complete = {id: it for id, it in self.complete.items() if id <= target}
        self.kept = [*(id for id in self.kept if id < target), target]
        self.journals |= self.complete[target]
        self.roster = set(self.complete[target])
        self.removed_by_operator -= self.roster
        self.begun, self.epochs = {}, {}
        self.is_removed = False
        self.rollback_epoch = self.last_rollback_epoch = rollback_epoch

    def fence(self) -> None:
        """Ends all processes, and the rollback that they belong to."""
        self.rollback_epoch, self.epochs = None, {}
        self.others = dict.fromkeys(self.others, Other.FENCED)

    def remove(self) -> None:
        self.fence()
        self.is_removed = True
        self.removed_by_operator |= self.roster


Jobs = dict[str, Job]
