"""What a claim can do, and what it is refused: follows kubernetes_volumes.md."""

import json
import time

import grpc
from harness.shell import attempt, follow, say, sh
from harness.waits import wait_until

import api
import product
from cluster import Cluster
from product import claim, has_event, inside, pod, running, start, worker_of

PAGE = "kubernetes_volumes.md"
CLAIMS = "persistentvolumeclaims"


def is_retired(worker: str) -> bool:
    listed = product.dos("worker list default")["workers"]
    (found,) = (it for it in listed if it["worker"] == worker)
    return found["retired_at_unix_ms"] is not None


def has_copy(cluster: Cluster, worker: str) -> list[str]:
    nodes = cluster.nodes.values()
    return [it.name for it in nodes if (it.disk / "lib/dos-csi" / worker).exists()]


def refusals() -> None:
    say("claims that cannot be met")
    product.storage_class("typo", parameters={"evicts": "false"})
    refused = {
        "many": (claim("many", accessModes=["ReadWriteMany"]), "ask for ReadWriteOnce"),
        "block": (claim("block", volumeMode="Block"), "block devices are not supported"),
        "huge": (claim("huge", "2Pi"), "out of range"),
        "typo": (claim("typo", storageClassName="typo"), 'no parameter "evicts"'),
    }
    for name, (body, words) in refused.items():
        api.create(CLAIMS, body)
        has_event(name, "ProvisioningFailed", words)
    sh(f"kubectl delete pvc {' '.join(refused)}")


def mounts(cluster: Cluster) -> None:
    say("fsGroup, subPath, a read-only mount, and the size")
    api.create(CLAIMS, claim("shared", "8Mi"))
    spec = pod({"/data": "shared"}, node="node1")
    spec["securityContext"]["fsGroup"] = 2000
    part = {"name": "v0", "mountPath": "/part", "subPath": "a/b"}
    spec["containers"][0]["volumeMounts"].append(part)
    start("writer", spec)
    running("writer")
    said = inside(
        "writer",
        """echo tea >/part/orders; sync /part/orders; stat -c %u:%g /data/a/b/orders
        ls -A /data; dd if=/dev/zero of=/data/large bs=1M count=9 2>&1 | grep -c 'No space'
        rm /data/large""",
    )
    assert said.split() == ["1000:2000", "a", "1"], said
    spec = pod({"/data": "shared"}, node="node1")
    spec["volumes"][0]["persistentVolumeClaim"]["readOnly"] = True
    start("reader", spec)
    uid = running("reader")
    said = inside("reader", "cat /data/a/b/orders; touch /data/new 2>&1 || true")
    assert "tea" in said and "Read-only" in said, said
    on_node = cluster.nodes["node1"].inside(f"grep {uid}.*csi /proc/self/mounts")
    assert " fuse ro," in sh(on_node)
    stats = "kubectl get --raw /api/v1/nodes/node1/proxy/stats/summary"
    wait_until("the kubelet has the size", lambda: f'"capacityBytes":{8 << 20}' in sh(stats).replace(" ", ""))

    say("a pod on another node waits")
    worker = worker_of("shared")
    start("second", pod({"/data": "shared"}, node="node2"))
    has_event("second", "FailedMount", f"node1 holds {worker}")
    sh("kubectl delete pod writer")
    assert inside("reader", "cat /data/a/b/orders") == "tea\n"
    assert has_copy(cluster, worker) == ["node1"]
    sh("kubectl delete pod reader")
    running("second")
    assert inside("second", "cat /data/a/b/orders") == "tea\n"
    inside("second", "echo milk >>/data/a/b/orders; sync /data/a/b/orders")
    sh("kubectl delete pod second")

    say("a pod that returns finds the old copy, and gets the newest files")
    assert has_copy(cluster, worker) == ["node1", "node2"]
    start("back", pod({"/data": "shared"}, node="node1"))
    running("back")
    assert inside("back", "cat /data/a/b/orders") == "tea\nmilk\n"
    sh("kubectl delete pod back")


