//! Data directories as services have them: new file systems with root's `lost+found`, and `log/` or `state/` on other disks.

use dos_cluster_tests::{
    ClusterOptions, Load, LoadOptions, TestCluster,
    cluster::SETTLE_WITHIN,
    eventually,
    mounts::{self, Host},
    phase,
    wait::check,
};

use super::refuses;
use crate::{stop_and_verify, verify_at};

/// A cluster whose first node, with the data directory `node1`, runs on a host that `setup` has prepared.
pub(crate) async fn on_host(options: ClusterOptions, setup: &str) -> (TestCluster, Host) {
    let mut cluster = TestCluster::waiting(options).await;
    let host = Host::new(cluster.dir());
    cluster.nodes[0].kill9();
    cluster.nodes[0].wipe();
    host.sh(setup).await;
    cluster.nodes[0].program = host.program();
    cluster.nodes[0].start();
    cluster.answers(0).await;
    cluster.init().await;
    (cluster, host)
}

/// The default bands leave little of a small disk.
fn small(nodes: usize) -> ClusterOptions {
    ClusterOptions::that_purges_soon(nodes).with(&["--disk-full-bytes", "16MiB"])
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_takes_a_new_file_system_as_empty_and_readers_need_not_write() {
    if !mounts::are_allowed() {
        return;
    }
    let (mut cluster, host) = on_host(small(1), "disk node1; disk backup; disk scratch").await;
    eventually("the free space is known", SETTLE_WITHIN, async || {
        let disk = cluster.status(0).await?.disk;
        check(disk.is_some_and(|disk| disk.used_bytes > 0), || {
            format!("{disk:?}")
        })
    })
    .await;
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    load.advance(1 << 20).await;
    let (journal, seed, total) = stop_and_verify(&cluster, load).await;
    let endpoints = cluster.endpoints();
    host.sh(&format!(
        "./as-user --endpoints {endpoints} backup create $PWD/backup"
    ))
    .await;
    host.sh(
        "./as-user bench W3 --start-nodes 1 --warm-up 100ms --measure 1s --dir $PWD/scratch
        test $(ls scratch) = lost+found",
    )
    .await;

    phase("read-only, they can be looked at");
    cluster.nodes[0].kill9();
    host.sh("mount -o remount,ro node1; mount -o remount,ro backup
        ./as-user backup verify $PWD/backup
        ./as-user recover --dry-run --data-dir $PWD/node1 | grep -i 'journals *1'
        ./binary recover --dry-run --data-dir node1")
        .await;

    for program in ["as-user", "binary"] {
        phase("the backup is restored where a server has waited, on three new disks");
        host.sh("umount -R node1; disk node1; disk node1/log; disk node1/state")
            .await;
        cluster.nodes[0].start();
        cluster.answers(0).await;
        cluster.nodes[0].kill9();
        host.sh(&format!(
            "./{program} backup restore $PWD/backup --data-dir $PWD/node1
            test $(stat -c %u node1/lost+found) = 0"
        ))
        .await;
        cluster.nodes[0].start();
        cluster.ready().await;
        verify_at(&cluster, 0, &journal, seed, total).await;
        cluster.nodes[0].terminate().await;
    }
    cluster.finish().await;
}

async fn damage_state(cluster: &mut TestCluster, host: &Host) {
    cluster.nodes[0].terminate().await;
    host.sh("echo damaged > node1/state/CURRENT_STATE").await;
    refuses(&cluster.nodes[0], &["is corrupt", "start this node again"]).await;
}

async fn is_refilled_and_recovered_in_place(setup: &str, is_in_place: &str) {
    if !mounts::are_allowed() {
        return;
    }
    let (mut cluster, host) = on_host(small(3).with(&["--insecure"]), setup).await;
    cluster.allow("it was emptied to be refilled");
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    eventually("only a snapshot can refill", SETTLE_WITHIN, async || {
        for place in 0..3 {
            check(cluster.status(place).await?.purged_index > 0, || {
                format!("{place} has its log")
            })?;
        }
        Ok(())
    })
    .await;
    let (journal, seed, total) = stop_and_verify(&cluster, load).await;
    damage_state(&mut cluster, &host).await;
    cluster.nodes[0].start();
    cluster.ready().await;
    eventually("what was set aside is removed", SETTLE_WITHIN, async || {
        let names = host.sh("ls node1 node1/log/ node1/state/").await;
        check(!names.contains("damaged"), || names)
    })
    .await;
    verify_at(&cluster, 0, &journal, seed, total).await;
    host.sh(is_in_place).await;

    phase("the others are lost before the next refill, and `recover` takes the data back");
    cluster.kill9_all();
    host.sh("printf table > node1/state/DAMAGE").await;
    refuses(&cluster.nodes[0], &["start this node again"]).await;
    let from = cluster.nodes[0].log_end();
    cluster.nodes[0].start();
    cluster.nodes[0]
        .logs_since(from, &["begins with an empty log"], SETTLE_WITHIN)
        .await;
    cluster.nodes[0].kill9();
    host.sh("./as-user recover --yes --data-dir $PWD/node1; rm node1/state/DAMAGE")
        .await;
    cluster.nodes[0].start();
    cluster.ready().await;
    verify_at(&cluster, 0, &journal, seed, total).await;
    host.sh(is_in_place).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mounted_log_and_a_linked_state_are_refilled_and_recovered_in_place() {
    let setup = "disk node1; disk node1/log; disk other; ln -s ../other node1/state";
    is_refilled_and_recovered_in_place(setup, "test -f other/CURRENT_STATE").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_linked_log_and_a_bound_state_are_refilled_and_recovered_in_place() {
    let setup = "install -d -o 1234 node1 node1/state log state; ln -s ../log node1/log; mount --bind state node1/state";
    is_refilled_and_recovered_in_place(setup, "test -f log/MARKER -a -f state/CURRENT_STATE").await;
}
