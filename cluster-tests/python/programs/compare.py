"""Compares `run` with a plain disk, GlusterFS, and PostgreSQL's own replication.

`make compare` starts this as root, in namespaces of its own. In each round, every
workload gets every place anew, one after the other. Prints each figure, then medians.
"""

import argparse
import os
import re
import shutil
import signal
import sqlite3
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

SERVERS = ",".join(f"127.0.0.1:{7400 + 10 * nth}" for nth in range(3))
POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"))
AS_POSTGRES = "setpriv --reuid postgres --regid postgres --clear-groups"
PORT, GATED_PORT = 15432, 5432
IS_FOLDING = f"$PROGRAM --endpoints {SERVERS} worker show j/w -o json | grep '\"fold\"'"

Figures = Iterator[tuple[str, float]]


def shell(line: str) -> str:
    return subprocess.check_output(line, shell=True, text=True, cwd="/")


def succeeds(line: str) -> bool:
    done = subprocess.run(line, shell=True, capture_output=True, check=False)
    return done.returncode == 0


def await_success(line: str) -> None:
    deadline = time.monotonic() + 60
    while not succeeds(line):
        if time.monotonic() > deadline:
            raise TimeoutError(line)
        time.sleep(0.05)


@contextmanager
def background(line: str, stop: int = signal.SIGTERM) -> Iterator[None]:
    null = subprocess.DEVNULL
    with subprocess.Popen(
        f"exec {line}", shell=True, cwd="/", stdout=null, stderr=null
    ) as process:
        try:
            yield
        finally:
            process.send_signal(stop)


def mount_run(stack: ExitStack, top: Path, program: str, flags: str) -> None:
    for nth, server in enumerate(SERVERS.split(",")):
        others = f"--peer-listen 127.0.0.1:{7401 + 10 * nth} --legacy-listen off"
        others += f" --http-listen 127.0.0.1:{7402 + 10 * nth}"
        serve = f"{program} serve --data-dir {top}/n{nth} --listen {server} {others}"
        stack.enter_context(background(serve))
    program += f" --endpoints {SERVERS}"
    await_success(f"{program} init --nodes {SERVERS}")
    run = f"{program} run --job j --worker w --dir {top}/files {flags}"
    stack.enter_context(background(f"{run} -- sh -c ': >{top}/up; exec sleep 1h'"))
    await_success(f"test -e {top}/up")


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


def begin_fold(files: Path) -> None:
    """Lengthens the history, but hardly the files, until the servers begin a new fold."""
    await_success(f"! {IS_FOLDING}")
    write = f"dd if=/dev/urandom of={files}/ballast bs=1M count=16 conv=notrunc,fsync"
    await_success(f"{write} && {IS_FOLDING}")


def pgbench(port: int, clients: int) -> float:
    said = shell(f"{POSTGRES}/pgbench -n -p {port} -c {clients} -T 6 -M prepared")
    return float(re.findall(r"tps = (\S+)", said)[0])


def postgres(files: Path, place: str) -> Figures:
    def serve(name: str, port: int, settings: str) -> None:
        line = f"{POSTGRES}/postgres -D {files}/{name} -p {port} -k '' {settings}"
        stack.enter_context(background(f"{AS_POSTGRES} {line}", signal.SIGINT))

    shutil.chown(files, "postgres")
    shell(f"{AS_POSTGRES} {POSTGRES}/initdb -D {files}/primary -A trust")
    with ExitStack() as stack:
        serve("primary", PORT, "-c fsync=off" if place == "gated" else "")
        await_success(f"{POSTGRES}/pg_isready -q")
        shell(f"{POSTGRES}/pgbench --initialize --scale 10 --quiet 2>&1")
        if place == "standbys":
            for nth in (1, 2):
                copy = f"{POSTGRES}/pg_basebackup -D {files}/s{nth} -R -c fast"
                shell(f"{AS_POSTGRES} {copy}")
                serve(f"s{nth}", PORT + nth, f"-c cluster_name=s{nth}")
            quorum = "alter system set synchronous_standby_names = 'ANY 1 (s1, s2)'"
            shell(f'{POSTGRES}/psql -c "{quorum}" -c "select pg_reload_conf()"')
            states = f"{POSTGRES}/psql -c 'select sync_state from pg_stat_replication'"
            await_success(f"[ $({states} | grep -c quorum) = 2 ]")
        # Through the gate, this also waits until the loaded tables are durable.
        port = GATED_PORT if place == "gated" else PORT
        shell(f"{POSTGRES}/psql -p {port} -c checkpoint")
        for clients in (8, 1):
            yield f"pgbench -c {clients}, tps", pgbench(port, clients)
        if place in ("run", "gated"):
            for clients in (8, 1):
                begin_fold(files)
                yield f"pgbench -c {clients}, in a fold", pgbench(port, clients)
                if not succeeds(IS_FOLDING):
                    print("that fold ended before pgbench did", flush=True)


