//! Watches and followers while their cluster goes back to an earlier state, and while workers are removed.

use std::{path::PathBuf, process::Command};

use dos_cluster::client::Floor;
use dos_cluster_tests::{TestCluster, cli_with_stdin, phase};
use rustix::process::Signal;

use super::{Watcher, next, place, remove, render, told};

/// The earlier state of a cluster of one node, as a data directory.
pub(crate) struct Earlier(PathBuf);

impl Earlier {
    /// A restored backup, which is another cluster.
    pub(crate) async fn backup(cluster: &TestCluster) -> Self {
        let backup = cluster.dir().join("backup");
        let (backup, dir) = (backup.to_str().unwrap(), cluster.dir().join("restored"));
        let _ = cluster.cli(&["backup", "create", backup]).await.done();
        let _ = cluster
            .cli(&[
                "backup",
                "restore",
                backup,
                "--data-dir",
                dir.to_str().unwrap(),
            ])
            .await
            .done();
        Self(dir)
    }

    /// A copy, which has the cluster's id.
    pub(crate) async fn copy(cluster: &mut TestCluster) -> Self {
        let dir = cluster.dir().join("copy");
        cluster.nodes[0].terminate().await;
        let copied = Command::new("cp")
            .arg("-a")
            .args([&cluster.nodes[0].data_dir, &dir])
            .status();
        assert!(copied.unwrap().success());
        cluster.nodes[0].start();
        cluster.ready().await;
        Self(dir)
    }

    pub(crate) async fn put_back(self, cluster: &mut TestCluster) {
        // A restored node looks for the members that the backup names, at an address that is its own.
        cluster.allow("refused a peer's message");
        cluster.nodes[0].kill9();
        cluster.nodes[0].wipe();
        std::fs::rename(self.0, &cluster.nodes[0].data_dir).unwrap();
        cluster.nodes[0].start();
        cluster.ready().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_converges_to_what_render_writes() {
    let mut cluster = TestCluster::start(1).await;
    place(&cluster, "job/w1", "a:1").await;
    let (copy, backup) = (
        Earlier::copy(&mut cluster).await,
        Earlier::backup(&cluster).await,
    );
    place(&cluster, "job/w1", "b:2").await;
    place(&cluster, "job/w2", "c:1").await;
    let out = cluster.dir().join("env");
    let mut watcher = Watcher::start(
        &cluster,
        0,
        "stdout",
        &["--format", "env", "--out", out.to_str().unwrap()],
    );
    let rendered = async |cluster: &TestCluster| render(cluster, "env", &[]).await.done().stdout;
    watcher.wrote(&out, &rendered(&cluster).await).await;
    let job = "job".parse().unwrap();
    let mut watch = cluster.client().watch_endpoints(&job).await.unwrap();
    assert_eq!(next(&mut watch).await.len(), 2);

    phase("an old copy lacks a worker, and gets another address under the known generation");
    watcher.signal(Signal::STOP);
    copy.put_back(&mut cluster).await;
    place(&cluster, "job/w1", "other:2").await;
    watcher.signal(Signal::CONT);
    watcher.wrote(&out, &rendered(&cluster).await).await;
    assert_eq!(next(&mut watch).await, told("job/w1", 2, "other:2"));
    let listed = cluster
        .client()
        .endpoints(Some(&job), None, Floor::Linearizable)
        .await;
    assert_eq!(*watch.known(), listed.unwrap().endpoints);

    phase("a backup has an older generation");
    backup.put_back(&mut cluster).await;
    watcher.wrote(&out, "DOS_ENDPOINT_W1_CONTROL='a:1'\n").await;
    assert_eq!(next(&mut watch).await, told("job/w1", 1, "a:1"));

    phase("a worker is removed");
    let flags = [
        "--format",
        "wallaroo",
        "--prefix",
        "A",
        "--out",
        cluster.dir().to_str().unwrap(),
    ];
    let mut files = Watcher::start(&cluster, 0, "files", &flags);
    let lines = Watcher::start(&cluster, 0, "lines", &["-o", "json"]);
    lines.told(1).await;
    place(&cluster, "job/w3", "d:1").await;
    files.talked(&["A-w3.tcp-control"]).await;
    place(&cluster, "job/w3", "d:2").await;
    lines.told(2).await;
    watcher.wrote(&out, &rendered(&cluster).await).await;
    remove(&cluster, "job/w3").await;
    watcher.wrote(&out, &rendered(&cluster).await).await;
    lines.told(0).await;
    files.talked(&["removed "]).await;
    assert!(!cluster.dir().join("A-w3.tcp-control").exists());

    phase("the job goes with its last worker, and comes back");
    remove(&cluster, "job/w1").await;
    watcher.wrote(&out, "").await;
    place(&cluster, "job/w1", "e:1").await;
    watcher.wrote(&out, &rendered(&cluster).await).await;

    phase("another program overwrites the file");
    std::fs::write(&out, "other").unwrap();
    watcher.wrote(&out, &rendered(&cluster).await).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_never_continues_one_history_with_another() {
    let mut cluster = TestCluster::start(1).await;
    let endpoints = cluster.endpoints();
    let append = async |text: &str| {
        let _ = cli_with_stdin(
            &endpoints,
            &["journal", "append", "job/w/log"],
            text.as_bytes(),
        )
        .await
        .done();
    };
    append("a").await;
    let (copy, backup) = (
        Earlier::copy(&mut cluster).await,
        Earlier::backup(&cluster).await,
    );
    // The differences are far from the end.
    let long = "-".repeat(10_000);
    append(&format!("b{long}")).await;
    let steps = [
        (copy, format!("ab{long}"), format!("c{long}-")),
        (backup, format!("ac{long}-"), format!("d{long}-more")),
    ];
    for (earlier, printed, other) in steps {
        let mut follower = Watcher::run(
            &cluster,
            0,
            "followed",
            &["journal", "read", "job/w/log", "--follow"],
        );
        let followed = follower.stdout.clone();
        follower.wrote(&followed, &printed).await;
        follower.signal(Signal::STOP);
        // A follower regards only a gap of over half a second as time enough to reset the servers.
        let gap = tokio::time::sleep(std::time::Duration::from_millis(600));
        earlier.put_back(&mut cluster).await;
        append(&other).await;
        gap.await;
        follower.signal(Signal::CONT);
        let (code, said) = follower.ended().await;
        assert!(
            code == Some(1) && said.contains("shortened or replaced"),
            "{code:?}: {said}"
        );
        assert_eq!(std::fs::read_to_string(&followed).unwrap(), printed);
    }
    cluster.finish().await;
}
