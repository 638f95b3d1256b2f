"""Compares `run` with a plain disk, GlusterFS, dqlite, and PostgreSQL's own replication.

`make compare` starts this as root, in namespaces of its own. In each round, every
workload gets every place anew, one after the other. Prints each figure, then medians.
`run` has a standby and an archive, as it is deployed.
"""

import argparse
import os
import re
import select
import shutil
import signal
import socket
import sqlite3
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

from cloud_disks import cloud_disk
from distant_hosts import NEAR, SUBNET, distant
from downloads import downloads
from everyday import everyday
from large_database import MIB_PER_SCALE, large
from places import (
    AS_POSTGRES,
    PORT,
    POSTGRES,
    PUBLIC_PORT,
    PUBLISH,
    Figures,
    Site,
    await_success,
    background,
    memory_limit,
    shell,
)
from tenants import tenants

ROUND_TRIP = 0.002
WRITERS = 16
MEMORY_MIB = 250


def start_haproxy(site: Site) -> None:
    settings = site.top / "haproxy.cfg"
    settings.write_text(
        f"global\nmaxconn 100\nlisten pg\nbind :{PUBLIC_PORT}\nserver pg 127.0.0.1:{PORT}\n"
    )
    site.start(f"{site.hosts[0].enter} haproxy -db -f {settings}")


def start_postgres(site: Site, nth: int, settings: str) -> None:
    line = f"{POSTGRES}/postgres -D {site.disks[nth]}/files/s{nth} -h 0.0.0.0 -p {PORT + nth} -k '' {settings}"
    limited = site.limited if nth == 0 else ""
    site.start(f"{limited} {site.hosts[nth].enter} {AS_POSTGRES} {line}", signal.SIGINT)


def start_standbys(site: Site, tools: str) -> None:
    for nth in (1, 2):
        shell(f"install -d -o postgres {site.disks[nth]}/files")
        copy = f"{POSTGRES}/pg_basebackup -h {site.hosts[0].address} -D {site.disks[nth]}/files/s{nth} -R -c fast"
        shell(f"{site.hosts[0].enter} {AS_POSTGRES} {copy}")
        start_postgres(site, nth, f"-c cluster_name=s{nth}")
    quorum = "alter system set synchronous_standby_names = 'ANY 1 (s1, s2)'"
    shell(f'{tools}/psql -c "{quorum}" -c "select pg_reload_conf()"')
    states = f"{tools}/psql -c 'select sync_state from pg_stat_replication'"
    await_success(f"[ $({states} | grep -c quorum) = 2 ]")


def pgbench(tools: str, clients: int, seconds: int, port: int = PUBLIC_PORT) -> float:
    said = shell(f"{tools}/pgbench -n -p {port} -c {clients} -T {seconds} -M prepared")
    return float(re.findall(r"tps = (\S+)", said)[0])


def start_database(site: Site, scale: int, more_settings: str = "") -> str:
    """Starts PostgreSQL with pgbench's tables. Returns the words before a tool's name."""
    files, tools = (
        site.mount(f"{PUBLISH},gate=off"),
        f"{site.hosts[0].enter} {POSTGRES}",
    )
    if not site.servers:
        start_haproxy(site)
    shutil.chown(files, "postgres")
    shell(f"{AS_POSTGRES} {POSTGRES}/initdb -D {files}/s0 -A trust --no-sync")
    shell(f"echo host replication all {SUBNET}.0/24 trust >>{files}/s0/pg_hba.conf")
    # The recipe's setting is not special to `run`, so every place gets it.
    settings = f"-c wal_compression=lz4 {more_settings}"
    if site.limited:
        settings += (
            f" -c shared_buffers={MEMORY_MIB // 4}MB -c maintenance_work_mem=16MB"
        )
    if site.place == "standbys":
        shell(f"install -d -o postgres {site.top}/archive")
        settings += f" -c archive_mode=on -c archive_command='zstd -q %p -o {site.top}/archive/%f'"
    start_postgres(site, 0, settings)
    await_success(f"{tools}/pg_isready -q")
    shell(f"{tools}/pgbench --initialize --scale {scale} --quiet 2>&1")
    if site.place == "standbys":
        start_standbys(site, tools)
    # Through the gate, this also waits until the loaded tables are durable.
    shell(f"{tools}/psql -p {PUBLIC_PORT} -c checkpoint")
    return tools


def postgres(site: Site, scale: int = 10) -> Figures:
    """Clients come through a published port, or else through HAProxy."""
    tools, files = start_database(site, scale), site.files
    yield "8 clients, tps", pgbench(tools, 8, 15)
    yield "1 client, tps", pgbench(tools, 1, 3)
    if site.place == "run" and site.hosts is NEAR and not site.limited:
        # The ballast lengthens the history by 320 MiB, but hardly the files.
        write = (
            f"dd if=/dev/urandom of={files}/ballast bs=1M count=16 conv=notrunc,fsync"
        )
        ballast = f"for _ in $(seq 20); do sleep 0.5 & {write} status=none; wait; done"
        with subprocess.Popen(["sh", "-ec", ballast]):
            yield "8 clients beside folds, tps", pgbench(tools, 8, 10)


