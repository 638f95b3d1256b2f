"""The operations on a running cluster."""

import re

import others
from model import Id, Job, Journals
from product import Result, require
from world import Restore, World, now_ms, provided

JOBS_MAX, WORKERS_MAX, SAVEPOINTS_MAX = 2, 4, 3


def journal_in(world: World, directory: str) -> str:
    path = world.product.top / directory / "state"
    return path.read_text() if path.exists() else ""


def require_journal(world: World, result: Result, directory: str, expected: str) -> None:
    found = journal_in(world, directory)
    require(found == expected, f"`{result.line}` gives {found!r} in {directory}, and not {expected!r}")


def check_line(world: World, job: Job) -> None:
    """Compares the job's recovery line and its workers with the model."""
    if job.is_removed:
        return
    shown = world.product.run(f"checkpoint line {job.name}").succeeds().json
    found = (shown["line"], sorted(it["worker"].split("/")[1] for it in shown["workers"]))
    expected = (job.line and str(job.line), sorted(job.roster))
    require(found == expected, f"{job.name} has the line and the workers {found}, and not {expected}")


# Checkpoints


def make_checkpoint(world: World, job: Job, worker: str, epoch: int, id: Id) -> Result:
    """Appends a batch that no other checkpoint has, and tries to commit it."""
    product, name = world.product, f"{job.name}/{worker}"
    batch, began = product.new_name(f"{id.number}") + " ", now_ms()
    product.run(f"journal append {name}/state --epoch {epoch}", batch).succeeds_quietly()
    job.journals[worker] += batch
    world.record(began)

    began = now_ms()
    result = product.run(f"checkpoint commit {name} {id} --epoch {epoch}")
    if result.code == 0:
        job.commit(worker, id)
        world.ids[job.name].append(id)
        world.record(began)
    return result


def advance(world: World, job: Job, worker: str) -> None:
    assert job.rollback_epoch is not None
    id = Id(job.rollback_epoch, job.next_number(worker))
    make_checkpoint(world, job, worker, job.epochs[worker], id).succeeds_quietly()


def complete_checkpoint(world: World, job: Job) -> None:
    for worker in sorted(it for it in job.roster if job.lead_of(it) == 0):
        advance(world, job, worker)
    world.product.run(f"checkpoint await {job.name} {job.line}").succeeds_quietly()


def checkpoint(world: World) -> None:
    job = world.pick_job(lambda it: it.is_running)
    for _ in range(world.random.randint(1, 2)):
        complete_checkpoint(world, job)


def partial_checkpoint(world: World) -> None:
    job = world.pick_job(lambda it: it.is_running)
    advance(world, job, world.pick(sorted(job.roster)))
    check_line(world, job)


def reuse_id(world: World) -> None:
    """A worker counts on from the line, without the new rollback epoch."""
    job = world.pick_job(lambda it: it.is_running and it.discarded)
    worker, id = world.pick(sorted(job.roster)), world.pick(job.discarded)
    provided(worker in job.complete[job.line] if job.line else False)
    make_checkpoint(world, job, worker, job.epochs[worker], id).is_refused("a rollback has discarded that id")
    check_line(world, job)


def join_with_old_id(world: World) -> None:
    """A worker that has joined late begins to count from 1."""
    job = world.pick_job(lambda it: it.is_running and it.line and it.line > Id(0, 1))
    worker = world.pick(sorted(it for it in job.roster if not job.journals[it]))
    make_checkpoint(world, job, worker, job.epochs[worker], Id(0, 1)).is_refused(f"the line is {job.line}")
    check_line(world, job)


def await_checkpoint(world: World) -> None:
    """Asks for any checkpoint that was ever made, also in a cluster that is lost."""
    job = world.pick_job(lambda it: world.ids[it.name] and not it.is_removed)
    ids = world.ids[job.name]
    for id in (world.pick(ids), world.pick([it for it in ids if it not in job.complete] or ids)):
        command = f"checkpoint await {job.name} {id}"
        if id in job.complete:
            world.product.run(command).succeeds_quietly()
            continue

        is_passed = job.line and id < job.line
        result = world.product.run(command) if is_passed else world.product.run(command, timeout="200ms")
        require(result.code != 0, f"checkpoint {id} of {job.name} is confirmed, but it is lost or incomplete")
        if is_passed:
            result.is_refused("the job has gone on without that checkpoint")


