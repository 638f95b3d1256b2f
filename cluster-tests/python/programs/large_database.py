"""The workload `large` of `compare.py`: what a bookmark, a rewind and a returning host cost with a database of 10 GB."""

import json
import os
import signal
import time
from dataclasses import replace

from distant_hosts import Host, distant
from places import AS_POSTGRES, PORT, POSTGRES, Figures, Site, await_success, shell

MIB_PER_SCALE = 15
SCALE = int(os.environ.get("DOS_TEST_FILES_MIB", "9600")) // MIB_PER_SCALE
ORDERS = 10_000
# The tables are loaded past PostgreSQL's log, and sorted in memory. Otherwise the history would begin with a second copy of them.
LOAD = f"""
    {POSTGRES}/initdb -A trust --no-sync
    {POSTGRES}/pg_ctl start -o "-k /tmp -c wal_level=minimal -c max_wal_senders=0 -c maintenance_work_mem=6GB"
    {POSTGRES}/pgbench --initialize --init-steps dtgp --scale {SCALE} --quiet 2>&1
    {POSTGRES}/psql -c "create table orders as select generate_series(1, {ORDERS})" -c "vacuum analyze"
    {POSTGRES}/pg_ctl stop"""


def received_kb(host: Host) -> float:
    (link,) = json.loads(shell(f"{host.enter} ip -s -j link show line"))
    return float(link["stats64"]["rx"]["bytes"]) / 1e3


def ms_since(began: float) -> float:
    return (time.monotonic() - began) * 1e3


def await_orders(host: Host) -> None:
    count = f"{host.enter} {POSTGRES}/psql -Atc 'select count(*) from orders'"
    await_success(f"[ $({count}) = {ORDERS} ]")


def work(host: Host) -> None:
    shell(f"{host.enter} {POSTGRES}/pgbench -n -c 4 -T 5")


def large(site: Site) -> Figures:
    """The servers share the third host, so the other two receive only what `run` fetches."""

    def run(host: Host) -> str:
        # PostgreSQL does not start while it can see the processes or the shared memory of the frozen one.
        apart = f"{host.enter} unshare --ipc --pid --kill-child --mount-proc"
        files = site.files / host.address
        flags = f"--job j --worker w --dir {files} --host-name {host.address}"
        return f"env PGDATA={files}/data {site.dos_after(apart)} run {flags}"

    def serve(host: Host) -> None:
        flags = f"--standby --stop-signal INT --check {POSTGRES}/pg_isready"
        program = f"{POSTGRES}/postgres -p {PORT} -k '' -c wal_compression=lz4"
        site.start(f"{run(host)} {flags} -- {AS_POSTGRES} {program}", signal.SIGKILL)

    def await_standby(host: Host) -> None:
        ready = (
            f'any(.standbys[]; .caught_up and (.host | startswith("{host.address}")))'
        )
        await_success(f"{site.dos} worker show j/w -o json | jq -e '{ready}'", 3600)

    first, second, servers = site.stack.enter_context(distant(0))
    site = replace(site, hosts=[servers] * 3)
    site.start_servers()
    began = time.monotonic()
    shell(f"{run(first)} -- sh -c 'install -d -o postgres $PGDATA'")
    shell(f"{run(first)} -- {AS_POSTGRES} sh -ec '{LOAD}'")
    yield "loading, ms", ms_since(began)
    serve(first)
    await_orders(first)

    began = time.monotonic()
    serve(second)
    await_standby(second)
    yield "a new standby, ms", ms_since(began)
    yield "a new standby, kB", received_kb(second)

    work(first)
    began = time.monotonic()
    shell(f"{site.dos} worker bookmark j/w before")
    yield "a bookmark, ms", ms_since(began)

    shell(f"{first.enter} {POSTGRES}/psql -c 'delete from orders'")
    before, began = received_kb(first), time.monotonic()
    shell(f"{site.dos} worker rewind j/w --at before --yes")
    await_orders(first)
    yield "a rewind, ms", ms_since(began)
    yield "a rewind, kB", received_kb(first) - before

    work(first)
    await_standby(second)
    began = time.monotonic()
    shell(f"{first.enter} ip route add blackhole {servers.address}")
    await_orders(second)
    yield "a failover, ms", ms_since(began)

    work(second)
    before, began = received_kb(first), time.monotonic()
    shell(f"{first.enter} ip route delete blackhole {servers.address}")
    await_standby(first)
    yield "a returning host, ms", ms_since(began)
    yield "a returning host, kB", received_kb(first) - before

    shell(f"{site.dos} worker switchover j/w")
    await_orders(first)
    shell(f"{first.enter} {POSTGRES}/pg_amcheck --install-missing postgres >&2")
