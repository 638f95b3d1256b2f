"""The operations on the archive and on backups, and the loss of the cluster."""

import copy
import shutil
import time
from typing import NamedTuple

from jobs import check_line, complete_checkpoint, fetch_savepoint, journal_in, require_journal
from model import Job, Jobs, Journals
from product import REFUSED, Fault, Result, require
from world import Copy, World, now_ms, provided

# Where the archive is during an outage. The server cannot reach it there, but the commands can.
MOVED = "archive-moved"
INCOMPLETE = 6
# The model restarts workers without a restore, which a cluster refuses if its earlier state was a choice.
AS_A_LOSS = "--survivors upload"


def archive(world: World) -> str:
    return "archive" if world.outage_began_ms is None else MOVED


def catch_up(world: World) -> None:
    if world.outage_began_ms is None:
        world.product.await_archive()
        world.archived_ms.append(now_ms())


def at_flag(time_ms: int) -> str:
    second = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time_ms // 1000))
    return f"--at {second}.{time_ms % 1000:03}Z"


def archived_by(world: World, time_ms: int) -> int:
    """The last time up to this one at which the archive had caught up."""
    return max((it for it in world.archived_ms if it <= time_ms), default=0)


def run_at(world: World, command: str, time_ms: int) -> tuple[Result, list[Jobs]]:
    """Asks for a time, and then with `--nearest` if a refusal names it. Also returns the earlier states then allowed."""
    result = world.product.run(f"{command} {at_flag(time_ms)}")
    if result.code != REFUSED or "--nearest" not in result.stderr:
        return result, []
    require(not (world.product.top / command.split()[-1]).exists(), f"`{result.line}` is refused, but has written")
    return world.product.run(f"{result.line} --nearest"), world.states_between(0, time_ms)


# The archive


def begin_outage(world: World) -> None:
    provided(world.outage_began_ms is None)
    job = world.pick_job(lambda it: it.is_running)
    catch_up(world)
    world.product.archive.rename(world.product.top / MOVED)
    complete_checkpoint(world, job)
    world.outage_began_ms = now_ms()


def end_outage(world: World) -> None:
    provided(world.outage_began_ms)
    (world.product.top / MOVED).rename(world.product.archive)
    world.outage_began_ms = None
    catch_up(world)


def outlast_outage(world: World) -> None:
    """Asks for a time within the outage, during it and afterwards."""
    provided(world.outage_began_ms and world.jobs)
    late_ms = now_ms()

    for job in world.jobs.values():
        fetch_at(world, job, late_ms)
    end_outage(world)
    for job in world.jobs.values():
        fetch_at(world, job, late_ms)


def fetch_at(world: World, job: Job, time_ms: int) -> None:
    worker, directory = world.pick(sorted(job.journals)), world.product.new_name("out")
    result, earlier = run_at(world, f"backup restore {archive(world)} {job.name}/{worker} --to {directory}", time_ms)

    def versions(states: list[Jobs]) -> list[str | None]:
        return [it[job.name].journals.get(worker) if job.name in it else None for it in states]

    # The archive may lack a pruned time, and a worker that was too young to be uploaded.
    is_young = None in versions(world.states_between(archived_by(world, time_ms), time_ms))
    if result.code != 0 and (is_young or time_ms < world.pruned_before_ms):
        return

    result.succeeds()
    found = journal_in(world, directory)
    exact = versions(world.states_between(time_ms, time_ms))
    require(found in exact + versions(earlier), f"`{result.line}` gives {found!r} and not {exact[0]!r}")
    require(found in exact or result.warnings, f"`{result.line}` gives an earlier state without a warning")


def fetch_earlier(world: World) -> None:
    time_ms = world.pick(world.moments_ms)
    job = world.pick(world.states_between(time_ms, time_ms)[0].values())
    catch_up(world)
    fetch_at(world, job, time_ms)


def fetch_latest(world: World) -> None:
    """The latest state needs no warning, and neither does the time of its upload."""
    provided(world.outage_began_ms is None)
    job = world.pick_job(lambda it: not it.is_removed)
    worker, flags = world.pick(sorted(job.roster)), ""
    catch_up(world)

    for _ in range(2):
        directory = world.product.new_name("out")
        result = world.product.run(f"backup restore archive {job.name}/{worker} --to {directory} {flags}")
        require_journal(world, result.succeeds_quietly(), directory, job.journals[worker])
        flags = at_flag(result.json["workers"][0]["at_unix_ms"])


