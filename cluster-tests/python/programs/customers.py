"""Clients that record what they were told: customers.py KIND load|last|verify HOST...

`load` stores ids through each host until its input ends, and appends `ID HOST TIME` to the file `told` for each answer. `last` stores
a few, and kills the process $HOLDER right after the last answer. `verify` prints how many of them the program lacks, and fails if its own
integrity check does, or with $WRITES if it takes no further id.
"""

import base64
import http.client
import itertools
import json
import os
import re
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

KIND, VERB, *HOSTS = sys.argv[1:]
PASSWORD = Path("password").read_text().strip()
os.environ.update(PGUSER="postgres", PGPASSWORD=PASSWORD)
# A host that is cut off cannot tell its clients, so they need timeouts or keepalives.
PSQL = ["psql", "-XAtq", "-vON_ERROR_STOP=1", "-dkeepalives_idle=2", "-h"]
Ids = Iterator[str]
Stored = Generator[str, None, None]


def store_by_http(
    host: str, ids: Ids, request: Callable[[str], tuple[str, str, bytes]]
) -> Stored:
    with closing(http.client.HTTPConnection(host, timeout=15)) as server:
        for id in ids:
            server.request(*request(id))
            answer = server.getresponse()
            said = answer.read()
            assert answer.status // 100 == 2, said
            yield id


def store_sqlite(host: str, ids: Ids) -> Stored:
    return store_by_http(host, ids, lambda id: ("POST", f"/{id}", b""))


def store_nginx(host: str, ids: Ids) -> Stored:
    return store_by_http(host, ids, lambda id: ("PUT", f"/{id}", b"tea"))


def store_etcd(host: str, ids: Ids) -> Stored:
    def put(id: str) -> tuple[str, str, bytes]:
        return "POST", "/v3/kv/put", b'{"key": "%s"}' % base64.b64encode(id.encode())

    return store_by_http(f"{host}:2379", ids, put)


def field(tag: int, content: bytes) -> bytes:
    """Fewer than 128 bytes after their tag and length, as in protobuf and MQTT."""
    return bytes([tag, len(content)]) + content


def store_prometheus(host: str, ids: Ids) -> Stored:
    def remote_write(id: str) -> tuple[str, str, bytes]:
        pairs = [(b"__name__", b"order"), (b"id", id.encode())]
        labels = b"".join(
            field(10, field(10, name) + field(18, value)) for name, value in pairs
        )
        now = int(time.time() * 1000)
        varint = bytes(now >> 7 * at & 127 | 128 * (at < 5) for at in range(6))
        series = field(10, labels + field(18, struct.pack("<BdB", 9, 1, 16) + varint))
        # A block of Snappy with one literal.
        return (
            "POST",
            "/api/v1/write",
            bytes([len(series), 0xF0, len(series) - 1]) + series,
        )

    return store_by_http(f"{host}:9090", ids, remote_write)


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


def store_git(host: str, ids: Ids) -> Stored:
    git = [
        "git",
        "-C",
        tempfile.mkdtemp(dir="."),
        "-c",
        "user.name=a",
        "-c",
        "user.email=a@b",
    ]
    output(*git, "init", "-q", "-b", "main")
    for id in ids:
        output(*git, "commit", "-q", "--allow-empty", "-m", id)
        # Each client has its own branch. The last one pushes to them all, which a lock that was left would prevent.
        branches = "0123" if id.startswith("after") else [id.split("-")[0]]
        output(
            *git,
            "push",
            "-q",
            f"git://{host}/shop.git",
            *(f"+main:refs/heads/of-{it}" for it in branches),
            f"main:refs/tags/{id}",
        )
        yield id


PINGREQ, PINGRESP = b"\xc0\0", b"\xd0"


def mqtt_text(text: str) -> bytes:
    return field(0, text.encode())


def mqtt_read(answers: BinaryIO) -> bytes:
    """A short packet, without its length."""
    head = answers.read(2)
    assert len(head) == 2
    return head[:1] + answers.read(head[1])


def mqtt_connect(host: str) -> tuple[socket.socket, BinaryIO]:
    server = socket.create_connection((host, 1883), 15)
    login = b"".join(map(mqtt_text, ["", "shop", PASSWORD]))
    server.sendall(field(0x10, mqtt_text("MQTT") + b"\4\xc2\0\x3c" + login))
    answers = server.makefile("rb")
    assert mqtt_read(answers) == b"\x20\0\0"
    return server, answers


def store_mosquitto(host: str, ids: Ids) -> Stored:
    """A retained message of QoS 1, and the ping that the recipe asks for."""
    server, answers = mqtt_connect(host)
    for id in ids:
        server.sendall(field(0x33, mqtt_text(id) + b"\0\1!"))
        assert mqtt_read(answers) == b"\x40\0\1"
        server.sendall(PINGREQ)
        assert mqtt_read(answers) == PINGRESP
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
    if KIND == "nginx":
        return re.findall(r'href="(.*?)"', " ".join(output("curl", "-fsS", host)))
    if KIND == "etcd":
        return output(
            "etcdctl",
            f"--endpoints={host}:2379",
            "--dial-timeout=30s",
            "--command-timeout=30s",
            "get",
            "--prefix",
            "",
            "--keys-only",
        )
    if KIND == "prometheus":
        return (
            json.loads(
                output("curl", "-fsS", f"{host}:9090/api/v1/label/id/values")[0]
            )["data"]
            or []
        )
    if KIND == "git":
        clone = tempfile.mkdtemp(dir=".")
        output("git", "clone", "-q", "--mirror", f"git://{host}/shop.git", clone)
        output("git", "-C", clone, "fsck")
        return output("git", "-C", clone, "tag")
    if KIND == "mosquitto":
        server, answers = mqtt_connect(host)
        server.sendall(field(0x82, b"\0\1" + mqtt_text("#") + b"\0") + PINGREQ)
        assert mqtt_read(answers)[0] == 0x90
        return [
            packet[3:-1].decode()
            for packet in iter(lambda: mqtt_read(answers), PINGRESP)
        ]
    check = "SELECT bt_index_check('t_pkey', true)"
    extension = "CREATE EXTENSION IF NOT EXISTS amcheck"
    return output(*PSQL, host, "-c", extension, "-c", check, "-c", "TABLE t")


STORE = globals()[f"store_{KIND}"]


def load(host: str, name: str) -> None:
    told = os.open("told", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    ids = (f"{name}-{number}" for number in itertools.count())
    while True:
        try:
            for id in STORE(host, ids):
                os.write(told, f"{id} {host} {time.monotonic():.3f}\n".encode())
                time.sleep(0.0005)
        except (
            AssertionError,
            OSError,
            http.client.HTTPException,
            subprocess.CalledProcessError,
        ):
            time.sleep(0.05)


if VERB == "load":
    for number, host in enumerate(HOSTS * 2):
        threading.Thread(target=load, args=(host, str(number)), daemon=True).start()
    sys.stdin.read()
elif VERB == "last":
    answered = STORE(HOSTS[0], (f"last-{os.getpid()}-{number}" for number in range(5)))
    last = list(itertools.islice(answered, 5))
    os.kill(int(os.environ["HOLDER"]), signal.SIGKILL)
    with open("told", "a") as file:
        file.writelines(f"{id}\n" for id in last)
else:
    lines = Path("told").read_text().split("\n")[:-1]
    print(len({line.split()[0] for line in lines} - set(stored(HOSTS[0]))))
    if "WRITES" in os.environ:
        assert list(STORE(HOSTS[0], iter([f"after-{os.getpid()}"])))
