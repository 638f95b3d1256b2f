"""A drill, and then all three servers and the user's machine are lost. Only the bucket and a copy of the key are left."""

import json
import os
import shlex
import subprocess
import time
from pathlib import Path

from harness.shell import ROOT, attempt, blocks, follow, say, sh, spawn
from harness.waits import wait_until

from machines import SUBNET, Machine, boot
from product import INIT, Customers, ask, await_archived, copy_shop, deploy, expect, request

ARCHIVE = "s3://backups/archive --key-file archive.key"
RESTORE = blocks("When all servers are lost", "backups.md", "text")[0].strip()
SECRETS = "grep -rlE '^AWS_SECRET|^# dos-cluster key' /etc /run/dos-cluster* /run/systemd/transient /var/lib/dos-cluster* || true"


def play() -> None:
    if not os.access(f"{os.environ['DOS_TEST_SERVERS']}/weed", os.X_OK):
        return print("skipped: the story disaster: needs micromamba: it installs the S3 server")
    start_bucket()
    *servers, n4 = boot("n1", "n2", "n3", "n4")
    init = f"{INIT} --archive s3://backups/archive"
    assert "so they expire" in attempt(f"AWS_SESSION_TOKEN=brief {init} --dry-run")[1]
    assert "so they expire" not in expect(f"{init}; cp ~/.config/dos-cluster/archive.key .", 0)
    copy_shop(*servers, n4)
    sh(deploy())
    assert request("n1", "POST", "/tea")
    await_archived(ARCHIVE, "tea")
    drill(n4)
    customers = Customers()
    customers.check("n1", "n2")
    began = time.time()
    customers.check("n1", "n2")
    promised = set(customers.acknowledged)
    await_archived(ARCHIVE, "orders")

    say("everything is lost")
    for it in servers:
        it.switch_off()
    lost = time.time()
    customers.gone.set()
    sh("rm -r .config; mkdir empty")
    os.environ["HOME"] = str(Path("empty").resolve())
    n1, n2, _ = servers = boot("n1", "n2", "n3")
    for it in servers:
        it.sh("""mkdir -p /srv/disk/lost+found /var/lib/dos-cluster
            echo '/srv/disk /var/lib/dos-cluster none bind' >>/etc/fstab; mount /var/lib/dos-cluster""")
    mistakes(n1)
    lose_power(n1)
    for line in "n1: restoring", "n1: the server runs", "n3: the server runs", "n2:7420 is", "n3:7420 is":
        interrupt(RESTORE, line)
    expect(RESTORE, 0, "an earlier command", "shop/web  restored as of")

    say("a repeated command changes nothing, and has the times")
    pids = [it.pid() for it in servers]
    shown = json.loads(sh(RESTORE.replace("n1,root@n2", "n2,root@n1") + " -o json"))
    assert pids == [it.pid() for it in servers]
    assert [it["role"] for it in shown["members"]] == ["voter"] * 3
    assert began - 1 <= shown["workers"][0]["at_unix_ms"] / 1000 <= lost + 1
    assert all((it.disk / "srv/disk/IDENTITY").exists() for it in servers)
    copy_shop(n1, n2)
    sh(deploy())
    await_archived(ARCHIVE, "again")
    n1.switch_off()
    integrity, *stored = wait_until("the standby serves", lambda: request("n2", "GET", "/")).split()
    assert (integrity, promised - set(stored), "drill" in stored) == ("ok", set(), False)

    say("the key is changed")
    n1.boot()
    n1.await_ssh()
    follow("Change the key", "backups.md", language="text")
    await_archived("s3://backups/archive-2 --key-file archive-2.key", "changed")
    assert ask("status")["archive"]["differing"] == []
    sh("dos-cluster backup verify s3://backups/archive-2 --key-file ~/.config/dos-cluster/archive.key")
    sh("dos-cluster backup verify s3://backups/archive --key-file ~/.config/dos-cluster/archive.key.*")


def start_bucket() -> None:
    url = f"http://{SUBNET}.254:9000"
    os.environ.update(AWS_ENDPOINT_URL=url, AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY="secret")
    sh("mkdir s3")
    spawn("s3", f"{ROOT}/cluster-tests/s3-server s3 {SUBNET}.254 9000")
    signed = "--aws-sigv4 aws:amz:us-east-1:s3 --user test:secret -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'"
    wait_until("the bucket is made", lambda: attempt(f"curl -f {signed} -X PUT -d x {url}/backups/first")[0])


def drill(n4: Machine) -> None:
    say("no restore disturbs a cluster that runs")
    expect(RESTORE, 4, "3 problems", "may be newer than the archive")
    beside = RESTORE.replace("root@n1,root@n2,root@n3", "root@n4")
    expect(beside, 4, "still answers")
    expect(f"{beside} --drill", 2, "--ca-dir")
    expect(f"{beside} --drill --ca-dir .config/dos-cluster", 4, "a new --ca-dir")
    n4.sh("echo 'archive = \"/mnt\"' >/etc/dos-cluster.toml")
    expect(f"{beside} --drill --ca-dir drill", 4, "into which a drill would write")
    n4.sh("rm /etc/dos-cluster.toml")
    follow("A drill", "backups.md", "export AWS_ACCESS_KEY_ID=reader", "text")
    assert request("n4", "POST", "/drill") and "tea" in (request("n4", "GET", "/") or "")
    assert n4.sh(SECRETS) == "" and not list(Path("drill").glob("archive*"))
    expect(f"{beside} --drill --ca-dir drill", 0, "restored as of")
    expect(f"{beside} --ca-dir drill", 4, "another restore")
    n4.switch_off()


def mistakes(n1: Machine) -> None:
    say("a wrong key or prefix changes nothing")
    sh("dos-cluster backup keygen wrong.key")
    expect(RESTORE.replace("archive.key", "wrong.key"), 4, "is encrypted with key")
    expect(RESTORE.split("--archive-key-file")[0], 2, "needs the archive's key")
    expect(RESTORE.replace("backups/archive", "backups/archiv"), 4, "holds no archive")
    expect(f"{RESTORE} --dry-run", 0, "have n1 restore")
    assert os.listdir("empty") == [] and n1.sh("find /etc /usr/local -name 'dos-cluster*'") == ""


def interrupt(command: str, line: str) -> None:
    """Kills a command when it has printed a line."""
    with subprocess.Popen(shlex.split(command), stderr=subprocess.PIPE, text=True) as process:
        for said in process.stderr or []:
            print(said, end="", flush=True)
            if line in said:
                return process.kill()
    raise AssertionError(f"it has ended before {line!r}")


def lose_power(n1: Machine) -> None:
    say("the restore outlasts its command, and then its machine loses power")
    n1.firewall("tcp sport 9000 drop")
    pids = set()
    for _ in range(2):
        interrupt(f"{RESTORE} --timeout=5m", "n1: restoring")
        pids.add(n1.pid("dos-cluster-restore"))
    assert len(pids) == 1 and pids != {0} and n1.sh(SECRETS)
    n1.switch_off()
    n1.firewall("")
    n1.boot()
    n1.await_ssh()
