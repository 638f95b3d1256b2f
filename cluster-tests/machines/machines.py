"""The machines n1 to n4, on one switch. The story itself runs on the user's machine."""

import os
import shlex
import signal
import subprocess
import tempfile
from pathlib import Path

from harness.shell import attempt, sh
from harness.waits import wait_until

SUBNET = "10.85.0"
NAMES = ["n1", "n2", "n3", "n4"]
RUNNING: dict[str, "Machine"] = {}


def hosts_file(own: str) -> str:
    """As on Debian, a machine's own name means loopback."""
    return "127.0.0.1 localhost\n" + "".join(
        f"127.0.1.1 {it}\n" if it == own else f"{SUBNET}.{it[1]} {it}\n" for it in NAMES
    )


def prepare() -> None:
    """Makes the switch, and gives ssh a key and a configuration of this story's own. Compression would only cost time here."""
    Path("hosts").write_text(hosts_file(""))
    Path("ssh_config").write_text(
        f"BatchMode yes\nIdentityAgent none\nIdentityFile {Path.cwd()}/key\nUserKnownHostsFile {Path.cwd()}/known_hosts\n"
    )
    sh(f"""mount -t tmpfs none /run; mount --bind hosts /etc/hosts
        ip link set lo up; ip link add switch up address 02:00:00:00:00:fe type bridge; ip addr add {SUBNET}.254/24 dev switch
        ssh-keygen -q -t ed25519 -N '' -f key; echo "* $(cat $DOS_TEST_IMAGE/etc/ssh/ssh_host_ed25519_key.pub)" >known_hosts
        mkdir -m 755 bin share; for it in ssh scp; do
            printf '#!/bin/sh\\nexec %s -F %s -oCompression=${{COMPRESSES:-no}} "$@"\\n' $(command -v $it) $PWD/ssh_config | install /dev/stdin bin/$it
        done""")
    os.environ["PATH"] = f"{Path.cwd()}/bin:{os.environ['PATH']}"
    for it in NAMES:
        sh(f"""ip netns add {it}; ip link add {it} up master switch type veth peer name eth0 netns {it}
            ip -n {it} link set lo up; ip -n {it} link set eth0 up; ip -n {it} addr add {SUBNET}.{it[1]}/24 dev eth0""")


class Machine:
    """A new Debian, which is booting."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.disk = Path(tempfile.mkdtemp(prefix=name, dir=Path.cwd()))
        self.root = self.disk / "root"
        sh(f"""cd {self.disk}; mkdir root upper work srv
            mount -t overlay -o lowerdir=$DOS_TEST_IMAGE,upperdir=upper,workdir=work none root
            install -D -m 600 ../key.pub root/root/.ssh/authorized_keys
            echo {name} >root/etc/hostname; echo 'c /dev/fuse 666 - - - 10:229' >root/etc/tmpfiles.d/fuse.conf""")
        (self.root / "etc/hosts").write_text(hosts_file(name))
        self.boot()

    def boot(self) -> None:
        """Docker needs the further system calls, and changes the settings of the machine's own network."""
        script = f"""for it in $DOS_TEST_CGROUPS; do mkdir -p $it/$$; echo $$ >$it/$$/cgroup.procs; done
            ip link set {self.name} master switch; mkdir -p /run/systemd; mount -t tmpfs none /run/systemd
            export SYSTEMD_NSPAWN_API_VFS_WRITABLE=network
            exec systemd-nspawn --quiet --settings=no --directory={self.root} --machine={self.name} --boot --register=no --keep-unit \
                --network-namespace-path=/run/netns/{self.name} --capability=CAP_NET_ADMIN --resolv-conf=off --timezone=off --link-journal=no \
                --system-call-filter='@keyring bpf' --bind={self.disk}/srv:/srv --bind=$PWD/share:/mnt >{self.disk}/console 2>&1"""
        self.process = subprocess.Popen(["unshare", "--mount", "sh", "-ec", script], stdin=subprocess.DEVNULL)
        RUNNING[self.name] = self

    def await_ssh(self) -> None:
        wait_until(f"{self.name} boots", lambda: attempt(f"ssh -n root@{self.name} test ! -e /run/nologin")[0], 60)

    def sh(self, script: str) -> str:
        return sh(f"ssh root@{self.name} {shlex.quote(f'set -e; {script}')}")

    def switch_off(self) -> None:
        """No packet tells the others."""
        sh(f"ip link set {self.name} nomaster")
        os.kill(int(sh(f"pgrep -P {self.process.pid}")), signal.SIGKILL)
        self.process.wait()
        del RUNNING[self.name]

    def shut_down(self) -> None:
        """At SIGTERM, systemd-nspawn has the machine stop its units in order."""
        self.process.terminate()
        self.process.wait(60)
        del RUNNING[self.name]

    def firewall(self, rule: str) -> None:
        """Replaces the rules for incoming packets."""
        rules = f"flush ruleset\ntable inet t {{\nchain c {{\ntype filter hook input priority 0\n{rule}\n}}\n}}\n"
        sh(f"nsenter --net=/run/netns/{self.name} nft -f -", rules)

    def pid(self, unit: str = "dos-cluster") -> int:
        return int(self.sh(f"systemctl show --value --property MainPID {unit}"))


def boot(*names: str) -> list[Machine]:
    booted = [Machine(it) for it in names]
    for it in booted:
        it.await_ssh()
    return booted


def describe() -> str:
    journal = "timeout 10 ssh -n root@{} journalctl --lines 25 --unit 'dos-*' || tail {}/console"
    return "\n".join(attempt(journal.format(it.name, it.disk))[1] for it in RUNNING.values())
