"""Measures a program's commits while the servers send another job's data."""

import os
import statistics
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from harness.ports import Ports
from harness.waits import wait_until
from places import STANDBY, Figures, Site, await_success, shell

OTHER_MIB = 512
# The other job has been written by then. The server then rests for longer than this workload takes.
RESTORE_TEST_AFTER = "20s"
PAUSE_SECONDS = 0.005


def commits(site: Site, name: str, goes_on: Callable[[], bool]) -> Figures:
    """Commits 4 KiB again and again, with a short pause."""
    times: list[float] = []
    started = time.monotonic()
    with open(site.files / "log", "wb", buffering=0) as file:
        while not times or goes_on():
            began = time.monotonic()
            file.write(os.urandom(4096))
            os.fdatasync(file)
            times.append(time.monotonic() - began)
            time.sleep(PAUSE_SECONDS)
    yield f"{name}, p50 us", statistics.median(times) * 1e6
    yield f"{name}, mean us", statistics.mean(times) * 1e6
    yield f"{name}, lasts ms", (time.monotonic() - started) * 1e3


def for_seconds(seconds: float) -> Callable[[], bool]:
    end = time.monotonic() + seconds
    return lambda: time.monotonic() < end


def empty_caches() -> None:
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("1")


def beside(site: Site, name: str, line: str) -> Figures:
    empty_caches()
    with subprocess.Popen(f"{{ {line}; }} >/dev/null 2>&1", shell=True) as process:
        yield from commits(site, name, lambda: process.poll() is None)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, line)


def beside_a_restore_test(site: Site) -> Figures:
    scratch = [it / f"n{nth}" / "rehearsal" for nth, it in enumerate(site.disks)]

    def is_running() -> bool:
        return any(it.exists() for it in scratch)

    # The test of the small worker ends at once.
    for _ in range(2):
        empty_caches()
        is_early = for_seconds(90)
        list(commits(site, "", lambda: is_early() and not is_running()))  # noqa: B023
        figures = list(commits(site, "restore test", is_running))
        if figures[-1][1] > 1000:
            yield from figures
            return
    raise TimeoutError("no restore test has run")


def downloads(site: Site) -> Figures:
    """The new hosts have ordinary disks, so that only the servers' disks are shared."""
    site.start_servers(f"--rehearse-every {RESTORE_TEST_AFTER}")
    await_success(f"{site.dos} leader transfer n1")
    other = f"{site.dos} run --job other --worker w {STANDBY}"
    fill = f"head -c {OTHER_MIB}M /dev/urandom >{site.top}/first/file"
    shell(
        f"{site.dos} run --job other --worker w --dir {site.top}/first -- sh -c '{fill}' 2>&1"
    )
    site.start_run()
    yield from beside_a_restore_test(site)
    yield from commits(site, "alone", for_seconds(3))

    restore = f"{site.dos} restore other/w --copy --to {site.top}/restored"
    yield from beside(site, "restore", restore)

    site.start(f"{other} --dir {site.top}/first -- sleep 1h")
    await_success(f"test -e {site.top}/first/file")
    empty_caches()
    site.start(f"{other} --dir {site.top}/second --host-name second -- sleep 1h")
    show = f"{site.dos} worker show other/w -o json | jq -e '.standbys[0].caught_up'"
    yield from beside(site, "new standby", f"until {show}; do sleep 0.3; done")

    ports = Ports(7430)
    site.start(f"{site.program} {ports.serve(site.top / 'n3')}")
    wait_until("the new server listens", ports.are_open)
    yield from beside(site, "join", f"{site.dos} --timeout 5m join {ports.endpoint}")
