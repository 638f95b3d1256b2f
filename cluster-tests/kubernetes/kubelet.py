"""Stands in for kubelet, scheduler and DNS: runs the API server's pods as processes."""

import base64
import contextlib
import http.client
import itertools
import os
import re
import shlex
import signal
import subprocess
import threading
import time
from pathlib import Path

from control_plane import Json, api, sh

NETWORK = "10.77.0"
HOST = f"{NETWORK}.1"


def secret(name: str) -> dict[str, str]:
    data = api(f"secrets/{name}")["data"]
    return {key: base64.b64decode(value).decode() for key, value in data.items()}


def expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), text)


class Pod:
    """A pod's one container, with its own network, root directory and process ids."""

    numbers = itertools.count(2)

    def __init__(self, pod: Json, program: str) -> None:
        """Prepares it. Raises FileNotFoundError while a Secret or claim is missing."""
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        self.name: str = self.metadata["name"]
        (self.container,) = self.spec["containers"]
        self.variables = self.environment()
        volumes = {it["name"]: self.volume(it) for it in self.spec["volumes"]}
        self.number = next(self.numbers)
        self.ip = f"{NETWORK}.{self.number}"
        self.root = root = Path(f"root{self.number}").resolve()
        self.mounts = [f"-r /usr {root}/usr", f"-r {program} {root}/opt/dos-cluster"]
        self.mounts.append(f"/dev/null {root}/dev/null")
        for mount in self.container["volumeMounts"]:
            Path(f"{root}{mount['mountPath']}").mkdir(parents=True)
            self.mounts.append(f"{volumes[mount['name']]} {root}{mount['mountPath']}")
        link = f"pod{self.number}"
        sh(f"""
            cd {root}; mkdir usr opt etc proc dev; touch opt/dos-cluster dev/null
            ln -s usr/bin usr/lib usr/lib64 .
            echo 'hosts: files' >etc/nsswitch.conf; echo 'multi on' >etc/host.conf
            ip netns add {link}
            ip link add {link} up master pods type veth peer eth0 netns {link}
            ip -n {link} address add {self.ip}/24 dev eth0
            ip -n {link} link set eth0 up; ip -n {link} link set lo up""")
        self.process: subprocess.Popen[bytes] | None = None
        self.status: Json = {}
        self.is_stopping = False

    def environment(self) -> dict[str, str]:
        variables = {"PATH": "/opt:/usr/bin"}
        for source in self.container.get("envFrom", []):
            variables |= secret(source["secretRef"]["name"])
        for variable in self.container.get("env", []):
            match variable.get("valueFrom"):
                case {"fieldRef": {"fieldPath": path}}:
                    value = self.metadata[path.removeprefix("metadata.")]
                case {"resourceFieldRef": {"resource": "limits.memory"}}:
                    limit = self.container["resources"]["limits"]["memory"]
                    value = sh(f"numfmt --from auto {limit}").strip()
                case _:
                    value = expand(variable["value"], variables)
            variables[variable["name"]] = value
        return variables

    def volume(self, volume: Json) -> Path:
        group = self.spec["securityContext"]["fsGroup"]
        if "secret" in volume:
            path = Path("volumes", self.metadata["uid"], volume["name"])
            path.mkdir(parents=True, exist_ok=True)
            for name, content in secret(volume["secret"]["secretName"]).items():
                (path / name).write_text(content)
                (path / name).chmod(volume["secret"]["defaultMode"])
                os.chown(path / name, 0, group)
            return path
        ephemeral = {"claimName": f"{self.name}-{volume['name']}"}
        claim = volume.get("persistentVolumeClaim", ephemeral)["claimName"]
        path = Path(
            "volumes", api(f"persistentvolumeclaims/{claim}")["metadata"]["uid"]
        )
        sh(f"install -d -m 2775 -g {group} {path}; mkdir -p -m 700 {path}/lost+found")
        return path

    def start(self) -> None:
        user = self.spec["securityContext"]
        variables = shlex.join(f"{name}={it}" for name, it in self.variables.items())
        enter = (
            f"chroot --userspec {user['runAsUser']}:{user['runAsGroup']}"
            f' --groups {user["fsGroup"]} {self.root} env -i {variables} "$@"'
        )
        mounts = "".join(f"mount --bind {mount}; " for mount in self.mounts)
        isolate = f"""nsenter --net=/run/netns/pod{self.number}
            unshare --pid --kill-child --mount-proc={self.root}/proc""".split()
        command = [expand(word, self.variables) for word in self.container["command"]]
        with Path(f"{self.name}.log").open("a") as log:
            self.process = subprocess.Popen(
                [*isolate, "sh", "-ec", f"{mounts} exec {enter}", "sh", *command],
                stdout=log,
                stderr=log,
            )
        script = f"exec nsenter --target {self.process.pid} --net --mount {enter}"
        Path(f"{self.name}.exec").write_text(script)

    def send(self, sent: signal.Signals) -> None:
        """Signals the container's first process."""
        if self.process and self.process.poll() is None:
            pid = self.process.pid
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                os.kill(int(child), sent)

    def probe(self, kind: str) -> bool:
        if kind not in self.container:
            return True
        get = self.container[kind]["httpGet"]
        ports = {it["name"]: it["containerPort"] for it in self.container["ports"]}
        connection = http.client.HTTPConnection(self.ip, ports[get["port"]], timeout=5)
        try:
            connection.request("GET", get["path"])
            return connection.getresponse().status == http.client.OK
        except OSError:
            return False

    def report(self, phase: str) -> None:
        probes = ("startupProbe", "livenessProbe", "readinessProbe")
        if phase == "Running" and not self.status and not self.probe(probes[0]):
            return
        is_ready = phase == "Running" and all(map(self.probe, probes[1:]))
        ready = {"type": "Ready", "status": str(is_ready)}
        status = {"phase": phase, "conditions": [ready]}
        if status != self.status:
            api(f"pods/{self.name}/status", "PATCH", {"status": status})
            self.status = status

    def is_ready(self) -> bool:
        return {"type": "Ready", "status": "True"} in self.status.get("conditions", [])

    def unplug(self) -> None:
        sh(f"ip link set pod{self.number} down; rm -f {self.name}.exec")


