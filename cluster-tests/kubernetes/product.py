"""dos-cluster and its driver in a cluster, and pods that use them."""

import json
import os
from pathlib import Path

from harness.shell import ROOT, attempt, follow, sh
from harness.waits import wait_until

import api
from api import Json
from cluster import Cluster, Machine

EXAMPLE = (ROOT / "deploy/kubernetes/csi/example.yaml").read_text()
# It has sqlite3 and PostgreSQL, too.
IMAGE = EXAMPLE.split("image: ")[1].split()[0]
DRIVER = "--namespace dos-csi --selector app.kubernetes.io/name=dos-csi-node"


def install(before: str = "") -> None:
    """Follows the manual, and points this process's commands at the servers."""
    sh("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    follow("Install it", before=before)
    os.environ["DOS_CLUSTER_ENDPOINTS"] = "dos.dos-cluster.svc"
    os.environ["DOS_CLUSTER_IDENTITY"] = str(Path("certs/admin.pem").resolve())
    running("diary-0")


def dos(arguments: str) -> Json:
    return dict(json.loads(sh(f"dos-cluster --timeout 1m -o json {arguments}")))


def pods(namespace: str, name: str) -> list[Json]:
    found = api.get(f"pods?labelSelector=app.kubernetes.io/name={name}", namespace)
    return list(found["items"])


def is_whole(cluster: Cluster) -> bool:
    """Whether the nodes, the servers and the driver could take the next fault."""
    count = len(cluster.nodes)
    registered = "kubectl get csinodes -o jsonpath='{.items[*].spec.drivers[*].name}'"
    return (
        cluster.is_ready()
        and sum(map(api.has_condition, pods("dos-csi", "dos-csi-node"))) == count
        and sum(map(api.has_condition, pods("dos-csi", "dos-csi-controller"))) == 2
        and len(sh(registered).split()) == count
        and all(
            attempt(f"dos-cluster --timeout 1s --endpoints {it} job list")[0]
            for it in (f"dos-{number}.dos.dos-cluster.svc" for number in range(3))
        )
    )


def running(name: str, instead_of: str = "", namespace: str = "default") -> str:
    """Waits until a pod other than the one with that uid is ready, and returns its uid."""

    def uid() -> str | None:
        pod = api.get(f"pods/{name}", namespace)
        found = pod["metadata"]["uid"] if api.has_condition(pod) else instead_of
        return found if found != instead_of else None

    return wait_until(f"the pod {name} is ready", uid)


def has_event(name: str, *words: str, namespace: str = "default") -> None:
    def is_there() -> bool:
        lines = api.events(name, namespace).splitlines()
        return any(all(word in line for word in words) for line in lines)

    wait_until(f"{name} has an event with {words}", is_there, 60)


def inside(name: str, script: str) -> str:
    """Runs a script in a pod."""
    return sh(f"kubectl exec --stdin --namespace default {name} -- sh -e", script)


def worker_of(claim: str) -> str:
    def name() -> str:
        return str(api.get(f"persistentvolumeclaims/{claim}")["spec"].get("volumeName", ""))

    volume = api.get(f"persistentvolumes/{wait_until(claim, name)}", None)
    return str(volume["spec"]["csi"]["volumeHandle"])


def kill_driver(node: Machine) -> None:
    sh(node.inside("pkill -KILL --full '^dos-csi node'"))


def claim(name: str, size: str = "1Gi", **spec: object) -> Json:
    usual = {
        "storageClassName": "dos",
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": size}},
    }
    return {"metadata": {"name": name}, "spec": usual | spec}


def pod(claims: dict[str, str], script: str = "exec sleep 1000d", node: str = "") -> Json:
    """The spec of a restricted pod, with claims by their paths."""
    volumes = {f"v{number}": it for number, it in enumerate(claims.items())}
    container = {
        "name": "main",
        "image": IMAGE,
        "command": ["sh", "-ec", script],
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": [{"name": n, "mountPath": it[0]} for n, it in volumes.items()],
    }
    return {
        "terminationGracePeriodSeconds": 1,
        "nodeSelector": {"kubernetes.io/hostname": node} if node else {},
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 1000,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [container],
        "volumes": [{"name": name, "persistentVolumeClaim": {"claimName": it[1]}} for name, it in volumes.items()],
    }


def start(name: str, spec: Json, namespace: str = "default") -> None:
    api.create("pods", {"metadata": {"name": name}, "spec": spec}, namespace)


def keep(name: str, spec: Json, labels: Json | None = None) -> None:
    """Makes a StatefulSet of one pod."""
    labels = {"app": name} | (labels or {})
    template = {"metadata": {"labels": labels}, "spec": spec}
    apply(
        {
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "metadata": {"name": name, "namespace": "default"},
            "spec": {"selector": {"matchLabels": labels}, "template": template},
        }
    )


def apply(body: Json) -> None:
    sh("kubectl apply -f -", json.dumps(body))


def storage_class(name: str, **fields: object) -> None:
    usual = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass"}
    apply(usual | {"metadata": {"name": name}, "provisioner": "dos-cluster"} | fields)
