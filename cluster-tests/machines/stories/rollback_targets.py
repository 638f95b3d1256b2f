"""Which version and which files `deploy --rollback` returns to, and which orders it discards."""

import itertools
import json
import re
from typing import Any

from harness.shell import say, sh
from harness.waits import wait_until

from machines import Machine, boot
from product import INIT, UNIT, VARIABLES, ask, deploy, expect, holder, make_shop, request

DEPLOY = deploy("--copy shop -- {app}/app")
COMMAND = "dos-cluster deploy --ssh root@n1,root@n2 shop/web"
ROLLBACK = f"{COMMAND} --rollback --yes"
NUMBERS = itertools.count()
# A version refuses files with a later schema than its own.
APP = """#!/bin/sh -e
# version {version}
found=$(cat schema || echo 0)
[ "$found" -le {schema} ]
if [ "$found" -lt {schema} ]; then echo {schema} >schema; sync schema; {migration}; fi
{start}
exec python3 "${{0%/*}}/shop.py" db
"""


def play() -> None:
    n1, n2, _ = boot("n1", "n2", "n3")
    sh(INIT)
    make_shop()
    release(1)
    sh(DEPLOY)
    orders = order(3)

    failed_deploy(orders)
    orders = lost_host(n1, n2, orders)
    slow_migration(orders)
    many_bookmarks(orders)
    stop_deploy_start(orders)


def release(version: int, schema: int = 1, migration: str = ":", start: str = "") -> None:
    sh("install /dev/stdin shop/app", APP.format(version=version, schema=schema, migration=migration, start=start))


def order(count: int) -> set[str]:
    names = {f"order-{next(NUMBERS)}" for _ in range(count)}
    host = holder().name
    for name in names:
        assert request(host, "POST", f"/{name}")
    return names


def check(version: int, orders: set[str]) -> None:
    """This version serves, with exactly these orders."""
    stored = wait_until("it serves", lambda: request(holder().name, "GET", "/"), 30).split()
    assert set(stored) == {"ok", *orders}, (stored, orders)
    assert f"# version {version}\n" in sh("dos-cluster exec shop/web -- cat {app}/app")


def check_copy(said: str, orders: set[str]) -> None:
    """The copy that a rollback has printed has these orders."""
    (command,) = re.findall(r"DISCARDED WRITES +(.*)", said)
    read = "import sqlite3; print(*[it for it, in sqlite3.connect('DIR/db').execute('SELECT id FROM t')])"
    assert orders <= set(sh(f'rm -rf DIR; {command} >&2; python3 -c "{read}"').split())


def history() -> list[Any]:
    return list(json.loads(sh(f"{COMMAND} --history -o json"))["deploys"])


def failed_deploy(of_first: set[str]) -> None:
    say("a script rolls back after a deploy that was refused, or has failed")
    release(2)
    sh(DEPLOY)
    orders = of_first | order(19)
    expect(f"{ROLLBACK} --dry-run", 0, "discards all writes", "entry 1")
    expect(f"{DEPLOY.replace('--copy shop', '--copy missing')} || {ROLLBACK}", 4, "name the target")
    sh(DEPLOY)
    expect(f"{deploy('-- /missing')} || {ROLLBACK} --dry-run", 4, "is missing", "name the target")
    release(3, start="exit 1")
    expect(f"{DEPLOY} || {ROLLBACK}", 4, "what they had before", "name the target")
    check(2, orders)

    expect(f"{COMMAND} --history", 0, "has not succeeded")
    listed = [(it["state"], it["served"], it["is_target"]) for it in history()]
    assert listed == [("replaced", True, True), ("current", True, False), ("failed", False, False)], listed
    expect(f"{ROLLBACK} --to 3", 4, "has failed")
    check_copy(expect(f"{ROLLBACK} --to 1", 0), orders)
    check(1, of_first)


def are_outdated() -> list[bool]:
    return [it["outdated"] for it in ask("worker show shop/web")["standbys"]]


def lost_host(n1: Machine, n2: Machine, kept: set[str]) -> set[str]:
    say("a host is down during a rollback, which is then repeated for it")
    release(4)
    sh(DEPLOY)
    discarded = order(5)
    up, down = (n1, n2) if holder() is n1 else (n2, n1)
    down.switch_off()
    expect(ROLLBACK.replace("root@n1,root@n2", f"root@{up.name}"), 0)
    kept = kept | order(61)

    down.boot()
    wait_until("it is back", lambda: are_outdated() == [True])
    pid = up.pid(UNIT)
    check_copy(expect(ROLLBACK, 0), discarded)
    assert up.pid(UNIT) == pid
    # A late report of the replaced `run` keeps it listed until the servers drop it for its silence.
    assert False in are_outdated()
    wait_until("only the new standby is listed", lambda: are_outdated() == [False])
    expect(ROLLBACK, 4, "already")
    ask("worker switchover shop/web")
    check(1, kept)
    return kept


def slow_migration(orders: set[str]) -> None:
    say("a migration outlasts --wait, and the repeated deploy succeeds")
    release(5, schema=2, migration="sleep 1000")
    expect(DEPLOY.replace("--copy", "--wait 3s --stop-timeout 1s --copy"), 1, "has failed too", "--rollback")
    sh(DEPLOY)
    discarded = order(2)
    check_copy(expect(ROLLBACK, 0), discarded)
    check(1, orders)


def many_bookmarks(orders: set[str]) -> None:
    say("the worker has as many bookmarks as it may")
    sh(f"{VARIABLES}; for it in $(seq 64); do dos-cluster worker bookmark shop/web own-$it >/dev/null 2>&1; done")
    expect(f"{VARIABLES}; dos-cluster worker bookmark shop/web more", 4, "64")
    release(6)
    sh(DEPLOY)
    discarded = order(2)
    check_copy(expect(ROLLBACK, 0), discarded)
    check(1, orders)


def stop_deploy_start(orders: set[str]) -> None:
    say("releases are made by stop, deploy and start")
    added = {}
    for version in 7, 8:
        release(version, schema=version)
        sh(f"{VARIABLES}; dos-cluster worker stop shop/web; {DEPLOY}; dos-cluster worker start shop/web")
        added[version] = order(2)
    check_copy(expect(ROLLBACK, 0), added[8])
    check(7, orders | added[7])

    say("a target whose bookmark is gone is refused before anything stops")
    (target,) = [it for it in history() if it["is_target"] and it["rollback_to"]][-1:]
    following = next(it for it in history() if it["entry"] > target["entry"])
    ask(f"worker bookmark shop/web {following['bookmark']} --rm --yes")
    pid = holder().pid(UNIT)
    expect(f"{ROLLBACK} --to {target['entry']}", 4, "was removed")
    assert holder().pid(UNIT) == pid
    expect(f"{COMMAND} --history", 0)