def cloud_postgres(site: Site) -> Figures:
    """Clients connect directly. Autovacuum is off, because it would come in only some rounds."""
    tools = start_database(site, 8, "-c autovacuum=off")
    yield "8 clients, tps", pgbench(tools, 8, 10, PORT)

    rows = site.top / "rows"
    rows.write_text("".join(f"{os.urandom(160).hex()}\n" for _ in range(100_000)))
    copy = f"{tools}/psql -q -c \"copy loaded from '{rows}'\""
    shell(f"{tools}/psql -c 'create table loaded(token text)' -c checkpoint")
    began = time.monotonic()
    shell(f"{copy} && {copy} && {tools}/psql -c checkpoint")
    yield "loading, KB/s", 2 * rows.stat().st_size / 1e3 / (time.monotonic() - began)

    def beside(work: str) -> float:
        again = site.top / "again"
        again.touch()
        with subprocess.Popen(f"while [ -e {again} ]; do {work}; done", shell=True):
            try:
                return pgbench(tools, 8, 10, PORT)
            finally:
                again.unlink()

    yield "8 clients beside COPY, tps", beside(copy)
    if site.place == "run":
        shell(f"{tools}/psql -c checkpoint")
        write = f"dd if={rows} of={site.files}/ballast bs=1M status=none"
        yield "8 clients beside dd, tps", beside(f"{write} oflag=append conv=notrunc")


