"""Drives the command line with random operations, and compares each result with a model of a job."""

import argparse
import shlex
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random

import disasters
import jobs
import others
from product import Fault, Product
from world import NotNow, World, now_ms

Operation = Callable[[World], None]

# How often each operation is chosen, if it fits the state.
WEIGHTS: dict[Operation, int] = {
    jobs.checkpoint: 14,
    jobs.partial_checkpoint: 5,
    jobs.reuse_id: 4,
    jobs.join_with_old_id: 4,
    jobs.await_checkpoint: 6,
    jobs.rollback_by_hosts: 3,
    jobs.rollback_beside_program: 2,
    others.write_beside: 6,
    others.write_to_member: 3,
    jobs.restore_all: 3,
    jobs.resume: 10,
    jobs.rollback_only: 2,
    jobs.rollback_further: 2,
    jobs.restore_alone: 2,
    jobs.copy_checkpoint: 2,
    jobs.late_restore: 5,
    jobs.stale_write: 6,
    jobs.add_job: 4,
    jobs.add_worker: 3,
    jobs.remove_worker: 4,
    jobs.remove_job: 3,
    jobs.delete_job: 1,
    jobs.restart_in_removed_job: 6,
    jobs.restart_in_new_cluster: 3,
    jobs.add_savepoint: 4,
    jobs.remove_savepoint: 2,
    jobs.rollback_to_savepoint: 3,
    jobs.copy_savepoint: 2,
    disasters.begin_outage: 2,
    disasters.end_outage: 4,
    disasters.outlast_outage: 2,
    disasters.fetch_earlier: 3,
    disasters.fetch_latest: 2,
    disasters.savepoint_from_archive: 3,
    disasters.prune: 2,
    disasters.prune_with_lost_object: 1,
    disasters.back_up: 2,
    disasters.savepoint_from_backup: 2,
    disasters.restore_archive: 2,
    disasters.restore_archive_earlier: 2,
    disasters.restore_backup: 2,
    disasters.restart_server: 1,
    disasters.recover: 1,
}
NAMES = [it.__name__ for it in WEIGHTS]
ATTEMPTS_MAX = 1000


def step(world: World, operations: list[Operation], done: list[tuple[str, int]]) -> None:
    """Runs one operation that fits. `done` gets its name and the number of its first command."""
    for _ in range(ATTEMPTS_MAX):
        (operation,) = world.random.choices(operations, [WEIGHTS[it] for it in operations])
        done.append((operation.__name__, len(world.product.results)))
        try:
            operation(world)
            world.moments_ms.append(now_ms())
            for job in world.jobs.values():
                others.check_bytes(world, job)
            return
        except NotNow:
            done.pop()
    sys.exit("no operation fits: --only or --without leaves too few")


def report(product: Product, done: list[tuple[str, int]]) -> None:
    """Prints the commands of all operations, and the output of those of the last one."""
    ends = [first for _, first in done[1:]] + [len(product.results)]
    for number, ((name, first), end) in enumerate(zip(done, ends, strict=True), 1):
        print(f"{number}. {name}")
        for result in product.results[first:end]:
            print(result if number == len(done) else f"    {result.line}  # {result.code}")

    log = (product.top / "server.log").read_text(errors="replace").splitlines()
    print("The end of the server's log:", *log[-10:], sep="\n")


def run_seed(options: argparse.Namespace, seed: int, counts: Counter[str]) -> bool:
    operations = [it for it in WEIGHTS if it.__name__ in set(options.only or NAMES) - set(options.without)]
    done = [("init", 0)]
    with tempfile.TemporaryDirectory(prefix="dos-job-model-") as top:
        product = Product(options.program.resolve(), Path(top))
        world = World(product, Random(seed))
        try:
            product.form_cluster()
            for _ in range(options.operations):
                step(world, operations, done)
        # Any other exception, such as a missing key of the JSON, needs the same report.
        except Exception as error:  # noqa: BLE001
            report(product, done)
            if not isinstance(error, Fault):
                traceback.print_exc(file=sys.stdout)
            again = [*sys.argv[:1], str(options.program), f"--seed={seed}", f"--operations={options.operations}"]
            again += ["--only", *options.only] if options.only else []
            again += ["--without", *options.without] if options.without else []
            print(f"FAILED: seed {seed}, {done[-1][0]}: {error}\nTo repeat it: python3 -B {shlex.join(again)}")
            return False
        finally:
            product.kill_server()

    counts.update(name for name, _ in done[1:])
    print(f"seed {seed}: {options.operations} operations with {len(product.results)} commands", flush=True)
    return True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"The operations: {', '.join(NAMES)}")
    parser.add_argument("program", type=Path, help="dos-cluster")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--operations", type=int, default=150, help="how many each seed runs")
    parser.add_argument("--seconds", type=int, default=0, help="go on with the next seeds for this long")
    parser.add_argument("--only", nargs="+", default=[], choices=NAMES, metavar="OPERATION")
    parser.add_argument("--without", nargs="+", default=[], choices=NAMES, metavar="OPERATION")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

    seed, deadline, counts = options.seed, time.monotonic() + options.seconds, Counter[str]()
    while run_seed(options, seed, counts):
        if time.monotonic() >= deadline:
            print(", ".join(f"{name} {counts[name]}" for name in NAMES))
            return
        seed += 1
    sys.exit(1)


if __name__ == "__main__":
    main()
