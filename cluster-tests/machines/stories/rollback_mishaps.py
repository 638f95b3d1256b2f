"""Rollbacks that meet another rollback, a bookmark's removal, or a restored cluster."""

import os
import pty
import shlex
import signal
import subprocess

from harness.shell import attempt, say, sh
from harness.waits import wait_until

from machines import Machine, boot
from product import VARIABLES, ask, expect, make_shop
from stories.rollback_targets import COMMAND, DEPLOY, ROLLBACK, check, check_copy, history, order, release


class Asking:
    """A rollback on these hosts, which has made its checks and waits for the user's answer."""

    def __init__(self, hosts: str = "root@n1,root@n2") -> None:
        line = shlex.split(f"{COMMAND} --rollback".replace("root@n1,root@n2", hosts))
        self.keyboard, terminal = pty.openpty()
        self.process = subprocess.Popen(
            line, stdin=terminal, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        os.close(terminal)
        self.read_until("to go on")

    def read_until(self, words: str) -> None:
        assert any(words in it for it in self.process.stdout or []), words

    def confirm(self) -> None:
        os.write(self.keyboard, b"shop/web\n")

    def signal_ssh(self, name: str) -> None:
        sh(f"kill -{name} $(pgrep -P {self.process.pid})")

    def end(self, code: int) -> str:
        said = "".join(self.process.stdout or [])
        print(said, flush=True)
        assert self.process.wait() == code
        return said


def play() -> None:
    *_, server = boot("n1", "n2", "n3")
    sh("dos-cluster init --ssh root@n3")
    make_shop()
    release(1)
    sh(DEPLOY)
    orders = order(3)

    orders |= paused(orders)
    orders |= overtaken(orders)
    orders |= removed_bookmark(orders)
    restored(server, orders)


def stopped_release(version: int) -> set[str]:
    """Returns its orders. Commands on different hosts can run side by side only if neither needs the holder."""
    release(version)
    sh(DEPLOY)
    orders = order(2)
    ask("worker stop shop/web")
    return orders


def paused(orders: set[str]) -> set[str]:
    say("a rollback finishes one that is paused, and both print the discarded orders")
    discarded = stopped_release(2)
    first = Asking("root@n1")
    first.confirm()
    first.read_until("stopping the program")
    first.process.send_signal(signal.SIGSTOP)
    check_copy(expect(ROLLBACK.replace("root@n1,", ""), 0), discarded)
    added = order(2)
    first.process.send_signal(signal.SIGCONT)
    check_copy(first.end(0), discarded)
    check(1, orders | added)
    return added


def overtaken(orders: set[str]) -> set[str]:
    say("a rollback that a slow host delays discards nothing after another one")
    stopped_release(3)
    slow = Asking("root@n2")
    slow.signal_ssh("STOP")
    slow.confirm()
    expect(ROLLBACK.replace(",root@n2", ""), 0)
    added = order(2)
    slow.signal_ssh("CONT")
    assert "history has changed" in slow.end(4)
    check(1, orders | added)
    return added


def removed_bookmark(orders: set[str]) -> set[str]:
    say("the bookmark goes while the user is asked, and nothing stops")
    release(4)
    sh(DEPLOY)
    added = order(2)
    bookmark = history()[-1]["bookmark"]
    asking = Asking()
    ask(f"worker bookmark shop/web {bookmark} --rm --yes")
    asking.confirm()
    assert "was removed" in asking.end(4)
    check(4, orders | added)
    return added


def restored(server: Machine, orders: set[str]) -> None:
    say("a restored cluster has forgotten a rollback, which is then repeated")
    release(5)
    sh(f"{DEPLOY}; {VARIABLES}; dos-cluster backup create share/monday; {ROLLBACK}")
    added = order(2)
    server.sh("""systemctl stop dos-cluster; rm -r /var/lib/dos-cluster/*
        dos-cluster backup restore /mnt/monday --data-dir /var/lib/dos-cluster --retire-old-cluster
        systemctl start dos-cluster""")
    wait_until("the lease has run out", lambda: "silent" in attempt(f"{VARIABLES}; dos-cluster worker list")[1])
    expect(ROLLBACK, 4, "was restored", "--outdated")

    ask("worker start --outdated shop/web")
    check(4, orders | added)
    expect(ROLLBACK, 4, "must be named")