# Rollbacks


def note_rollback(world: World, job: Job, target: Id, result: Result, began_ms: int) -> None:
    """Checks the result of a command that has rolled the job back, and applies it to the model."""
    changes_roster = job.is_removed or job.roster != job.complete[target].keys()
    if target != job.line:
        require("--yes" in result.line, f"`{result.line}` discards the confirmed checkpoint {job.line} unasked")
    elif not changes_roster and job.is_running:
        result.succeeds_quietly()

    epoch = result.json["rollback_epoch"]
    require(epoch is not None, f"`{result.line}` has not rolled the job back, and its line was {job.line}")
    require(epoch > target.rollback_epoch, f"rollback epoch {epoch} is not after checkpoint {target}")
    is_repeated = job.awaits_restores and (target, epoch) == (job.line, job.rollback_epoch)
    if not is_repeated:
        world.note_rollback_epoch(job, epoch)
    job.roll_back(target, epoch)
    world.record(began_ms)


def roll_back(world: World, job: Job, target: Id, command: str) -> Result:
    began = now_ms()
    result = world.product.run(command).succeeds()
    found = (result.json["checkpoint"], sorted(result.json["workers"]))
    expected = (str(target), sorted(job.complete[target]))
    require(found == expected, f"`{command}` goes back to {found}, and not to {expected}")
    note_rollback(world, job, target, result, began)
    return result


def next_restore(job: Job, worker: str, rollback: Result) -> Restore:
    """The command that a rollback prints, for this worker."""
    printed = [it for note in rollback.notes for it in re.findall(r"^next.*: dos-cluster (restore .*)", note)]
    require(printed, f"`{rollback.line}` does not print the next command")
    command = printed[0].replace("JOB", job.name).replace("WORKER", worker)
    return Restore(job.name, worker, rollback.json["rollback_epoch"], command)


def stall_hosts(world: World, job: Job, rollback: Result) -> None:
    world.restores += [next_restore(job, worker, rollback) for worker in sorted(job.roster)]


def run_restore(world: World, restore: Restore) -> tuple[Result, str]:
    directory = world.product.new_name("out")
    return world.product.run(restore.command.replace("DIR", directory)), directory


def note_restored(world: World, job: Job, worker: str, epoch: int) -> None:
    world.note_epoch(job, worker, epoch)
    job.epochs[worker] = epoch


def resume_hosts(world: World, job: Job) -> None:
    """Each host runs the manual's two commands. The first one may start the rollback."""
    line = job.line
    assert line
    workers = world.random.sample(sorted(job.complete[line]), len(job.complete[line]))
    # A worker that was removed has no host, until a rollback has brought it back.
    workers.sort(key=lambda it: it not in job.roster)
    if workers[0] in job.removed_by_operator:
        world.product.run(f"job rollback {job.name} --worker {workers[0]}").is_refused("a restart undoes no removal")
        roll_back(world, job, line, f"job rollback {job.name}")

    for worker in workers:
        command = f"job rollback {job.name} --worker {worker}"
        if worker == workers[0] and not job.awaits_restores:
            rollback = roll_back(world, job, line, command)
        else:
            rollback = world.product.run(command).succeeds()
            joined = (rollback.json["checkpoint"], rollback.json["rollback_epoch"])
            require(joined == (str(line), job.rollback_epoch), f"`{command}` has not joined the last rollback")

        restore = next_restore(job, worker, rollback)
        world.restores.append(restore)
        result, directory = run_restore(world, restore)
        require_journal(world, result.succeeds_quietly(), directory, job.journals[worker])
        note_restored(world, job, worker, result.json["epoch"])

        # A fast host does not wait for the others.
        if world.random.random() < 0.2:
            advance(world, job, worker)
    check_line(world, job)


