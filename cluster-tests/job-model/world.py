"""The state of one run: the model of the cluster, and all that outlives a cluster."""

import copy
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple, TypeVar

from model import Id, Job, Jobs
from product import Product, require

T = TypeVar("T")


class NotNow(Exception):
    """The operation does not fit the present state, and has run no command."""


def provided(condition: object) -> None:
    if not condition:
        raise NotNow


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class Process(NamedTuple):
    """An instance of a worker. It may wake up at any later time, and use its epoch."""

    job: str
    worker: str
    epoch: int
    rollback_epoch: int


class Restore(NamedTuple):
    """The restore that `job rollback` has told a host to run. The host may run it late, or twice."""

    job: str
    worker: str
    rollback_epoch: int
    command: str


class Change(NamedTuple):
    """A state of the cluster, which began at some moment between these two times."""

    earliest_ms: int
    latest_ms: int
    jobs: Jobs


class Copy(NamedTuple):
    """A full backup, or a copy of the server's data directory."""

    path: str
    jobs: Jobs


@dataclass
class World:
    product: Product
    random: Random
    jobs: Jobs = field(default_factory=dict)
    changes: list[Change] = field(default_factory=lambda: [Change(0, 0, {})])

    processes: list[Process] = field(default_factory=list)
    restores: list[Restore] = field(default_factory=list)
    # By job: the checkpoints that any worker has ever made, and the rollback epochs.
    ids: defaultdict[str, list[Id]] = field(default_factory=lambda: defaultdict(list))
    rollback_epochs: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(lambda: {0}))

    backups: list[Copy] = field(default_factory=list)
    # The directory of a member of the present cluster that has fallen behind.
    survivor: Copy | None = None
    # The jobs that a new cluster did not get. The archive keeps them, and restores them with a warning.
    left_behind: list[Jobs] = field(default_factory=list)
    # The times between two operations, and the times at which the archive had caught up.
    moments_ms: list[int] = field(default_factory=list)
    archived_ms: list[int] = field(default_factory=list)
    pruned_before_ms: int = 0
    outage_began_ms: int | None = None

    def pick(self, choices: Iterable[T]) -> T:
        """Chooses one, and prefers the last few."""
        listed = list(choices)
        provided(listed)
        return self.random.choice(self.random.choice([listed, listed[-4:]]))

    def pick_job(self, fits: Callable[[Job], object]) -> Job:
        return self.pick(it for it in self.jobs.values() if fits(it))

    def record(self, began_ms: int) -> None:
        """Notes the model's state after a command that began at that time."""
        self.changes.append(Change(began_ms, now_ms(), copy.deepcopy(self.jobs)))

    def states_between(self, first_ms: int, last_ms: int) -> list[Jobs]:
        """The states that the cluster may have had in this period, the newest first."""
        ends = [it.latest_ms for it in self.changes[1:]] + [last_ms]
        periods = zip(self.changes, ends, strict=True)
        return [it.jobs for it, end_ms in periods if it.earliest_ms <= last_ms and end_ms >= first_ms][::-1]

    def note_epoch(self, job: Job, worker: str, epoch: int) -> None:
        """Adds the process that has just got this epoch."""
        is_known = any(it[:3] == (job.name, worker, epoch) for it in self.processes)
        require(not is_known, f"epoch {epoch} of {job.name}/{worker} is issued twice")
        self.processes.append(Process(job.name, worker, epoch, job.rollback_epoch or 0))

    def note_rollback_epoch(self, job: Job, epoch: int) -> None:
        require(epoch not in self.rollback_epochs[job.name], f"rollback epoch {epoch} of {job.name} is issued twice")
        self.rollback_epochs[job.name].add(epoch)
