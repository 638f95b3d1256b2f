"""A real Kubernetes cluster: a control plane with DNS, and nodes with kubelet and containerd.

The test's own network namespace has the control plane, and routes between the nodes. It
also has the addresses of the two services with an IP, so that no kube-proxy is needed.
"""

import json
import os
import subprocess
from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path

from harness.shell import attempt, say, sh, spawn
from harness.waits import wait_until

import api

HERE = Path(__file__).resolve().parent


@dataclass(frozen=True)
class Family:
    """The networks of a cluster; that of a node's pods has a place for its number."""

    machines: str
    pods: str
    services: str
    anywhere: str

    def machine(self, number: int) -> str:
        return str(ip_network(self.machines)[1 + number])

    def service(self, number: int) -> str:
        return str(ip_network(self.services)[number])

    def prefix(self) -> int:
        return ip_network(self.machines).prefixlen


IPV4 = Family("10.77.0.0/24", "10.78.{}.0/24", "10.96.0.0/24", "0.0.0.0/0")
IPV6 = Family("fd77::/64", "fd78:{}::/64", "fd96::/112", "::/0")
AS_ROUTER = """ip link set lo up
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
    echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad"""
AS_ON_GKE = """apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: ResourceQuota
    configuration:
      apiVersion: apiserver.config.k8s.io/v1
      kind: ResourceQuotaConfiguration
      limitedResources:
        - resource: pods
          matchScopes:
            - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
"""


class Machine:
    """Namespaces of every kind, a directory as its disk, and a cable."""

    def __init__(self, number: int, family: Family) -> None:
        self.name, self.family = f"node{number}", family
        self.ip, self.pods = family.machine(number), family.pods.format(number)
        self.mac = f"02:00:00:00:00:{number:02}"
        self.disk = Path(self.name).resolve()
        self.disk.mkdir()
        self.process: subprocess.Popen[bytes] | None = None

    def boot(self, command: str | None = None) -> None:
        """Starts it as a node, or with another command."""
        name, family = self.name, self.family
        sh(f"""ip netns add {name}; ip netns exec {name} sh -ec '{AS_ROUTER}'
            ip link add {name} up master switch type veth peer eth0 address {self.mac} netns {name}
            ip -n {name} address add {self.ip}/{family.prefix()} dev eth0
            ip -n {name} link set eth0 up
            ip -n {name} route add {family.anywhere} via {family.machine(0)}
            ip route replace {self.pods} via {self.ip}""")
        enter = ""
        for parent in map(Path, os.environ["DOS_TEST_CGROUPS"].split()):
            make_cgroup(parent)
            make_cgroup(parent / name)
            enter += f"echo $$ >{parent / name}/cgroup.procs\n"
        dns = family.service(10)
        command = command or f"{HERE}/node.sh {self.ip} {self.pods} {family.anywhere} {dns}"
        (self.disk / "boot").write_text(
            f"{enter}exec nsenter --net=/run/netns/{name} unshare --mount --pid --uts"
            f" --ipc --cgroup --kill-child --mount-proc {HERE}/machine.sh {name} {command}"
        )
        self.process = spawn(name, "sh -e boot", self.disk)

    def inside(self, command: str) -> str:
        """The command line that runs a command on this machine."""
        assert self.process
        pid = self.process.pid
        first = Path(f"/proc/{pid}/task/{pid}/children").read_text().strip()
        return f"nsenter --target {first} --all --wd {command}"

    def cut_off(self) -> None:
        sh(f"ip link set {self.name} nomaster")

    def reconnect(self) -> None:
        sh(f"ip link set {self.name} master switch")

    def lose(self) -> None:
        """Ends all its processes and mounts, without closing a connection."""
        assert self.process
        self.cut_off()
        self.process.kill()
        self.process.wait()
        sh(f"ip link delete {self.name}; ip netns delete {self.name}")
        # A kubelet waits for each cgroup that it finds of an earlier boot. They can be removed once all processes are gone.
        cgroups = " ".join(f"{it}/{self.name}" for it in os.environ["DOS_TEST_CGROUPS"].split())
        remove = f"for it in {cgroups}; do [ ! -e $it ] || find $it -depth -type d -exec rmdir {{}} +; done"
        wait_until(f"{self.name} is off", lambda: attempt(remove)[0], 30)


def make_cgroup(path: Path) -> None:
    if not path.exists():
        path.mkdir()
        # A new cpuset has no processors.
        for name in ("cpuset.cpus", "cpuset.mems"):
            if (path / name).exists():
                (path / name).write_text((path.parent / name).read_text())


