"""Deploys that fail under load or lose their connection, an interrupted rollback, and expired certificates."""

import shlex
import subprocess

from harness.shell import ROOT, attempt, follow, say, sh
from harness.waits import wait_until

from machines import SUBNET, Machine, boot
from product import INIT, VARIABLES, Customers, ask, deploy, expect, holder, make_shop

DEPLOY = deploy("--copy shop -- {app}/app")
ROLLBACK = "dos-cluster deploy --ssh root@n1,root@n2 shop/web --rollback --yes"


def play() -> None:
    machines = boot("n1", "n2", "n3")
    expect(f"{INIT} --valid-for 2d", 0, sh("date -u -d '2 days' +%F").strip(), f"{INIT} --upgrade")
    make_shop()

    say("a failed first deploy leaves its upload")
    sh("head -c 9000000 /dev/urandom >shop/large")
    expect(deploy("--copy shop -- false"), 1, ", 8.5")
    sh("echo 1 >shop/version")
    expect(DEPLOY, 0, "sent 1 file,")
    expect(ROLLBACK, 4, "no version before")

    failed_deploy()
    lost_connection(machines)
    interrupted_rollback()
    root_writes_into_its_copy(machines[2])
    expired_certificates(machines[0])

    follow("On three machines", "../../README.md", f"cd {ROOT}/deploy")
    assert sh("curl --silent --noproxy n1 n1") == "The tea shop\n"


def failed_deploy() -> None:
    say("the rewind after a failed deploy keeps the old version's last order")
    customers = Customers()
    customers.check("n1", "n2")
    destroys = deploy("-- sh -c 'rm -f db*; touch /tmp/began; until [ -e /tmp/fail ]; do sleep 0.1; done; exit 1'")
    other = "n1" if holder().name == "n2" else "n2"
    with subprocess.Popen(shlex.split(destroys), stderr=subprocess.PIPE, text=True) as process:
        wait_until("the new version starts", lambda: attempt(f"ssh -n root@{other} ls /tmp/began")[0])
        customers.gone.set()
        promised = set(customers.acknowledged)
        sh(f"ssh root@{other} touch /tmp/fail")
        said = process.communicate()[1]

    sh(said.split("try: ")[-1].strip() + " --yes")
    assert promised <= set(sh("curl --silent --noproxy n1 n1").split())


def lost_connection(machines: list[Machine]) -> None:
    say("the user's machine loses its network during the switchover")
    sh("echo 2 >shop/version")
    old = ask("worker show shop/web")["holder"]
    with subprocess.Popen(shlex.split(DEPLOY), stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr and any("switching over" in it for it in process.stderr)
        wait_until("the switchover", lambda: ask("worker show shop/web")["holder"] not in (old, None))
        for it in machines:
            it.firewall(f"ip saddr {SUBNET}.254 meta l4proto tcp reject with tcp reset")
        said = process.stderr.read()
    assert "unknown" in said and "worker show" in said and "rewind" not in said, said

    for it in machines:
        it.firewall("")
    sh(DEPLOY)


def interrupted_rollback() -> None:
    say("a rollback is killed, and repeated")
    assert sh("dos-cluster exec shop/web -- sh -c 'touch new; cat {app}/version'") == "2\n"
    with subprocess.Popen(shlex.split(ROLLBACK), stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr and any("rewound the files" in it for it in process.stderr)
        process.kill()
    assert "rollback_unfinished" in str(ask("status")["findings"])
    sh(ROLLBACK)
    assert "rollback_unfinished" not in str(ask("status")["findings"])
    assert sh("dos-cluster exec shop/web -- sh -c 'test ! -e new && cat {app}/version'") == "1\n"


def root_writes_into_its_copy(host: Machine) -> None:
    say("a program of root writes into its application")
    line = f"dos-cluster deploy --ssh root@{host.name} --user root notes/web --dir /srv/notes --copy shop"
    sh(f"{line} -- sh -c 'echo kept >{{app}}/notes.db; exec sleep 1d'")
    wait_until(
        "run warns", lambda: 'notes.db"]. Those files are not replicated' in sh("dos-cluster logs notes/web"), 30
    )
    expect(f"{line} --dry-run -- true", 0, 'notes.db"]', "not replicated")
    remove = f"dos-cluster deploy --ssh root@{host.name} notes/web --remove"
    for command in f"{line} -- true", remove:
        expect(f"{command} </dev/null", 4, 'notes.db"]', "--yes")


def expired_certificates(host: Machine) -> None:
    say("the command that the messages name renews expired certificates for five years")
    sh(f"{INIT} --upgrade --valid-for 40s")
    expect(f"{VARIABLES}; dos-cluster status", 0, "init --ssh HOST,HOST,HOST --upgrade")
    wait_until("they expire", lambda: not attempt(f"{VARIABLES}; dos-cluster job list --timeout 2s")[0])
    expect(f"{VARIABLES}; ! dos-cluster job list --timeout 2s", 0, "--upgrade")

    sh(f"{INIT} --upgrade; {DEPLOY}")
    for file in "certs/tls.crt", "workers/shop.web.pem":
        sh(f"openssl x509 -checkend {5 * 365 * 86400} -in {host.root}/etc/dos-cluster/{file}")
