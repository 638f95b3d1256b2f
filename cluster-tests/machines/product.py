"""The commands under test, the shop that they deploy, and its customers."""

import http.client
import itertools
import json
import subprocess
import threading
from typing import Any

from harness.shell import ROOT, attempt, follow, say, sh
from harness.waits import wait_until

from machines import RUNNING, Machine

VARIABLES = ". ~/.config/dos-cluster/env"
INIT = "dos-cluster init --ssh root@n1,root@n2,root@n3"
UNIT = "dos-run-shop.web"
# The response of a version whose orders a rollback will discard.
TO_BE_ROLLED_BACK = "to be rolled back"


def deploy(rest: str = "-- /opt/shop/app", hosts: str = "root@n1,root@n2") -> str:
    return f"dos-cluster deploy --ssh {hosts} --user shop shop/web --dir /srv/shop --publish 80=3000 {rest}"


def expect(script: str, code: int, *words: str) -> str:
    """Returns all that a script prints, which must have these words."""
    ended = subprocess.run(
        ["bash", "-ec", script],
        input="",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=300,
    )
    print(ended.stdout, flush=True)
    assert ended.returncode == code, (script, ended.returncode)
    assert not (missing := [it for it in words if it not in ended.stdout]), missing
    return ended.stdout


def manual(heading: str) -> str:
    return follow(heading, "cluster.md", VARIABLES)


def ask(command: str) -> Any:
    return json.loads(sh(f"{VARIABLES}; dos-cluster -o json {command}"))


def holder() -> Machine:
    return RUNNING[ask("worker show shop/web")["holder"].split()[0]]


def await_archived(archive: str, bookmark: str) -> None:
    """Waits until an archive, which is named with its --key-file, has all that the shop has now."""
    ask(f"worker bookmark shop/web {bookmark}")
    restore = f"rm -rf proof; dos-cluster backup restore {archive} shop/web --at {bookmark} --to proof"
    wait_until("it is archived", lambda: attempt(restore)[0], 60)


def make_shop() -> None:
    sh(f"mkdir -p shop; cp {ROOT}/cluster-tests/python/programs/shop.py shop")
    sh("install /dev/stdin shop/app", '#!/bin/sh\nexec python3 "${0%/*}/shop.py" db\n')
    sh("cp shop/app shop/serve; touch shop.env")


def copy_shop(*machines: Machine) -> None:
    make_shop()
    for it in machines:
        sh(f"cp -rT shop {it.root}/opt/shop; cp -rT shop {it.root}/opt/shop-2")


def deployed_files(machine: Machine) -> str:
    """All that a deploy changes on a host."""
    places = "/etc/systemd/system/dos-run-* /etc/dos-cluster/workers /opt /usr/local/bin"
    return machine.sh(f"find {places} -type f -exec md5sum {{}} + | sort")


def other_build() -> str:
    """Returns the line after which `dos-cluster` is a program with other bytes."""
    sh('mkdir -p next; cp "$(command -v dos-cluster)" next; date +%N >>next/dos-cluster')
    return "PATH=$PWD/next:$PATH"


def request(host: str, method: str, path: str) -> str | None:
    connection = http.client.HTTPConnection(host, timeout=3)
    try:
        connection.request(method, path)
        answer = connection.getresponse()
        return answer.read().decode() if answer.status == 200 else None
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


class Customers:
    """They order through every machine, all the time."""

    def __init__(self, pause: float = 0.03) -> None:
        self.pause = pause
        self.acknowledged: list[str] = []
        self.gone = threading.Event()
        for host in ["n1", "n2", "n4"]:
            threading.Thread(target=self.order, args=[host], daemon=True).start()

    def order(self, host: str) -> None:
        for number in itertools.count():
            if self.gone.wait(self.pause):
                return
            if request(host, "POST", f"/{host}-{number}") not in (None, "", TO_BE_ROLLED_BACK):
                self.acknowledged.append(f"{host}-{number}")

    def check(self, *hosts: str) -> None:
        """Each of these hosts takes new orders, and has all that were acknowledged."""
        before = len(self.acknowledged)
        wait_until("new orders", lambda: set(hosts) <= {it[:2] for it in self.acknowledged[before:]}, 60)
        for host in hosts:
            promised = set(self.acknowledged)
            integrity, *stored = (request(host, "GET", "/") or "unanswered").split()
            assert (integrity, promised - set(stored)) == ("ok", set())
        say(f"all {len(promised)} orders are there")