def uncached_postgres(site: Site) -> Figures:
    """The database has three times the memory that PostgreSQL and `run` may use together."""
    site.limited = site.stack.enter_context(memory_limit(MEMORY_MIB, site.top))
    return postgres(site, 3 * MEMORY_MIB // MIB_PER_SCALE)


def fsync(site: Site) -> Figures:
    """The holder is on a follower's host. Each change gets some seconds of commits before it is measured."""

    def median_us(seconds: float) -> float:
        times, end = [], time.monotonic() + seconds
        while (began := time.monotonic()) < end:
            file.write(os.urandom(4096))
            os.fdatasync(file)
            times.append(time.monotonic() - began)
        return statistics.median(times) * 1e6

    site.start_servers()
    host = (site.leader() + 1) % 3
    with ExitStack() as stack:
        first = replace(site, stack=stack)
        first.start_run(host=site.leader())
        with open(site.files / "log", "wb", buffering=0) as file:
            yield "on the leader's host, us", median_us(2)
    (site.top / "up").unlink()
    site.start_run(host=host)
    with open(site.files / "log", "wb", buffering=0) as file:
        began = time.monotonic()
        yield "on another, at first, us", median_us(2)
        while site.leader() != host and time.monotonic() < began + 30:
            median_us(1)
        yield "until the leader is there, s", time.monotonic() - began
        median_us(6)
        yield "on another, later, us", median_us(2)


def requests_per_second() -> float:
    clients = [
        socket.create_connection(("127.0.0.1", PUBLIC_PORT)) for _ in range(WRITERS)
    ]
    clients[0].send(b".")
    clients[0].recv(1)
    for client in clients:
        client.send(b".")
    answers, began = 0, time.monotonic()
    while clients:
        for client in select.select(clients, [], [])[0]:
            if not client.recv(1):
                raise ConnectionError("the server is gone")
            answers += 1
            if time.monotonic() < began + 4:
                client.send(b".")
            else:
                clients.remove(client)
    return answers / (time.monotonic() - began)


def dqlite(site: Site) -> float:
    """Its own benchmark, which makes the same rows."""
    nodes = [f"127.0.0.1:{9001 + nth}" for nth in range(3)]
    node = f"dqlite-benchmark --dir {site.files} --db"
    site.start(f"{node} {nodes[0]}", signal.SIGKILL)
    site.start(f"{node} {nodes[1]} --join {nodes[0]}", signal.SIGKILL)
    driver = f"--driver --cluster {','.join(nodes)} --workers {WRITERS} --duration 4"
    shell(f"timeout 120 {node} {nodes[2]} --join {nodes[0]} {driver}")
    results = [it.read_text() for it in site.files.glob("*/results/*exec*")]
    return sum(int(re.findall(r"^n (\d+)", it, re.MULTILINE)[0]) for it in results) / 4


def server(site: Site) -> Figures:
    if site.place == "dqlite":
        yield "journal wal, commits/s", dqlite(site)
        return
    files, program = (
        site.mount(f"{PUBLISH},gate=off"),
        Path(__file__).with_name("sqlite_server.py"),
    )
    for mode in ("delete", "wal"):
        with background(f"env -C {files} python3 {program} {mode}.db {mode} {PORT}"):
            yield f"journal {mode}, commits/s", requests_per_second()


def sqlite(site: Site) -> Figures:
    with closing(sqlite3.connect(site.mount() / "db", isolation_level=None)) as db:
        db.executescript(
            "pragma journal_mode = wal; pragma synchronous = full;"
            "create table rows(id integer primary key, value)"
        )
        commits, began = 0, time.monotonic()
        while (took := time.monotonic() - began) < 4:
            db.execute("insert into rows(value) values (randomblob(100))")
            commits += 1
    yield "commits/s", commits / took


def untar(site: Site) -> Figures:
    files, directories = site.mount(), 5 if site.place == "gluster" else 100
    with tempfile.TemporaryDirectory(dir="/dev/shm") as source:
        for nth in range(directories * 100):
            path = Path(source, "tree", str(nth // 100), str(nth))
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.urandom(2048))
        shell(f"tar -C {source} -cf {source}/tar tree")
        began = time.monotonic()
        shell(f"tar -C {files} -xf {source}/tar && sync {files} && sync -f {files}")
        yield "files/s", directories * 100 / (time.monotonic() - began)


def stream(site: Site) -> Figures:
    files = site.mount()
    block, began = os.urandom(1 << 20), time.monotonic()
    with open(files / "large", "wb", buffering=0) as file:
        written = sum(file.write(block) for _ in range(512))
        os.fsync(file)
    yield "MB/s", written / 1e6 / (time.monotonic() - began)
    if site.servers:
        await_success(
            f"{site.dos} worker show j/w -o json | jq -e '.history.files_bytes >= {written}'"
        )
        counters = Path(f"/proc/{site.servers[site.leader()]}/io").read_text().split()
        yield (
            "leader's reads, per 1000 B",
            1000 * int(counters[counters.index("rchar:") + 1]) / written,
        )


# Each with its places. The hosts of those named `far` are a round trip apart.
WORKLOADS: dict[str, tuple[Callable[[Site], Figures], str]] = {
    "postgres": (postgres, "run at-gate standbys gluster"),
    "uncached": (uncached_postgres, "run standbys"),
    "cloud-1ms": (cloud_postgres, "run standbys"),
    "cloud-4ms": (cloud_postgres, "run standbys"),
    "cloud-reads": (downloads, "run"),
    "far-postgres": (postgres, "run standbys"),
    "far-fsync": (fsync, "run"),
    "server": (server, "run at-gate dqlite"),
    "sqlite": (sqlite, "plain run gluster"),
    "untar": (untar, "plain run gluster"),
    "stream": (stream, "plain run gluster"),
    "everyday": (everyday, "plain run"),
    "large": (large, "run"),
    "tenants": (tenants, "run"),
}
# In these workloads, each host has a simulated cloud disk with this latency in seconds.
DISK_LATENCIES = {"cloud-1ms": 0.001, "cloud-4ms": 0.004, "cloud-reads": 0.001}
# These run only when they are named: `large` needs 70 GB of disk, and `tenants` compares nothing.
USUAL = [it for it in WORKLOADS if it not in ("large", "tenants")]


def measure(workload: str, place: str, program: str) -> Figures:
    with ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        top.chmod(0o755)
        disks = [top] * 3
        if latency := DISK_LATENCIES.get(workload):
            paths = (top / f"disk{nth}" for nth in range(3))
            disks = [stack.enter_context(cloud_disk(it, latency)) for it in paths]
        (disks[0] / "files").mkdir()
        is_far = workload.startswith("far")
        hosts = stack.enter_context(distant(ROUND_TRIP)) if is_far else NEAR
        site = Site(stack, top, place, program, hosts, disks)
        yield from WORKLOADS[workload][0](site)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="an optimised dos-cluster")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=USUAL)
    parser.add_argument(
        "--places", nargs="+", help="only these, such as run and standbys"
    )
    parser.add_argument(
        "--beside", nargs="+", default=[], help="other builds to use as `run`"
    )
    options = parser.parse_args()
    if os.getpid() != 1:
        parser.error("it changes mounts and addresses: start it with `make compare`")
    shell(
        "ip link set lo up; ip address add 192.0.2.1/32 dev lo; mount -t tmpfs none /run"
    )
    os.environ.update(PGHOST="127.0.0.1", PGPORT=str(PORT), PGUSER="postgres")
    found = defaultdict(list)
    for _ in range(options.rounds):
        for workload in options.workloads:
            places = WORKLOADS[workload][1].split()
            turns = [
                (it, it, options.program)
                for it in places
                if it in (options.places or places)
            ]
            for name, place, program in turns + [
                (it, "run", it) for it in options.beside
            ]:
                for what, figure in measure(workload, place, program):
                    label = f"{workload:14}{what:30}{name:20}"
                    print(f"{label}{figure:10.0f}", flush=True)
                    found[label].append(figure)
    print("\nmedian, least, most")
    for label, figures in sorted(found.items()):
        spread = (statistics.median(figures), min(figures), max(figures))
        print(label + "".join(f"{it:10.0f}" for it in spread))


main()
