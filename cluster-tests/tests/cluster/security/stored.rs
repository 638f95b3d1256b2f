//! Archives, backups and restores keep what was private or revoked.

use dos_cluster_tests::{ClusterOptions, eventually, phase, wait::check};

use crate::run::{
    archive,
    site::{Host, WITHIN, is_possible},
};

#[tokio::test(flavor = "multi_thread")]
async fn another_user_reads_no_archive_backup_or_restore_of_private_files() {
    if !is_possible() {
        return;
    }
    let cluster = archive::start(ClusterOptions::new(1), None).await;
    let host = Host::new(&cluster, 1);
    host.sh("$RUN -- sh -c 'echo secret >/srv/shop/cards; chmod 700 /srv/shop'
        mkdir -m 700 logs; echo secret >logs/cards.log; $BIN mirror shop/logs logs --journal '*.log' --once").await;
    archive::caught_up(&cluster).await;
    host.sh("umask 022; mkdir /srv/out; cd /srv/out; mkdir backup run mirror export point from-backup from-archive
        mount -t tmpfs -o mode=755 none point
        $BIN backup create backup
        for to in run point; do $BIN restore shop/db --copy --to $to; done
        $BIN restore shop/logs --copy --to mirror
        $BIN export --dir /srv/shop --to export
        $BIN backup restore backup shop/logs --to from-backup --scratch /srv
        cd $0; sh a restore shop/db --to /srv/out/from-archive; cp -a archive /srv/out").await;

    assert_eq!(
        host.sh("grep -rlx secret /srv/out/[erpmf]* | wc -l").await,
        "6\n"
    );
    let readable = "cd /srv/out; setpriv --reuid 65534 --regid 65534 --clear-groups find . -type f -readable ! -name .dos-worker 2>/dev/null || true";
    let readable = host.sh(readable).await;
    assert_eq!(readable, "./backup/BACKUP\n", "the manifest has no data");

    phase("a file that replaces an open one is as open");
    let again = "chmod 640 /srv/out/mirror/cards.log; $BIN restore shop/logs --copy --force --to /srv/out/mirror >&2
        stat -c %a /srv/out/mirror/cards.log";
    assert_eq!(host.sh(again).await, "640\n");

    phase("what only root's group could read does not pass to the group of the new owner");
    let groups = "$RUN -- sh -c 'cd /srv/shop; touch open; chmod 644 open; chmod 640 cards'; install -d -o 5002 -g 5000 /srv/home
        $BIN restore shop/db --copy --to /srv/home/out >&2; cd /srv/home/out; stat -c '%a %u:%g' cards open";
    assert_eq!(host.sh(groups).await, "640 5002:0\n644 5002:5000\n");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_from_the_archive_has_the_revocations_of_later_times() {
    if !is_possible() {
        return;
    }
    let mut cluster = archive::start(ClusterOptions::new(1).secured(), None).await;
    cluster.allow("audit");
    let host = Host::new(&cluster, 1);
    let admin = "export DOS_CLUSTER_IDENTITY=certs/admin.pem";
    host.sh(&format!("{admin}; $BIN certs issue --role writer --job shop --out lost.pem; $RUN -- touch /srv/shop/file")).await;
    archive::caught_up(&cluster).await;
    host.sh(&format!("{admin}; $BIN worker bookmark shop/db early"))
        .await;
    archive::caught_up(&cluster).await;
    host.sh(&format!("{admin}; $BIN certs revoke lost.pem; until ls archive/*/revoked/notes/* 2>&1; do sleep 0.1; done")).await;

    cluster.kill9_all();
    host.sh("rm -r node1; sh a restore --at early --data-dir node1")
        .await;
    cluster.nodes[0].start();
    eventually("the restored cluster serves", WITHIN, async || {
        let listed = host.output(&format!("{admin}; $BIN job list")).await;
        check(listed.code == 0, || listed.stderr)
    })
    .await;
    host.fails("$BIN --identity lost.pem job list", 4, &["revoked"])
        .await;
    cluster.finish().await;
}