def sqlite(files: Path, _: str) -> Figures:
    with closing(sqlite3.connect(files / "db", isolation_level=None)) as db:
        db.executescript(
            "pragma journal_mode = wal; pragma synchronous = full;"
            "create table rows(id integer primary key, value)"
        )
        commits, began = 0, time.monotonic()
        while (took := time.monotonic() - began) < 4:
            db.execute("insert into rows(value) values (randomblob(100))")
            commits += 1
    yield "SQLite, commits/s", commits / took


def untar(files: Path, place: str) -> Figures:
    directories = 5 if place == "gluster" else 100
    with tempfile.TemporaryDirectory(dir="/dev/shm") as source:
        for nth in range(directories * 100):
            path = Path(source, "tree", str(nth // 100), str(nth))
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.urandom(2048))
        shell(f"tar -C {source} -cf {source}/tar tree")
        began = time.monotonic()
        shell(f"tar -C {files} -xf {source}/tar && sync {files} && sync -f {files}")
        yield "untar, files/s", directories * 100 / (time.monotonic() - began)


def stream(files: Path, _: str) -> Figures:
    block, began = os.urandom(1 << 20), time.monotonic()
    with open(files / "large", "wb", buffering=0) as file:
        written = sum(file.write(block) for _ in range(512))
        os.fsync(file)
    yield "stream, MB/s", written / 1e6 / (time.monotonic() - began)


WORKLOADS: dict[str, Callable[[Path, str], Figures]] = {
    workload.__name__: workload for workload in (postgres, sqlite, untar, stream)
}


def measure(workload: str, place: str, program: str) -> Figures:
    with ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        top.chmod(0o755)
        (top / "files").mkdir()
        if place == "gluster":
            mount_gluster(stack, top)
        elif place == "gated":
            flags = f"--publish {GATED_PORT}={PORT},from=loopback"
            mount_run(stack, top, program, flags)
        elif place not in ("plain", "standbys"):
            mount_run(stack, top, program if place == "run" else place, "")
        os.sync()
        yield from WORKLOADS[workload](top / "files", place)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="an optimised dos-cluster")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=WORKLOADS)
    parser.add_argument(
        "--places",
        nargs="+",
        default=["plain", "run", "gated", "standbys", "gluster"],
        help="some of the default ones, or paths of other builds to use as `run`",
    )
    options = parser.parse_args()
    if os.getpid() != 1:
        parser.error("it changes mounts and addresses: start it with `make compare`")
    shell("ip link set lo up; ip address add 192.0.2.1/32 dev lo")
    os.environ.update(PGHOST="127.0.0.1", PGPORT=str(PORT), PGUSER="postgres")
    os.environ["PROGRAM"] = options.program
    found = defaultdict(list)
    for _ in range(options.rounds):
        for workload in options.workloads:
            for place in options.places:
                if workload != "postgres" and place in ("gated", "standbys"):
                    continue
                for what, figure in measure(workload, place, options.program):
                    print(f"{what:28}{place:30}{figure:8.0f}", flush=True)
                    found[what, place].append(figure)
    print("\nmedian, least, most")
    for (what, place), figures in sorted(found.items()):
        spread = (statistics.median(figures), min(figures), max(figures))
        print(f"{what:28}{place:30}" + "".join(f"{it:8.0f}" for it in spread))


main()
