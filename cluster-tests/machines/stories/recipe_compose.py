"""A compose file with a web server and PostgreSQL on Docker: under `run`, through `deploy`, and with its pitfalls."""

import time
from pathlib import Path

from harness.shell import ROOT, say, sh
from harness.waits import wait_until

from machines import Machine
from product import UNIT, Customers, ask, expect, holder, request
from recipes import await_ready, cluster, put, recipe, start

[FILE] = recipe("A compose file", "yaml")
RUN, DEPLOY = recipe("A compose file")


def play() -> None:
    n1, n2, _ = cluster()
    for it in (n1, n2):
        sh(f"cp -r {ROOT}/cluster-tests/machines/stack {it.root}/opt; chmod -R a+rX {it.root}/opt/stack")
        it.sh("/opt/stack/install.sh")
    under_run(n1, n2)
    through_deploy(n1, n2)
    pitfalls(n1, n2)


def under_run(n1: Machine, n2: Machine) -> None:
    say("under run")
    for it in (n1, n2):
        put(it, "/etc/shop/compose.yaml", FILE)
    start(RUN, "shop/web", n1, n2)
    customers = fail_over(n1, n2)
    assert containers(n1) == []
    start(RUN, "shop/web", n1)
    switch_over(customers, n2, n1)
    assert request("n1:3000", "GET", "/up") is None

    say("a rewind takes rows and uploads back together")
    assert request("n2", "POST", "/early")
    ask("worker bookmark shop/web between")
    assert request("n2", "POST", "/late")
    ask("worker rewind shop/web --at between --yes")
    for half in ("/rows", "/uploads"):
        assert {"early", "late"} & set(await_answer(n2, half).split()) == {"early"}

    for it in (n2, n1):
        it.sh("systemctl stop dos-line; rm -r /srv/shop /etc/shop")
        assert containers(it) == []
    ask("worker rm shop/web --yes")


def through_deploy(*hosts: Machine) -> None:
    say("through deploy, as a user other than root")
    ask("worker open shop/web --revive")
    for it in hosts:
        it.sh("useradd --create-home --groups docker shop; echo user_allow_other >>/etc/fuse.conf")
    Path("shop").mkdir()
    Path("shop/compose.yaml").write_text(FILE)
    expect(DEPLOY, 0)
    lost = holder()
    survivor = next(it for it in hosts if it is not lost)
    customers = fail_over(lost, survivor)
    await_ready(lost)
    assert containers(lost) == []
    switch_over(customers, survivor, lost)
    assert "files_unused" not in str(ask("status")["findings"])

    say("a holder that shuts down hands over before its Docker stops")
    assert request(survivor.name, "POST", "/last")
    lost.shut_down()
    assert "last" in await_answer(survivor, "/").split()
    lost.boot()
    lost.await_ssh()
    log = lost.sh("journalctl --boot -1 --identifier systemd")
    assert log.rindex(f"Stopped {UNIT}") < log.rindex("Stopping docker.service")
    await_ready(lost)


def pitfalls(*hosts: Machine) -> None:
    say("with named volumes, and a port on all addresses")
    careless = FILE.replace("/srv/shop/", "").replace("127.0.0.1:", "") + "volumes: {db: {}, uploads: {}}\n"
    Path("shop/compose.yaml").write_text(careless)
    expect(DEPLOY, 0)
    first = holder()
    assert request(first.name, "POST", "/stranded")
    assert "stranded" in (request(f"{first.name}:3000", "GET", "/") or "")
    wait_until("the finding", lambda: "files_unused" in str(ask("status")["findings"]), 60)
    assert "--stateless" in first.sh(f"journalctl --unit {UNIT}")
    say("it has warned, and the order is indeed lost with its host")
    first.switch_off()
    assert await_answer(next(it for it in hosts if it is not first), "/") == "ok"


def fail_over(lost: Machine, survivor: Machine) -> Customers:
    """Loses the holder under load, and boots it again."""
    await_answer(survivor, "/up")
    customers = Customers(pause=0.2)
    wait_until("orders", lambda: len(customers.acknowledged) >= 30)
    assert (containers(lost), containers(survivor)) == (["shop-db", "shop-web"], [])
    lost.switch_off()
    began = time.monotonic()
    await_answer(survivor, "/up")
    say(f"the stack serves {time.monotonic() - began:.1f} s after the loss")
    customers.check(survivor.name)
    lost.boot()
    lost.await_ssh()
    return customers


def switch_over(customers: Customers, old: Machine, new: Machine) -> None:
    ask("worker switchover shop/web")
    customers.check(old.name, new.name)
    customers.gone.set()
    assert (containers(old), containers(new)) == ([], ["shop-db", "shop-web"])


def containers(host: Machine) -> list[str]:
    return sorted(host.sh("docker ps --format {{.Image}}").split())


def await_answer(host: Machine, path: str) -> str:
    return wait_until(f"{host.name} answers", lambda: request(host.name, "GET", path))
