"""A newcomer follows the README with the archive and the wheel of `make dist`."""

import shlex
import subprocess

from harness.shell import attempt, blocks, follow, sh
from harness.waits import wait_until

from machines import Machine, boot

README = "../../README.md"


def play() -> None:
    *_, machine = boot("n1", "n2", "n3", "n4")
    sh("cp $DOS_TEST_DIST/* share")
    machine.sh("for it in cc gcc c++ clang ld rustc cargo make; do if command -v $it; then exit 1; fi; done")
    machine.sh("apt-get install --yes fuse3")

    (install,) = blocks("Install it", README, "bash")
    machine.sh(f"cd /mnt; {install}")
    assert machine.sh("dos-cluster --version") == sh("dos-cluster --version")
    for it in "man/man1/dos-cluster-run.1.gz", "bash-completion/completions/dos-cluster":
        machine.sh(f"test -s /usr/local/share/{it}")

    servers, tour = blocks("1. Failover for an unmodified program", README, "sh")
    start(machine, f"{servers.strip()} >/tmp/dev.log 2>&1")
    wait_until("the servers run", lambda: attempt("ssh -n root@n4 grep export /tmp/dev.log")[0], 60)
    assert machine.sh(tour) == "tea\n"
    python_job(machine)

    examples = f"cd {machine.root}/usr/local/share/doc/dos-cluster/examples"
    follow("On three machines", README, examples)
    assert sh("curl -sS n2/orders -d tea; curl -sS n1/orders").split() == ["ordered", "tea"]


def start(machine: Machine, script: str) -> subprocess.Popen[str]:
    command = ["ssh", "-n", f"root@{machine.name}", f"set -e; {script}"]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def python_job(machine: Machine) -> None:
    """Runs on the two servers that the tour has left."""
    (example,) = blocks("2. Checkpoints for a stream job", README, "python")
    machine.sh(f"printf %s {shlex.quote(example)} >orders.py")
    workers = [start(machine, f"python/bin/python orders.py {it} {it}") for it in ("w1", "w2")]
    for it in workers:
        assert it.communicate(timeout=120)[0] == "4950\n"
