"""The README's commands and the manual's page, as they are written, with a bad deploy in between."""

from machines import boot
from product import UNIT, VARIABLES, Customers, ask, copy_shop, deploy, expect, holder, make_shop, manual, other_build
from shell import follow, say


def play() -> None:
    n1, n2, n3 = boot("n1", "n2", "n3")
    make_shop()
    follow("On three machines", "../../README.md")
    customers = Customers()
    customers.check("n1", "n2")
    assert n1.sh("id shop") == n2.sh("id shop")
    expect("dos-cluster --endpoints n1:7420 worker list", 4, "certificate")
    expect(f"! grep -rqF -e $(sed -n 3p .config/dos-cluster/ca.key) {n1.root}/etc/dos-cluster", 0)
    expect("ssh root@n1 'set -a; . /etc/dos-cluster/workers/*.env; dos-cluster worker open shop/other'", 4, "writer")

    pids = [it.pid() for it in (n1, n2, n3)]
    manual("Set up the servers")
    assert pids == [it.pid() for it in (n1, n2, n3)], "a second init has restarted a server"
    follow("Upgrade the servers", "cluster.md", other_build())
    for it in n1, n2, n3:
        assert it.sh(f"md5sum </proc/{it.pid()}/exe") == expect("md5sum <next/dos-cluster", 0)
    customers.check("n1", "n2")

    copy_shop(n1, n2)
    manual("Deploy a new version")
    assert holder() is n2 and "/opt/shop-2/shop.py" in n2.sh(f"systemctl status --full {UNIT}")
    assert "from=host" in n2.sh(f"systemctl cat {UNIT}"), "the manual has dropped a part of the README's command"
    assert [it["expires"] for it in ask("worker bookmark shop/web --list")["bookmarks"]] == [True]
    assert n2.sh("dos-cluster exec --dir /srv/shop -- sh -c 'id -un; ls db'") == "shop\ndb\n"
    expect("ssh root@n1 dos-cluster exec --dir /srv/shop -- true", 4, "the holder is n2")

    say("a bad deploy")
    good = n1.sh(f"systemctl cat {UNIT}")
    expect(
        deploy("-- sh -c 'echo no such table | tr a-z A-Z; exit 3'"),
        1,
        "NO SUCH TABLE",
        "old line is back",
        "rewind --at deploy-",
    )
    assert [it.sh(f"systemctl cat {UNIT}") for it in (n1, n2)] == [good, good]
    manual("Stop it, and run commands beside it")
    customers.check("n1", "n2")

    say("the holder's machine is lost")
    if holder() is not n2:
        ask("worker switchover shop/web")
    n2.switch_off()
    copy_shop(*boot("n4"))
    customers.check("n1")
    manual("Replace a lost machine")
    customers.check("n1", "n4")
    expect(
        f"{VARIABLES}; echo $DOS_CLUSTER_ENDPOINTS; dos-cluster worker list",
        0,
        "n1:7420,n3:7420,n4:7420",
        "serving",
        " 80 ",
    )
    manual("Remove a program")
    assert (
        n1.sh("ls -A /srv/shop; ls /etc/dos-cluster/workers; systemctl list-units --all --quiet 'dos-run*'") == ".dos\n"
    )
    assert ask("worker show shop/web")["program"]["state"] == "not running"
