"""The compose file and the manual's container for `run`, in podman."""

from pathlib import Path

from harness.shell import blocks, say, sh

from cluster import IPV4, Machine, make_network

# What podman needs to be told on a machine without systemd, whose root may not raise limits.
CONFIGURATION = """[containers]
default_ulimits = []
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
runtime = "runc"
lock_type = "file"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
"""
DOCKER = """export CONTAINERS_CONF=$PWD/containers.conf
docker() { if [ "$1" = compose ]; then podman-compose "${@:2}"; else podman "$@"; fi; }
cd ..
"""


def play() -> None:
    make_network(IPV4)
    machine = Machine(1, IPV4)
    (machine.disk / "containers.conf").write_text(CONFIGURATION)
    machine.boot("bash -c 'touch up; sleep infinity & wait'")
    sh(f"timeout 30 sh -c 'until [ -e {machine.disk}/up ]; do sleep 0.1; done'")

    def run(script: str) -> str:
        (machine.disk / "script").write_text(DOCKER + script)
        return sh(machine.inside("bash -e script"))

    run("docker tag $(docker load --quiet --input images/dos-cluster.tar | sed 's/.*: //') dos-cluster")
    # The commands in the file's first lines. The image is built, and the test goes on.
    head = Path("deploy/compose.yaml").read_text().splitlines()
    up, init = (it[it.index("docker compose") :].removesuffix(", then") for it in head[:2])
    run(up.replace("--build", "--detach"))
    run(init.replace(" exec ", " exec -T "))
    say("three servers run")
    run(head[3].lstrip("# ") + "\ndos-cluster status; echo tea | dos-cluster journal append shop/w/log")
    (line,) = blocks("In a container", "run.md")
    assert len(run(line).splitlines()) == 1
    run("docker kill deploy_n3_1")
    assert len(run(line).splitlines()) == 2
