"""`init --ssh` and `join --ssh` on machines that are not as they should be, and with interruptions."""

import itertools
import os
import signal
import subprocess
import time

from harness.shell import say, sh

from machines import SUBNET, Machine, boot
from product import INIT, ask, deploy, expect

FILES = "find /etc /usr/local /var/lib /var/tmp -name '*dos-cluster*' -o -name 'tmp.*'"
THROUGH_ALIAS = "dos-cluster init --ssh first,admin@n2,ssh://root@n3:22"


def play() -> None:
    n1, n2, n3, n4 = boot("n1", "n2", "n3", "n4")
    expect(deploy(), 2, "init --ssh")
    n2.sh(
        "useradd -m -s /bin/tcsh admin; cp -r .ssh ~admin; chown -R admin ~admin; echo 'echo -n Welcome; umask 77' >~admin/.cshrc"
    )
    sh("printf 'Host first\nRequestTTY force\nRemoteCommand tmux\nHostName n1\nUser root\n' >>ssh_config")
    unusable(n1, n3, n4)
    n2.sh("echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin; mount -t tmpfs -o noexec none /var/tmp")
    unreachable(n1, n3)
    expect(f"{THROUGH_ALIAS} --dry-run", 0, "create a CA", "install /usr/local/bin/dos-cluster", "form the cluster")
    assert [it.sh(FILES) for it in (n1, n2, n3)] == ["", "", ""] and not os.path.exists(".config")

    say("the package and edited settings stay")
    sh(f"cp $DOS_TEST_PACKAGE/*.deb {n3.root}/root/dos.deb")
    n3.sh("dpkg -i dos.deb; echo 'request_timeout = \"11s\"' >>/etc/dos-cluster.toml")
    assert interrupt(THROUGH_ALIAS) >= 3
    assert len(ask("member list")["members"]) == 3
    n3.sh(
        "grep 11s /etc/dos-cluster.toml; test ! -e /usr/local/bin/dos-cluster; test ! -e /etc/systemd/system/dos-cluster.service"
    )

    say("another cluster, and a second command at once")
    expect(f"{INIT} --ca-dir other", 4, "3 problems", "belongs to another cluster")
    expect("dos-cluster init --ssh root@n4", 4, "join --ssh", "--ca-dir")
    expect(f"{INIT},root@{SUBNET}.1", 4, "another command with --ssh")
    n1.firewall(f"ip saddr {SUBNET}.4 tcp dport 7421 drop")
    expect("dos-cluster join --ssh root@n4", 4, "n4: cannot reach n1:7421")
    n1.firewall("")
    assert n4.sh(FILES) == ""

    say("a replacement with the old name")
    n3.switch_off()
    boot("n3")
    said = expect("dos-cluster join --ssh root@n3", 4, "member remove n3")
    sh(said.split("run: ")[1] + "dos-cluster certs revoke --name n3")
    interrupt("dos-cluster join --ssh root@n3")
    expect("dos-cluster join --ssh root@n3", 0)
    assert [it["role"] for it in ask("member list")["members"]] == ["voter"] * 3


def unusable(n1: Machine, n3: Machine, n4: Machine) -> None:
    say("all problems at once: the machines")
    n1.sh("mv /run/systemd/system /run/systemd/away")
    n3.sh("mount --bind /dev/null /usr/lib/*/libstdc++.so.6")
    n4.sh("mount -t tmpfs -o size=1m none /var/tmp")
    causes = ["does not run systemd", "without a password", "does not run there", "No space left", "Could not resolve"]
    expect(f"{THROUGH_ALIAS},root@n4,root@n5", 4, "5 problems", *causes)
    n1.sh("mv /run/systemd/away /run/systemd/system")
    n3.sh("umount /usr/lib/*/libstdc++.so.6")
    n4.sh("umount /var/tmp")
    sh("mv known_hosts known_hosts.away")
    expect(INIT, 4, "Host key verification failed")
    sh("mv known_hosts.away known_hosts")


def unreachable(n1: Machine, n3: Machine) -> None:
    say("all problems at once: ports, names and settings")
    n1.sh("systemd-run --unit other --socket-property ListenStream=7422 true")
    n1.firewall(f"ip saddr {SUBNET}.2 tcp dport 7421 drop\nip saddr {SUBNET}.254 tcp dport 7420 reject")
    n3.sh("sed -i.old /n2/d /etc/hosts; echo 'certs = \"/mine\"' >/etc/dos-cluster.toml")
    causes = ["n1: cannot listen on 127.0.0.1:7422", "n2: cannot reach n1:7421", "this machine: cannot reach n1:7420"]
    expect(THROUGH_ALIAS, 4, *causes, "the name n2 is unknown", "/mine")
    n1.sh("systemctl stop other.socket")
    n1.firewall("")
    n3.sh("mv /etc/hosts.old /etc/hosts; rm /etc/dos-cluster.toml")


def interrupt(command: str) -> int:
    """Kills a command and its ssh later and later, until it finishes. Returns how often."""
    for times in itertools.count():
        process = subprocess.Popen(command.split(), stderr=subprocess.PIPE, text=True, start_new_session=True)
        assert process.stderr and any("n3" in line for line in process.stderr)
        time.sleep(0.1 * times)
        if process.poll() is not None:
            assert process.returncode == 0, process.stderr.read()
            break
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    say(f"it was interrupted {times} times")
    return times
