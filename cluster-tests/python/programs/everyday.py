"""The workload `everyday` of `compare.py`: small tasks, each through another interface.

It runs at two sizes, each on new servers without a standby or an archive. The place
`plain` does the nearest thing with ordinary tools on an ordinary directory.
"""

import os
import random
import shlex
import statistics
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from io import BytesIO
from pathlib import Path

from places import Figures, Site, shell

LARGE_MIB, FILES, RECORDS = 64, 2000, 20_000
# A worker has at most 1,024 journals, so the mirror cannot get ten times as many.
MIRRORED_FILES, MIRRORED_FILES_MAX = 500, 1000
REPEATS_MAX, REPEAT_SECONDS = 7, 4


def median_us(*commands: str) -> float:
    """Times the commands together, several times if they are quick. NTH counts the times."""
    os.sync()
    times: list[float] = []
    while len(times) < REPEATS_MAX and sum(times) < REPEAT_SECONDS:
        lines = [shlex.split(it.replace("NTH", str(len(times)))) for it in commands]
        began = time.monotonic()
        for words in lines:
            done = subprocess.run(words, capture_output=True, check=False)
            if done.returncode:
                raise RuntimeError(f"{shlex.join(words)}: {done.stderr.decode()}")
        times.append(time.monotonic() - began)
    return statistics.median(times) * 1e6


def pack(path: Path, files: int) -> None:
    """Texts of up to 8 KB, 50 in a directory. Only the first has the word `needle`."""
    chance = random.Random(1)
    with tarfile.open(path, "w") as tar:
        for nth in range(files):
            text = chance.randbytes(chance.randrange(200, 4000)).hex().encode()
            text += b"\n" if nth else b" needle\n"
            member = tarfile.TarInfo(f"tree/{nth // 50}/{nth}")
            member.size, member.mtime = len(text), int(time.time())
            tar.addfile(member, BytesIO(text))


def mirror(site: Site, scale: int) -> Figures:
    logs = site.top / "logs"
    logs.mkdir()
    os.link(site.top / "large", logs / "large.log")
    for nth in range(min(MIRRORED_FILES * scale, MIRRORED_FILES_MAX)):
        (logs / f"{nth}.log").write_bytes(os.urandom(4096))
    if site.servers:
        copy = f"{site.dos} mirror logs/w {logs} --journal '*.log' --once"
    else:
        copy = f"rsync -a {logs}/ {site.top}/mirrored"
    shell(f"{copy} 2>&1")
    yield "mirror, nothing new, us", median_us(copy)


def python_calls(site: Site, scale: int) -> Figures:
    program = Path(__file__).with_name("small_writes.py")
    endpoints = ",".join(site.endpoints) if site.servers else ""
    said = shell(f"{sys.executable} {program} {site.top} {RECORDS * scale} {endpoints}")
    for call, nanoseconds in map(str.split, said.splitlines()):
        yield f"Python {call}, ns", float(nanoseconds)


def mount(site: Site, scale: int) -> Figures:
    top, files = site.top, site.files
    pack(top / "tree.tar", FILES * scale)
    if site.servers:
        site.start_run()
    shell(f"cp {top}/large {files} && sync {files}/large && sync")

    # Only once, because the rows below are about a worker of exactly this size.
    began = time.monotonic()
    shell(f"tar -C {files} -xf {top}/tree.tar && sync {files}")
    yield "unpack, us", (time.monotonic() - began) * 1e6
    yield "ls -lR, us", median_us(f"ls -lR {files}/tree")
    yield "grep -r, us", median_us(f"grep -r needle {files}/tree")

    one, to = "tree/0/1", f"{top}/one-NTH"
    if site.servers:
        restore = [f"{site.dos} restore j/w --copy --path {one} --to {to}"]
        yield "changes of a file, us", median_us(f"{site.dos} worker changes j/w {one}")
    else:
        restore = [f"cp {files}/{one} {to}", f"sync {to}"]
    yield "restore of a file, us", median_us(*restore)


def from_backup(site: Site) -> Figures:
    """This worker is equally small at both sizes. The backup also has all the others."""
    top, small, to = site.top, site.top / "small", site.top / "from-backup-NTH"
    pack(top / "small.tar", 200)
    shell(f"mkdir {small} && tar -C {small} -xf {top}/small.tar")
    if site.servers:
        shell(f"{site.dos} run small/w --dir {small} --import -- true 2>&1")
        shell(f"{site.dos} backup create {top}/backup 2>&1")
        restore = [f"{site.dos} backup restore {top}/backup small/w --to {to}"]
    else:
        restore = [f"cp -a {small} {to}", f"sync -f {to}"]
    yield "worker from backup, us", median_us(*restore)


def at_scale(site: Site, scale: int) -> Figures:
    site.files.mkdir()
    shell(f"head -c {LARGE_MIB * scale}M /dev/urandom >{site.top}/large")
    if site.place == "run":
        site.start_servers("--rehearse-every off", archives=False)
    yield from mirror(site, scale)
    yield from python_calls(site, scale)
    yield from mount(site, scale)
    yield from from_backup(site)


def everyday(site: Site) -> Figures:
    for scale in (1, 10):
        with ExitStack() as stack:
            top = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=site.top)))
            new = replace(site, stack=stack, top=top, disks=[top] * 3, servers=[])
            for what, figure in at_scale(new, scale):
                yield f"{scale:2}x {what}", figure
