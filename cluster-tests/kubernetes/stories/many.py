"""50 claims on one node, and the memory that they take there."""

import time
from pathlib import Path

from harness.shell import say, sh
from harness.waits import wait_until

import api
import product
from cluster import Cluster, Machine

PODS, CLAIMS_EACH = 10, 5


def memory(node: Machine) -> str:
    """That of the driver's processes; pages that they share count once."""
    namespace = sh(node.inside("sh -c 'readlink /proc/$(pgrep -f \"^dos-csi node\")/ns/mnt'"))
    sums = {"Pss": 0, "Pss_Anon": 0}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if str((process / "ns/mnt").readlink()) == namespace.strip():
                for name, kib, _ in map(str.split, (process / "smaps_rollup").read_text().splitlines()[1:]):
                    if name[:-1] in sums:
                        sums[name[:-1]] += int(kib)
        except (FileNotFoundError, ProcessLookupError):
            continue
    assert sums["Pss"]
    return f"{sums['Pss'] >> 10} MiB, of which {sums['Pss_Anon'] >> 10} MiB are private"


def play() -> None:
    cluster = Cluster()
    product.install()
    sh("kubectl delete statefulset diary; kubectl wait pod diary-0 --for delete")
    node = cluster.nodes["node1"]
    say(f"without claims the driver takes {memory(node)}")
    names = [f"many{number}" for number in range(PODS)]
    script = (
        "for it in /data/*; do echo $HOSTNAME $it >>$it/file; sync $it/file; done; touch /tmp/done; exec sleep 1000d"
    )
    for name in names:
        claims = {f"/data/{it}": f"{name}-{it}" for it in range(CLAIMS_EACH)}
        for claim in claims.values():
            api.create("persistentvolumeclaims", product.claim(claim))
        product.keep(name, product.pod(claims, script, node.name))

    def has_lines(name: str, count: int) -> None:
        said = product.inside(f"{name}-0", "until [ -e /tmp/done ]; do sleep 0.1; done; cat /data/*/file")
        assert said == "".join(f"{name}-0 /data/{it}\n" * count for it in range(CLAIMS_EACH)), said

    wait_until("all are bound", lambda: "Pending" not in sh("kubectl get pvc"))
    say("the claims are bound")
    uids = [product.running(f"{name}-0") for name in names]
    for name in names:
        has_lines(name, 1)
    say(f"{PODS * CLAIMS_EACH} claims are mounted")
    # A lease that is not kept up under this load would show by now.
    time.sleep(15)
    assert uids == [product.running(f"{name}-0") for name in names]
    say(f"the driver takes {memory(node)}")
    product.kill_driver(node)
    for name, uid in zip(names, uids, strict=True):
        product.running(f"{name}-0", uid)
        has_lines(name, 2)
    say("all are back after the driver was killed")
