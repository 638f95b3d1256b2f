"""keepalived keeps one address at a host that is ready, where a name with two addresses leaves clients waiting."""

import time

from harness.shell import say, sh
from harness.waits import wait_until

from machines import SUBNET, Machine
from product import UNIT, ask, copy_shop, deploy, expect, holder, request
from recipes import await_ready, cluster, put, recipe

ADDRESS = f"{SUBNET}.100"


def play() -> None:
    n1, n2, n3 = cluster()
    copy_shop(n1, n2)
    sh(deploy("--http-listen 127.0.0.1:7423 -- /opt/shop/app"))
    if holder() is not n2:
        ask("worker switchover shop/web")
    [file], [line] = recipe("One address", "conf"), recipe("One address")
    for it in (n1, n2):
        put(it, "/etc/keepalived/keepalived.conf", file)
        it.sh(line)
        wait_until("the first host has the address", lambda: has_address(n1), 30)

    say("a standby has the address, and forwards")
    assert await_answer() == "n2" and not has_address(n2)

    say("the address leaves a host whose run has ended")
    n1.sh(f"systemctl stop {UNIT}")
    assert await_answer() == "n2" and has_address(n2) and not has_address(n1)
    n1.sh(f"systemctl start {UNIT}")
    await_ready(n1)
    last_state = "journalctl --unit keepalived | grep 'Entering .* STATE' | tail -n 1"
    wait_until("keepalived finds it ready again", lambda: "BACKUP" in n1.sh(last_state), 30)

    say("the holder is lost with the address, right after an order")
    assert has_address(n2) and request(ADDRESS, "POST", "/tea") == "n2"
    n2.switch_off()
    assert await_answer() == "n1"
    assert request(ADDRESS, "GET", "/") == "ok\ntea"

    say("a name whose first address is silent serves only clients with a short timeout")
    # As behind a router, no failure of ARP tells the client that the host is gone.
    n3.sh(f"ip neighbour replace {SUBNET}.2 dev eth0 lladdr 02:00:00:00:00:02")
    n3.sh(f"printf '%s shop.example\\n' {SUBNET}.2 {SUBNET}.1 >>/etc/hosts")
    assert "tea" in n3.sh("""timeout 10 python3 -c 'from urllib.request import urlopen; \
        print(urlopen("http://shop.example", timeout=2).read())'""")
    expect("ssh root@n3 timeout 10 curl -fsS shop.example", 124)

    n1.sh(f"systemctl stop {UNIT}")
    wait_until("the last host gives the address up too", lambda: not has_address(n1), 30)


def has_address(host: Machine) -> bool:
    return ADDRESS in sh(f"ip -n {host.name} address")


def await_answer() -> str:
    """Returns the host whose program answers at the address."""
    began = time.monotonic()
    host = wait_until("the address answers", lambda: request(ADDRESS, "GET", "/up"), 30)
    say(f"{host} answers after {time.monotonic() - began:.1f} s")
    return host
