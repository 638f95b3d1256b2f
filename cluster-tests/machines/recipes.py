"""What the stories of the recipes share."""

from harness.shell import blocks, sh
from harness.waits import wait_until

from machines import Machine, boot
from product import INIT, ask


def recipe(heading: str, language: str = "bash") -> list[str]:
    return blocks(heading, "recipes.md", language)


def cluster() -> list[Machine]:
    servers = boot("n1", "n2", "n3")
    sh(INIT)
    return servers


def put(machine: Machine, path: str, text: str) -> None:
    sh(f"install -D -m 644 /dev/stdin {machine.root}{path}", text)


def start(line: str, worker: str, *hosts: Machine) -> None:
    """Starts a line of `run` as the unit `dos-line`, on one host after the other."""
    for host in hosts:
        sh(f"cp ~/.config/dos-cluster/admin.pem {host.root}/root")
        put(host, "/root/line", f"exec {line}")
        host.sh("""systemd-run --quiet --collect --unit dos-line --uid root --property KillMode=mixed \
            --setenv DOS_CLUSTER_ENDPOINTS=n1:7420,n2:7420,n3:7420 --setenv DOS_CLUSTER_IDENTITY=/root/admin.pem \
            bash /root/line""")
        await_ready(host, worker)


def await_ready(host: Machine, worker: str = "shop/web") -> None:
    def is_ready() -> bool:
        shown = ask(f"worker show {worker}")
        ready = [shown["holder"] or "", *(it["host"] for it in shown["standbys"] if it["caught_up"])]
        return any(it.startswith(f"{host.name} ") for it in ready)

    wait_until(f"{worker} exists", lambda: worker in [it["worker"] for it in ask("worker list")["workers"]], 60)
    wait_until(f"{host.name} holds {worker}, or has caught up", is_ready, 60)