def savepoint_from_archive(world: World) -> None:
    provided(world.outage_began_ms is None)
    job = world.pick_job(lambda it: it.savepoints)
    catch_up(world)
    fetch_savepoint(world, job, "backup restore archive")


def prune(world: World) -> None:
    keep_s = world.random.choice([1, 5, 30])
    provided(world.jobs)
    catch_up(world)
    world.product.run(f"backup prune {archive(world)} --keep-within {keep_s}s").succeeds()
    world.pruned_before_ms = max(world.pruned_before_ms, now_ms() - keep_s * 1000)


def prune_with_lost_object(world: World) -> None:
    """A copy of the archive loses an object. If a worker needs that object, `prune` must say so."""
    provided(world.outage_began_ms is None)
    job = world.pick_job(lambda it: it.is_running and it.line)
    complete_checkpoint(world, job)
    catch_up(world)

    product, copied = world.product, world.product.new_name("archive")
    shutil.copytree(product.archive, product.top / copied)
    max((product.top / copied).glob("*/job-*/parts/*"), key=lambda it: it.stat().st_mtime_ns).unlink()
    is_lost = False
    for worker in sorted(job.roster):
        directory = product.new_name("out")
        result = product.run(f"backup restore {copied} {job.name}/{worker} --to {directory}")
        is_lost |= result.code != 0
        if result.code == 0:
            require_journal(world, result, directory, job.journals[worker])

    pruned = product.run(f"backup prune {copied} --keep-within 1s")
    require(not is_lost or pruned.code != 0 or pruned.warnings, "a worker cannot be restored, and `prune` is silent")


# Full backups


def back_up(world: World) -> None:
    provided(world.jobs)
    path = world.product.new_name("backup")
    world.product.run(f"backup create {path}").succeeds()
    world.backups.append(Copy(path, copy.deepcopy(world.jobs)))


def savepoint_from_backup(world: World) -> None:
    path, job = world.pick((it.path, job) for it in world.backups for job in it.jobs.values() if job.savepoints)
    fetch_savepoint(world, job, f"backup restore {path}")


# Disasters


class View(NamedTuple):
    """What the command line shows of a job."""

    journals: Journals
    roster: set[str]
    savepoints: dict[str, str]
    # The newest checkpoint of each worker of the roster that has one after the line.
    ahead: dict[str, str]
    line: str | None
    # The sizes of the journals that other writers than the members have written.
    beside: dict[str, int]

    @staticmethod
    def of_model(job: Job) -> "View":
        savepoints = {name: str(id) for name, id in job.savepoints.items()}
        ahead = {worker: str(id) for id, made in sorted(job.begun.items()) for worker in made if worker in job.roster}
        beside = {journal: len(it) for journal, it in job.beside.items()}
        if job.is_removed:
            return View(job.journals, set(), savepoints, {}, None, beside)
        return View(job.journals, job.roster, savepoints, ahead, job.line and str(job.line), beside)

    @staticmethod
    def of_cluster(world: World, name: str) -> "View":
        run = world.product.run
        workers = {it["worker"].split("/")[1]: it for it in run(f"worker list {name}").succeeds().json["workers"]}
        workers = {worker: it for worker, it in workers.items() if it["kind"] in ("member", "wallaroo")}
        journals = {
            worker: run(f"journal read {name}/{worker}/state --unconfirmed").succeeds().stdout if it["bytes"] else ""
            for worker, it in workers.items()
        }
        roster = {worker for worker, it in workers.items() if it["retired_at_unix_ms"] is None}
        listed = run(f"job bookmark {name} --list").succeeds().json["bookmarks"]
        savepoints = {it["name"]: "lost" if it["lost"] else it["checkpoint"] for it in listed}
        line = run(f"checkpoint line {name}").succeeds().json["line"]
        newest = {worker: workers[worker]["newest_checkpoint"] for worker in roster}
        ahead = {worker: id for worker, id in newest.items() if id not in (line, None)}
        tails = {it["journal"].split("/", 1)[1]: it["tail"] for it in run(f"journal list {name}").json["journals"]}
        beside = {journal: tail for journal, tail in tails.items() if tail and not journal.endswith("/state")}
        return View(journals, roster, savepoints, ahead, line, beside)

    def fits(self, job: Job) -> bool:
        # The line that a removed job keeps shows only when the job comes back.
        return View.of_model(job) == (self._replace(ahead={}, line=None) if job.is_removed else self)