def other_namespaces() -> None:
    say("a volume that names another namespace's worker, or none")
    sh("kubectl create namespace other")
    wait_until("it can have pods", lambda: api.get("serviceaccounts/default", "other"))
    handles = {"theirs": worker_of("shared"), "none": "other/none"}
    for name, handle in handles.items():
        spec = claim(name)["spec"] | {"capacity": {"storage": "1Gi"}}
        del spec["resources"]
        spec["csi"] = {"driver": "dos-cluster", "volumeHandle": handle}
        head = {"apiVersion": "v1", "kind": "PersistentVolume"}
        product.apply(head | {"metadata": {"name": name}, "spec": spec})
        api.create(CLAIMS, claim(name, volumeName=name), "other")
        start(name, pod({"/data": name}), "other")
    inline = {"name": "v0", "csi": {"driver": "dos-cluster"}}
    start("inline", pod({"/data": ""}) | {"volumes": [inline]}, "other")
    has_event("theirs", "PermissionDenied", "namespace default", namespace="other")
    has_event("none", "NotFound", "worker open other/none", namespace="other")
    has_event("inline", "FailedMount", "not supported", namespace="other")
    sh("dos-cluster worker open other/none")
    running("none", namespace="other")
    sh("kubectl delete pods,pvc --all --namespace other; kubectl delete pv theirs none")


def field(number: int, value: bytes | int) -> bytes:
    """A short field of a message of protobuf."""
    return bytes([number << 3, value]) if isinstance(value, int) else bytes([number << 3 | 2, len(value)]) + value


def repeated_calls(cluster: Cluster) -> None:
    say("calls that a kubelet repeats, or should not make")
    node, worker = cluster.nodes["node3"], worker_of("shared")
    channel = grpc.insecure_channel(
        f"unix://{node.disk}/lib/kubelet/plugins_registry/dos-cluster.sock", [("grpc.default_authority", "localhost")]
    )

    def call(name: str, request: bytes) -> str:
        try:
            channel.unary_unary(f"/csi.v1.Node/Node{name}", bytes, bytes)(request, timeout=60)
        except grpc.RpcError as error:
            return error.code().name
        return "OK"

    def at(name: str, number: int = 2, volume: str = worker) -> bytes:
        return field(1, volume.encode()) + field(number, f"/var/lib/kubelet/pods/.{name}".encode())

    single_node_writer = field(5, field(2, b"") + field(3, field(1, 1)))
    rest = single_node_writer + field(8, field(1, b"csi.storage.k8s.io/pod.namespace") + field(2, b"default"))
    for name, request, code in [
        ("UnpublishVolume", at("a"), "OK"),
        ("GetVolumeStats", at("a"), "NOT_FOUND"),
        ("PublishVolume", at("a", 4), "INVALID_ARGUMENT"),
        ("PublishVolume", at("a", 4, "default/unknown") + rest, "NOT_FOUND"),
        ("PublishVolume", at("a", 4) + rest, "OK"),
        ("PublishVolume", at("a", 4) + rest, "OK"),
        ("PublishVolume", at("a", 4) + rest + field(6, 1), "ALREADY_EXISTS"),
        ("PublishVolume", at("b", 4) + rest, "FAILED_PRECONDITION"),
        ("GetVolumeStats", at("a"), "OK"),
        ("UnpublishVolume", at("a"), "OK"),
        ("UnpublishVolume", at("a"), "OK"),
        ("StageVolume", at("a", 3), "UNIMPLEMENTED"),
    ]:
        assert call(name, request) == code, (name, request)
    assert not (node.disk / "lib/kubelet/pods/.a").exists()
    # Outside a PID namespace, a `run` that was killed leaves its directory immutable.
    left = node.disk / "lib/dos-csi/default/left"
    sh(f"mkdir -p {left}/files/.dos; chattr +i {left}/files; touch {left}/size")
    wait_until("a sealed copy is removed", lambda: not left.exists(), 30)