def restore_all_at(world: World, job: Job, target: Id, flags: str = "") -> None:
    directory, began = world.product.new_name("out"), now_ms()
    result = world.product.run(f"restore --job {job.name} --all --to {directory} {flags}").succeeds()
    epochs = {it["worker"].split("/")[1]: it["epoch"] for it in result.json["workers"]}
    found: Journals = {worker: journal_in(world, f"{directory}/{worker}") for worker in epochs}
    require(found == job.complete[target], f"`{result.line}` gives {found}, and not {job.complete[target]}")

    note_rollback(world, job, target, result, began)
    for worker, epoch in epochs.items():
        note_restored(world, job, worker, epoch)
    check_line(world, job)


def rollback_by_hosts(world: World) -> None:
    resume_hosts(world, world.pick_job(lambda it: it.line))


def rollback_beside_program(world: World) -> None:
    job = world.pick_job(lambda it: it.is_running and it.line)
    program = others.run_program(world, job)
    complete_checkpoint(world, job)
    resume_hosts(world, job)
    others.delete_program(world, program)


def restore_all(world: World) -> None:
    job = world.pick_job(lambda it: it.line)
    assert job.line
    restore_all_at(world, job, job.line)


def resume(world: World) -> None:
    """Starts a job that a rollback, a removal or a disaster has stopped."""
    job = world.pick_job(lambda it: it.line and not it.is_running)
    assert job.line
    if world.random.random() < 0.5:
        resume_hosts(world, job)
    else:
        restore_all_at(world, job, job.line)


def rollback_only(world: World) -> None:
    """A supervisor rolls the job back, and all hosts stall before their restores."""
    job = world.pick_job(lambda it: it.line)
    assert job.line
    stall_hosts(world, job, roll_back(world, job, job.line, f"job rollback {job.name}"))
    check_line(world, job)


def go_back(world: World, job: Job, target: Id, at: str) -> None:
    """Returns the job to a checkpoint or a savepoint, in one of the three ways."""
    way = world.random.choice(["job rollback {} --at {}", "job rewind {} --at {}", "restore"])
    unasked = way.replace("restore", "restore --job {} --all --to refused --at {}").format(job.name, at)
    if newer := job.savepoints_after(target):
        world.product.run(f"{unasked} --yes").is_refused(f"that would destroy savepoint {newer[0]}")
        check_line(world, job)
        return

    if target != job.line:
        world.product.run(unasked).is_refused(f"that would discard the confirmed checkpoint {job.line}")
        check_line(world, job)
    if way == "restore":
        restore_all_at(world, job, target, f"--at {at} --yes")
    else:
        stall_hosts(world, job, roll_back(world, job, target, f"{unasked} --yes"))
    check_line(world, job)


def rollback_further(world: World) -> None:
    job = world.pick_job(lambda it: it.kept)
    target = world.pick(job.kept)
    go_back(world, job, target, str(target))


def restore_alone(world: World) -> None:
    """One worker of several tries to go back, after it has made a checkpoint since the last rollback."""
    job = world.pick_job(lambda it: it.is_running and it.kept and len(it.roster) > 1)
    worker = world.pick(sorted(it for it in job.roster if job.has_checkpoint_since_rollback(it)))
    at = world.pick(["line", *map(str, job.kept)])
    way = world.random.choice(["restore {} --to refused", "worker takeover {}"]).format(f"{job.name}/{worker}")
    world.product.run(f"{way} --at {at} --yes").is_refused("the other workers would keep their later state")
    check_line(world, job)


def copy_checkpoint(world: World) -> None:
    """Looks at an old checkpoint, also of a worker that has no part in it."""
    job = world.pick_job(lambda it: it.kept)
    target, worker = world.pick(job.kept), world.pick(sorted(job.journals))
    at, directory = "line" if target == job.line else target, world.product.new_name("out")
    result = world.product.run(f"restore --copy {job.name}/{worker} --at {at} --to {directory}")
    if worker in job.complete[target]:
        require_journal(world, result.succeeds_quietly(), directory, job.complete[target][worker])
    elif at == "line":
        result.is_refused(f"{worker} is not part of the line")


