"""Three servers with TLS on loopback."""

import json
import os
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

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

    def leader(self) -> str:
        said = subprocess.run(
            [PROGRAM, "status", "-o", "json"], capture_output=True, check=False
        )
        return str(json.loads(said.stdout)["leader"])
