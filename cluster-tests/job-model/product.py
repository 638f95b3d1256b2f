"""The program under test: its command line, and one server on loopback."""

import json
import os
import random
import shlex
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

# Only a program that hangs takes this long, even on a busy machine.
PATIENCE_S = 60
REFUSED = 4


class Fault(Exception):
    """The program has done something that the model does not allow."""


def require(condition: object, fault: str) -> None:
    if not condition:
        raise Fault(fault)


@dataclass
class Result:
    line: str
    code: int
    stdout: str
    stderr: str

    def __str__(self) -> str:
        return f"$ dos-cluster {self.line}\n{self.stdout}{self.stderr}exit code {self.code}"

    @property
    def json(self) -> Any:
        return json.loads(self.stdout)

    @property
    def notes(self) -> list[str]:
        """The messages. With `-o json`, each is an object on a line of its own."""
        lines = self.stderr.splitlines()
        return [json.loads(it).get("note", "") for it in lines if it.startswith("{")]

    @property
    def warnings(self) -> list[str]:
        return [it for it in self.notes if it.startswith("warning")]

    def succeeds(self) -> "Result":
        require(self.code == 0, f"`{self.line}` must succeed, but exits with {self.code}: {self.stderr.strip()}")
        return self

    def succeeds_quietly(self) -> "Result":
        require(not self.succeeds().warnings, f"`{self.line}` warns for no reason")
        return self

    def is_refused(self, why: str) -> None:
        require(self.code == REFUSED, f"`{self.line}` exits with {self.code} and not {REFUSED}, although {why}")


def free_addresses(number: int) -> list[str]:
    """Returns addresses on a random loopback host, where no outgoing connection takes a port."""
    host = "127." + ".".join(str(random.randrange(2, 255)) for _ in range(3))
    with ExitStack() as sockets:
        ports = [sockets.enter_context(socket.create_server((host, 0))).getsockname()[1] for _ in range(number)]
    return [f"{host}:{port}" for port in ports]


def listens(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


class Product:
    """Runs commands in the directory `top`. Each restored cluster has the first one's addresses."""

    def __init__(self, program: Path, top: Path) -> None:
        self.program, self.top = program, top
        self.archive, self.data_dir = top / "archive", top / "server"
        self.addresses = free_addresses(3)
        self.env = {"PATH": os.environ["PATH"], "HOME": str(top), "TMPDIR": str(top)}
        self.env["DOS_CLUSTER_ENDPOINTS"] = self.addresses[0]
        self.server: subprocess.Popen[bytes] | None = None
        self.results: list[Result] = []
        self.numbers = count(1)

    def new_name(self, prefix: str) -> str:
        return f"{prefix}-{next(self.numbers)}"

    def run(self, line: str, stdin: str = "", timeout: str = f"{PATIENCE_S}s") -> Result:
        words = [str(self.program), "-o", "json", "--timeout", timeout, *shlex.split(line)]
        try:
            done = subprocess.run(
                words,
                cwd=self.top,
                env=self.env,
                input=stdin,
                capture_output=True,
                text=True,
                timeout=2 * PATIENCE_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise Fault(f"`{line}` hangs") from error

        self.results.append(Result(line, done.returncode, done.stdout, done.stderr))
        return self.results[-1]

    def until(self, what: str, condition: Callable[[], bool]) -> None:
        """Polls a condition. Only the commands of the last attempt stay in `results`."""
        deadline, before = time.monotonic() + PATIENCE_S, len(self.results)
        while not condition():
            require(self.server and self.server.poll() is None, "the server has exited")
            require(time.monotonic() < deadline, f"waited in vain until {what}")
            del self.results[before:]
            time.sleep(0.1)

    def form_cluster(self) -> None:
        self.archive.mkdir()
        self.start_server()
        self.run("init").succeeds()

    def start_server(self) -> None:
        client, peer, http = self.addresses
        flags = f"--listen {client} --peer-listen {peer} --http-listen {http} --legacy-listen off"
        flags += " --archive-every 250ms --segment-bytes 4MiB --disk-reserve-bytes 1MiB"
        words = ["serve", f"--data-dir={self.data_dir}", f"--archive={self.archive}", *flags.split()]
        with (self.top / "server.log").open("ab") as log:
            self.server = subprocess.Popen(
                [self.program, *words], env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

        # The server opens its HTTP port last.
        self.until("the server listens", lambda: listens(http))

    def append_as_wallaroo(self, job: str, worker: str, file: str, content: str) -> None:
        """Writes a new file through a gateway, in Wallaroo's protocol."""
        (address,) = free_addresses(1)
        words = [str(self.program), "gateway", f"--job={job}", f"--listen={address}"]
        with (self.top / "server.log").open("ab") as log:
            gateway = subprocess.Popen(words, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            self.until("the gateway listens", lambda: listens(address))
            host, port = address.split(":")
            with socket.create_connection((host, int(port)), PATIENCE_S) as link, link.makefile("rb") as answers:
                for request in (f"u{worker}", f"a{file}\t0"):
                    link.sendall(len(request).to_bytes(4) + request.encode())
                    answer = answers.read(int.from_bytes(answers.read(4)))
                    require(answer == b"ok", f"the gateway answers {request!r} with {answer!r}")
                link.sendall(content.encode())
                link.shutdown(socket.SHUT_WR)
                # The gateway closes the connection once all is durable.
                answers.read()
        finally:
            gateway.kill()
            gateway.wait()

    def kill_server(self) -> None:
        if self.server:
            self.server.kill()
            self.server.wait()

    def await_archive(self) -> None:
        """Waits until the archive has all that is committed now."""
        applied = self.run("job list").succeeds().json["applied_index"]

        def has_caught_up() -> bool:
            uploads = (self.run("status").succeeds().json["archive"] or {}).get("uploads")
            if not uploads or uploads["applied_index"] < applied:
                return False
            return uploads["behind_workers"] == 0 and not uploads["problem"]

        self.until("the archive has caught up", has_caught_up)
