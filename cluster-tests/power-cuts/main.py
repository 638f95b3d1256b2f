"""Kills procedures at their steps, resumes them, and cuts the power. Started by test.sh."""

import argparse
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager

from commands import BackupCreate, BackupRestore, Recover, Repair, RestoreInPlace, WorkerRestore
from machine import DISK, STARTED, WORK, DataLost, format_disk, sh
from procedure import Procedure, Step, find_steps, play
from servers import Refill, Segments, Transfer

PROCEDURES: dict[str, type[Procedure]] = {
    "transfer": Transfer,
    "refill": Refill,
    "segments": Segments,
    "recover": Recover,
    "backup-create": BackupCreate,
    "backup-restore": BackupRestore,
    "restore": WorkerRestore,
    "restore-in-place": RestoreInPlace,
    "repair": Repair,
}


@contextmanager
def new_machine() -> Iterator[None]:
    """Gives a procedure empty disks. They are in memory, where their syncs cost nothing."""
    sh(f"mkdir -p {WORK}; mount -t tmpfs none {WORK}")
    format_disk()
    try:
        yield
    except Exception:
        print(sh(f"tail -n 20 {WORK}/*.log").decode())
        raise

    while STARTED:
        STARTED[0].end()
    sh(f"umount -l {DISK} {WORK}")


def find_planted_bug(transfer: Transfer, steps: list[Step]) -> None:
    """Plays the same steps with the planted bug, which must lose data."""
    for step in steps:
        try:
            play(transfer, step, {"STEPS_PLANT": "1"})
        except DataLost:
            print(f"the planted bug reused-file-not-synced loses data at {step}")
            return
    raise AssertionError("the planted bug reused-file-not-synced was not found")


def test(name: str, seed: int, sample: int | None) -> None:
    began, procedure = time.monotonic(), PROCEDURES[name]()
    steps, critical = find_steps(procedure), Step(procedure.critical, 1)
    assert critical in steps, f"{name} lacks {critical}: {steps}"

    random.Random(seed).shuffle(steps)
    chosen = sorted(steps, key=lambda step: step != critical)[:sample]
    reached = 0
    for step in chosen:
        print(f"{name}: {step.kind}, number {step.nth}", flush=True)
        is_reached = play(procedure, step, {})
        assert is_reached or step != critical, "the critical step was not reached"
        reached += is_reached

    if type(procedure) is Transfer:
        procedure.meet_io_errors()
        find_planted_bug(procedure, chosen)
    seconds = time.monotonic() - began
    print(f"{name} passed: {len(steps)} steps, {len(chosen)} tried, {reached} reached, {seconds:.0f} s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=PROCEDURES, help=", ".join(PROCEDURES))
    parser.add_argument("--sample", type=int, help="steps of each procedure; by default all")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()

    sh("ip link set lo up")
    for name in arguments.names:
        with new_machine():
            test(name, arguments.seed, arguments.sample)


if __name__ == "__main__":
    main()
