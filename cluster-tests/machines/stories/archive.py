"""A running cluster gets an archive in a directory. Then all its servers are lost, again and again."""

import json

from harness.shell import ROOT, attempt, say, sh
from harness.waits import wait_until

from machines import Machine, boot
from product import INIT, VARIABLES, ask, await_archived, copy_shop, deploy, expect

ARCHIVE = "'share/the 100%' --key-file archive.key"
RESTORE = f"{INIT} --restore --archive '/mnt/the 100%'"
EXEC = "dos-cluster exec --dir /srv/shop --"


def play() -> None:
    servers = boot("n1", "n2", "n3", "n4")
    sh(INIT)
    init = f"{INIT} --archive '/mnt/the 100%'"
    expect(init, 4, "this machine lacks /mnt/the 100%", "add --upgrade")
    sh("mkdir -m 777 'share/the 100%'")
    expect(f"{init} --upgrade", 0, "keep a copy")
    pids = [it.pid() for it in servers[:3]]
    sh(init)
    assert pids == [it.pid() for it in servers[:3]]
    sh(f"dos-cluster join --ssh root@n4; {VARIABLES}; dos-cluster leader transfer n4")
    assert ask("status")["archive"]["differing"] == []
    sh("cp .config/dos-cluster/archive.key .; dos-cluster backup keygen wrong.key")
    expect(f"{init}/ --upgrade --archive-key-file wrong.key", 4, "a new prefix")
    host = servers.pop()
    copy_shop(host)
    sh(deploy(hosts="root@n4"))
    host.sh(f"{EXEC} sh -c 'echo tea >order'")
    await_archived(ARCHIVE, "ordered")
    expect(f"dos-cluster backup restore {ARCHIVE} shop/web --to web; cat web/order", 0, "restored as of", "tea")

    say("the user's machine and the host survive, and the host goes on by itself")
    host.sh(f"{EXEC} sh -c 'echo milk >order; sync order'; systemctl disable --now dos-cluster")
    for it in servers:
        it.switch_off()
    servers = boot("n1", "n2", "n3")
    expect(INIT, 4, "--restore")
    expect(f"{RESTORE} --retire-old-cluster --consistent", 0, "shop/web  restored as of")
    servers[0].sh("grep recovered_from /var/lib/dos-cluster/IDENTITY")
    wait_until("the host goes on", lambda: attempt(f"{VARIABLES}; dos-cluster worker list | grep serving")[0])
    assert host.sh(f"{EXEC} cat order") == "milk\n"
    await_archived(ARCHIVE, "again")
    without_the_ca(servers, host)
    with_damage(servers)


def lose_data(servers: list[Machine]) -> None:
    """Moves it aside as the manual says."""
    page = (ROOT / "src/docs/backups.md").read_text()
    lines = [it for it in page.splitlines() if "/var/lib/dos-cluster.lost" in it]
    for it in servers:
        it.sh("\n".join(["systemctl stop dos-cluster", *lines, "rm -r /var/lib/dos-cluster.lost"]))


def without_the_ca(servers: list[Machine], host: Machine) -> None:
    say("the servers lose only their data, and the user's machine is lost too")
    host.sh(f"{EXEC} sh -c 'echo rum >order; sync order'")
    lose_data(servers)
    sh("rm -r .config")
    servers[0].sh("rm /etc/dos-cluster/archive.key")
    alone = RESTORE.replace(",root@n2,root@n3", "")
    expect(f"{alone} --archive-key-file wrong.key", 4, "n1: ", "is encrypted with key")
    expect(f"{RESTORE} --archive-key-file archive.key --cluster {'1' * 32}", 4, "--key-file archive.key")
    expect(f"{RESTORE} --archive-key-file archive.key --at latest", 0, "shop/web  restored as of")
    expect(deploy(hosts="root@n4"), 4, "delete the file")
    host.sh("rm /etc/dos-cluster/workers/*.pem")
    sh(deploy(hosts="root@n4"))
    assert host.sh(f"{EXEC} cat order") == "rum\n"
    await_archived(ARCHIVE, "third")
    host.switch_off()


def with_damage(servers: list[Machine]) -> None:
    say("a worker with a damaged object is left out, which a repeated command says too")
    for value in "first", "second":
        sh(f"{VARIABLES}; dos-cluster run shop/mail --dir mail -- sh -c 'echo {value} >$0' $PWD/mail/value")
        read = f"rm -rf proof; dos-cluster backup restore {ARCHIVE} shop/mail --to proof && grep {value} proof/value"
        sh(f"until {read}; do sleep 0.5; done 2>&1")
    lose_data(servers)
    chains = json.loads(sh(f"dos-cluster backup list {ARCHIVE} -o json"))["chains"]
    folder = next(it["folder"] for it in chains if it["worker"] == "shop/mail")
    sh(f"cd share/*/*/{folder}/segments; truncate -s -1 $(ls | head -n 1)")
    for _ in range(2):
        expect(RESTORE, 6, "shop/web", "restored as of", "serves the other workers")
    assert [it["worker"] for it in ask("worker list")["workers"]] == ["shop/web"]
    expect(f"{RESTORE} --nearest", 4, "another restore")
    await_archived(ARCHIVE, "fourth")
    lose_data(servers)
    # shop/web has gone on in a cluster without shop/mail, so the two have no common moment.
    expect(f"{RESTORE} --nearest", 4, "different moments", "--independent")
    expect(f"{RESTORE} --nearest --independent", 0, "warning: shop/mail", "shop/mail  restored as of")
