"""In a cluster with nothing but IPv6, the manual's pod survives its node."""

from harness.shell import follow, sh
from harness.waits import wait_until

import api
import product
from cluster import IPV6, Cluster


def play() -> None:
    cluster = Cluster(IPV6)
    product.install()
    follow("Look at the servers")
    sh("kubectl config set-context --current --namespace default")
    assert all(":" in it["ip"] for it in api.get("pods/dos-0", "dos-cluster")["status"]["podIPs"])
    wait_until("all is there", lambda: product.is_whole(cluster))
    uid, node = product.running("diary-0"), cluster.node_of("diary-0")
    product.inside("diary-0", "sync /data/diary")
    node.lose()
    product.running("diary-0", uid)
    said = product.inside("diary-0", "until [ $(wc -l </data/diary) = 2 ]; do sleep 0.1; done; cat /data/diary")
    assert said == f"started on {node.name}\nstarted on {cluster.node_of('diary-0').name}\n"
