"""Decides whether a skip is justified. A test or a script reports one with a line `skipped: NAME: needs NEED: WHY`."""

import functools
import os
import re
import subprocess
from collections.abc import Iterable

from results import Result

# A command for each need, which succeeds where the machine has it. Every machine has the needs that are not listed.
PROBES = {
    "root": "unshare --net --mount --pid --fork mount -t tmpfs none /mnt",
    "fuse": "test -c /dev/fuse && true <>/dev/fuse",
    "micromamba": "command -v micromamba",
    "apt": "command -v apt-get",
    "cgroups-v1": "test -w /sys/fs/cgroup/memory",
    "history": "git cat-file -e '55a07e0^{commit}'",
}


@functools.cache
def machine_has(need: str) -> bool:
    return subprocess.run(PROBES.get(need, "true"), shell=True, capture_output=True, check=False).returncode == 0


def skips(lines: Iterable[str]) -> dict[str, Result]:
    """The skips that these lines report, by name. In CI, one has failed if the machine has what it needs."""
    found: dict[str, Result] = {}
    for line in lines:
        if match := re.fullmatch(r"skipped: (.+?): (needs (\S+): .*)", line.rstrip()):
            name, why, need = match.groups()
            if os.environ.get("CI") and machine_has(need):
                found[name] = Result("test", name, "FAILED", reason=[f"skipped, although this machine has {need}", why])
            else:
                found.setdefault(name, Result("test", name, "skipped", reason=[why]))
    return found
