"""Deploys that are refused, fail or are interrupted; odd names; and a worker that is stopped."""

import shlex
import subprocess

from harness.shell import say, sh
from harness.waits import wait_until

from machines import SUBNET, Machine, boot
from product import INIT, UNIT, VARIABLES, Customers, ask, copy_shop, deploy, expect, holder

THREE = "root@n1,root@n2,root@n4"


def play() -> None:
    n1, n2, n3, n4 = boot("n1", "n2", "n3", "n4")
    sh(INIT)
    odd_names(n3)
    refusals(n1, n2)
    copy_shop(n1, n2, n4)
    expect(deploy("--dry-run -- /opt/shop/app", "root@n4"), 0, "useradd", "fuse3", "install /usr/local/bin/dos-cluster")
    n4.sh("! id shop")

    say("the first deploy imports, and fails")
    expect(deploy("--import -- false", THREE), 1, "units were removed again")
    assert n2.sh("ls /etc/dos-cluster/workers") == ""
    expect(deploy("--import --address 'http={host}:80' -o json -- /opt/shop/app", THREE), 0, '"state": "serving"')
    assert n4.sh("id -u shop") == "1234\n" and holder().sh("dos-cluster exec --dir /srv/shop -- cat old") == "kept\n"
    expect(f"{VARIABLES}; dos-cluster endpoint list", 0, f"{holder().name}:80")
    customers = Customers()
    bad_lines([n1, n2, n4])
    customers.check("n1", "n2", "n4")

    say("a stop lasts through a deploy and the reboot of all machines, and root's files block no start")
    ask("worker stop shop/web")
    expect(deploy("-- /opt/shop-2/app", THREE), 0, "stays stopped")
    n1.sh("echo stray >/srv/shop/f; mkdir /srv/shop/d; echo deep >/srv/shop/d/f")
    for it in n1, n2, n3, n4:
        it.switch_off()
    for it in n1, n2, n3, n4:
        it.boot()
    for it in n1, n2, n4:
        it.await_ssh()
        it.sh("until dos-cluster exec --dir /srv/shop -- true 2>&1 | grep 'is stopped'; do sleep 0.2; done")
    assert n1.sh("cat /srv/shop/.dos/stray-*/f /srv/shop/.dos-stray-*-d/f; ls /srv/shop") == "stray\ndeep\n"
    assert "shop" not in str(ask("status")["findings"])
    ask("worker start shop/web")
    customers.check("n1", "n2", "n4")

    say("a single host, and the rewind that a bad deploy prints")
    sh(deploy("--remove", "root@n2,root@n4"))
    sh(deploy(hosts="root@n1"))
    customers.check("n1")
    said = expect(deploy("-- rm old", "root@n1"), 1, "what they had before")
    n1.sh("dos-cluster exec --dir /srv/shop -- test ! -e old")
    sh(said.split("try: ")[-1].strip() + " --yes")
    assert n1.sh("dos-cluster exec --dir /srv/shop -- cat old") == "kept\n"
    ask("job set shop --keep-for 1s --yes")
    wait_until("the bookmarks expire", lambda: not ask("worker bookmark shop/web --list")["bookmarks"])


def odd_names(host: Machine) -> None:
    say("names and arguments stay text")
    odd = "-a b'\"$HOME %H `id` \\"
    words = [odd, "", ";", "${DOS_HOST}", "$DOS_HOST", "{host}", "two\nlines\t#", "é", "--"]
    names = ["dos-cluster", "deploy", "--ssh=root@n3", f"--job={odd}", f"--worker={odd}"]
    program = ["sh", "-c", 'printf "%s\\0" "$@" >got; exec sleep 1d', "sh", *words]
    for _ in range(2):
        subprocess.run(
            [
                *names,
                "--user=odd",
                f"--dir=/srv/{odd}",
                '--check=test -s "$(echo /srv/*/got)"',
                "--freeze-for=1m",
                "--",
                *program,
            ],
            check=True,
        )
    got = host.sh(f"dos-cluster exec --dir {shlex.quote(f'/srv/{odd}')} -- od -An -v -tx1 got")
    assert bytes.fromhex(got).decode(errors="surrogateescape").split("\0") == [*words, ""]
    assert [it["worker"] for it in ask("worker list")["workers"]] == [f"{odd}/{odd}"]
    assert "PRIVATE KEY" not in host.sh("journalctl --all --output verbose | tr -cd '[:print:]'")
    subprocess.run([*names, "--remove"], check=True)


def refusals(n1: Machine, n2: Machine) -> None:
    say("all problems at once")
    n1.sh("useradd --uid 1233 shop; systemd-run --unit other --socket-property ListenStream=80 true")
    n2.sh("useradd --uid 1234 shop; mkdir /srv/shop; echo kept >/srv/shop/old; chown -R shop: /srv/shop")
    n2.firewall(f"ip saddr {SUBNET}.1 tcp dport 80 reject")
    expect(
        deploy(),
        4,
        "uid 1234 on this host, but 1233",
        "--copy DIR",
        "cannot listen on 0.0.0.0:80",
        "--import",
        "n1: cannot reach n2:80",
    )
    n1.sh("userdel shop; systemctl stop other.socket")
    n2.firewall("")
    for flag in "--take-over", "--host-name one", "--workdir here":
        expect(deploy(f"{flag} -- true"), 2, flag.split()[0])
    expect(deploy("-- echo \"$(printf '\\377')\""), 2, "is not UTF-8")


def bad_lines(hosts: list[Machine]) -> None:
    good = hosts[0].sh(f"systemctl cat {UNIT}")
    standby = next(it for it in hosts if it is not holder())
    expect(deploy(hosts=f"root@{standby.name}"), 4, "is the primary of shop/web")
    standby.sh(f"echo '# mine' >>/etc/systemd/system/{UNIT}.service")
    expect(deploy(hosts=THREE), 4, "was edited")
    standby.sh(f"sed -i '$d' /etc/systemd/system/{UNIT}.service")

    say("a deploy is interrupted while its program hangs")
    hangs = "--wait 4s --stop-timeout 1s -- sh -c 'trap : TERM; while :; do sleep 1; done'"
    old = ask("worker show shop/web")["holder"]
    process = subprocess.Popen(shlex.split(deploy(hangs, THREE)), stderr=subprocess.PIPE, text=True)
    assert process.stderr and any("switching over" in it for it in process.stderr)
    wait_until("the switchover", lambda: ask("worker show shop/web")["holder"] not in (old, None))
    process.kill()
    # The failure of the first deploy counts until a program has served for 20 s.
    state = ask("worker show shop/web")["program"]["state"]
    say(f"its program is {state}")
    assert state in ("starting", "failing")
    for line, why in [
        (hangs, "does not serve after 4s"),
        (hangs, "does not serve after 4s"),
        ("-- timeout 2 /opt/shop/app", "code 124"),
        ("--check false --check-start 2s --wait 1m -- /opt/shop/app", "check"),
        ("--publish 22=3001 -- /opt/shop/app", "cannot publish"),
        ("--publish 81=22 -- /opt/shop/app", "cannot start the program"),
    ]:
        say(line)
        expect(deploy(line, THREE), 1, why, "what they had before")
        assert {it.sh(f"systemctl cat {UNIT}") for it in hosts} == {good}
