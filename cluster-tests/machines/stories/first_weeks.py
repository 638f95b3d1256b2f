"""The README's commands and the manual's page, as they are written, with a Django site."""

import subprocess

from harness.shell import blocks, follow, say, sh
from harness.waits import wait_until

import django_site
from machines import Machine, boot
from product import (
    TO_BE_ROLLED_BACK,
    UNIT,
    VARIABLES,
    Customers,
    ask,
    deployed_files,
    expect,
    holder,
    manual,
    other_build,
    request,
)

(DEPLOY,) = blocks("Deploy a new version", "cluster.md")


def play() -> None:
    n1, n2, n3 = boot("n1", "n2", "n3")
    django_site.make(n3)
    assert follow("On three machines", "../../README.md").split()[-4:] == ["ANSWERS", "AT", "n1:80,", "n2:80"]
    customers = Customers(pause=0.5)
    customers.check("n1", "n2")
    assert n1.sh("id shop") == n2.sh("id shop")
    expect("dos-cluster status --timeout 1s", 3, "first run: . ", ".config/dos-cluster/env")
    expect("dos-cluster --endpoints n1:7420 worker list", 4, "certificate")
    expect(f"! grep -rqF -e $(sed -n 3p .config/dos-cluster/ca.key) {n1.root}/etc/dos-cluster", 0)
    expect("ssh root@n1 'set -a; . /etc/dos-cluster/workers/*.env; dos-cluster worker open shop/other'", 4, "writer")
    commands_and_secrets(n1, n2)

    pids = [it.pid() for it in (n1, n2, n3)]
    manual("Set up the servers")
    assert pids == [it.pid() for it in (n1, n2, n3)], "a second init has restarted a server"
    follow("Upgrade the servers", "cluster.md", other_build())
    for it in n1, n2, n3:
        assert it.sh(f"md5sum </proc/{it.pid()}/exe") == expect("md5sum <next/dos-cluster", 0)
    customers.check("n1", "n2")

    second_version(n1, n2)
    destructive_migration(customers)
    if holder() is not n2:
        ask("worker switchover shop/web")
    manual("Stop it, and run commands beside it")
    customers.check("n1", "n2")
    missed_deploy(n1, n2)
    customers.check("n1")
    manual("Replace a lost machine")
    customers.check("n1", "n4")
    assert request("n4", "GET", "/VERSION") == "3"
    listed = f"{VARIABLES}; echo $DOS_CLUSTER_ENDPOINTS; dos-cluster worker list"
    expect(listed, 0, "n1:7420,n3:7420,n4:7420", "serving", " 80 ")
    manual("Remove a program")
    left = "ls -A /srv/shop; find /etc/dos-cluster/workers /opt/dos-cluster -mindepth 1; systemctl list-units --all -q 'dos-run*'"
    assert n1.sh(left) == ".dos\n"
    assert ask("worker show shop/web")["program"]["state"] == "not running"


def commands_and_secrets(n1: Machine, n2: Machine) -> None:
    say("an admin user is made at a terminal, and the secret arrives unseen")
    password = "a-long-pass-phrase"
    answers = [("Username", "ada"), ("Email", ""), ("Password:", password), ("(again):", password)]
    shown = django_site.converse("dos-cluster exec shop/web -- {app}/manage.py createsuperuser", answers)
    assert "Superuser created" in shown and password not in shown, shown
    assert request("n2", "GET", "/SECRET_KEY") == django_site.SECRET
    assert sh("dos-cluster exec shop/web -- printenv SECRET_KEY") == django_site.SECRET + "\n"
    assert sh("dos-cluster exec shop/web -- sh -c 'id -un; ls db; touch ~/mine'") == "shop\ndb\n"
    expect("ssh root@n2 dos-cluster exec --dir /srv/shop -- true", 4, "the primary is n1")
    public = "cat /proc/*/cmdline /proc/*/environ; grep -rh . /etc/dos-cluster /etc/systemd /opt; systemctl show 'dos*'"
    for it in n1, n2:
        assert "--env-file" in it.sh(
            f'runuser -u nobody -- sh -c "{public}" 2>/dev/null | grep -a -e s3cr3t -e env-file'
        )
        it.sh(f'! {{ runuser -u nobody -- sh -c "{public}"; journalctl --all -o verbose; }} 2>&1 | grep -a s3cr3[t]')