def policies(cluster: Cluster) -> None:
    say("Retain, Delete, and a Job with an ephemeral volume")
    product.storage_class("kept", reclaimPolicy="Retain")
    api.create(CLAIMS, claim("kept", storageClassName="kept"))
    kept, shared = worker_of("kept"), worker_of("shared")
    volumes = {it: api.get(f"{CLAIMS}/{it}")["spec"]["volumeName"] for it in ("kept", "shared")}
    # A volume that is deleted before its claim is retired all the same.
    sh(f"""kubectl delete pv {volumes["shared"]} --wait=false; kubectl delete pvc kept shared
        kubectl wait pv {volumes["shared"]} --for delete --timeout 1m
        kubectl wait pv {volumes["kept"]} --for jsonpath={{.status.phase}}=Released
        kubectl delete pv {volumes["kept"]} --timeout 1m""")
    assert is_retired(shared) and not is_retired(kept)
    wait_until("the copy is removed", lambda: not has_copy(cluster, shared), 30)

    template = {"spec": claim("", accessModes=["ReadWriteOncePod"])["spec"]}
    spec = pod({"/data": ""}, "echo done >/data/file") | {"restartPolicy": "Never"}
    spec["volumes"] = [{"name": "v0", "ephemeral": {"volumeClaimTemplate": template}}]
    start("once", spec)
    sh("kubectl wait pod once --for jsonpath={.status.phase}=Succeeded --timeout 2m")


def diary(cluster: Cluster) -> None:
    uid, worker = running("diary-0"), worker_of("data-diary-0")
    page = sh("""curl --silent --show-error --cert certs/admin.pem --cacert certs/ca.crt \\
        https://dos.dos-cluster.svc:7422/""")
    assert worker.startswith("default/data-diary-0-") and worker.split("/")[1] in page
    shown = json.dumps(product.dos(f"worker show {worker}"))
    assert cluster.node_of("diary-0").name in shown, shown

    follow("Grow a claim", PAGE)
    size = "df -m /data | awk 'END { print $(NF - 4) }'"
    wait_until("the pod sees it", lambda: inside("diary-0", size) == "2048\n", 30)
    assert running("diary-0") == uid

    inside("diary-0", "echo dear >/data/precious; sync /data/precious")
    # The history is kept by the second.
    time.sleep(2)
    before = sh("date -u +%FT%TZ").strip()
    time.sleep(2)
    inside("diary-0", "rm /data/precious; sync /data")
    follow("Undo a mistake", PAGE, f"before={before}")
    uid = running("diary-0", uid)
    assert inside("diary-0", f"cat /data/precious; {size}") == "dear\n2048\n"
    has_event("diary-0", "MountEnded", "rewound")

    say("the driver is replaced without a drain")
    sh(f"kubectl delete pod {product.DRIVER}")
    uid = running("diary-0", uid)
    wait_until("the driver is back", lambda: product.is_whole(cluster))
    follow("Upgrade the driver", PAGE, f"node={cluster.node_of('diary-0').name}")
    running("diary-0", uid)

    sh("kubectl delete statefulset diary; kubectl delete pvc data-diary-0")
    wait_until("the worker is retired", lambda: is_retired(worker))
    wait_until("no copy is left", lambda: not has_copy(cluster, worker), 30)
    api.create(CLAIMS, claim("data-diary-0"))
    has_event("data-diary-0", "OrphanFound", f"dos-csi volumes {worker}")
    sh("kubectl delete pvc data-diary-0")
    follow("Get a deleted claim back", PAGE, f"worker={worker}")
    sh("kubectl apply -f deploy/kubernetes/csi/example.yaml")
    running("diary-0")
    assert inside("diary-0", "cat /data/precious") == "dear\n" and not is_retired(worker)


def play() -> None:
    cluster = Cluster()
    product.install()
    refusals()
    mounts(cluster)
    other_namespaces()
    repeated_calls(cluster)
    policies(cluster)
    diary(cluster)
    # Its volume was unmounted long ago, which is no reason to delete it.
    assert api.get("pods/once")["status"]["phase"] == "Succeeded"
    node = "--as system:serviceaccount:dos-csi:node"
    assert not attempt(f"kubectl auth can-i delete pods {node}")[0]
