"""A real etcd, API server and controller manager on loopback."""

import http.client
import json
import os
import ssl
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

Json = dict[str, Any]
PORT = 6443
TOKEN = "test"


def sh(script: str) -> str:
    """Runs a script that must succeed, and returns its output."""
    return subprocess.check_output(["bash", "-ec", script], text=True, timeout=180)


def spawn(name: str, command: str) -> None:
    """Starts a server, which ends with the test's PID namespace."""
    with Path(f"{name}.log").open("w") as log:
        subprocess.Popen(command.split(), stdout=log, stderr=log)


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 180
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.2)


def request(method: str, path: str, body: Json | None = None) -> tuple[int, bytes]:
    tls = ssl.create_default_context(cafile="api/apiserver.crt")
    connection = http.client.HTTPSConnection("127.0.0.1", PORT, context=tls)
    kind = "merge-patch+json" if method == "PATCH" else "json"
    headers = {
        "Authorization": f"Bearer {TOKEN}",
        "Content-Type": f"application/{kind}",
    }
    connection.request(method, path, json.dumps(body) if body else None, headers)
    answer = connection.getresponse()
    return answer.status, answer.read()


def api(path: str, method: str = "GET", body: Json | None = None) -> Json:
    """A call in our namespace. Raises FileNotFoundError for a missing object."""
    status, text = request(method, f"/api/v1/namespaces/dos-cluster/{path}", body)
    if status in (http.client.NOT_FOUND, http.client.CONFLICT):
        raise FileNotFoundError(path)
    assert status < http.client.MULTIPLE_CHOICES, text
    return dict(json.loads(text))


def is_ready() -> bool:
    try:
        return request("GET", "/readyz")[0] == http.client.OK
    except OSError:
        return False


def start(host: str) -> None:
    """Starts them in the current directory, and points kubectl at them."""
    os.environ["KUBECONFIG"] = str(Path("kubeconfig").resolve())
    Path("tokens").write_text(f"{TOKEN},test,test,system:masters\n")
    sh("openssl ecparam -name prime256v1 -genkey -noout -out accounts.key")
    spawn("etcd", "etcd --data-dir /run/etcd")
    spawn(
        "api",
        f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir api
        --bind-address 127.0.0.1 --secure-port {PORT} --advertise-address {host}
        --token-auth-file tokens --service-cluster-ip-range 10.96.0.0/24
        --service-account-issuer test --service-account-key-file accounts.key
        --service-account-signing-key-file accounts.key""",
    )
    wait_until("the API server is ready", is_ready)
    sh(f"""
        kubectl config set-cluster test --server https://127.0.0.1:{PORT} \
            --certificate-authority api/apiserver.crt
        kubectl config set-credentials test --token {TOKEN}
        kubectl config set-context test --cluster test --user test
        kubectl config use-context test""")
    controllers = (
        "statefulset,job,serviceaccount,disruption,"
        "pvc-protection,ephemeral-volume,garbagecollector"
    )
    spawn(
        "controllers",
        f"""kube-controller-manager --kubeconfig kubeconfig --leader-elect=false
        --secure-port 0 --controllers {controllers}""",
    )