class Kubelet:
    """Keeps the processes in step with the pods."""

    def __init__(self, program: str) -> None:
        self.program = program
        self.pods: dict[str, Pod] = {}
        self.lock = threading.Lock()

    def run(self) -> None:
        while True:
            with self.lock:
                for pod in api("pods")["items"]:
                    with contextlib.suppress(FileNotFoundError):
                        self.sync(pod)
            time.sleep(0.3)

    def sync(self, wanted: Json) -> None:
        name, uid = wanted["metadata"]["name"], wanted["metadata"]["uid"]
        is_deleted = "deletionTimestamp" in wanted["metadata"]
        if uid not in self.pods:
            if is_deleted:
                return
            new = Pod(wanted, self.program)
            if "nodeName" not in wanted["spec"]:
                binding = {"metadata": {"name": name}, "target": {"name": "test"}}
                api(f"pods/{name}/binding", "POST", binding)
            self.pods[uid] = new
            self.publish_names()
            new.start()
        pod = self.pods[uid]
        code = pod.process.poll() if pod.process else None
        assert not code, f"{name} has exited with {code}"
        pod.report("Running" if code is None else "Succeeded")
        if is_deleted and code is not None:
            self.pods.pop(uid).unplug()
            self.publish_names()
            now = {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}
            api(f"pods/{name}", "DELETE", now)
        elif is_deleted and pod.status and not pod.is_stopping:
            pod.is_stopping = True
            pod.send(signal.SIGTERM)

    def publish_names(self) -> None:
        """Writes the records of headless services into every pod's hosts file."""
        hosts = "127.0.0.1 localhost\n"
        for service, pod in itertools.product(
            api("services")["items"], self.pods.values()
        ):
            spec, name = service["spec"], service["metadata"]["name"]
            assert spec["clusterIP"] == "None" and spec["publishNotReadyAddresses"]
            if spec["selector"].items() <= pod.metadata.get("labels", {}).items():
                assert pod.spec["subdomain"] == name
                domain = f"{name}.{pod.metadata['namespace']}.svc"
                hosts += f"{pod.ip} {pod.spec['hostname']}.{domain} {domain}\n"
        for pod in self.pods.values():
            (pod.root / "etc/new").write_text(hosts)
            (pod.root / "etc/new").replace(pod.root / "etc/hosts")

    def servers(self) -> list[Pod]:
        with self.lock:
            return [pod for pod in self.pods.values() if "subdomain" in pod.spec]

    def lose_servers(self) -> None:
        """All vanish at once, without closing a connection, and get new addresses."""
        servers = self.servers()
        with self.lock:
            for pod in servers:
                pod.unplug()
            for pod in servers:
                self.pods.pop(pod.metadata["uid"]).send(signal.SIGKILL)
                if pod.process:
                    pod.process.wait()
