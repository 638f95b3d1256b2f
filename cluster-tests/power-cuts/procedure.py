"""Interrupts a procedure at one step, resumes it, cuts the power, and checks the result."""

from abc import ABC, abstractmethod
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from machine import DISK, WORK, Env, Exited, cut_power, reset_disk

TRACE = WORK / "trace"


class Step(NamedTuple):
    """The nth call of a kind, as steps.c defines it. Other threads barely affect this number."""

    kind: str
    nth: int


NO_STEP = Step("none", 0)


class Call(NamedTuple):
    kind: str
    path: Path
    is_interrupted: bool


class Procedure(ABC):
    """The constructor sets up what all rounds share."""

    # A kind of step whose first occurrence is part of every sample.
    critical: str
    # Whether the resumed procedure must repeat the interrupted sync of a directory.
    repeats_syncs = True

    def prepare(self) -> None:
        """Begins a round."""
        reset_disk()

    @abstractmethod
    def run(self, env: Env) -> None:
        """Runs the procedure until it reports success. Leaves no process on the disk."""

    def resume(self, env: Env) -> None:
        self.run(env)

    @abstractmethod
    def check(self) -> None:
        """Fails unless the disk has all that was acknowledged."""


def tracing(step: Step) -> Env:
    """Begins a new trace, and returns the variables that interrupt a process at `step`."""
    TRACE.write_text("")
    return {
        "LD_PRELOAD": str(WORK.parent / "steps.so"),
        "STEPS_DIR": str(DISK),
        "STEPS_TRACE": str(TRACE),
        "STEPS_KIND": step.kind,
        "STEPS_NTH": str(step.nth),
    }


def traced() -> list[Call]:
    lines = (line.split("\t") for line in TRACE.read_text().splitlines())
    return [Call(kind, Path(path), chosen == "1") for kind, path, chosen in lines]


def interrupted() -> Call | None:
    return next((call for call in traced() if call.is_interrupted), None)


def find_steps(procedure: Procedure) -> list[Step]:
    """Plays a round without an interruption, and returns its steps."""
    procedure.prepare()
    procedure.run(tracing(NO_STEP))
    cut_power()
    procedure.check()

    counts = Counter(call.kind for call in traced())
    return [
        Step(kind, nth)
        for kind, count in sorted(counts.items())
        for nth in range(1, count + 1)
        if not kind.startswith(("write", "remove")) or nth in (1, count // 2 + 1, count)
    ]


def play(procedure: Procedure, step: Step, env: Env) -> bool:
    """Returns whether the step was reached. The steps of a server vary with its timing."""
    procedure.prepare()
    try:
        procedure.run(tracing(step) | env)
    except Exited:
        if not interrupted():
            raise

    if call := interrupted():
        procedure.resume(tracing(NO_STEP) | env)
        # Any sync on ext4 commits the names of all directories, so a power cut would hide this.
        if procedure.repeats_syncs and call.kind.startswith("fsync") and call.path.is_dir():
            assert call._replace(is_interrupted=False) in traced(), f"{call.path} was never synced"

    cut_power()
    procedure.check()
    return call is not None
