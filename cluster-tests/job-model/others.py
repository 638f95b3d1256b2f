"""The writers that are no members of their job: mirrors, plain writers and programs of `run`."""

import os

from model import Job, Other
from product import require
from world import World, now_ms, provided

KINDS = {"logs": "mirror", "producer": "writer", "legacy": "writer"}


def check_bytes(world: World, job: Job) -> None:
    """No command may lose a confirmed byte without consent, and none a byte of another writer than a member."""
    listed = world.product.run(f"journal list {job.name}").succeeds().json["journals"]
    tails = {it["journal"].split("/", 1)[1]: it["tail"] for it in listed}
    confirmed = job.complete[job.line] if job.line else {}
    kept = {f"{worker}/state": it for worker, it in confirmed.items()} | job.beside
    for journal, content in kept.items():
        found = tails.get(journal, 0)
        require(found >= len(content), f"{job.name}/{journal} has {found} of its {len(content)} bytes")


def kinds_of(world: World, job: Job) -> dict[str, str]:
    listed = world.product.run(f"worker list {job.name}").succeeds().json["workers"]
    return {it["worker"].split("/")[1]: it["kind"] for it in listed}


def check_kinds(world: World, job: Job, expected: dict[str, str]) -> None:
    found = kinds_of(world, job)
    require(expected.items() <= found.items(), f"{job.name} has the kinds {found}, and not {expected}")


def write(world: World, job: Job, worker: str) -> None:
    product, name = world.product, f"{job.name}/{worker}"
    batch, before, began = product.new_name("event") + " ", job.beside.get(f"{worker}/events", ""), now_ms()
    if worker == "logs":
        directory = product.top / product.new_name("logs")
        directory.mkdir()
        (directory / "events").write_text(before + batch)
        product.run(f"mirror {name} {directory.name} --journal events --once").succeeds()
    elif worker == "legacy" and not before:
        product.append_as_wallaroo(job.name, worker, "events", batch)
    else:
        product.run(f"journal append {name}/events", batch).succeeds_quietly()
    job.beside[f"{worker}/events"] = before + batch
    job.others[worker] = Other.WRITES
    world.record(began)


def add_others(world: World, job: Job) -> None:
    for worker in KINDS:
        write(world, job, worker)
    check_kinds(world, job, KINDS)


def write_beside(world: World) -> None:
    """A mirror or a producer goes on, whatever the members do. Only a removal or a disaster stops it."""
    job = world.pick_job(lambda it: it.others)
    worker, run = world.pick(sorted(job.others)), world.product.run
    name = f"{job.name}/{worker}"
    if job.is_removed:
        run(f"journal append {name}/events", "restarted ").is_refused("its job was removed")
        return

    found = run(f"journal read {name}/events").succeeds().stdout
    require(found == job.beside[f"{worker}/events"], f"{name}/events has {found!r}")

    if job.others[worker] == Other.FENCED:
        run(f"worker takeover {name}").succeeds()
    write(world, job, worker)


def write_to_member(world: World) -> None:
    """Another program must not add a journal to a member, because the job's next rollback would empty it."""
    job = world.pick_job(lambda it: it.is_running and it.line)
    kinds, in_line = kinds_of(world, job), job.complete[job.line] if job.line else {}
    worker = world.pick(sorted(it for it in job.roster if it in in_line and kinds[it] == "member"))
    journal = f"{job.name}/{worker}/{world.product.new_name('notes')}"
    world.product.run(f"journal append {journal}", "a note").is_refused("no checkpoint would cover it")


def run_program(world: World, job: Job) -> str:
    """Has a program write a file in the job. Returns its worker, which keeps the job from having savepoints."""
    provided(os.geteuid() == 0 and os.path.exists("/dev/fuse"))
    worker, directory = world.product.new_name("db"), world.product.new_name("mount")
    script = f"echo orders > {directory}/orders"
    world.product.run(f"run {job.name}/{worker} --dir {directory} -- sh -c '{script}'").succeeds()
    check_kinds(world, job, {worker: "program"})
    return f"{job.name}/{worker}"


def delete_program(world: World, name: str) -> None:
    """The program must still have its file."""
    directory = world.product.new_name("out")
    world.product.run(f"restore {name} --copy --to {directory}").succeeds()
    require((world.product.top / directory / "orders").read_text() == "orders\n", f"{name} has lost its file")
    world.product.run(f"worker rm {name} --now --yes").succeeds()
