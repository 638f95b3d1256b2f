"""Failures that must name their real cause, and leave a way on."""

import shlex
import subprocess

from harness.shell import follow, say, sh

from machines import SUBNET, Machine, boot
from product import INIT, UNIT, Customers, copy_shop, deploy, expect, holder, manual, request


def play() -> None:
    n1, n2, n3, n4 = boot("n1", "n2", "n3", "n4")
    copy_shop(n1, n2, n4)
    only_ipv6(n4)
    n4.sh("""sed -i 's/^/command="echo Please log in as debian.; echo; exit 142" /' .ssh/authorized_keys""")
    expect("dos-cluster init --ssh root@n4", 4, "Please log in as debian.")
    sh(INIT)

    say("only ssh reaches the machines")
    for it in n1, n2, n3:
        it.firewall(f"ip saddr {SUBNET}.254 tcp dport 7420 drop")
    for command in deploy(), "dos-cluster join --ssh root@n3":
        expect(command, 3, "cannot reach n1:7420", "nothing was changed")
    for it in n1, n2, n3:
        it.firewall("")

    say("the last output is the last, and the unit waits for its disk")
    n1.sh("mkdir /srv/disk /srv/shop; echo '/srv/disk /srv/shop none bind,noauto' >>/etc/fstab; mount /srv/shop")
    assert "| line 1\n" not in expect(deploy("-- sh -c 'seq -f \"line %g\" 100; exit 1'"), 1, "| line 100\n")
    sh(deploy())
    n1.sh(f"systemctl stop {UNIT} srv-shop.mount; systemctl start {UNIT}; findmnt /srv/shop | grep /disk")
    assert n1.sh(f"systemctl show --value --property OOMPolicy {UNIT}") == "continue\n"
    killed_with_its_guard()
    customers = Customers()
    lost_connection(n1)

    say("the folder with the CA is moved, and then lost")
    sh("mkdir second; mv .config second; HOME=$PWD/second sh -euc '. ~/.config/dos-cluster/env; dos-cluster job list'")
    sh("set -u; mv second/.config/dos-cluster 'the ca'; . './the ca/env'; cd /; dos-cluster job list")
    sh("rm -r 'the ca'")
    customers.check("n1", "n2")
    follow("If the CA is lost", "cluster.md")
    manual("Deploy a program")
    customers.check("n1", "n2")


def killed_with_its_guard() -> None:
    say("the kill command runs although systemd kills the guard together with run")
    sh("echo NAME=mine >kill.env")
    sh(deploy("--env-file kill.env --kill-command 'echo $EXIT_CODE-$NAME >>/tmp/kills' -- /opt/shop/app"))
    holder().sh(f"systemctl kill --signal KILL {UNIT}; until grep -s killed-mine /tmp/kills; do sleep 0.1; done")
    sh(deploy())


def only_ipv6(n4: Machine) -> None:
    say("a machine that has only IPv6")
    sh("ip addr add fd85::fe/64 dev switch nodad; ip -n n4 addr add fd85::4/64 dev eth0 nodad")
    sh("ip -n n4 -4 addr flush dev eth0")
    target = "'root@[fd85::4]' --ca-dir six"
    sh(f"dos-cluster init --ssh {target}")
    expect(deploy(hosts=target).replace("80=3000", "0.0.0.0:80=3000"), 4, "[::]:80")
    expect(deploy(hosts="'ssh://root@[fd85::4]:22' --ca-dir six"), 0, "[fd85::4]:80")
    assert request("[fd85::4]", "POST", "/tea")
    assert sh("dos-cluster exec --ca-dir six shop/web -- ls db") == "db\n"
    sh(f"ip -n n4 addr add {SUBNET}.4/24 dev eth0")
    n4.sh(f"systemctl stop {UNIT} dos-cluster")


def lost_connection(n1: Machine) -> None:
    say("the connection dies without a word")
    with subprocess.Popen(shlex.split(deploy()), stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr and any("checking root@n2" in it for it in process.stderr)
        ports = [it.split()[2].split(":")[1] for it in sh("ss -Htn state established dst n1:22").splitlines()]
        n1.firewall(f"tcp dport 22 tcp sport {{ {', '.join(ports)} }} drop")
        assert process.wait(60) == 3
    sh(deploy("--dry-run -- /opt/shop/app"))

    say("a connection that is only idle stays")
    n1.sh("echo 'sleep 35' >.ssh/rc")
    sh(deploy(hosts="root@n2,root@n1"))
    (n1.root / "root/.ssh/rc").unlink()
