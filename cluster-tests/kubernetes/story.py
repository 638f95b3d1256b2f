"""story.py PROGRAM: follows kubernetes.md. Run by test.sh, in namespaces of its own."""

import contextlib
import json
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import control_plane
from control_plane import api, request, sh, spawn, wait_until
from kubelet import HOST, Kubelet

ROOT = Path(__file__).resolve().parents[2]
KUBECTL = """kubectl() {
    if [ "$1" = exec ]; then sh "$2.exec" "${@:4}"
    else command kubectl --warnings-as-errors "$@"; fi
}
"""
CLIENT = "sh client.exec dos-cluster --endpoints dos.dos-cluster.svc --timeout 2m"


def follow(heading: str) -> None:
    """Runs the commands of a section."""
    print(f"--- {time.strftime('%X')} {heading}", flush=True)
    page = (ROOT / "src/docs/kubernetes.md").read_text()
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"```bash\n(.*?)```", section, re.DOTALL)
    assert blocks, heading
    for block in blocks:
        print(sh(KUBECTL + block), flush=True)


def settle(kubelet: Kubelet, count: int) -> set[str]:
    """Waits for so many ready members, and returns their IP addresses."""
    wait_until(
        f"{count} servers are ready",
        lambda: [pod.is_ready() for pod in kubelet.servers()] == [True] * count,
    )
    listed = json.loads(sh("sh dos-0.exec dos-cluster member list -o json"))
    assert len(listed["members"]) == count, listed
    return {pod.ip for pod in kubelet.servers()}


def start_client() -> None:
    """Starts a pod with a writer's certificate; one that may be root is refused."""
    sh("""dos-cluster certs issue --dir certs --role writer --job shop --out w.pem
        kubectl create secret generic writer --from-file w.pem""")
    spec = json.loads(sh("kubectl get job dos-init -o jsonpath={.spec.template.spec}"))
    spec["volumes"][0]["secret"]["secretName"] = "writer"
    identity = {"name": "DOS_CLUSTER_IDENTITY", "value": "/run/certs/w.pem"}
    spec["containers"][0] |= {"command": ["sleep", "1h"], "env": [identity]}
    root = {"metadata": {"name": "root"}, "spec": spec | {"securityContext": {}}}
    _, refusal = request("POST", "/api/v1/namespaces/dos-cluster/pods", root)
    assert b"violates PodSecurity" in refusal, refusal
    api("pods", "POST", {"metadata": {"name": "client"}, "spec": spec})
    sh("until sh client.exec dos-cluster --version 2>/dev/null; do sleep 0.2; done")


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


def abort(failure: threading.ExceptHookArgs) -> None:
    sys.excepthook(
        failure.exc_type, failure.exc_value or Exception(), failure.exc_traceback
    )
    os._exit(1)


def main() -> None:
    threading.excepthook = abort
    sh(f"""mount -t tmpfs none /run; ip link set lo up
        ip link add pods up address 02:00:00:00:00:01 type bridge
        ip address add {HOST}/24 dev pods
        ln -s {ROOT}/deploy .; mkdir s3""")
    spawn("s3", f"{ROOT}/cluster-tests/s3-server s3 {HOST} 9000")
    Path("s3.env").write_text(
        f"BACKUP_URL=s3://backups/prod\nAWS_ENDPOINT_URL=http://{HOST}:9000\n"
        "AWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY=secret\n"
    )
    control_plane.start(HOST)
    kubelet = Kubelet(sys.argv[1])
    threading.Thread(target=kubelet.run, daemon=True).start()

    follow("Install it")
    # Applied again, the Job finds the cluster formed.
    sh("""kubectl wait job dos-init --for condition=complete --timeout 2m
        kubectl wait pdb dos --for jsonpath={.status.disruptionsAllowed}=1
        kubectl delete job dos-init; kubectl apply -k deploy/kubernetes
        kubectl wait job dos-init --for condition=complete --timeout 2m""")
    start_client()
    lines: list[str] = []
    with appending(lines):
        first = settle(kubelet, 3)
        follow("Restart and upgrade")
        second = settle(kubelet, 3)
        kubelet.lose_servers()
        assert len(first | second | settle(kubelet, 3)) == 9
        follow("Grow")
        settle(kubelet, 4)
        follow("Shrink")
        settle(kubelet, 3)
    follow("Back up")
    sh(f"echo 'after the backup' | {CLIENT} journal append shop/w/log")
    follow("Restore")
    settle(kubelet, 3)
    assert sh(f"{CLIENT} journal read shop/w/log").splitlines() == lines
    print(f"--- {time.strftime('%X')} all {len(lines)} appends are there")


if __name__ == "__main__":
    main()
