"""Debian's PostgreSQL with data checksums. Its socket is in the mount, too."""

import itertools
import os
import time
from pathlib import Path
from subprocess import PIPE, Popen, call, check_call

from witness import DIR, log, verify

BIN = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
DATA = DIR / "postgres"
USER = "nobody"
os.environ.update(
    PGDATA=str(DATA), PGHOST=str(DATA), PGUSER=USER, PGDATABASE="postgres"
)
os.chdir("/")
if not DATA.exists():
    DIR.chmod(0o777)
    check_call(
        [BIN / "initdb", "-k", "-Atrust", "--no-locale", "--wal-segsize=1"], user=USER
    )
SETTINGS = [
    "--listen_addresses=",
    "--max_wal_size=4MB",
    "--min_wal_size=2MB",
    "--dynamic_shared_memory_type=sysv",
    "--log_min_messages=fatal",
]
# The hosts share their process ids, unlike real ones, so PostgreSQL would find the frozen server of its lock file.
APART = ["unshare", "--pid", "--fork", "setpriv", "--reuid", USER]
server = Popen([*APART, BIN / "postgres", "-k", DATA, *SETTINGS])
while call([BIN / "pg_isready", "-q"]):
    assert server.poll() is None
    time.sleep(0.1)
check_call([BIN / "pg_amcheck", "--install-missing", "--heapallindexed"])
psql = Popen(
    [BIN / "psql", "-XAtq", "-vON_ERROR_STOP=1"], stdin=PIPE, stdout=PIPE, text=True
)


def ask(sql: str) -> int:
    assert psql.stdin and psql.stdout
    print(sql, file=psql.stdin, flush=True)
    return int(psql.stdout.readline())


VALUE = "repeat(md5(n::text), 30)"
newest = ask(
    "CREATE TABLE IF NOT EXISTS t(n int PRIMARY KEY, v text); SELECT count(*) FROM t;"
)
assert ask(f"SELECT count(*) FROM t WHERE n <= {newest} AND v = {VALUE};") == newest
verify(newest)
for number in itertools.count(newest + 1):
    row = f"SELECT n, {VALUE} FROM (SELECT {number} n) s"
    log("ack", ask(f"INSERT INTO t {row}; SELECT {number};"))
