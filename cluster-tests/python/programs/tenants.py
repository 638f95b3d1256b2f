"""The workload `tenants` of `compare.py`: 50 programs of different jobs share three servers.

Each program has a standby. Each server has a disk of 1 GiB, and no job has a limit. The
hosts' copies are in memory, so that only the servers use the disk.
"""

import json
import os
import re
import signal
import statistics
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from places import Figures, Site, await_success, shell

PROGRAMS = int(os.environ.get("DOS_TEST_PROGRAMS", "50"))
SECONDS = 15
FLOOD = 'head -c 8M /dev/urandom >"$0"; while cat "$0"; do :; done >log'


def mount(site: Site, source: str, path: Path) -> Path:
    path.mkdir()
    shell(f"mount {source} {path}")
    site.stack.callback(shell, f"umount --lazy {path}")
    return path


def small_disk(site: Site, nth: int) -> Path:
    image = site.top / f"disk{nth}.img"
    shell(f"truncate -s 1G {image}; mkfs.ext4 -q -m 0 {image}")
    return mount(site, f"-o loop {image}", site.top / f"disk{nth}")


def start(site: Site, job: str, files: Path, program: str = "sleep 1h") -> int:
    flags = f"--dir {files} --workdir {files} --host-name {files.name} --standby"
    run = f"{site.dos} run {job}/w {flags} -- {program} 2>{files}.log"
    return site.start(run, signal.SIGKILL)


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")")[-1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_mib(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(re.findall(r"VmRSS:\s+(\d+)", status)[0]) / 1024


def idle(groups: dict[str, list[int]]) -> Figures:
    """The mean of each group's processes."""
    before = {pid: cpu_seconds(pid) for pids in groups.values() for pid in pids}
    time.sleep(SECONDS)
    used = {pid: cpu_seconds(pid) - it for pid, it in before.items()}
    for name, pids in groups.items():
        mean = statistics.mean(used[it] for it in pids)
        yield f"idle {name}, CPU ms/s", 1e3 * mean / SECONDS
        yield f"idle {name}, MiB", statistics.mean(map(resident_mib, pids))


@contextmanager
def commits(mounts: list[Path]) -> Iterator[list[float]]:
    """Commits 4 KiB a second in each mount. Yields the list of the commits' times in ms."""
    waits: list[float] = []
    done = threading.Event()

    def commit(files: Path, pause: float) -> None:
        with open(files / "db", "wb", buffering=0) as file:
            while not done.wait(pause):
                began, pause = time.monotonic(), 1
                os.pwrite(file.fileno(), os.urandom(4096), 0)
                os.fsync(file)
                waits.append((time.monotonic() - began) * 1e3)
        ended.append(files)

    ended: list[Path] = []
    for nth, files in enumerate(mounts):
        arguments = (files, nth / len(mounts))
        threading.Thread(target=commit, args=arguments, daemon=True).start()
    try:
        yield waits
    finally:
        done.set()
    deadline = time.monotonic() + 60
    while len(ended) < len(mounts):
        if time.monotonic() > deadline:
            raise TimeoutError("a program's commit hangs, or has failed")
        time.sleep(0.05)


def spread(name: str, waits: list[float]) -> Figures:
    yield f"{name}, median ms", statistics.median(waits)
    yield f"{name}, longest ms", max(waits)


def runaway(site: Site, memory: Path, mounts: list[Path]) -> Figures:
    """One more program writes a log that never ends."""
    with commits(mounts) as waits:
        start(site, "runaway", memory / "runaway", f"sh -c '{FLOOD}' {memory}/noise")
        await_success(f"sleep 1; grep 'job runaway takes no' {memory}/runaway.log", 600)
    yield from spread("beside runaway", waits)

    with commits(mounts) as waits:
        time.sleep(SECONDS)
    yield from spread("it is held back", waits)
    job = json.loads(shell(f"{site.dos} job show runaway -o json"))
    yield "runaway has written, MiB", job["bytes"] / 2**20
    disks = map(os.statvfs, site.disks)
    yield "left free, MiB", min(it.f_bavail * it.f_frsize for it in disks) / 2**20


def tenants(site: Site) -> Figures:
    site.disks = [small_disk(site, nth) for nth in range(3)]
    memory = mount(site, "-t tmpfs none", site.top / "memory")
    site.start_servers()
    mounts = [memory / f"job{nth}" for nth in range(PROGRAMS)]
    primaries, standbys = [], []
    for files in mounts:
        primaries.append(start(site, files.name, files))
        await_success(f"mountpoint {files}")
        standbys.append(start(site, files.name, files.with_suffix(".standby")))
        await_success(f"grep 'has caught up' {files}.standby.log")

    time.sleep(5)
    followers = list(site.servers)
    leader = [followers.pop(site.leader())]
    servers = {"leader": leader, "follower": followers}
    yield from idle({**servers, "primary": primaries, "standby": standbys})

    with commits(mounts) as waits:
        time.sleep(SECONDS)
    yield from spread("commits", waits)
    yield from runaway(site, memory, mounts)

    with commits(mounts) as waits:
        time.sleep(2)
        os.kill(site.servers[site.leader()], signal.SIGKILL)
        time.sleep(SECONDS)
    yield from spread("leader killed", waits)

    # After a failover, the commits above would have failed.
    logs = "".join(it.read_text() for it in memory.glob("job*.log"))
    yield "freezes of programs", logs.count("is frozen until")
