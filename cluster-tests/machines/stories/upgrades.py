"""`init --ssh --upgrade` of a cluster that was set up by hand with the last release, and of one whose certificates have expired."""

import os

from harness.shell import ROOT, attempt, say, sh
from harness.waits import wait_until

from machines import boot
from product import INIT, VARIABLES, Customers, ask, copy_shop, deploy, expect, manual, other_build

CA = ".config/dos-cluster"
UPGRADE = f"{INIT} --upgrade"
SERIAL = "md5sum /etc/dos-cluster/certs/tls.crt"


def play() -> None:
    if not os.access(os.environ["DOS_TEST_RELEASED"], os.X_OK):
        return print("skipped: the story upgrades: needs history: this checkout lacks the last release")
    n1, n2, n3 = servers = boot("n1", "n2", "n3")
    sh(f"$DOS_TEST_RELEASED certs create --dir {CA} n1 n2 n3")
    for it in servers:
        sh(f"cp -r $DOS_TEST_RELEASED {ROOT}/deploy {CA}/{it.name} {it.root}/root")
        it.sh(f"""sed -n 's/^#   //p' deploy/dos-cluster.service | sh -e
            install -D -o dos-cluster -m 600 -t /etc/dos-cluster/certs {it.name}/*
            sed -i '/^# listen =/,/^# certs =/s/^# //; s/n1.example.org/{it.name}/' /etc/dos-cluster.toml
            systemctl restart dos-cluster""")
    by_hand = f"export DOS_CLUSTER_IDENTITY={CA}/admin.pem DOS_CLUSTER_ENDPOINTS=n1:7420,n2:7420,n3:7420"
    sh(f"{by_hand}; $DOS_TEST_RELEASED init; echo kept | $DOS_TEST_RELEASED journal append old/w/log")
    copy_shop(n1, n2)
    expect(f"{by_hand}; {deploy()}", 4, "--upgrade")
    before = [it.sh(SERIAL) for it in servers]
    expect(UPGRADE, 0, "stays as it is")
    for it in servers:
        assert it.sh(SERIAL) not in before and it.sh(f"/proc/{it.pid()}/exe --version") == sh("dos-cluster --version")
    expect(f"{VARIABLES}; dos-cluster journal read old/w/log", 0, "kept")
    manual("Deploy a program")
    customers = Customers()

    say("it stops at the first server that does not come back")
    ask("leader transfer n3")
    n1.sh(
        "printf '[Service]\\nEnvironment=DOS_CLUSTER_HARTBEAT=1\\n' | install -Dm 644 /dev/stdin /etc/systemd/system/dos-cluster.service.d/a.conf"
    )
    pids, newer = (n2.pid(), n3.pid()), other_build()
    expect(f"{newer}; {UPGRADE}", 1, "HARTBEAT", "has stopped here")
    expect(f"{newer}; dos-cluster init --ssh root@n2,root@n3 --upgrade", 5, "n1:7420 is not healthy")
    assert pids == (n2.pid(), n3.pid())
    customers.check("n1", "n2")
    n1.sh("rm -r /etc/systemd/system/dos-cluster.service.d")
    expect(f"{newer}; {UPGRADE}", 0)
    customers.check("n1", "n2")

    say("all certificates of the servers and the admin have expired")
    sh(f"{newer}; dos-cluster certs renew --dir {CA} --valid-for 30s; {INIT}")
    wait_until("they expire", lambda: not attempt(f"{VARIABLES}; dos-cluster worker list")[0])
    expect(UPGRADE, 0)
    customers.check("n1", "n2")
