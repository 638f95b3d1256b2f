"""Caddy in front of two applications, with certificates from pebble, an ACME server for tests."""

import json
import socket
import ssl
import time
from pathlib import Path

from harness.shell import attempt, say, sh
from harness.waits import wait_until

from machines import SUBNET, Machine
from product import ask, copy_shop, deploy, holder
from recipes import cluster, put, recipe, start

SITES = ["shop.example", "wiki.example"]
WIKI = """def application(request, respond):
    respond("200 OK", [])
    return [request["HTTP_X_FORWARDED_FOR"].encode()]
"""


def play() -> None:
    n1, n2, n3 = cluster()
    start_pebble(n3)
    copy_shop(n1, n2)
    [file] = recipe("HTTPS", "conf")
    with_pebble = file.replace("{", "{\nacme_ca https://n3:14000/dir\nacme_ca_root /mnt/pebble.pem", 1)
    for it in (n1, n2):
        put(it, "/etc/shop/Caddyfile", with_pebble)
        put(it, "/opt/wiki.py", WIKI)
    sh(deploy().replace("80=3000", "8001=3000"))
    sh("""dos-cluster deploy --ssh root@n1,root@n2 --user shop wiki/web --dir /srv/wiki --publish 8002=3001 \
        --stateless -- gunicorn --pythonpath /opt --bind 127.0.0.1:3001 wiki""")
    if holder() is not n1:
        ask("worker switchover shop/web")

    say("each site gets a certificate")
    [line] = recipe("HTTPS")
    start(line, "shop/caddy", n1, n2)
    await_sites(n2)
    issued = certificates(n2)
    for it in (n1, n2):
        check_headers(it)

    say("the holder of Caddy and of the shop is lost right after an order")
    assert sh(f"{curl(n2)} -X POST https://shop.example/tea") == "n1"
    n1.switch_off()
    began = time.monotonic()
    await_sites(n2)
    say(f"both sites answer {time.monotonic() - began:.1f} s after the loss")
    assert sh(f"{curl(n2)} https://shop.example/").split() == ["ok", "tea"]
    check_headers(n2)
    assert certificates(n2) == issued
    assert n3.sh("journalctl --unit dos-pebble").count("Issued certificate") == len(SITES)


def start_pebble(machine: Machine) -> None:
    """It validates the sites at the published ports of n1. Its root is then in `root.pem`."""
    settings = {
        "listenAddress": ":14000",
        "managementListenAddress": ":15000",
        "certificate": "/mnt/pebble.pem",
        "privateKey": "/root/pebble.key",
        "httpPort": 80,
        "tlsPort": 443,
    }
    Path("share/pebble.json").write_text(json.dumps({"pebble": settings}))
    machine.sh(f"""echo {SUBNET}.1 {" ".join(SITES)} >>/etc/hosts
        openssl ecparam -genkey -name prime256v1 -out pebble.key
        openssl req -x509 -key pebble.key -subj /CN=pebble -addext subjectAltName=DNS:{machine.name} -out /mnt/pebble.pem
        systemd-run --quiet --unit dos-pebble --setenv PEBBLE_VA_NOSLEEP=1 --setenv PEBBLE_WFE_NONCEREJECT=0 \
            pebble -config /mnt/pebble.json""")
    fetch = f"curl -fsS --cacert share/pebble.pem -o root.pem https://{machine.name}:15000/roots/0"
    wait_until("pebble serves", lambda: attempt(fetch)[0], 60)


def curl(host: Machine) -> str:
    return f"curl -fsS --max-time 20 --cacert root.pem --connect-to ::{host.name}:"


def await_sites(host: Machine) -> None:
    both = "; ".join(f"{curl(host)} https://{it}/up" for it in SITES)
    wait_until("the sites answer", lambda: attempt(both)[0], 60)


def check_headers(host: Machine) -> None:
    """The application learns the client's true address, HTTP/3 is not offered, and plain HTTP leads to port 443."""
    answer = sh(f"{curl(host)} --include --header 'X-Forwarded-For: 192.0.2.1' https://wiki.example/")
    assert answer.startswith("HTTP/2 200") and answer.endswith(f"\n{SUBNET}.254") and "alt-svc" not in answer, answer
    assert sh(f"{curl(host)} --write-out %{{redirect_url}} http://shop.example/up") == "https://shop.example/up"


def certificates(host: Machine) -> list[bytes | None]:
    context = ssl.create_default_context(cafile="root.pem")
    served = []
    for site in SITES:
        with context.wrap_socket(socket.create_connection((host.name, 443), 20), server_hostname=site) as connection:
            served.append(connection.getpeercert(binary_form=True))
    return served
