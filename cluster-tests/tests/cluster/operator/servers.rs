//! What an operator does to the servers.

use std::path::Path;

use dos_cluster_tests::{TestCluster, cli};

use super::site::text;

/// Loses all servers, and makes a new cluster of the same size from a backup, as if any newer one were lost too.
pub(crate) async fn restore_backup(cluster: &mut TestCluster, backup: &Path) {
    cluster.kill9_all();
    cluster.nodes[0].wipe();
    let to = text(&cluster.nodes[0].data_dir);
    let restore = ["backup", "restore", text(backup), "--data-dir", to];
    let restore = [&restore[..], &["--survivors", "upload"]].concat();
    let _ = cluster.cli(&restore).await.done();
    grow_from(cluster, 0).await;
}

pub(crate) async fn recover(cluster: &mut TestCluster, survivor: usize) {
    cluster.kill9_all();
    let data = text(&cluster.nodes[survivor].data_dir);
    let _ = cluster
        .cli(&["recover", "--data-dir", data, "--yes"])
        .await
        .done();
    grow_from(cluster, survivor).await;
}

pub(crate) async fn replace_member(cluster: &mut TestCluster, place: usize) {
    let id = cluster.status(place).await.unwrap().node_id;
    cluster.nodes[place].kill9();
    let leader = cluster.leader().await;
    let _ = cluster
        .cli(&["member", "remove", &format!("n{id}")])
        .await
        .done();
    join_empty(cluster, place, leader).await;
}

/// Starts the first member of a new cluster, and has the others join it.
pub(crate) async fn grow_from(cluster: &mut TestCluster, first: usize) {
    cluster.nodes[first].start();
    cluster.ready().await;
    for place in (0..cluster.nodes.len()).filter(|place| *place != first) {
        join_empty(cluster, place, first).await;
    }
}

async fn join_empty(cluster: &mut TestCluster, place: usize, member: usize) {
    cluster.nodes[place].wipe();
    cluster.nodes[place].start();
    cluster.answers(place).await;
    let nodes = &cluster.nodes;
    let _ = cli(nodes[member].address(), &["join", nodes[place].address()])
        .await
        .done();
    cluster.ready().await;
}
