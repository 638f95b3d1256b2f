//! An operator's slips around a worker of `run` lose nothing.

use dos_cluster_tests::phase;
use rustix::process::Signal;

use super::site::{self, two_hosts};

#[tokio::test]
async fn commands_for_other_workers_do_not_harm_it() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let mut holder = a
        .hold("--standby --lease 2s", "echo kept > f; sync f", "")
        .await;
    let epoch = site::shown(&cluster).await["epoch"].clone();
    b.sh(&format!(
        "$BIN checkpoint commit shop/db 1 --epoch {epoch} dos-run.store=0"
    ))
    .await;
    for (line, cure) in [
        (
            "journal rm --yes shop/db/dos-run.store",
            "`worker rm` removes the worker",
        ),
        (
            "journal append shop/db/dos-run.store < /dev/null",
            "in the mount",
        ),
        (
            "journal append shop/db/other < /dev/null",
            "no other journal",
        ),
        ("worker takeover shop/db --at 1", "worker rewind"),
        (
            "restore --job shop --worker db --at 1 --to /srv/cut",
            "--copy",
        ),
    ] {
        b.fails(&format!("$BIN {line}"), 4, &[cure]).await;
    }
    a.sh("echo more >> /srv/shop/f; sync /srv/shop/f").await;
    assert_eq!(site::shown(&cluster).await["epoch"], epoch);

    phase("a restore gives the files, although a standby takes over meanwhile");
    a.sh(&site::noise("large", 60, 1)).await;
    let standby = b.stand_by("--lease 2s").await;
    let restore =
        "$BIN restore --job shop --worker db --to /srv/plain --yes; grep -q more /srv/plain/f";
    b.fails(restore, 0, &["starts the program again"]).await;
    drop(standby);

    phase("the copy of a removed worker is not given up for a new one of that name");
    holder.signal(Signal::KILL);
    holder.exits().await;
    b.sh("$BIN worker rm shop/db --now --yes; $BIN run --job shop --worker db --dir /srv/new -- true").await;
    a.fails("$RUN --standby -- true", 4, &["was removed", "export"])
        .await;
    cluster.finish().await;
}

#[tokio::test]
async fn the_bare_directory_takes_no_files() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    // After the unmount, only an open descriptor syncs the volume. The acknowledgements are
    // appended, because the program may be killed between a truncation and its write.
    let orders = "exec 9< /srv/shop; for i in $(seq 100000); do echo $i > /srv/shop/order$i && sync /dev/fd/9 && echo $i >> /srv/acked; [ $i != 1 ] || echo up; done";
    let mut holder = a.start(&format!("$RUN -- sh -c '{orders}'"));
    holder.says("up").await;
    let mut standby = b.stand_by("").await;
    b.fails("echo stray > /srv/shop/f", 2, &["not permitted"])
        .await;

    a.sh("umount -l /srv/shop").await;
    holder.exits_with(4, "its directory was unmounted").await;
    assert_eq!(a.sh("ls -A /srv/shop").await, ".dos\n");
    standby.says("holding").await;
    let acked = a.sh("tail -n1 /srv/acked").await;
    b.sh(&format!("test -s /srv/shop/order{acked}")).await;

    phase("the seal goes when run is killed, and else at the next start");
    drop(standby);
    b.sh("umount -l /srv/shop; flock /srv/shop/.dos rm -r /srv/shop")
        .await;
    a.sh("chattr +i /srv/shop; $RUN -- true; chattr +i /srv/shop; $BIN restore --job shop --worker db --to /srv/shop --force; touch /srv/shop/plain").await;
    cluster.finish().await;
}

#[tokio::test]
async fn root_in_a_container_cannot_write_into_the_bare_directory() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    // The mounts are the host's, as with a volume whose mounts propagate. Only /proc is the container's own.
    let container = "unshare -pf --kill-child --mount-proc --propagation unchanged";
    for host in [&a, &b] {
        host.sh("mount --make-shared /srv").await;
    }
    let program = "sh -c 'echo up; cat; umount -l /srv/shop; echo stray > /srv/shop/f; cat'";
    let mut holder = a.start(&format!("{container} $RUN -- {program}"));
    holder.says("up").await;
    let mut standby = b.start(&format!(
        "{container} $RUN --standby -- sh -c 'echo holding; cat'"
    ));
    standby.says("has caught up").await;
    b.fails(
        "test -d /srv/shop/.dos/store; echo stray > /srv/shop/f",
        2,
        &["Read-only"],
    )
    .await;
    holder.go_on();
    holder.exits_with(4, "its directory was unmounted").await;
    assert_eq!(
        a.sh("ls -A /srv/shop; touch /srv/shop/plain").await,
        ".dos\n"
    );

    phase("a seal that outlives its container goes at the next start, or with a restore");
    standby.says("holding").await;
    drop(standby);
    b.sh("umount -l /srv/shop; flock /srv/shop/.dos true; $RUN -- touch /srv/shop/g; ! grep /srv/shop /proc/mounts").await;
    let mut holder = b.start(&format!("{container} $RUN -- sh -c 'echo up; cat'"));
    holder.says("up").await;
    drop(holder);
    b.sh("umount -l /srv/shop; flock /srv/shop/.dos true; $BIN restore --job shop --worker db --to /srv/shop --force; rm /srv/shop/g").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_backup_with_a_setgid_directory_restores_where_that_bit_is_forbidden() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- mkdir -m 2775 /srv/shop/shared; $BIN backup create backup")
        .await;
    let verify = "python3 $PROGRAMS/no_setgid.py sh -c 'chmod g+s . || $BIN backup verify backup --restore --scratch /srv'";
    a.fails(verify, 0, &["not permitted"]).await;
    cluster.finish().await;
}
