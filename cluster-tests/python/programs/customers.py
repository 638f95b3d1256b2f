"""Clients that record what they were told: customers.py KIND load|verify HOST...

`load` stores ids through each host until its input ends, and appends `ID HOST TIME` to the file `told` for each answer. `verify` prints
how many of them the program lacks, and fails if its own integrity check does.
"""

import http.client
import itertools
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Generator, Iterator
from contextlib import closing
from pathlib import Path

KIND, VERB, *HOSTS = sys.argv[1:]
PASSWORD = Path("password").read_text().strip()
os.environ.update(PGUSER="postgres", PGPASSWORD=PASSWORD)
# A host that is cut off cannot tell its clients, so they need timeouts or keepalives.
PSQL = ["psql", "-XAtq", "-vON_ERROR_STOP=1", "-dkeepalives_idle=2", "-h"]
Ids = Iterator[str]
Stored = Generator[str, None, None]


def store_sqlite(host: str, ids: Ids) -> Stored:
    with closing(http.client.HTTPConnection(host, timeout=15)) as server:
        for id in ids:
            server.request("POST", f"/{id}")
            answer = server.getresponse()
            assert answer.read() and answer.status == 200
            yield id


def store_redis(host: str, ids: Ids) -> Stored:
    with socket.create_connection((host, 6379), 15) as server:
        answers = server.makefile("rb")
        server.sendall(f"AUTH {PASSWORD}\r\n".encode())
        assert answers.readline() == b"+OK\r\n"
        for id in ids:
            server.sendall(f"SADD ids {id}\r\n".encode())
            assert answers.readline() == b":1\r\n"
            yield id


def store_postgresql(host: str, ids: Ids) -> Stored:
    pipe, mute = subprocess.PIPE, subprocess.DEVNULL
    with subprocess.Popen(
        [*PSQL, host], stdin=pipe, stdout=pipe, stderr=mute, text=True
    ) as psql:
        assert psql.stdin and psql.stdout
        print("CREATE TABLE IF NOT EXISTS t(id text PRIMARY KEY);", file=psql.stdin)
        for id in ids:
            insert = f"INSERT INTO t VALUES ('{id}') RETURNING id;"
            print(insert, file=psql.stdin, flush=True)
            assert psql.stdout.readline() == f"{id}\n"
            yield id


def output(*command: str) -> list[str]:
    return subprocess.check_output(command, text=True).split()


def stored(host: str) -> list[str]:
    if KIND == "sqlite":
        integrity, *ids = output("curl", "-fsS", host)
        assert integrity == "ok", integrity
        return ids
    if KIND == "redis":
        os.environ["REDISCLI_AUTH"] = PASSWORD
        assert output("redis-cli", "-h", host, "PING") == ["PONG"]
        return output("redis-cli", "-h", host, "SMEMBERS", "ids")
    check = "SELECT bt_index_check('t_pkey', true)"
    extension = "CREATE EXTENSION IF NOT EXISTS amcheck"
    return output(*PSQL, host, "-c", extension, "-c", check, "-c", "TABLE t")


def load(host: str, name: str) -> None:
    told = os.open("told", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    ids = (f"{name}-{number}" for number in itertools.count())
    while True:
        try:
            for id in globals()[f"store_{KIND}"](host, ids):
                os.write(told, f"{id} {host} {time.monotonic():.3f}\n".encode())
                time.sleep(0.0005)
        except (AssertionError, OSError, http.client.HTTPException):
            time.sleep(0.05)


if VERB == "load":
    for number, host in enumerate(HOSTS * 2):
        threading.Thread(target=load, args=(host, str(number)), daemon=True).start()
    sys.stdin.read()
else:
    lines = Path("told").read_text().split("\n")[:-1]
    print(len({line.split()[0] for line in lines} - set(stored(HOSTS[0]))))
