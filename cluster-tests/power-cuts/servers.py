"""The procedures of a running server."""

import itertools

from machine import DISK, WITHIN_S, WORK, DataLost, Env, Exited, Process, Server, form_cluster, save_disk, sh
from procedure import Procedure, Step, interrupted, tracing

RECEIVED_SEGMENT = "/data/snapshots/incoming-#-#/log-#.blob"
NAMES = (f"j{number}" for number in itertools.count())
# More than `--snapshot-log-bytes`.
SNAPSHOT_KIB = 4200


def force_snapshot(server: Server, journals: dict[str, int]) -> None:
    """Adds a journal that is large enough for a snapshot, and waits for that."""
    before, name = server.index("snapshot"), next(NAMES)
    server.append(name, SNAPSHOT_KIB)
    journals[name] = SNAPSHOT_KIB
    server.process.runs_until("a snapshot is built", lambda: server.index("snapshot") > max(before, 0))


class Segments(Procedure):
    """A server fills segments, builds snapshots, collects garbage, and purges its log."""

    critical = "fsync /data/snapshots"

    def __init__(self) -> None:
        self.server = Server(1, DISK / "data")
        self.saved = {"kept": 300, "small": 1}
        form_cluster(self.server)
        for name, kib in self.saved.items():
            self.server.append(name, kib)

        garbage: dict[str, int] = {}
        force_snapshot(self.server, garbage)
        self.server.call(f"journal rm job/w/{garbage.popitem()[0]} --yes")
        self.server.process.end()
        save_disk()

    def run(self, env: Env) -> None:
        self.journals = dict(self.saved)
        self.resume(env)

    def resume(self, env: Env) -> None:
        server = self.server
        server.start(env)
        try:
            server.process.runs_until("it has started", lambda: server.index("snapshot") > 0)
            force_snapshot(server, self.journals)
            server.process.runs_until("the log is purged", lambda: server.index("purged") > 0)
        finally:
            server.process.end()

    def check(self) -> None:
        self.server.check(self.journals)


class Transfer(Procedure):
    """A follower receives and installs a snapshot. After the interruption it gets a newer one."""

    critical = f"fsync {RECEIVED_SEGMENT}"

    def __init__(self) -> None:
        self.leader, self.follower = Server(1, WORK / "n1"), Server(3, DISK / "data")
        self.journals: dict[str, int] = {}
        form_cluster(self.leader, Server(2, WORK / "n2"), self.follower)
        self.leader.call("leader transfer n1")
        self.follower.process.runs_until("it knows its peers", (self.follower.data / "PROMISES").exists)
        self.await_follower()

        network = Process("network", "unshare --net sh -c 'ip link set lo up; echo up; exec cat'")
        network.runs_until("the network is up", network.log.read_text)
        self.isolated = Server(4, WORK / "copy", f"nsenter --net --target {network.pid}")

    def prepare(self) -> None:
        self.leader.call("leader transfer n1")
        while self.journals:
            self.leader.call(f"journal rm job/w/{self.journals.popitem()[0]} --yes")

        missed = self.leader.index("last_log") + 1
        for _ in range(30):
            force_snapshot(self.leader, self.journals)
            if self.leader.index("purged") >= missed:
                return
        raise AssertionError("the leader does not purge its log")

    def run(self, env: Env) -> None:
        self.follower.start(env)
        self.await_follower()

    def resume(self, env: Env) -> None:
        # Without a restart, the leader would go on with the same snapshot.
        self.leader.process.end()
        self.leader.start()
        self.leader.call("journal list job/w")
        self.leader.call("leader transfer n1")
        force_snapshot(self.leader, self.journals)
        self.run(env)

    def await_follower(self) -> None:
        """Waits until the follower has synced all journals, and kills it."""
        follower = self.follower
        try:
            # A follower may apply an entry before it has synced it, so ask the leader.
            lag = 'member_lag_entries{member="n3"}'
            follower.process.runs_until("it has caught up", lambda: self.leader.metric(lag) == 0)
            identity = follower.data / "IDENTITY"
            follower.process.runs_until("its refill has ended", lambda: "format_version = 1" in identity.read_text())
        finally:
            follower.process.end()

    def check(self) -> None:
        """Reads a copy in another network, where no member can repair it."""
        copy = self.isolated
        sh(f"rm -rf {copy.data}; cp -a {self.follower.data} {copy.data}")
        try:
            Process("recover", f"{copy.program} recover --data-dir {copy.data} --yes").succeeds()
        except Exited as error:
            raise DataLost(error) from error
        copy.check(self.journals)

    def meet_io_errors(self) -> None:
        """The follower survives a failed read. After a failed sync it stops, without that file."""
        self.prepare()
        self.run(tracing(Step(f"read {RECEIVED_SEGMENT}", 1)) | {"STEPS_EIO": "1"})
        assert interrupted(), "no read has failed"
        self.check()

        self.prepare()
        self.follower.start(tracing(Step(self.critical, 1)) | {"STEPS_EIO": "1"})
        assert self.follower.process.wait(WITHIN_S) > 0
        failed = interrupted()
        assert failed and not failed.path.exists(), f"the file is kept after {failed}"
        self.run({})


class Refill(Transfer):
    """A follower sets its corrupt state aside, and gets everything from the leader."""

    critical = "fsync /data/damaged"

    def __init__(self) -> None:
        super().__init__()
        self.journals["kept"] = 300
        self.leader.append("kept", 300)

    def prepare(self) -> None:
        self.leader.call("leader transfer n1")
        self.leader.append("progress", 1)
        (self.follower.data / "state/CURRENT_STATE").write_text("corrupt")

    def run(self, env: Env) -> None:
        try:
            super().run(env)
        except Exited:
            if interrupted() or not (self.follower.data / "REFILL").exists():
                raise
            super().run(env)

    def resume(self, env: Env) -> None:
        self.leader.append("progress", 1)
        self.run(env)
