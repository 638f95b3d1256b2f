//! Backups of a running cluster, and a new cluster made of one.

mod buckets;
mod lifetime;
mod roles;
mod s3;
mod two_clusters;
mod workers;

use std::{
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use dos_cluster::client::ClientError;
use dos_cluster_tests::{
    CliOutput, ClusterOptions, Load, LoadOptions, TestCluster, cli, cluster::SETTLE_WITHIN,
    eventually, mounts, phase, ports,
};

use crate::{verify_everywhere, worker};

async fn backup(cluster: &TestCluster, arguments: &[&str]) -> CliOutput {
    cluster.cli(&[&["backup"], arguments].concat()).await
}

/// The longest file of a backup's image.
fn longest_file(dir: &Path) -> PathBuf {
    let files = std::fs::read_dir(dir.join("image")).unwrap();
    let files = files.map(|file| file.unwrap().path());
    files
        .max_by_key(|file| file.metadata().unwrap().len())
        .unwrap()
}

fn flip_a_byte(file: &Path) {
    flip_the_byte(file, file.metadata().unwrap().len() / 2);
}

fn flip_the_byte(file: &Path, at: u64) {
    let open = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(file)
        .unwrap();
    let mut byte = [0];
    open.read_exact_at(&mut byte, at).unwrap();
    open.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_under_load_brings_back_all_that_was_acknowledged_before_it_when_no_machine_is_left()
 {
    let mut cluster = TestCluster::start_with(ClusterOptions::that_purges_soon(3)).await;
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    let home = cluster.dir().join("home");
    let mut lively = worker::spawn(&cluster.endpoints(), "job/lively", &home);
    lively.acked_at_least(5).await;
    load.advance(6 << 20).await;

    phase("a backup, while everything goes on, by who knows one address");
    let (durable, acked) = (load.durable(), lively.acked());
    let dir = cluster.dir().join("backup");
    let at = dir.to_str().unwrap();
    let address = cluster.nodes[cluster.leader().await].address().to_owned();
    let made = cli(&address, &["backup", "create", at, "-o", "json"]).await;
    let made = made.done().json();
    assert_eq!(
        made["cluster_id"],
        cluster.status(0).await.unwrap().cluster_id
    );
    load.advance(1 << 20).await;
    let _ = backup(&cluster, &["create", at])
        .await
        .exits_with(4, &["not empty"]);
    for node in &cluster.nodes {
        let left = std::fs::read_dir(node.data_dir.join("snapshots")).unwrap();
        let mut left = left.map(|entry| entry.unwrap().file_name());
        assert!(left.all(|name| !name.to_str().unwrap().starts_with("backup-")));
    }

    phase("it verifies, and a copy with one changed byte does not");
    let verified = backup(&cluster, &["verify", at, "-o", "json"])
        .await
        .done()
        .json();
    assert_eq!(verified["last_entry"], made["last_entry"]);
    let file = longest_file(&dir);
    flip_a_byte(&file);
    let name = file.file_name().unwrap().to_str().unwrap();
    let _ = backup(&cluster, &["verify", at])
        .await
        .exits_with(6, &["corrupt", name]);
    let new = cluster.dir().join("new");
    let restore = ["restore", at, "--data-dir", new.to_str().unwrap()];
    let _ = backup(&cluster, &restore)
        .await
        .exits_with(6, &["corrupt", name]);
    flip_a_byte(&file);

    phase("all machines are lost");
    // The first node looks for the members that the backup names, at addresses that are its own by then.
    cluster.allow("refused a peer's message");
    let (journal, seed) = (load.journal().clone(), load.seed());
    lively.kill9();
    cluster.kill9_all();
    for node in &cluster.nodes {
        node.wipe();
    }

    phase("the interrupted restore is done again, and a node starts from it");
    let restored = backup(&cluster, &[&restore[..], &["-o", "json"]].concat())
        .await
        .done()
        .json();
    let _ = backup(&cluster, &restore)
        .await
        .exits_with(4, &["not empty"]);
    std::fs::rename(&new, &cluster.nodes[0].data_dir).unwrap();
    cluster.nodes[0].start();
    cluster.ready().await;
    let status = cluster.status(0).await.unwrap();
    assert_eq!(restored["restored"]["new_cluster_id"], status.cluster_id);
    assert_ne!(made["cluster_id"], status.cluster_id);
    let stopped = load.fails().await;
    assert!(
        matches!(stopped, ClientError::TailMismatch { .. }),
        "a writer that knows of more goes on over no gap: {stopped}"
    );

    phase("the others join it");
    for place in 1..3 {
        cluster.nodes[place].start();
        cluster.answers(place).await;
        let join = ["join", cluster.nodes[place].address()];
        let _ = cli(cluster.nodes[0].address(), &join).await.done();
    }
    cluster.ready().await;
    verify_everywhere(&cluster, &journal, seed, durable).await;

    phase("a worker's files are those of the backup, or newer");
    let target = cluster.dir().join("restored");
    let restore = ["restore", "--job", "job", "--worker", "lively", "--to"];
    let _ = cluster
        .cli(&[&restore[..], &[target.to_str().unwrap()]].concat())
        .await
        .done();
    worker::assert_files(&target, acked.files_bytes);
    cluster.converged().await;
    cluster.finish().await;
}

/// Whoever tries a backup on the machine of a member that is down begins a cluster at that member's address.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_is_restored_on_one_machine_does_not_end_the_cluster_that_lives() {
    let mut cluster = TestCluster::start(3).await;
    let dir = cluster.dir().join("backup");
    let _ = backup(&cluster, &["create", dir.to_str().unwrap()])
        .await
        .done();
    cluster.nodes[2].kill9();
    cluster.nodes[2].wipe();
    let data_dir = cluster.nodes[2].data_dir.clone();
    let restore = ["restore", dir.to_str().unwrap(), "--data-dir"];
    let _ = backup(
        &cluster,
        &[&restore[..], &[data_dir.to_str().unwrap()]].concat(),
    )
    .await
    .done();
    cluster.allow("refused a peer's message");
    cluster.nodes[2].start();
    cluster.answers(2).await;

    phase("the others start again, and hear from it");
    for node in &mut cluster.nodes[..2] {
        node.kill9();
        node.start();
    }
    let mut append = cli::command();
    append.args(["--endpoints", cluster.nodes[0].address()]);
    append.args(["--timeout", "30s", "journal", "append", "job/w/log"]);
    let _ = cli::run(append, b"alive").await.done();
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_backup_is_none_and_goes_on_where_it_stopped() {
    let cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    load.advance(24 << 20).await;
    let _ = load.stop().await;
    let dir = cluster.dir().join("backup");
    let at = dir.to_str().unwrap();

    phase("killed in the middle");
    let mut command = cli::command();
    command.env("DOS_CLUSTER_ENDPOINTS", cluster.endpoints());
    command.args(["backup", "create", at]);
    let mut child = command.spawn().unwrap();
    eventually("a part has arrived", SETTLE_WITHIN, async || {
        let length = dir
            .join("image")
            .exists()
            .then(|| longest_file_length(&dir));
        length
            .flatten()
            .filter(|length| *length > 0)
            .ok_or("nothing yet".to_owned())
    })
    .await;
    child.kill().unwrap();
    child.wait().unwrap();
    if dir.join("BACKUP").exists() {
        panic!("it was complete before the kill: the test needs more data");
    }
    let _ = backup(&cluster, &["verify", at])
        .await
        .exits_with(6, &["not a complete backup", "backup create"]);
    let new = cluster.dir().join("new");
    let restore = ["restore", at, "--data-dir", new.to_str().unwrap()];
    let _ = backup(&cluster, &restore)
        .await
        .exits_with(6, &["not a complete backup"]);
    assert!(!new.exists());

    phase("an empty directory is not taken for an unfinished backup");
    let empty = tempfile::tempdir().unwrap();
    let _ = backup(&cluster, &["verify", empty.path().to_str().unwrap()])
        .await
        .exits_with(6, &["not a complete backup", "check the path"]);

    phase("the same command goes on");
    let begun = std::fs::read_to_string(dir.join("UNFINISHED")).unwrap();
    let made = backup(&cluster, &["create", at, "-o", "json"])
        .await
        .done()
        .json();
    let began_at = begun.split_whitespace().last().unwrap();
    assert_eq!(
        made["made_at_unix_ms"].to_string(),
        began_at,
        "the same image"
    );
    let _ = backup(&cluster, &["verify", at]).await.done();
    cluster.finish().await;
}

fn longest_file_length(dir: &Path) -> Option<u64> {
    let files = std::fs::read_dir(dir.join("image")).unwrap();
    files
        .filter_map(|file| Some(file.ok()?.metadata().ok()?.len()))
        .max()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_made_through_a_forwarded_port_and_onto_a_share() {
    let mut cluster = TestCluster::start(1).await;
    let unreachable = ports::free_address();
    cluster.nodes[0].terminate().await;
    cluster.nodes[0].add_flags(&["--advertise", &unreachable]);
    cluster.nodes[0].start();
    eventually(
        "it advertises what cannot be reached",
        SETTLE_WITHIN,
        async || {
            let leader = cluster.status(0).await?.leader_address;
            (leader == unreachable).then_some(()).ok_or(leader)
        },
    )
    .await;
    let dir = cluster.dir().join("backup");
    let mut create = cli::command();
    create.env("LD_PRELOAD", mounts::share_library(cluster.dir()).await);
    create
        .env("SHARE", &dir)
        .env("SHARE_LACKS_DIRECTORY_CALLS", "1");
    create
        .args(["--endpoints", &cluster.endpoints(), "backup", "create"])
        .arg(&dir);
    let _ = cli::run(create, &[]).await.done();
    let _ = backup(&cluster, &["verify", dir.to_str().unwrap()])
        .await
        .done();
    cluster.finish().await;
}
