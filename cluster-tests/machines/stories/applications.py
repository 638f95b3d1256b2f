"""Versions, a second application, a wrong clock, and `exec` and `logs` off their easy path."""

import json
import shlex
import subprocess
from pathlib import Path

from harness.shell import attempt, say, sh
from harness.waits import wait_until

from machines import Machine, boot
from product import INIT, VARIABLES, ask, deploy, deployed_files, expect, holder, make_shop, other_build

HOSTS = "admin@n2,root@n4"
COPY = "--copy shop --env-file shop.env"


def play() -> None:
    _, n2, _, n4 = boot("n1", "n2", "n3", "n4")
    n2.sh("""useradd -m -s /bin/tcsh admin; cp -r .ssh ~admin; chown -R admin ~admin
        echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin
        mkdir /etc/needrestart; useradd --system --uid 60800 --home-dir /nonexistent shop""")
    sh(f"COMPRESSES=yes {INIT}")
    uploaded = int(sh('ip -json -stats link show n3 | grep -oP \'"tx":{"bytes":\\K[0-9]+\''))
    assert uploaded < int(sh("wc -c <$(command -v dos-cluster)")) / 2, uploaded
    n2.sh("grep -q override_rc /etc/needrestart/conf.d/dos-cluster.conf")
    make_shop()
    refusals()
    versions(n2, n4)
    neighbours(n2, n4)
    commands()

    say("a failed deploy puts this program and the certificates back, and takes a new host's unit away")
    good = [deployed_files(it) for it in (n2, n4)]
    expect(f"{other_build()}; {deploy('-- false', f'{HOSTS},root@n3')}", 1, "what they had before")
    assert [deployed_files(it) for it in (n2, n4)] == good
    assert [it["caught_up"] for it in ask("worker show shop/web")["standbys"] if it["host"][:2] != "n3"] == [True]
    expect("ssh root@n3 ls /etc/systemd/system/dos-run*", 2)

    say("the current version fails on a host that has missed it, which then has its own again")
    sh("echo 4 >shop/version")
    if holder() is not n2:
        ask("worker switchover shop/web")
    only_on_n2 = f"{COPY} -- sh -c '[ $DOS_HOST = n2 ] && exec {{app}}/app'"
    sh(deploy(only_on_n2, "admin@n2"))
    outdated = deployed_files(n4)
    expect(deploy(only_on_n2, HOSTS), 1, "what they had before")
    assert deployed_files(n4) == outdated and holder() is n2

    say("the output of the hosts that answer")
    n4.switch_off()
    expect("dos-cluster logs shop/web", 0, "the output of n4 is missing", " n2 ")
    expect("dos-cluster logs shop/web --ssh root@n4", 3, "no host")


def refusals() -> None:
    say("what is wrong on this machine")
    Path("shop.env").write_text("A=1\nPASSWORD=pa$word\n")
    assert "word" not in expect(deploy(f"{COPY} -- {{app}}/app", HOSTS), 2, "line 2", "single quotes")
    Path("shop.env").write_text("PASSWORD='pa$word'\n")
    expect(deploy(f"{COPY} -- {{app}}/shop.pie", HOSTS), 4, "shop/shop.pie is missing")
    expect(deploy("--copy . -- true", HOSTS), 2)
    expect(f"faketime -f +3d {deploy(hosts=HOSTS)}", 4, "its clock is", "ahead")


def versions(*hosts: Machine) -> None:
    say("the last few versions stay, and each costs what differs")
    sh("head -c 9000000 /dev/urandom >shop/large; ln -s /srv/shop/uploads shop/uploads")
    check = """--check 'test "$PASSWORD" = pa\\$word -a -x {app}/app -a -x "$DOS_APP/app" -a -w "$HOME"'"""
    for version in range(4):
        sh(f"echo {version} >shop/version; echo V{version}=1 >>shop.env")
        said = expect(deploy(f"{COPY} {check} -- {{app}}/app", HOSTS), 0)
        assert ("sent 1 file," in said) == (version > 0)
    for it in hosts:
        assert sorted(it.sh("cat /opt/dos-cluster/*/*/version").split()) == ["1", "2", "3"]
        assert it.sh("stat -c '%U %a' /etc/dos-cluster/workers/*.secrets/*") == 3 * "shop 600\n"

    say("a deploy of the same repairs a copy, and outdates no host")
    standby = next(it for it in hosts if it is not holder())
    holder().sh("for it in /opt/dos-cluster/*/*/version; do echo edited >$it; done")
    expect(deploy(f"{COPY} {check} -- {{app}}/app", f"root@{holder().name}"), 0, "sent 1 file")
    assert "hosts_differ" not in str(ask("status")["findings"])
    assert holder() is standby
    sh(deploy(f"{COPY} {check} -- {{app}}/app", HOSTS))


def neighbours(*hosts: Machine) -> None:
    say("a second application on the first one's standby")
    standby = next(it for it in hosts if it is not holder())
    before = deployed_files(standby)
    second = f"dos-cluster deploy --ssh root@{standby.name} --user shop git/web"
    expect(f"{second} --dir /srv/git --publish 81=3000 -- sleep 1d", 4, "port 3000 belongs to worker shop/web")
    expect(f"{second} --dir /srv/shop -- sleep 1d", 4, "/srv/shop belongs to worker shop/web")
    assert deployed_files(standby) == before


def commands() -> None:
    for _ in range(2):
        say(f"exec on {holder().name}")
        words = ["", "a b", "'\"$HOME !! `id` \\n %s", "two\nlines\n", "é"]
        printed = sh(shlex.join(["dos-cluster", "exec", "shop/web", "--", "printf", "%s|", *words]))
        assert printed.split("|") == [*words, ""]
        assert sh("dos-cluster exec shop/web -- cat - {app}/version", "piped ") == "piped 3\n"
        expect("dos-cluster exec shop/web -- sh -c 'exit 7'", 7)
        cron = "runuser -u shop -- env -i /usr/local/bin/dos-cluster exec --dir /srv/shop --if-holder -- /bin/sh -c"
        assert holder().sh(f"{cron} 'echo $PASSWORD $HOME; /bin/cat {{app}}/version'") == "pa$word /home/shop\n3\n"
        command = ["dos-cluster", "exec", "shop/web", "--", "sh", "-c", "echo; exec sleep 4321"]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
            assert process.stdout and process.stdout.readline()
            process.kill()
        wait_until("the command ends with its caller", lambda: not attempt("pgrep -fx 'sleep 4321'")[0], 10)
        ask("worker switchover shop/web")

    entries = [json.loads(it) for it in sh("dos-cluster logs shop/web --since 1h -o json").splitlines()]
    assert {it["host"] for it in entries} == {"n2", "n4"} and len(
        sh("dos-cluster logs shop/web -n 3").splitlines()
    ) == 3
    assert entries == sorted(entries, key=lambda it: int(it["unix_us"]))
    expect("dos-cluster logs shop/none", 4, "no program that runs as worker shop/none")
    ask("worker stop shop/web")
    expect("dos-cluster exec shop/web -- true", 4, "it is stopped", "exec --stopped")
    assert sh("dos-cluster exec shop/web --stopped -- sh -c 'id -un; ls db'") == "shop\ndb\n"
    sh(f"{VARIABLES}; dos-cluster worker start shop/web")
