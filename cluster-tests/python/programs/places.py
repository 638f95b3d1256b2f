"""The places in which `compare.py` gives a workload its directory."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from distant_hosts import Host
from harness.ports import Ports
from harness.waits import wait_until

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"))
AS_POSTGRES = "setpriv --reuid postgres --regid postgres --clear-groups"
PORT, PUBLIC_PORT = 15432, 5432
PUBLISH = f"--publish {PUBLIC_PORT}={PORT},from=loopback"

# All hosts share one machine, which the load saturates.
STANDBY = "--standby --lease 20s"

Figures = Iterator[tuple[str, float]]


def shell(line: str) -> str:
    return subprocess.check_output(line, shell=True, text=True, cwd="/")


def succeeds(line: str) -> bool:
    done = subprocess.run(line, shell=True, capture_output=True, check=False)
    return done.returncode == 0


def await_success(line: str, seconds: float = 60) -> None:
    wait_until(line, lambda: succeeds(line), seconds, longest_pause=0.05)


@contextmanager
def background(line: str, stop: int = signal.SIGTERM) -> Iterator[int]:
    """Starts it in a session of its own, like a service: the scheduler may share the processors by session."""
    null = subprocess.DEVNULL
    with subprocess.Popen(
        f"exec {line}",
        shell=True,
        cwd="/",
        stdout=null,
        stderr=null,
        start_new_session=True,
    ) as process:
        try:
            yield process.pid
        finally:
            process.send_signal(stop)


@dataclass
class Site:
    """One turn of a workload in a place. The program and its clients are on the first host."""

    stack: ExitStack
    top: Path
    place: str
    program: str
    hosts: list[Host]
    disks: list[Path]
    """A directory for each host."""
    servers: list[int] = field(default_factory=list)
    limited: str = ""
    """The words before a command that shares the program's memory limit."""

    @property
    def files(self) -> Path:
        return self.disks[0] / "files"

    @property
    def ports(self) -> list[Ports]:
        return [Ports(7400 + 10 * nth, it.address) for nth, it in enumerate(self.hosts)]

    @property
    def endpoints(self) -> list[str]:
        return [it.endpoint for it in self.ports]

    @property
    def dos(self) -> str:
        return self.dos_after(self.hosts[0].enter)

    def dos_after(self, enter: str) -> str:
        return f"{enter} {self.program} --endpoints {','.join(self.endpoints)}"

    def start(self, line: str, stop: int = signal.SIGTERM) -> int:
        return self.stack.enter_context(background(line, stop))

    def leader(self) -> int:
        return int(json.loads(shell(f"{self.dos} status -o json"))["leader"][1:]) - 1

    def start_servers(self, flags: str = "", archives: bool = True) -> None:
        if archives:
            archive = self.top / "archive"
            shell(f"mkdir {archive}; {self.program} backup keygen {archive}.key 2>&1")
            flags += f" --archive {archive} --archive-key-file {archive}.key"
        for nth, host in enumerate(self.hosts):
            arguments = self.ports[nth].serve(self.disks[nth] / f"n{nth}")
            serve = f"{host.enter} {self.program} {arguments} {flags}"
            self.servers.append(self.start(serve, signal.SIGKILL))
        await_success(f"{self.dos} init --nodes {','.join(self.endpoints)}")
        await_success(f"{self.dos} status")

    def start_run(self, flags: str = "", host: int = 0) -> None:
        dos = self.dos_after(f"{self.limited} {self.hosts[host].enter}")
        run = f"{dos} run --job j --worker w --dir {self.files} {flags}"
        self.start(f"{run} -- sh -c ': >{self.top}/up; exec sleep 1h'")
        await_success(f"test -e {self.top}/up")

    def start_standby(self) -> None:
        dos = self.dos_after(self.hosts[1].enter)
        flags = f"--dir {self.disks[1]}/standby --host-name standby {STANDBY}"
        self.start(f"{dos} run --job j --worker w {flags} -- sleep 1h")
        await_success(
            f"{self.dos} worker show j/w -o json | jq -e '.standbys[0].caught_up'"
        )

    def mount(self, flags: str = "") -> Path:
        if self.place == "gluster":
            mount_gluster(self.stack, self.top)
        elif self.place in ("run", "at-gate"):
            self.start_servers()
            await_success(f"{self.dos} leader transfer n1")
            flags = flags if self.place == "run" else f"{PUBLISH} --fsync at-gate"
            self.start_run(f"{flags} {STANDBY}")
            self.start_standby()
        os.sync()
        return self.files


@contextmanager
def memory_limit(mib: int, top: Path) -> Iterator[str]:
    """Yields the words before commands that share so much memory, with their page cache."""
    own = re.search(r":memory:/(.*)", Path("/proc/self/cgroup").read_text())
    parent = Path("/sys/fs/cgroup", f"memory/{own[1]}" if own else "")
    group = parent / f"dos-compare-{top.name}"
    group.mkdir()
    try:
        (group / ("memory.limit_in_bytes" if own else "memory.max")).write_text(
            f"{mib}M"
        )
        yield f"""sh -c 'echo 0 >{group}/cgroup.procs && exec "$@"' sh"""
    finally:
        await_success(f"rmdir {group}")


def mount_gluster(stack: ExitStack, top: Path) -> None:
    for private in ["/var/lib/glusterd", "/var/log/glusterfs", "/run"]:
        shell(f"mkdir -p {private}; mount -t tmpfs none {private}")
    stack.enter_context(background("glusterd --no-daemon"))
    await_success("gluster volume list")
    # GlusterFS refuses bricks at 127.0.0.1.
    bricks = " ".join(f"192.0.2.1:{top}/brick{nth}" for nth in range(3))
    shell(f"gluster --mode=script volume create v replica 3 {bricks} force")
    shell("gluster volume start v")
    stack.callback(shell, "gluster --mode=script volume stop v")
    shell(f"mount -t glusterfs 192.0.2.1:/v {top}/files")
    stack.callback(shell, f"umount {top}/files")
