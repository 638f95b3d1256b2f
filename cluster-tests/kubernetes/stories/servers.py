"""Restarts, grows, shrinks, backs up and restores the servers: follows kubernetes.md."""

import contextlib
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

from harness.shell import ROOT, attempt, blocks, follow, say, sh, spawn
from harness.waits import wait_until

import api
import product
from cluster import Cluster

CLIENT = "dos-cluster --identity w.pem --timeout 2m"


def servers(field: str) -> list[str]:
    """The uid or the podIP of each."""
    pods = product.pods("dos-cluster", "dos-cluster")
    return [(it["metadata"] | it["status"]).get(field, "") for it in pods]


def settle(count: int) -> None:
    def are_ready() -> bool:
        pods = product.pods("dos-cluster", "dos-cluster")
        staying = [it for it in pods if "deletionTimestamp" not in it["metadata"]]
        return len(pods) == count == sum(map(api.has_condition, staying))

    wait_until(f"{count} servers are ready", are_ready)
    assert len(product.dos("member list")["members"]) == count


@contextlib.contextmanager
def appending(lines: list[str]) -> Iterator[None]:
    """One writer appends all the while, and must get everything acknowledged."""
    command = f"{CLIENT} journal append shop/w/log".split()
    writer = subprocess.Popen(command, stdin=subprocess.PIPE, text=True)
    done = threading.Event()

    def feed() -> None:
        while not done.wait(0.05):
            lines.append(str(len(lines)))
            print(lines[-1], file=writer.stdin, flush=True)
        writer.communicate()

    feeder = threading.Thread(target=feed, daemon=True)
    feeder.start()
    yield
    done.set()
    feeder.join()
    assert writer.returncode == 0


def restart_while_one_is_down(cluster: Cluster) -> None:
    say("a rollout while one server is down")
    node, before = cluster.node_of("dos-0", "dos-cluster"), servers("uid")
    sh(f"kubectl cordon {node.name}; kubectl delete pod dos-0")
    sh("kubectl rollout restart statefulset dos")
    Path("restart").write_text(blocks("Restart and upgrade")[0])
    assert not attempt("timeout 15 bash restart")[0]
    assert servers("uid")[1:] == before[1:]
    sh(f"kubectl uncordon {node.name}")
    follow("Restart and upgrade")
    settle(3)
    assert not set(servers("uid")) & set(before)


def without_volumes(cluster: Cluster) -> None:
    say("as in a new Kubernetes cluster, the restored servers have a worker without volume or copy")
    volume = api.get("persistentvolumeclaims/data-diary-0")["spec"]["volumeName"]
    sh(f"""kubectl patch pv {volume} --patch '{{"spec": {{"persistentVolumeReclaimPolicy": "Retain"}}}}'
        kubectl delete --namespace default statefulset/diary pvc/data-diary-0; kubectl delete pv {volume}""")
    sh(f"kubectl cordon {' '.join(it.name for it in cluster.nodes.values() if any(it.disk.glob('lib/dos-csi/*/*')))}")
    follow("Restore into a new Kubernetes cluster")
    sh("kubectl apply --namespace default -f deploy/kubernetes/csi/example.yaml")
    product.running("diary-0")
    assert "after the backup" in product.inside("diary-0", "cat /data/diary")
    assert api.get("persistentvolumeclaims/data-diary-0")["status"]["capacity"] == {"storage": "1Gi"}


def uninstall() -> None:
    sh("kubectl delete --namespace default statefulset/diary pvc/data-diary-0")
    follow("Uninstall")
    assert "deletionTimestamp" not in api.get("persistentvolumeclaims/data-dos-0", "dos-cluster")["metadata"]
    assert not sh("kubectl get statefulsets,daemonsets,csidrivers --all-namespaces -o name")


def play() -> None:
    cluster = Cluster()
    host = cluster.family.machine(0)
    Path("s3").mkdir()
    spawn("s3", f"{ROOT}/cluster-tests/s3-server s3 {host} 9000")
    Path("s3.env").write_text(
        f"BACKUP_URL=s3://backups/prod\nAWS_ENDPOINT_URL=http://{host}:9000\n"
        "AWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY=secret\n"
    )
    product.install()
    diary = product.running("diary-0")
    follow("Look at the servers")
    # Applied again, the Job finds the cluster formed.
    sh("""kubectl delete job dos-init --ignore-not-found; kubectl apply -k deploy/kubernetes
        kubectl wait job dos-init --for condition=complete --timeout 2m
        dos-cluster certs issue --dir certs --role writer --job shop --out w.pem""")
    lines: list[str] = []
    with appending(lines):
        restart_while_one_is_down(cluster)
        cluster.add_nodes(1)
        follow("Grow")
        settle(4)
        follow("Shrink")
        settle(3)
    assert product.running("diary-0") == diary
    sh("""kubectl create job early --from cronjob/dos-backup; kubectl wait job early --for condition=failed --timeout 1m
        kubectl logs job/early | grep 'create the Secrets'; kubectl delete job early""")
    follow("Back up")
    sh(f"echo 'after the backup' | {CLIENT} journal append shop/w/log")
    product.inside("diary-0", "echo 'after the backup' >>/data/diary; sync /data/diary")
    node = cluster.node_of("diary-0", "default")

    follow("After a restore", "kubernetes_volumes.md", f"node={node.name}")
    diary = product.running("diary-0", diary)
    follow("Restore")
    settle(3)
    assert sh(f"{CLIENT} journal read shop/w/log").splitlines() == lines
    say(f"all {len(lines)} appends are there")

    product.running("diary-0", diary)
    assert cluster.node_of("diary-0") is node
    assert "after the backup" in product.inside("diary-0", "cat /data/diary")
    without_volumes(cluster)
    uninstall()