# Late and repeated commands


def finish_restores(world: World, job: Job) -> None:
    """The other stalled hosts of the last rollback wake up too."""
    for it in world.restores:
        if (it.job, it.rollback_epoch) == (
            job.name,
            job.rollback_epoch,
        ) and it.worker in job.roster - job.epochs.keys():
            result, directory = run_restore(world, it)
            require_journal(world, result.succeeds_quietly(), directory, job.journals[it.worker])
            note_restored(world, job, it.worker, result.json["epoch"])


def late_restore(world: World) -> None:
    restore = world.pick(it for it in world.restores if it.job in world.jobs)
    job, worker, began = world.jobs[restore.job], restore.worker, now_ms()
    is_current = restore.rollback_epoch == job.rollback_epoch and worker in job.roster
    is_in_time = is_current and not job.has_checkpoint_since_rollback(worker)
    result, directory = run_restore(world, restore)

    if not is_in_time:
        result.is_refused(f"rollback {restore.rollback_epoch} is over for that worker")
    elif result.code == 0 or worker not in job.epochs:
        require_journal(world, result.succeeds(), directory, job.journals[worker])
        note_restored(world, job, worker, result.json["epoch"])
        world.record(began)
        finish_restores(world, job)
    check_line(world, job)


def stale_write(world: World) -> None:
    """A process that was fenced, or has outlived its cluster, makes its next checkpoint."""
    known = (it for it in world.processes if it.worker in world.jobs.get(it.job, Job("")).journals)
    stale = world.pick(it for it in known if world.jobs[it.job].epochs.get(it.worker) != it.epoch)
    name, why = f"{stale.job}/{stale.worker}", f"epoch {stale.epoch} is fenced"
    id = Id(stale.rollback_epoch, max((it.number for it in world.ids[stale.job]), default=0) + 1)

    world.product.run(f"journal append {name}/state --epoch {stale.epoch}", "stale ").is_refused(why)
    world.product.run(f"checkpoint commit {name} {id} --epoch {stale.epoch}").is_refused(why)
    check_line(world, world.jobs[stale.job])


# Workers and jobs


def open_new_worker(world: World, job: Job, is_of_wallaroo: bool = False) -> None:
    """The name may have been in use in a cluster that is lost."""
    worker = next(f"w{n}" for n in range(1, len(job.journals) + 2) if f"w{n}" not in job.journals)
    began = now_ms()
    if is_of_wallaroo:
        world.product.append_as_wallaroo(job.name, worker, f"app-{worker}.evlog.journal", "")
        # The worker keeps its kind, and can then be restored without the rest of Wallaroo's files.
        world.product.run(f"journal rm {job.name}/{worker}/app-{worker}.evlog.journal --yes").succeeds()
        others.check_kinds(world, job, {worker: "wallaroo"})
    epoch = world.product.run(f"worker open {job.name}/{worker}").succeeds_quietly().json["epoch"]
    world.note_epoch(job, worker, epoch)
    job.add_worker(worker, epoch)
    world.record(began)


def add_job(world: World) -> None:
    provided(len(world.jobs) < JOBS_MAX)
    job = Job(world.product.new_name("job"))
    world.jobs[job.name] = job
    for number in range(world.random.randint(2, 3)):
        open_new_worker(world, job, is_of_wallaroo=number == 1)
    others.add_others(world, job)
    complete_checkpoint(world, job)


def add_worker(world: World) -> None:
    job = world.pick_job(lambda it: it.is_running and len(it.roster) < WORKERS_MAX)
    open_new_worker(world, job)
    check_line(world, job)


def remove_worker(world: World) -> None:
    job = world.pick_job(lambda it: it.is_running and it.line)
    worker, began = world.pick(sorted(job.roster)), now_ms()
    # One worker of the line stays, whose host can roll the job back.
    provided(job.line and job.roster & job.complete[job.line].keys() - {worker})

    world.product.run(f"worker rm {job.name}/{worker} --yes").succeeds()
    job.remove_worker(worker)
    world.record(began)
    check_line(world, job)


