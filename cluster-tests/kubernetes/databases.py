"""SQLite and PostgreSQL in StatefulSets, each with a client that notes what it was told."""

import itertools
import select
import subprocess
import threading
import time
from dataclasses import dataclass

from harness.waits import wait_until

import api
import product

TABLE = "CREATE TABLE IF NOT EXISTS t(n INTEGER PRIMARY KEY);"


@dataclass(frozen=True)
class Kind:
    name: str
    script: str
    # Takes SQL on its input, and exits at the first error.
    client: str
    # Prints `ok`.
    check: str


def fill(mib: int) -> str:
    """The end of a first start. The volume then has about 100 MiB."""
    return f"""dd if=/dev/urandom of=/data/ballast bs=1M count={mib} iflag=fullblock
        md5sum /data/ballast >/data/sum; mv /data/sum /data/filled; sync /data/filled"""


# The timeout comes first: a pragma reads the database, which each closing connection locks for a moment.
SQLITE = Kind(
    "sqlite",
    f"""[ -e /data/filled ] || {{
        sqlite3 /data/db 'PRAGMA journal_mode=WAL; {TABLE}'
        {fill(100)}; }}
    trap exit TERM
    nc -ll -p 5432 -e sqlite3 -bail -cmd '.timeout 9000' -cmd 'PRAGMA synchronous=FULL' /data/db &
    wait""",
    "busybox nc {} 5432",
    "PRAGMA integrity_check;",
)
POSTGRES = Kind(
    "postgres",
    f"""export PGDATA=/data/pg
    [ -e /data/filled ] || {{
        rm -rf $PGDATA; initdb --data-checksums --no-sync
        echo 'host all all all trust' >>$PGDATA/pg_hba.conf
        echo '{TABLE} CREATE EXTENSION amcheck' | postgres --single postgres
        {fill(62)}; }}
    exec postgres -h '*' -k /tmp -c jit=off -c shared_buffers=32MB""",
    "psql --host {} --username app --dbname postgres -qAt --set ON_ERROR_STOP=1",
    "SELECT 'ok' FROM bt_index_check('t_pkey', true);",
)


class Session:
    """One connection. An answer that does not come is an empty one."""

    def __init__(self, command: str) -> None:
        self.process = subprocess.Popen(
            command.split(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
        )

    def send(self, sql: str) -> None:
        assert self.process.stdin
        try:
            self.process.stdin.write(f"{sql}\n".encode())
        except BrokenPipeError:
            self.process.kill()

    def answer(self, within: float) -> str | None:
        """A line; None while there is none yet."""
        output = self.process.stdout
        assert output
        is_there = select.select([output], [], [], within)[0]
        return output.readline().decode().strip() if is_there else None

    def close(self) -> None:
        self.process.kill()
        self.process.communicate()


class Database:
    """Inserts one number after the other, into whichever pod there is."""

    def __init__(self, kind: Kind) -> None:
        self.kind, self.pod = kind, f"{kind.name}-0"
        self.told: list[int] = []
        # When each pod has given its first answer, by its uid.
        self.first: dict[str, float] = {}
        api.create("persistentvolumeclaims", product.claim(kind.name))
        spec = product.pod({"/data": kind.name}, kind.script)
        spec["containers"][0]["resources"] = {"requests": {"cpu": "500m"}}
        # They stay together where they can, so that one fault meets both.
        near = {
            "topologyKey": "kubernetes.io/hostname",
            "labelSelector": {"matchLabels": {"kind": "database"}},
        }
        preferred = [{"weight": 100, "podAffinityTerm": near}]
        spec["affinity"] = {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}
        product.keep(kind.name, spec, {"kind": "database"})
        threading.Thread(target=self.load, daemon=True).start()

    def where(self) -> tuple[str, str]:
        """The uid and address of its pod."""
        pod = api.get(f"pods/{self.pod}")
        return pod.get("metadata", {}).get("uid", ""), pod.get("status", {}).get("podIP", "")

    def load(self) -> None:
        numbers = itertools.count(1)
        while True:
            uid, ip = place = self.where()
            if ip:
                session = Session(self.kind.client.format(ip))
                for number in numbers:
                    session.send(f"INSERT INTO t VALUES ({number}); SELECT {number};")
                    while (answer := session.answer(0.2)) is None and self.where() == place:
                        pass
                    if answer != str(number):
                        break
                    self.told.append(number)
                    self.first.setdefault(uid, time.monotonic())
                    # Leaves most of two processors to three nodes.
                    time.sleep(0.01)
                session.close()
            time.sleep(0.1)

    def serving(self, instead_of: str = "") -> float:
        """Waits until another pod takes writes, and returns when it took the first."""

        def since() -> float | None:
            uid, _ = self.where()
            return self.first.get(uid) if uid != instead_of else None

        return wait_until(f"{self.pod} takes writes", since, 240)

    def ask(self, sql: str) -> str:
        session = Session(self.kind.client.format(self.where()[1]))
        session.send(sql)
        answer = session.answer(60)
        session.close()
        return answer or ""

    def verify(self) -> set[int]:
        """Checks that it has all that its client was told, and returns its numbers."""
        told = set(self.told)
        join = "group_concat(n)" if self.kind is SQLITE else "string_agg(n::text, ',')"
        found = set(map(int, self.ask(f"SELECT {join} FROM t;").split(",")))
        assert told <= found, f"{self.pod} has lost {sorted(told - found)}"
        verdict = self.ask(self.kind.check)
        assert verdict == "ok", f"the check of {self.pod} says {verdict!r}"
        product.inside(self.pod, "md5sum -c /data/filled")
        return found