def make_network(family: Family) -> None:
    Path("resolv.conf").write_text(f"nameserver {family.service(10)}\nsearch cluster.local\noptions ndots:5\n")
    sh(f"""{AS_ROUTER}
        mount --bind resolv.conf /etc/resolv.conf; mount -t tmpfs none /run
        ip link add switch up address 02:00:00:00:01:00 type bridge
        ip address add {family.machine(0)}/{family.prefix()} dev switch
        ip address add {family.service(1)} dev lo; ip address add {family.service(10)} dev lo""")


class Cluster:
    """Lives in the current directory; kubectl is pointed at it."""

    def __init__(self, family: Family = IPV4) -> None:
        self.family = family
        self.nodes: dict[str, Machine] = {}
        make_network(family)
        os.environ["KUBECONFIG"] = str(Path("kubeconfig").resolve())
        Path("tokens").write_text(f"{api.TOKEN},test,test,system:masters\n")
        Path("admission").write_text(AS_ON_GKE)
        sh("openssl ecparam -name prime256v1 -genkey -noout -out accounts.key")
        spawn("etcd", "etcd --data-dir /run/etcd")
        self.start_api_server()
        host = family.machine(0)
        host = f"[{host}]" if ":" in host else host
        sh(f"""
            kubectl config set-cluster test --server https://{host} \\
                --certificate-authority api/apiserver.crt
            kubectl config set-credentials test --token {api.TOKEN}
            kubectl config set-context test --cluster test --user test
            kubectl config use-context test""")
        common = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
        spawn("scheduler", f"kube-scheduler {common}")
        spawn(
            "controllers",
            f"""kube-controller-manager {common} --root-ca-file api/apiserver.crt
            --pvclaimbinder-sync-period 2s""",
        )
        Path("Corefile").write_text(f"""cluster.local {{
            bind {family.service(10)}
            kubernetes cluster.local {{
                kubeconfig kubeconfig test
            }}
            cache 30
        }}""")
        spawn("dns", "coredns")
        self.add_nodes(3)
        say("three nodes are ready")

    def start_api_server(self) -> None:
        self.api_server = spawn(
            "api",
            f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir api
            --secure-port 443 --advertise-address {self.family.machine(0)}
            --service-cluster-ip-range {self.family.services} --allow-privileged
            --token-auth-file tokens --authorization-mode RBAC --admission-control-config-file admission
            --kubelet-preferred-address-types InternalIP
            --service-account-issuer test --service-account-key-file accounts.key
            --service-account-signing-key-file accounts.key""",
        )
        wait_until("the API server is ready", api.is_ready, 60)

    def add_nodes(self, count: int) -> None:
        """Boots nodes, each with local volumes in the default storage class."""
        objects: list[api.Json] = [LOCAL_CLASS]
        for _ in range(count):
            node = Machine(len(self.nodes) + 1, self.family)
            self.nodes[node.name] = node
            node.boot()
            objects += [local_volume(node, number) for number in range(8)]
        listed = {"apiVersion": "v1", "kind": "List", "items": objects}
        sh("kubectl apply -f -", json.dumps(listed))
        wait_until("all nodes are ready", self.is_ready, 70)

    def is_ready(self) -> bool:
        """Whether pods can go to every node: none has a taint, or is labelled as lost."""
        nodes = api.get("nodes", None)["items"]
        return len(nodes) == len(self.nodes) and all(
            api.has_condition(it) and "taints" not in it["spec"] and "dos-cluster/lost" not in it["metadata"]["labels"]
            for it in nodes
        )

    def node_of(self, pod: str, namespace: str = "default") -> Machine:
        return self.nodes[api.get(f"pods/{pod}", namespace)["spec"]["nodeName"]]


def describe() -> str:
    """What helps to understand a failure."""
    return attempt("""kubectl --request-timeout 5s get pods,pvc -A -o wide
        kubectl get events -A --field-selector type=Warning --sort-by .lastTimestamp | tail -n 20""")[1]


LOCAL_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {
        "name": "local",
        "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
    },
    "provisioner": "kubernetes.io/no-provisioner",
    "volumeBindingMode": "WaitForFirstConsumer",
}


def local_volume(node: Machine, number: int) -> api.Json:
    (node.disk / f"lib/volume{number}/lost+found").mkdir(parents=True)
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": f"{node.name}-{number}"},
        "spec": {
            "storageClassName": "local",
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": f"/var/lib/volume{number}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        },
    }