def remove_job(world: World) -> None:
    job, began = world.pick_job(lambda it: not it.is_removed), now_ms()
    world.product.run(f"job rm {job.name} --yes").succeeds()
    job.remove()
    world.record(began)


def delete_job(world: World) -> None:
    provided(len(world.jobs) >= JOBS_MAX)
    job, began = world.pick_job(lambda _: True), now_ms()
    world.product.run(f"job rm {job.name} --now --yes").succeeds()
    del world.jobs[job.name]
    world.record(began)


def can_restart_alone(job: Job) -> bool:
    return job.rollback_epoch is None and not job.epochs and len(job.roster) > 1 and job.line is not None


def restart_alone(world: World, job: Job) -> Result:
    """A supervisor restarts one worker without a restore. Its next checkpoint skips a number."""
    worker, began = world.pick(sorted(job.roster)), now_ms()
    command = f"worker open {job.name}/{worker}"
    if job.is_removed:
        world.product.run(command).is_refused("a restart undoes no removal")
        command += " --revive"
    note_restored(world, job, worker, epoch := world.product.run(command).succeeds().json["epoch"])
    job.is_removed = False
    job.removed_by_operator -= job.roster
    world.record(began)

    rollback_epoch = max(job.complete | job.begun).rollback_epoch
    id = Id(rollback_epoch, max(it.number for it in world.ids[job.name]) + 2)
    commit = make_checkpoint(world, job, worker, epoch, id)
    check_line(world, job)
    return commit


def restart_in_removed_job(world: World) -> None:
    """The whole job returns with the worker, and keeps its line."""
    job = world.pick_job(lambda it: can_restart_alone(it) and it.is_removed)
    has_old_epoch = max(job.complete | job.begun).rollback_epoch != job.last_rollback_epoch
    commit = restart_alone(world, job)
    # The job may have been removed before a disaster, or between a rollback and its next checkpoint.
    if "restored or recovered" in commit.stderr or has_old_epoch and "a rollback has discarded" in commit.stderr:
        return
    commit.succeeds()


def restart_in_new_cluster(world: World) -> None:
    job = world.pick_job(lambda it: can_restart_alone(it) and not it.is_removed and not it.begun)
    restart_alone(world, job).is_refused("it may lack writes of the lost cluster")


# Savepoints


def add_savepoint(world: World) -> None:
    job = world.pick_job(lambda it: it.line and not it.is_removed and len(it.savepoints) < SAVEPOINTS_MAX)
    assert job.line
    name, began = world.product.new_name("saved"), now_ms()
    saved = world.product.run(f"job bookmark {job.name} {name}").succeeds_quietly().json["checkpoint"]
    require(saved == str(job.line), f"savepoint {name} has checkpoint {saved}, and not {job.line}")
    job.savepoints[name] = job.line
    world.record(began)


def remove_savepoint(world: World) -> None:
    job = world.pick_job(lambda it: it.savepoints)
    name, began = world.pick(job.savepoints), now_ms()
    world.product.run(f"job bookmark {job.name} --rm {name} --yes").succeeds_quietly()
    del job.savepoints[name]
    world.record(began)


def rollback_to_savepoint(world: World) -> None:
    job = world.pick_job(lambda it: it.savepoints)
    name = world.pick(job.savepoints)
    go_back(world, job, job.savepoints[name], name)


def fetch_savepoint(world: World, job: Job, command: str) -> None:
    name = world.pick(job.savepoints)
    worker, expected = world.pick(sorted(job.complete[job.savepoints[name]].items()))
    directory = world.product.new_name("out")
    result = world.product.run(f"{command} {job.name}/{worker} --at {name} --to {directory}")
    require_journal(world, result.succeeds_quietly(), directory, expected)


def copy_savepoint(world: World) -> None:
    fetch_savepoint(world, world.pick_job(lambda it: it.savepoints), "restore --copy")
