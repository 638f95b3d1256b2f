"""A site that the last release has deployed is upgraded, and then rolled back."""

import os

from harness.shell import say, sh

from machines import boot
from product import INIT, expect, make_shop
from stories.rollback_targets import COMMAND, DEPLOY, ROLLBACK, check, check_copy, order, release

RELEASED = "PATH=$PWD/released:$PATH"


def play() -> None:
    if not os.access(os.environ["DOS_TEST_RELEASED"], os.X_OK):
        return print("skipped: the story rollback_upgraded: needs history: this checkout lacks the last release")
    boot("n1", "n2", "n3")
    sh(f"install -D $DOS_TEST_RELEASED released/dos-cluster; {RELEASED}; {INIT}")
    make_shop()
    orders = {}
    for version in 1, 2:
        release(version, schema=version)
        sh(f"{RELEASED}; {DEPLOY}")
        orders[version] = order(3)

    say("the first rollback after the upgrade undoes a deploy of the last release")
    sh(f"{INIT} --upgrade")
    expect(f"{COMMAND} --history", 0, "replaced", "current")
    check_copy(expect(ROLLBACK, 0), orders[2])
    check(1, orders[1])
    expect(ROLLBACK, 4, "already")

    say("the rollback is taken back by the name of the entry that it has replaced")
    sh(f"{ROLLBACK} --to 2")
    check(2, orders[1] | orders[2])