def second_version(n1: Machine, n2: Machine) -> None:
    say("a second version has a migration, and the output of both hosts is followed")
    with subprocess.Popen(["dos-cluster", "logs", "shop/web", "--follow"], stdout=subprocess.PIPE, text=True) as logs:
        lines = logs.stdout
        assert lines and any(" n1 " in it and "POST /" in it for it in lines)
        django_site.configure('VERSION = 2; INSTALLED_APPS += ["django.contrib.sites"]')
        with subprocess.Popen(["bash", "-c", DEPLOY], stderr=subprocess.PIPE, text=True) as deploy:
            assert any(" n2 " in it and "Applying sites.0001_initial" in it for it in lines)
            logs.terminate()
            lines.read()
            assert deploy.stderr and "n2: has the application; sent 1 file" in deploy.stderr.read()
    assert (logs.returncode, deploy.returncode) == (0, 0)
    assert holder() is n2 and request("n1", "GET", "/VERSION") == "2"
    assert "--publish=80=3000" in n2.sh(f"systemctl cat {UNIT}"), (
        "the manual has dropped a part of the README's command"
    )
    assert [it["expires"] for it in ask("worker bookmark shop/web --list")["bookmarks"]] == [True]

    say("a bad deploy")
    good = [deployed_files(it) for it in (n1, n2)]
    sh("cp -r shop bad; echo 'import missing' >>bad/config/settings.py; echo SECRET_KEY=other >bad.env")
    bad = DEPLOY.replace("./shop", "./bad").replace("shop.env", "bad.env")
    expect(bad, 1, "No module named 'missing'", "what they had before", "rewind --at deploy-")
    assert [deployed_files(it) for it in (n1, n2)] == good


def destructive_migration(customers: Customers) -> None:
    say("a migration deletes all orders under load, and one command brings them back")
    sh("cp -r shop worse; mkdir -p worse/tidy/migrations; touch worse/tidy/{,migrations/}__init__.py")
    sh("cat >worse/tidy/migrations/0001_initial.py", django_site.DESTRUCTIVE_MIGRATION)
    sh("cat >>worse/config/settings.py", f'VERSION = 9; INSTALLED_APPS += ["tidy"]; RESPONSE = "{TO_BE_ROLLED_BACK}"')
    usual, customers.pause = customers.pause, 0.05
    expect(DEPLOY.replace("./shop", "./worse").replace("shop.env", "bad.env"), 0, "certificates expire on")
    customers.pause = usual
    assert customers.acknowledged[0] not in wait_until("it serves", lambda: request("n1", "GET", "/")).split()

    bookmark = max(it["name"] for it in ask("worker bookmark shop/web --list")["bookmarks"])
    expect(f"{VARIABLES}; ! dos-cluster worker rewind shop/web --at {bookmark}", 0, "--rollback shop/web")
    (rollback,) = blocks("Roll back", "cluster.md")
    expect(f"! {rollback}", 0, "discards all writes", "--yes")
    expect(f"{rollback.strip()} --yes", 0, bookmark)
    customers.check("n1", "n2")
    assert [request("n1", "GET", it) for it in ("/VERSION", "/SECRET_KEY")] == ["2", django_site.SECRET]
    expect(f"{rollback.strip()} --yes", 4, "already")


def missed_deploy(n1: Machine, n2: Machine) -> None:
    say("a host misses a deploy, and then the holder is lost")
    n1.switch_off()
    django_site.configure("VERSION = 3")
    expect(DEPLOY, 4, "root@n1", "leave it out of --ssh")
    sh(DEPLOY.replace("root@n1,", ""))
    n1.boot()
    wait_until("n1 is back", lambda: [it["outdated"] for it in ask("worker show shop/web")["standbys"]] == [True])
    wait_until(
        "it is a member again", lambda: "member_" not in expect(f"{VARIABLES}; dos-cluster status -o json || :", 0)
    )
    expect(f"{VARIABLES}; dos-cluster status", 0, "has missed a deploy", "worker start --outdated shop/web")
    assert wait_until("n1 forwards", lambda: request("n1", "GET", "/VERSION")) == "3"
    n2.switch_off()
    boot("n4")
    expect(f"{VARIABLES}; dos-cluster worker start shop/web", 1, "missed a deploy")
    assert ask("worker show shop/web")["program"]["state"] == "silent"
    follow("Deploy while a host is down", "cluster.md", VARIABLES)
    assert wait_until("the old version serves", lambda: request("n1", "GET", "/VERSION")) == "2"
