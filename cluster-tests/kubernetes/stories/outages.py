"""An outage evicts nothing, and neither does a class that has eviction turned off."""

import subprocess
import time

from harness.shell import say, sh
from harness.waits import wait_until

import api
import product
from cluster import Cluster
from product import has_event, inside, running

# The controller would have evicted by then, also after its pause for an outage.
EVICTED_WITHIN = 8
AFTER_OUTAGE = 40


def without_majority(cluster: Cluster, seconds: int) -> None:
    say(f"two servers stand still for {seconds} s")
    nodes = [cluster.node_of(f"dos-{it}", "dos-cluster") for it in range(2)]

    def signal(name: str) -> None:
        for node in nodes:
            sh(node.inside(f"pkill -{name} --full '^dos-cluster serve'"))

    signal("STOP")
    script = "echo outage >>/data/diary; sync /data/diary"
    syncing = subprocess.Popen(["kubectl", "exec", "diary-0", "--", "sh", "-ec", script])
    time.sleep(seconds)
    assert syncing.poll() is None, "an fsync has not waited for a majority"
    signal("CONT")
    assert syncing.wait(60) == 0


def play() -> None:
    cluster = Cluster()
    product.install()
    uid = running("diary-0")
    wait_until("all is there", lambda: product.is_whole(cluster))

    without_majority(cluster, 7)
    time.sleep(EVICTED_WITHIN)
    say("the API server is gone for 15 s")
    cluster.api_server.kill()
    time.sleep(15)
    cluster.start_api_server()
    without_majority(cluster, 15)
    say("all servers get new addresses at once")
    sh("kubectl delete pods --namespace dos-cluster --selector app.kubernetes.io/name=dos-cluster")
    inside("diary-0", "echo moved >>/data/diary; sync /data/diary")
    time.sleep(AFTER_OUTAGE + EVICTED_WITHIN)
    assert running("diary-0") == uid and "Lost" not in api.events("diary-0")

    say("a node is lost, with a pod that may be evicted and one that may not")
    node = cluster.node_of("diary-0")
    product.storage_class("manual", parameters={"evict": "false", "lease": "5s"})
    api.create("persistentvolumeclaims", product.claim("stays", storageClassName="manual"))
    others = " ".join(it for it in cluster.nodes if it != node.name)
    sh(f"kubectl cordon {others}")
    product.keep("stays", product.pod({"/data": "stays"}))
    stays = running("stays-0")
    sh(f"kubectl uncordon {others}")
    inside("stays-0", "echo here >/data/file; sync /data/file")
    node.lose()
    running("diary-0", uid)
    has_event("diary-0", "NodeLost", node.name)
    lines = sh("kubectl logs diary-0").splitlines()
    now = cluster.node_of("diary-0").name
    assert lines == [f"started on {node.name}", "outage", "outage", "moved", f"started on {now}"]
    has_event("stays-0", "NodeLost", "eviction turned off")
    time.sleep(EVICTED_WITHIN)
    assert "deletionTimestamp" not in api.get("pods/stays-0")["metadata"]
    sh("kubectl delete pod --force --namespace default stays-0")
    stays = running("stays-0", stays)
    assert inside("stays-0", "cat /data/file") == "here\n"

    say("the label goes although the node stays away")
    labelled = "kubectl get nodes --selector dos-cluster/lost -o name"
    assert node.name in sh(labelled)
    wait_until("the label is gone", lambda: not sh(labelled), 70)
    say("a dead mount is replaced without eviction, too")
    product.kill_driver(cluster.node_of("stays-0"))
    running("stays-0", stays)
    assert inside("stays-0", "cat /data/file") == "here\n"

    say("a node is shut down: its kubelet and its containers end, and its driver releases the leases")
    node.boot()
    wait_until("all is there", lambda: product.is_whole(cluster))
    uid, node, worker = running("diary-0"), cluster.node_of("diary-0"), product.worker_of("data-diary-0")
    sh(node.inside("pkill -KILL --exact kubelet") + ";" + node.inside("pkill --full '^dos-csi node'"))
    sh(node.inside("pkill -KILL --full '^sleep 1000d'"))
    wait_until("the lease is free", lambda: not product.dos(f"worker show {worker}")["holder"])
    node.lose()
    running("diary-0", uid)
    say("its pod has moved")
