"""A running cluster gets an archive, and then all its machines are lost and replaced."""

from pathlib import Path

from machines import boot
from product import INIT, VARIABLES, ask, copy_shop, deploy, expect
from shell import attempt, sh, wait_until


def play() -> None:
    servers = boot("n1", "n2", "n3", "n4")
    sh(INIT)
    init = f"{INIT} --archive '/mnt/the 100%'"
    expect(init, 4, "it lacks /mnt/the 100%", "add --upgrade")
    sh("mkdir -m 777 'share/the 100%'")
    expect(f"{init} --upgrade", 0, "keep a copy")
    pids = [it.pid() for it in servers[:3]]
    sh(init)
    assert pids == [it.pid() for it in servers[:3]]
    sh(f"dos-cluster join --ssh root@n4; {VARIABLES}; dos-cluster leader transfer n4")
    assert ask("status")["archive"]["differing"] == []
    copy_shop(servers[0])
    sh(deploy(hosts="root@n1"))
    servers[0].sh("dos-cluster exec --dir /srv/shop -- sh -c 'echo tea >order'")
    ask("worker bookmark shop/web ordered")
    archive = "'share/the 100%' --key-file .config/dos-cluster/archive.key"
    wait_until("it is archived", lambda: attempt(f"dos-cluster backup list {archive} | grep ordered")[0], 15)
    for it in servers:
        it.switch_off()
    expect(f"dos-cluster backup restore {archive} shop/web --to web; cat web/order", 0, "restored as of", "tea")

    host, _, _ = boot("n1", "n2", "n3")
    page = (Path(__file__).parents[3] / "src/docs/backups.md").read_text()
    sh(page.split("On new machines")[1].split("```")[1].removeprefix("text"))
    copy_shop(host)
    sh(deploy(hosts="root@n1"))
    assert host.sh("dos-cluster exec --dir /srv/shop -- cat order") == "tea\n"
