"""Has a release fill a server's log, kills the server, and packs its directory as `crashed-COMMIT.tar.xz`.

`make crash-COMMIT` runs this as root, in a network namespace of its own. The log has steps that later
releases refuse. They must apply as they did, so `expected.json` records what the release answered
just before the crash. A step that the release does not know is left out.
"""

import argparse
import hashlib
import json
import os
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

# The addresses of `Addresses::stored(1)`.
SERVE = """serve --data-dir n1 --listen 127.0.0.1:25001 --peer-listen 127.0.0.1:25011
    --http-listen 127.0.0.1:25021 --legacy-listen 127.0.0.1:25031 --segment-bytes 4MiB"""
LEGACY = ("127.0.0.1", 25031)
# A rewound journal has this much padding.
PADDED_BYTES = 512 << 20
USAGE_ERROR = 2
REFUSED = 4
Done = subprocess.CompletedProcess[bytes]


def wait_until(is_true: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not is_true():
        assert time.monotonic() < deadline, "the wait has timed out"
        time.sleep(0.1)


class Release:
    """The program of a release, and a later one for the basic commands that the first releases lack."""

    def __init__(self, program: Path, client: Path) -> None:
        self.program, self.client = str(program.resolve()), str(client.resolve())

    def run(self, line: str, *more: str, stdin: str = "") -> Done:
        words = [self.program, *line.split(), *more]
        return subprocess.run(
            words, input=stdin.encode(), capture_output=True, check=False
        )

    def start(self, line: str) -> subprocess.Popen[bytes]:
        words = [self.program, *line.split()]
        return subprocess.Popen(words, stderr=subprocess.DEVNULL)

    def tries(self, line: str, *more: str) -> bool:
        """Runs a step with consent, or without it if the release does not ask."""
        done = self.run(line, "--yes", *more)
        if done.returncode == USAGE_ERROR:
            done = self.run(line, *more)
        if done.returncode != 0:
            print(f"left out: {line}: {done.stderr[:150]!r}", file=sys.stderr)
        return done.returncode == 0

    def basic(self, line: str, stdin: str = "") -> str:
        words = [self.client, *line.split()]
        return subprocess.check_output(words, input=stdin, text=True).strip()

    def open(self, job: str, workers: str) -> None:
        for worker in workers.split():
            self.basic(f"worker open {job}/{worker}")

    def checkpoints(self, job: str, ids: str, workers: str) -> None:
        for checkpoint in ids.split():
            for worker in workers.split():
                name = f"{job}/{worker}"
                epoch = "--epoch " + self.basic(f"worker open {name}")
                self.basic(f"journal append {name}/state {epoch}", f"{checkpoint}\n")
                self.commit(f"{name} {checkpoint} {epoch}")

    def commit(self, arguments: str) -> None:
        """From 0.7.0 on, a release refuses some checkpoints, or wants `--complete` for them."""
        for flag in "", "--complete":
            line = f"checkpoint commit {arguments} {flag}"
            words = [self.client, *line.split()]
            done = subprocess.run(words, capture_output=True, check=False)
            if done.returncode != REFUSED:
                done.check_returncode()
                return
        print(f"left out: {line}: {done.stderr[:150]!r}", file=sys.stderr)


def discard_and_mix_checkpoints(it: Release) -> None:
    for job in "takeover", "rollback", "lone", "deleted", "saved", "renamed":
        it.open(job, "a b")
        it.checkpoints(job, "1 2 3", "a b")

    # Confirmed checkpoints are discarded, and an id is used again.
    it.tries("worker takeover takeover/a --at 1")
    it.checkpoints("takeover", "2", "a")
    if it.tries("job rollback rollback --at 1"):
        it.tries("restore --job rollback --all --to ../rollback")
        it.checkpoints("rollback", "2", "a b")
    it.tries("journal rm deleted/a/state")

    # One worker goes back to the line, and the other goes on.
    it.checkpoints("lone", "4", "b")
    it.tries("restore --job lone --worker a --at line --to ../lone")
    it.checkpoints("lone", "4 5", "a")

    it.checkpoints("late", "1 2 3", "a")
    it.checkpoints("late", "1", "b")

    it.tries("job bookmark saved third")
    it.tries("job set saved --keep-checkpoints 0")
    it.checkpoints("saved", "4 5", "a b")
    # Otherwise the next leader would expire a checkpoint, at some moment of the test.
    it.tries("job set saved --keep-checkpoints 10")
    it.tries("worker rm saved/b")
    it.tries("job set saved --max-bytes 1GiB")
    it.tries("endpoint set saved/a control=10.0.0.7:3131")

    # Another job gets the name of a removed one.
    if it.tries("job rm renamed"):
        it.checkpoints("renamed", "1", "c")
        it.tries("worker takeover renamed/a --at line")


def mix_kinds(it: Release) -> None:
    """Gives jobs with checkpoints a mirror and a plain writer, which count as members."""
    for job in "held", "emptied":
        it.checkpoints(job, "1 2", "a")
        Path(f"../{job}").mkdir()
        Path(f"../{job}/access.log").write_text("GET /\n")
        it.tries(f"mirror ../{job} --job {job} --worker logs --journal *.log --once")
        it.basic(f"journal append {job}/producer/events", "order\n")
        it.checkpoints(job, "3", "a")
    it.tries("job rollback emptied")
    it.tries("restore --job emptied --all --to ../emptied-all")

    # A removed worker comes back with its next append, and a stop fences a mirror.
    it.tries("worker rm held/producer")
    it.run("journal append held/producer/events", stdin="again\n")
    it.tries("job stop held")
    it.tries("job start held")


def use_run(it: Release) -> None:
    """Compacts and rewinds a worker of `run`, and restores another while its program runs."""
    run = "run --job shop --worker w1 --dir ../host --fold-from 200KiB"
    cuts = f"{it.client} journal stat shop/w1/dos-run.store -o json | jq .cuts"
    fill = f"until [ $({cuts}) -gt 0 ]; do seq 9000 >../host/pages; sync ../host/pages; done"
    if not it.tries(run, "--", "sh", "-ec", f"echo tea >../host/orders; {fill}"):
        return

    is_marked = it.tries("worker bookmark shop/w1 tea")
    it.tries(run, "--", "rm", "../host/pages")
    if is_marked:
        it.tries("worker rewind shop/w1 --at tea")
    it.tries(
        run, "--", "sh", "-ec", "echo coffee >>../host/orders; cp -a ../host files"
    )

    primary = it.start("run --job shop --worker w2 --dir ../live -- sleep 1d")
    wait_until(lambda: it.run("journal stat shop/w2/dos-run.store").returncode == 0)
    wait_until(lambda: os.path.ismount("../live"))
    it.tries("restore --job shop --worker w2 --to ../taken")
    primary.terminate()
    primary.wait()


def append_as_wallaroo(worker: str, suffix: str, make: Callable[[int], bytes]) -> None:
    """Appends what `make` returns for the journal's length, in Wallaroo's protocol."""
    name = f"app-{worker}.{suffix}".encode()
    with socket.create_connection(LEGACY, 20) as link, link.makefile("rb") as frames:

        def answer() -> bytes:
            return frames.read(int.from_bytes(frames.read(4), "big"))

        def ask(frame: bytes) -> bytes:
            link.sendall(struct.pack(">I", len(frame)) + frame)
            return answer()

        def listed() -> list[bytes]:
            rows = (row.split(b"\t") for row in ask(b"l").splitlines())
            return next((row for row in rows if row[0] == name), [name, b"0", b"no"])

        ask(b"u" + worker.encode())
        wait_until(lambda: listed()[2] == b"no")
        length = listed()[1]
        assert ask(b"a%s\t%s" % (name, length)) == b"ok"
        link.sendall(make(int(length)))
        link.shutdown(socket.SHUT_WR)
        while answer():
            pass


def checkpoint_as_wallaroo(worker: str, number: int) -> None:
    def entry(length: int) -> bytes:
        path = f"/state/app-{worker}.checkpoint_ids".encode()
        ids = struct.pack(">3Q", number, number, 0)
        head = struct.pack(">4BQ3q", 0, 1, 1, 2, 1, length * 24, len(path), len(ids))
        return struct.pack(">I", len(head + path + ids)) + head + path + ids

    marker = struct.pack(">BQ", 1, number)
    append_as_wallaroo(worker, "evlog.journal", lambda _: marker)
    append_as_wallaroo(worker, "journal", entry)


def use_wallaroo(it: Release) -> None:
    for number in 1, 2, 3:
        for worker in "initializer", "w2":
            checkpoint_as_wallaroo(worker, number)
    it.tries("worker takeover wallaroo/w2 --at line")
    checkpoint_as_wallaroo("w3", 1)


def record(it: Release) -> dict[str, object]:
    journals = json.loads(it.run("journal list -o json").stdout)["journals"]
    questions = ["journal list", "job list", "worker list", "endpoint list"]
    questions.append("worker bookmark shop/w1 --list")
    for job in sorted({row["journal"].split("/")[0] for row in journals}):
        questions += [f"checkpoint list {job}", f"checkpoint line {job}"]
        questions.append(f"job bookmark {job} --list")

    asked = {line: it.run(f"{line} -o json") for line in questions}
    short = [row["journal"] for row in journals if row["tail"] < PADDED_BYTES]
    # From 0.7.0 on, a read ends at the confirmed bytes unless it asks for more.
    has_flag = b"--unconfirmed" in it.run("journal read --help").stdout
    flag = "--unconfirmed" if has_flag else ""
    read = {name: it.run(f"journal read {name} {flag}").stdout for name in short}
    return {
        "answers": {
            line: json.loads(done.stdout)
            for line, done in asked.items()
            if done.returncode == 0
        },
        "hashes": {
            name: hashlib.sha256(data).hexdigest() for name, data in read.items()
        },
    }


def fill_and_crash(it: Release) -> None:
    server = it.start(SERVE)
    try:
        wait_until(lambda: it.run("init --nodes 127.0.0.1:25001").returncode == 0)
        it.open("outlived", "a b")
        it.checkpoints("outlived", "1 2", "a b")
        server.kill()
        server.wait()
        it.tries("recover --data-dir n1")

        server = it.start(SERVE)
        wait_until(lambda: it.run("worker list").returncode == 0)
        tables = set(Path("n1/state").glob("*/*.sst"))
        # These workers go on in the recovered cluster without a rollback.
        it.checkpoints("outlived", "9", "a b")
        use_run(it)
        use_wallaroo(it)
        discard_and_mix_checkpoints(it)
        mix_kinds(it)
        Path("expected.json").write_text(json.dumps(record(it)))
    finally:
        server.kill()
        server.wait()
    is_unapplied = tables == set(Path("n1/state").glob("*/*.sst"))
    assert is_unapplied, "the state was flushed, so the log would not be replayed"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the release's dos-cluster")
    parser.add_argument("client", type=Path, help="the last release's dos-cluster")
    parser.add_argument("archive", type=Path)
    arguments = parser.parse_args()
    release = Release(arguments.program, arguments.client)
    archive = arguments.archive.resolve()

    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    os.environ["DOS_CLUSTER_ENDPOINTS"] = "127.0.0.1:25001"
    with tempfile.TemporaryDirectory() as scratch:
        packed = Path(scratch, "packed")
        packed.mkdir()
        os.chdir(packed)
        fill_and_crash(release)
        subprocess.run(["tar", "--exclude=RESERVE*", "-cJf", archive, "."], check=True)


if __name__ == "__main__":
    main()