def lose_cluster(world: World) -> int:
    """Returns the time of the loss."""
    catch_up(world)
    world.product.kill_server()
    world.product.data_dir.rename(world.product.top / "lost")
    return now_ms()


def start_new_cluster(
    world: World, lost_ms: int, exact: list[Jobs], result: Result, earlier: list[Jobs], from_archive: bool = False
) -> None:
    """Starts the server, and continues with the states that its jobs turn out to have.

    A job must be in one of the `exact` states, or in one of the `earlier` ones if `result` names it.
    """
    shutil.rmtree(world.product.top / "lost", ignore_errors=True)
    world.product.start_server()
    names = [it["job"] for it in world.product.run("job list").succeeds().json["jobs"]]

    def allowed(name: str) -> list[Jobs]:
        rows = result.json.get("workers", []) if earlier else []
        problems = [it["worker"] for it in rows if it["problem"]]
        is_named = any(f"{name}{end}" in f"{it} " for it in result.warnings + problems for end in " /,:")
        left_behind = [it for it in world.left_behind if from_archive and name in it]
        return exact + earlier + left_behind if is_named else exact

    world.jobs, world.survivor = {}, None
    for name in sorted(names):
        view = View.of_cluster(world, name)
        job = next((it[name] for it in allowed(name) if name in it and view.fits(it[name])), None)
        if job is None:
            expected = View.of_model(exact[0][name]) if name in exact[0] else "no such job"
            raise Fault(f"after `{result.line}`, {name} is {view}, and not {expected}")
        world.jobs[name] = copy.deepcopy(job)
        world.jobs[name].fence()

    for name in exact[0].keys() - set(names):
        require(any(name not in it for it in allowed(name)), f"`{result.line}` has left {name} out without a warning")

    archived = world.states_between(archived_by(world, lost_ms), lost_ms)
    world.left_behind += [{name: job} for it in archived for name, job in it.items() if name not in names]
    world.record(lost_ms)


def restore_archive(world: World) -> None:
    provided(world.jobs)
    lost_ms = lose_cluster(world)
    result = world.product.run(f"backup restore {archive(world)} --data-dir server").succeeds()

    # Nothing tells the command what the cluster did after its last upload.
    exact = world.states_between(world.archived_ms[-1], lost_ms)
    start_new_cluster(world, lost_ms, exact, result, [], from_archive=True)


def restore_archive_earlier(world: World) -> None:
    times = [it for it in world.archived_ms if world.states_between(it, it)[0]]
    time_ms = world.pick(times)
    provided(time_ms >= world.pruned_before_ms)
    lost_ms = lose_cluster(world)
    result, earlier = run_at(world, f"backup restore {archive(world)} --data-dir server {AS_A_LOSS}", time_ms)

    # A job that is younger than that time is reported as left out.
    if result.code != INCOMPLETE or not world.product.data_dir.exists():
        result.succeeds()
    exact = world.states_between(time_ms, time_ms)
    for name in (it["worker"].split("/")[0] for it in result.json["workers"] if it["problem"]):
        require(name not in exact[0], f"`{result.line}` cannot restore {name}, which the archive had then")
    start_new_cluster(world, lost_ms, exact, result, earlier, from_archive=True)


def restore_backup(world: World) -> None:
    backup = world.pick(world.backups)
    lost_ms = lose_cluster(world)
    result = world.product.run(f"backup restore {backup.path} --data-dir server {AS_A_LOSS}").succeeds()
    start_new_cluster(world, lost_ms, [backup.jobs], result, [])


def restart_server(world: World) -> None:
    """Kills the server. A copy of its directory stands for a member that then falls behind."""
    product = world.product
    product.kill_server()
    shutil.rmtree(product.top / "survivor", ignore_errors=True)
    shutil.copytree(product.data_dir, product.top / "survivor")
    world.survivor = Copy("survivor", copy.deepcopy(world.jobs))

    product.start_server()
    for job in world.jobs.values():
        check_line(world, job)


def recover(world: World) -> None:
    survivor = world.survivor or Copy("lost", world.jobs)
    lost_ms = lose_cluster(world)
    (world.product.top / survivor.path).rename(world.product.data_dir)
    result = world.product.run("recover --data-dir server --yes").succeeds()
    start_new_cluster(world, lost_ms, [survivor.jobs], result, [])
