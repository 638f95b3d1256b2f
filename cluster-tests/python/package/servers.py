"""Three servers with TLS on loopback."""

import json
import os
import subprocess
import unittest
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import dos_cluster
from harness.ports import Ports
from harness.waits import wait_until

PROGRAM = os.environ["DOS_TEST_PROGRAM"]
EXAMPLES = Path(__file__).parents[3] / "deploy/python/examples"
PORTS = {f"n{n}": Ports(7400 + 10 * n) for n in (1, 2, 3)}


class Servers(ExitStack):
    """Sets the environment variables by which clients find and use them."""

    def form(self, flags: str = "") -> None:
        self.flags = flags
        self.top = Path(self.enter_context(TemporaryDirectory()))
        os.environ["DOS_CLUSTER_ENDPOINTS"] = ",".join(
            it.endpoint for it in PORTS.values()
        )
        os.environ["DOS_CLUSTER_IDENTITY"] = f"{self.top}/certs/admin.pem"
        self.dos("certs create n1 n2 n3")
        (self.top / "archive").mkdir()
        self.nodes = {name: self.serve(name) for name in PORTS}

        # `init` refuses a server that does not listen yet.
        for name, ports in PORTS.items():
            wait_until(f"{name} listens", ports.are_open)
        self.dos("init --timeout 60s")

    def serve(self, name: str) -> "subprocess.Popen[str]":
        line = (
            f"{PORTS[name].serve(name)} --certs certs/{name} --log error {self.flags}"
        )
        return self.start(PROGRAM, *line.split())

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
    flags = ""

    @classmethod
    def setUpClass(cls) -> None:
        cls.servers = Servers()
        cls.addClassCleanup(cls.servers.close)
        cls.servers.form(cls.flags)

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
