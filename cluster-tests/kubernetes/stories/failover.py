"""SQLite and PostgreSQL under load lose their node, and nothing that was acknowledged."""

import os
import statistics
import time
from collections.abc import Callable

from harness.shell import say, sh, spawn
from harness.waits import wait_until

import api
import product
from cluster import Cluster, Machine
from databases import POSTGRES, SQLITE, Database, Session

# A fault returns when it has begun, and how it is repaired.
Repair = tuple[float, Callable[[], None]]
Fault = Callable[[Machine, list[Database]], Repair]
NEVER = 0


def kill_node(node: Machine, _: list[Database]) -> Repair:
    began = time.monotonic()
    node.lose()
    return began, node.boot


def cut_off(node: Machine, databases: list[Database]) -> Repair:
    """A client on the same side still reaches the old pods, and must get no answer."""
    clients = [node.inside(it.kind.client.format(it.where()[1])) for it in databases]
    sessions = [Session(it) for it in clients]
    for session in sessions:
        session.send("SELECT 1;")
        assert session.answer(30) == "1"
    began = time.monotonic()
    node.cut_off()
    for session in sessions:
        session.send(f"INSERT INTO t VALUES ({NEVER}); SELECT 'done';")

    def repair() -> None:
        node.reconnect()
        for session in sessions:
            answer = session.answer(120)
            assert answer is not None and answer != "done", answer
            session.close()

    return began, repair


def drain(node: Machine, _: list[Database]) -> Repair:
    began = time.monotonic()
    draining = spawn("drain", f"kubectl drain {node.name} --ignore-daemonsets")

    def repair() -> None:
        assert draining.wait(180) == 0
        sh(f"kubectl uncordon {node.name}")

    return began, repair


def kill_driver(node: Machine, _: list[Database]) -> Repair:
    began = time.monotonic()
    product.kill_driver(node)
    return began, lambda: None


def has_no_dead_mount(node: Machine) -> bool:
    """Whether only pods that are still on the node have mounts there."""
    pods = api.get(f"pods?fieldSelector=spec.nodeName={node.name}")["items"]
    uids = {it["metadata"]["uid"] for it in pods}
    mounts = sh(node.inside("cat /proc/self/mounts")).splitlines()
    points = [it.split()[1] for it in mounts if it.startswith("dos-cluster:")]
    # A node also inherits the mounts of the machine that runs this test.
    return all(it.split("/")[5] in uids for it in points if it.startswith("/var/lib/kubelet/pods/"))


def one_round(cluster: Cluster, fault: Fault, node: Machine, both: list[Database]) -> dict[Database, float]:
    """Returns for how long each database on the node has taken no writes."""
    hit = {it: it.where()[0] for it in both if cluster.node_of(it.pod) is node}
    leader = sh("dos-cluster member list | grep -w yes | grep -o 'dos-[0-9]' | head -n 1").strip()
    place = node.name + (" with the leader" if cluster.node_of(leader, "dos-cluster") is node else "")
    began, repair = fault(node, list(hit))
    took = {it: it.serving(uid) - began for it, uid in hit.items()}
    say(f"{fault.__name__} {place}: " + ", ".join(f"{it.kind.name} {s:.1f} s" for it, s in took.items()))
    repair()
    for database in hit:
        assert NEVER not in database.verify()
    wait_until("all is repaired", lambda: product.is_whole(cluster))
    wait_until("no dead mount is left", lambda: has_no_dead_mount(node))
    return took


def play() -> None:
    cluster = Cluster()
    product.install()
    sh("kubectl delete statefulset diary")
    both = [Database(SQLITE), Database(POSTGRES)]
    for database in both:
        database.serving()
    wait_until("all is there", lambda: product.is_whole(cluster))
    say("both take writes")
    rounds, table = int(os.environ["DOS_TEST_ROUNDS"]), []
    faults: list[Fault] = [drain, kill_driver, cut_off, kill_node]
    for fault in faults:
        times: dict[Database, list[float]] = {it: [] for it in both}
        while len(times[first := min(both, key=lambda it: len(times[it]))]) < rounds:
            node = cluster.node_of(first.pod)
            for database, took in one_round(cluster, fault, node, both).items():
                times[database].append(took)
            if fault is kill_driver and rounds > 1:
                forget_crashes(cluster, node, both)
        for database, seconds in times.items():
            table.append(
                f"{fault.__name__:12} {database.kind.name:9} {len(seconds):2} rounds,"
                f" median {statistics.median(seconds):4.1f} s, longest {max(seconds):4.1f} s"
            )
    print("\n".join(table))
    for database in both:
        size = product.inside(database.pod, "du -sm /data").split()[0]
        say(f"{database.pod} has all {len(database.told)} writes, in {size} MiB")


def forget_crashes(cluster: Cluster, node: Machine, both: list[Database]) -> None:
    """Replaces the driver's pod, which the kubelet would restart ever more slowly.

    That is an upgrade without a drain, for the databases that are on the node again.
    """
    hit = {it: it.where()[0] for it in both if cluster.node_of(it.pod) is node}
    sh(f"kubectl delete pod --grace-period 2 {product.DRIVER} --field-selector spec.nodeName={node.name}")
    for database, uid in hit.items():
        database.serving(uid)
        database.verify()
    wait_until("the driver is back", lambda: product.is_whole(cluster))
