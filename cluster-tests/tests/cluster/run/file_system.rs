//! The mount as a file system: the public suites, the ways in and out, outages and full disks.

use dos_cluster_tests::phase;
use rustix::process::Signal;

use super::site::{self, two_hosts};

const CALLS: &str = "python3 $PROGRAMS/calls.py";

#[tokio::test]
async fn pjdfstest_and_fsx_pass() {
    let (Some(pjdfstest), Some(fsx)) =
        (site::tool("DOS_TEST_PJDFSTEST"), site::tool("DOS_TEST_FSX"))
    else {
        return;
    };
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let here = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/run");
    // With /srv/shop itself, pjdfstest overflows when it computes a path that is too long.
    let said = a.sh(&format!("mkdir -p /srv/other /srv/shop/pjdfstests; $RUN --import -- {pjdfstest} -c {here}/pjdfstest.toml -p /srv/shop/pjdfstests -s /srv/other")).await;
    phase(&said);
    assert!(said.contains(" 0 failed"));
    let sum = "sha256sum /srv/shop/file";
    let said = a.sh(&format!("$RUN --fold-from 8MiB -- sh -ec '{fsx} -f {here}/fsx.toml -S 1 -N 3000 /srv/shop/file; {sum}'")).await;
    assert!(
        said.ends_with(&b.sh(&format!("$RUN -- {sum}")).await),
        "{said}"
    );
    cluster.finish().await;
}

#[tokio::test]
async fn every_kind_of_file_survives_a_move_an_export_a_restore_and_an_import() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh(&format!(
        "mkdir /srv/shop; cd /srv/shop; $RUN -- {CALLS} make refused"
    ))
    .await;
    b.sh(&format!("$RUN -- env -C /srv/shop {CALLS} check"))
        .await;
    b.sh(&format!(
        "$BIN restore --job shop --worker db --to restored; cd restored; {CALLS} check"
    ))
    .await;
    let import = "$BIN run --job shop --worker imported --import --dir . --";
    b.sh(&format!("cd restored; {import} {CALLS} check; {import} true; test -z \"$(ls)\"; cd .dos/imported; {CALLS} check")).await;
    a.sh(&format!(
        "mkdir /srv/imported; cd /srv/imported; {import} {CALLS} check"
    ))
    .await;
    a.sh(&format!("DOS_CLUSTER_ENDPOINTS= $BIN export --dir /srv/shop --to exported -o json | python3 -m json.tool; cd exported; {CALLS} check")).await;
    a.fails(
        "$BIN export --dir /srv/shop --to exported",
        1,
        &["not empty"],
    )
    .await;
    a.fails("$BIN export --dir exported --to other", 1, &["no volume"])
        .await;
    cluster.finish().await;
}

#[tokio::test]
async fn cached_files_take_no_requests_and_are_never_stale() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- env -C /srv/shop python3 $PROGRAMS/caches.py")
        .await;

    phase("a reader that has kept the mount of a killed `run`");
    let run = a.hold("", "echo old > f", "").await;
    a.sh("mkdir /srv/kept; mount --bind /srv/shop /srv/kept; cat /srv/kept/f /srv/kept/f")
        .await;
    run.signal(Signal::KILL);
    a.sh("timeout 30 sh -c 'while cat /srv/kept/f; do sleep 0.05; done'; umount -l /srv/kept")
        .await;
    cluster.finish().await;
}

#[tokio::test]
async fn without_a_majority_every_sync_waits_and_nothing_is_lost() {
    let Some((mut cluster, a, b)) = two_hosts().await else {
        return;
    };
    phase("with a timeout: EIO");
    let mut run = a
        .hold(
            "--lease 10m --sync-timeout 200ms --sync-writes '*-wal'",
            "",
            &format!("{CALLS} outage; echo kept > plain || echo refused"),
        )
        .await;
    cluster.kill9_all();
    run.go_on();
    run.says("refused").await;
    run.exits_with(8, "the next `run` in it sends them").await;
    // The copy was synced, so it would outlast a reboot.
    a.sh("! grep in-use /srv/shop/.dos/store/.dos-worker").await;
    cluster.start_all();
    cluster.ready().await;
    site::free_lease(&cluster).await;

    phase("without: a process that waits can be killed");
    let mut run = a
        .hold(
            "--lease 10m",
            "test -d below",
            "echo late > f; timeout 1 sync f || echo killed; sync f; echo synced",
        )
        .await;
    cluster.kill9_all();
    run.go_on();
    run.says("killed").await;
    run.says("waiting for the cluster").await;
    assert!(!run.said().contains("synced"));
    cluster.start_all();
    run.exits_with(0, "synced").await;

    phase("with --freeze-for 0 the outage restarts the program");
    let mut run = b
        .hold(
            "--standby --freeze-for 0",
            "grep late f; test ! -e once || echo again; touch once",
            "",
        )
        .await;
    cluster.kill9_all();
    run.says("its lease ran out").await;
    cluster.start_all();
    run.says("again").await;
    run.signal(Signal::TERM);
    run.exits_with(143, "").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_full_local_disk_is_enospc_until_there_is_room() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let script = r#"mount -t tmpfs -o size=32M none /srv
        $RUN -- sh -exc 'cd /srv/shop; echo first > kept; sync kept
        cat /dev/urandom 2>&1 > large | grep -q "No space"
        rm large
        until head -c 5M /dev/urandom > again; do sleep 0.1; done
        until cat /dev/zero > ../other || true; seq 500 | xargs -I N chown N kept 2>&1 | grep -q "No space"; do :; done
        sync kept; rm ../other
        for _ in $(seq 20); do until head -c 2M /dev/urandom > rewritten; do sleep 0.1; done; done
        echo second >> kept; sha256sum *'"#;
    let sums = a.sh(script).await;
    assert_eq!(
        b.sh("$RUN -- sh -c 'cd /srv/shop; sha256sum *'").await,
        sums
    );
    b.fails(
        "mkdir small; mount -t tmpfs -o size=1M none small; $BIN export --dir /srv/shop --to small",
        1,
        &["No space"],
    )
    .await;
    assert_eq!(b.sh("ls -A small").await, "");
    b.fails(
        "$BIN export --dir /srv/shop --to /srv/shop/out",
        1,
        &["inside"],
    )
    .await;
    cluster.finish().await;
}
