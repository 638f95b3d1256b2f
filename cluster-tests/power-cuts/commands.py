"""The procedures of commands: backups, `recover`, restores, and the repair of a host's copy."""

from pathlib import Path

from machine import DISK, WORK, DataLost, Env, Process, Server, content, form_cluster, save_disk, sh
from procedure import Procedure

JOURNALS = {"large": 1500, "small": 1}


def filled_server(data: Path) -> Server:
    server = Server(1, data)
    form_cluster(server)
    for name, kib in JOURNALS.items():
        server.append(name, kib)
    return server


class Command(Procedure):
    """A command that is resumed by running it again."""

    line: str
    # How the command refuses to run again if it was killed after its last rename.
    when_complete: str | None = None

    def run(self, env: Env) -> None:
        Process("command", self.line, env).succeeds(self.when_complete)


class BackupCreate(Command):
    critical = "fsync /backups"
    when_complete = "is not empty"

    def __init__(self) -> None:
        self.server = filled_server(WORK / "n1")
        self.line = f"{self.server.cli} backup create {DISK}/backups/new"

    def prepare(self) -> None:
        super().prepare()
        # A server keeps two abandoned backups for a minute, and refuses a third.
        self.server.process.end()
        self.server.start()
        self.server.call("journal list job/w")

    def check(self) -> None:
        sh(f"dos-cluster backup verify {DISK}/backups/new")


class BackupRestore(Command):
    critical = "fsync /new"
    when_complete = "is not empty"

    def __init__(self) -> None:
        server = filled_server(WORK / "n1")
        server.call(f"backup create {WORK}/backup")
        server.process.end()
        self.line = f"{server.cli} backup restore {WORK}/backup --data-dir {DISK}/new/data"

    def check(self) -> None:
        Server(1, DISK / "new/data").check(JOURNALS)


class Recover(Command):
    """The log has lost its marker, so `recover` also keeps a linked copy and rewrites files."""

    critical = "fsync /data"

    def __init__(self) -> None:
        self.server = filled_server(DISK / "data")
        self.server.process.end()
        (DISK / "data/log/MARKER").unlink()
        save_disk()
        self.line = f"{self.server.cli} recover --data-dir {DISK}/data --yes"

    def check(self) -> None:
        self.server.check(JOURNALS)


class Volume:
    """A worker of `run`, whose files equal those in WORK/files."""

    def __init__(self, directory: Path, large_kib: int) -> None:
        self.server = Server(1, WORK / "n1")
        form_cluster(self.server)
        self.run = f"{self.server.cli} run --job shop --worker db --dir {directory} --take-over --lease 2s --"

        self.files = {"large": content("large", large_kib), "sub/small": content("small", 1)}
        (WORK / "files/sub").mkdir(parents=True)
        for name, data in self.files.items():
            (WORK / "files" / name).write_bytes(data)
        sh(f"{self.run} cp -r {WORK}/files/large {WORK}/files/sub {directory}")


class WorkerRestore(Command):
    """Replaces a directory. The worker is large enough for the fetch to be resumed."""

    critical = "fsync /workers"
    target = DISK / "workers/db"

    def __init__(self) -> None:
        volume = Volume(WORK / "host", 8500)
        sh(f"mkdir -p {self.target}; echo old > {self.target}/old")
        save_disk()
        self.line = f"{volume.server.cli} restore shop/db --to {self.target} --force"

    def check(self) -> None:
        sh(f"diff -r -x lost+found -x '.dos-re*' {WORK}/files {self.target} >&2")


class RestoreInPlace(WorkerRestore):
    """Replaces the content of a mount point."""

    critical = "rename /.dos-replaced"
    target = DISK


class Repair(Procedure):
    """A host repairs its copy after a rewind. The power fails as soon as the program runs."""

    critical = "remove /host/.dos/store/repairing"
    # `run` syncs the whole file system, by a call that steps.c cannot see.
    repeats_syncs = False

    def __init__(self) -> None:
        self.volume = volume = Volume(DISK / "host", 600)
        volume.server.call("worker bookmark shop/db good")
        sh(f"{volume.run} sh -ec 'cd {DISK}/host; echo wrong > large; rm sub/small; echo new > new'")
        save_disk()
        volume.server.call("worker rewind shop/db --at good --yes")

    def run(self, env: Env) -> None:
        process = Process("run", f"{self.volume.run} sh -c 'echo is serving; exec cat'", env)
        try:
            process.runs_until("the program runs", lambda: "is serving" in process.log.read_text())
        finally:
            process.end()

    def check(self) -> None:
        stored = [path.read_bytes() for path in (DISK / "host/.dos/store").rglob("*") if path.is_file()]
        if any(data not in stored for data in self.volume.files.values()):
            raise DataLost("the program has started on files that were not synced")
        sh(f"{self.volume.run} diff -r {WORK}/files {DISK}/host >&2")
