"""Three servers with TLS on loopback."""

import json
import os
import socket
import subprocess
import time
import unittest
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import dos_cluster

PROGRAM = os.environ["DOS_TEST_PROGRAM"]


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, "the condition has not come true"
        time.sleep(0.05)


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Servers(ExitStack):
    """Sets the environment variables by which clients find and use them."""

    def form(self) -> None:
        self.top = Path(self.enter_context(TemporaryDirectory()))
        os.environ["DOS_CLUSTER_ENDPOINTS"] = ",".join(
            f"127.0.0.1:74{n}0" for n in "123"
        )
        os.environ["DOS_CLUSTER_IDENTITY"] = f"{self.top}/certs/admin.pem"
        self.dos("certs create n1 n2 n3")
        self.nodes = {f"n{n}": self.serve(f"n{n}") for n in "123"}

        # `init` refuses a server that does not listen yet. The HTTP port is opened last.
        until(lambda: all(listens(port) for port in (7412, 7422, 7432)))
        self.dos("init --timeout 60s")

    def serve(self, name: str) -> "subprocess.Popen[str]":
        at = f"127.0.0.1:74{name[1]}"
        flags = f"--listen {at}0 --peer-listen {at}1 --http-listen {at}2 --legacy-listen off"
        return self.start(
            PROGRAM,
            *f"serve --data-dir {name} --certs certs/{name} --log error {flags}".split(),
        )

    def start(self, *words: str) -> "subprocess.Popen[str]":
        process = self.enter_context(
            subprocess.Popen(words, cwd=self.top, stdout=subprocess.PIPE, text=True)
        )
        self.callback(process.kill)
        return process

    def dos(self, line: str) -> str:
        done = subprocess.run(
            [PROGRAM, *line.split()],
            cwd=self.top,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done
        return done.stdout

    def signal(self, number: int) -> None:
        for node in self.nodes.values():
            node.send_signal(number)

    def journals(self, worker: str) -> dict[str, int]:
        """The lengths of a worker's journals, by their names."""
        listed = json.loads(self.dos(f"journal list {worker} -o json"))
        return {it["journal"].split("/")[-1]: it["tail"] for it in listed["journals"]}

    def leader(self) -> str:
        said = subprocess.run(
            [PROGRAM, "status", "-o", "json"], capture_output=True, check=False
        )
        return str(json.loads(said.stdout)["leader"])


class WithServers(unittest.TestCase):
    """Tests that share their servers. Each has a directory, and a job with the one worker `w`."""

    servers: Servers

    @classmethod
    def setUpClass(cls) -> None:
        cls.servers = Servers()
        cls.addClassCleanup(cls.servers.close)
        cls.servers.form()

    def setUp(self) -> None:
        self.name = self.id().rpartition(".test_")[2]
        self.top = self.servers.top / self.name
        self.top.mkdir()
        self.cluster = dos_cluster.connect(timeout=60)
        self.job = self.cluster.job(self.name, ["w"])

    def resume(
        self, exclude: list[str] | None = None, scan: bool = True
    ) -> dos_cluster.Worker:
        worker = self.job.resume("w", self.top / "w", exclude=exclude, scan=scan)
        self.addCleanup(worker.close)
        return worker


def disk_use(directory: Path) -> int:
    """The bytes that a directory takes, whose files may vanish meanwhile."""
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                blocks += Path(parent, name).lstat().st_blocks
    return blocks * 512
