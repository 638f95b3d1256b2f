"""What else a cluster does to the driver and the servers, and what else is lost with a node."""

import time
from pathlib import Path

from harness.shell import attempt, follow, say, sh
from harness.waits import wait_until

import api
import product
from cluster import Cluster, Machine
from product import claim, has_event, inside, pod, running, start

CLAIMS = "persistentvolumeclaims"
BACK_WITHIN = 20


def quota() -> None:
    say("the driver has started, although critical pods need a quota as on GKE")
    spec = pod({}) | {"priorityClassName": "system-node-critical"}
    status, text = api.request("POST", "/api/v1/namespaces/default/pods", {"metadata": {"name": "x"}, "spec": spec})
    assert b"insufficient quota" in text, (status, text)


def preemption() -> None:
    say("a pod with a priority fits only in the place of a server")
    sh("kubectl create priorityclass urgent --value 1000000000")
    spec = pod({})
    spec["priorityClassName"] = "urgent"
    cores = int(api.get("nodes/node1", None)["status"]["allocatable"]["cpu"])
    spec["containers"][0]["resources"] = {"requests": {"cpu": f"{1000 * cores - 400}m"}}
    start("urgent", spec)
    has_event("urgent", "FailedScheduling", "preemption: 0/3 nodes")
    assert not any("Preempted" in api.events(f"dos-{it}", "dos-cluster") for it in range(3))
    sh("kubectl delete pod urgent")


def killed_run(node: Machine) -> None:
    say("one volume's run is killed, and its pod returns to the node")
    api.create(CLAIMS, claim("saver"))
    script = "trap 'sleep 7; echo saved >>/data/file; sync /data/file; exit' TERM; sleep 1000d & wait"
    product.keep("saver", pod({"/data": "saver"}, script, node.name) | {"terminationGracePeriodSeconds": 30})
    uid = running("saver-0")
    inside("saver-0", "echo kept >/data/file; sync /data/file")
    volume = api.get(f"{CLAIMS}/saver")["spec"]["volumeName"]
    sh(f"kubectl annotate pv {volume} dos-cluster/lease=4s")
    sh(node.inside("pkill -KILL --full '^dos-cluster run .*--worker=saver-'"))
    running("saver-0", uid)
    assert inside("saver-0", "cat /data/file") == "kept\n" and "NodeLost" not in api.events("saver-0")
    sh(node.inside("pgrep --full '^dos-cluster run .*--lease=4000ms'"))


def evicted_driver(node: Machine) -> None:
    say("the driver is evicted together with a pod")
    uid = running("saver-0")
    sh(f"""kubectl delete pod --wait=false {product.DRIVER} --field-selector spec.nodeName={node.name}
        kubectl delete pod saver-0""")
    running("saver-0", uid)
    assert inside("saver-0", "cat /data/file") == "kept\nsaved\n"
    sh("kubectl delete statefulset saver")


def broken_restore(source: Machine, node: Machine) -> None:
    say("a restore on a slow line is broken off, and goes on")
    api.create(CLAIMS, claim("large"))
    start("filler", pod({"/data": "large"}, node=source.name))
    running("filler")
    inside("filler", "dd if=/dev/urandom of=/data/f bs=1M count=64 iflag=fullblock 2>&1; md5sum /data/f >/data/sum")
    sh("kubectl delete pod filler")
    driver = node.inside("""sh -c 'exec nsenter --net --target $(pgrep --full "^dos-csi node") "$@"' -""")
    peer = sh(f"{driver} ip -o link show eth0").split("@if")[1].split(":")[0]
    cable = sh(node.inside("ip -o link") + f" | grep ^{peer}:").split()[1].split("@")[0]

    def received_mib() -> float:
        return int(sh(f"{driver} grep eth0 /proc/net/dev").split()[1]) / (1 << 20)

    sh(node.inside(f"tc qdisc add dev {cable} root tbf rate 30mbit burst 64kb latency 300ms"))
    before = received_mib()
    start("reader", pod({"/data": "large"}, node=node.name))
    wait_until("most of it has arrived", lambda: received_mib() > before + 52)
    # Each try fails for longer than the driver takes to look at its copies, and the kubelet's pauses grow.
    until = time.monotonic() + 12
    while time.monotonic() < until:
        attempt(node.inside("pkill -KILL --full '^dos-cluster run .*--worker=large-'"))
        time.sleep(0.1)
    before = received_mib()
    running("reader")
    say(f"the rest was {received_mib() - before:.0f} MiB")
    assert received_mib() - before < 48
    inside("reader", "md5sum -c /data/sum")
    sh(node.inside(f"tc qdisc delete dev {cable} root") + "; kubectl delete pod reader")


def lose_with(cluster: Cluster, what: str, rules: list[str]) -> None:
    """Loses the node of the diary, and with it the packets that the rules match."""
    uid, node = running("diary-0"), cluster.node_of("diary-0")
    began = time.monotonic()
    sh("\n".join(f"iptables -A {it} -j DROP" for it in rules))
    node.lose()
    running("diary-0", uid)
    took = time.monotonic() - began
    say(f"the lost node had {what}: its pod is back after {took:.1f} s")
    assert took < BACK_WITHIN
    sh("iptables -F")
    node.boot()
    wait_until("all is repaired", lambda: product.is_whole(cluster))


def lost_services(cluster: Cluster) -> None:
    lose_with(cluster, "the only DNS", [f"INPUT -d {cluster.family.service(10)}"])
    # Only the driver uses the service's address. All its connections die, and the service leads a third of the new ones there.
    service = cluster.family.service(1)
    ports = [it.split()[-1].rsplit(":", 1)[1] for it in sh(f"ss -Htn state established src {service}").splitlines()]
    assert ports
    rules = [f"INPUT -d {service} -p tcp --sport {it}" for it in [*ports, "32768:42000"]]
    lose_with(cluster, "an API server", rules + [f"OUTPUT -s {service} -p tcp --dport {it}" for it in ports])


def old_certificate() -> None:
    say("the driver's certificate is near its end")

    def is_found() -> bool:
        # A change of a pod makes its kubelet update its Secrets at once.
        sh(f"kubectl annotate pods --all --namespace dos-csi --overwrite poked={time.time():.0f}")
        return 'the certificate "csi"' in sh("dos-cluster status")

    assert is_found()
    uid, old = running("diary-0"), Path("csi.pem").read_text()
    follow("Renew the certificates")
    assert Path("csi.pem").read_text() != old
    wait_until("the finding is gone", lambda: not is_found())
    assert running("diary-0") == uid


def play() -> None:
    cluster = Cluster()
    # Certificates are dated back by a day, so this one is in its last quarter.
    product.install('dos-cluster() { command dos-cluster "$@" $([ $2 != issue ] || echo --valid-for 2h); }')
    wait_until("all is there", lambda: product.is_whole(cluster))
    first, second = (it for it in cluster.nodes.values() if it is not cluster.node_of("diary-0"))
    quota()
    preemption()
    old_certificate()
    killed_run(first)
    evicted_driver(first)
    broken_restore(first, second)
    lost_services(cluster)
