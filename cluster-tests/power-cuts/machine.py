"""Processes, servers, and a disk that can lose its power."""

import fcntl
import os
import random
import re
import struct
import subprocess
import urllib.request
from collections.abc import Callable
from pathlib import Path

from harness.ports import Ports
from harness.waits import wait_until

WORK = Path.cwd() / "work"
DISK = WORK / "disk"
WITHIN_S = 90
EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSH = struct.pack("I", 2)

Env = dict[str, str]


class Exited(Exception):
    """A process has ended while the test waited for it to make progress."""


class DataLost(Exception):
    """Acknowledged bytes are missing or wrong."""


def sh(script: str) -> bytes:
    done = subprocess.run(["sh", "-ec", script], input=b"", capture_output=True, timeout=WITHIN_S, check=False)
    assert done.returncode == 0, f"{script}: {done.stderr.decode()}"
    return done.stdout


def content(name: str, kib: int) -> bytes:
    return random.Random(name).randbytes(kib << 10)


class Process(subprocess.Popen[bytes]):
    """A command in the background, whose output goes to NAME.log."""

    def __init__(self, name: str, line: str, env: Env | None = None) -> None:
        self.log = WORK / f"{name}.log"
        with self.log.open("wb") as log:
            variables = os.environ | (env or {})
            super().__init__(["sh", "-c", f"exec {line}"], stdin=subprocess.PIPE, stdout=log, stderr=log, env=variables)
        STARTED.append(self)

    def runs_until(self, what: str, holds: Callable[[], object]) -> None:
        wait_until(what, lambda: self.poll() is not None or holds(), WITHIN_S)
        if self.poll() is not None:
            raise Exited(f"{self.log.stem} exited with {self.returncode} before {what}")

    def succeeds(self, or_says: str | None = None) -> None:
        code = self.wait(WITHIN_S)
        self.end()
        if code != 0 and not (or_says and or_says in self.log.read_text()):
            raise Exited(f"{self.log.stem} exited with {code}")

    def end(self) -> None:
        if self in STARTED:
            STARTED.remove(self)
            self.kill()
            self.communicate()


STARTED: list[Process] = []


class Server:
    """`enter` is a command that puts the server and its clients into another network."""

    process: Process

    def __init__(self, number: int, data: Path, enter: str = "") -> None:
        self.name, self.data, self.ports = f"n{number}", data, Ports(7000 + 10 * number)
        self.program = f"{enter} dos-cluster"
        self.cli = f"{self.program} --endpoints {self.ports.endpoint}"

    def start(self, env: Env | None = None) -> None:
        line = (
            f"{self.program} {self.ports.serve(self.data)}"
            " --segment-bytes 4MiB --snapshot-log-bytes 4MiB --disk-reserve-bytes 0 --rehearse-every off"
            " --heartbeat 100ms --election-timeout 1s"
        )
        self.process = Process(self.name, line, env)

    def index(self, which: str) -> float:
        return self.metric(f"raft_{which}_index")

    def metric(self, name: str) -> float:
        """Returns -1 while the server does not report the metric."""
        try:
            with urllib.request.urlopen(f"http://{self.ports.http}/metrics", timeout=10) as answer:
                found = re.search(rf"^dos_{re.escape(name)} (\S+)", answer.read().decode(), re.MULTILINE)
        except OSError:
            return -1
        return float(found[1]) if found else -1

    def call(self, words: str) -> None:
        """Runs a command, but does not wait for its timeout if the server dies."""
        command = Process("client", f"{self.cli} {words}")
        try:
            self.process.runs_until(words, lambda: command.poll() is not None)
            command.succeeds()
        finally:
            command.end()

    def append(self, journal: str, kib: int) -> None:
        (WORK / "input").write_bytes(content(journal, kib))
        self.call(f"journal append job/w/{journal} <{WORK}/input")

    def check(self, journals: dict[str, int]) -> None:
        """Starts the server, and compares journals with what `append` wrote, given their KiB."""
        self.start()
        try:
            for journal, kib in journals.items():
                self.call(f"journal read job/w/{journal} >{WORK}/output")
                if (WORK / "output").read_bytes() != content(journal, kib):
                    raise DataLost(f"journal {journal} differs")
        except Exited as error:
            raise DataLost(error) from error
        finally:
            self.process.end()


def form_cluster(*servers: Server) -> None:
    for server in servers:
        server.start()
    for server in servers:
        server.process.runs_until("it listens", server.ports.are_open)
    servers[0].call("init --nodes " + ",".join(server.ports.endpoint for server in servers))


def format_disk() -> None:
    sh(f"mkdir {DISK}; truncate -s 8G {WORK}/saved; mkfs.ext4 -q -N 4096 -J size=16 -E lazy_journal_init {WORK}/saved")
    mount_copy("saved")


def mount_copy(image: str) -> None:
    """Mounts a copy of an image. The options keep ext4 from syncing more than it is asked to."""
    sh(f"""cd {WORK}; ! mountpoint -q disk || umount -l disk; cp --sparse=always {image} next; mv next image
        mount -o loop,noauto_da_alloc,noinit_itable,commit=600 image disk""")


def save_disk() -> None:
    sh(f"cd {WORK}; fsfreeze -f disk; cp --sparse=always image saved; fsfreeze -u disk")


def reset_disk() -> None:
    mount_copy("saved")


def cut_power() -> None:
    """Drops all that was not synced, and mounts the disk again."""
    disk = os.open(DISK, os.O_RDONLY)
    fcntl.ioctl(disk, EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH)
    os.close(disk)
    mount_copy("image")
