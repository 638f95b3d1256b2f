//! Makes an archive for [`data`](super::data) of what a release stores. Run `make archive-COMMIT`, and name the file in a test.

use std::{collections::BTreeMap, path::Path, process::Command};

use dos_cluster::domain::JournalRef;
use dos_cluster_tests::{TestCluster, TestNode, cli, raw};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    data::{digest, node, sh},
    kinds,
    upgrade::is_archived,
};

/// Gives a worker of `run` several kinds of files and a folded history, with a rewind in it if the release has those. `files` gets
/// a plain copy of the result.
const RUN: &str = r#"
    run() { $BIN run --job shop --worker w1 --dir host "$@"; }
    run --fold-from 200KiB -- sh -ec 'cd host; mkdir sub; echo tea > sub/orders; ln sub/orders hard; ln -s sub/orders soft
        until [ $($BIN journal stat shop/w1/dos-run.store -o json | jq .cuts) -gt 0 ]; do seq 9000 > pages; sync pages; done'
    if $BIN help worker rewind; then
        sleep 1; before=$(date -u +%FT%TZ); sleep 1
        run -- rm host/pages
        $BIN worker rewind shop/w1 --at $before --yes | sed -n 's/^TO UNDO IT.* --at //p' > undo
    fi
    run -- sh -ec 'echo coffee >> host/hard; cp -a host files'
"#;

/// Makes two jobs with checkpoints. `count` has a savepoint, a rollback that has discarded 0:4, and
/// an incomplete checkpoint. `gone` has lost a worker, and was then removed.
const JOBS: &str = r#"
    step() {
        job=$1 id=$2; shift 2
        for worker; do
            epoch=$($BIN worker open $job/$worker)
            echo $id | $BIN journal append $job/$worker/state --epoch $epoch
            $BIN checkpoint commit $job/$worker $id --epoch $epoch
        done
    }
    for worker in count/w1 count/w2 gone/w1 gone/w2 gone/w3; do $BIN worker open $worker; done
    for job in count gone; do $BIN job set $job --keep-for forever; done

    step count 0:1 w1 w2; step count 0:2 w1 w2; $BIN job bookmark count saved
    step count 0:3 w1 w2; step count 0:4 w1
    $BIN restore --job count --all --to restored; rm -r restored
    step count 1:4 w1 w2; step count 1:5 w2

    step gone 0:1 w1 w2 w3; $BIN worker rm gone/w3 --yes
    step gone 0:2 w1 w2; step gone 0:3 w1; $BIN job rm gone --yes
"#;

async fn told(cluster: &TestCluster, words: &[&str]) -> Value {
    let words = [words, &["-o", "json"]].concat();
    cluster.cli(&words).await.done().json()
}

/// The SHA-256 of each journal, as each node reads it. A rewound journal is left out, because it has 512 MiB of padding.
async fn hashes(cluster: &TestCluster, journals: &Value) -> BTreeMap<String, String> {
    let mut hashes = BTreeMap::new();
    let rows = journals["journals"].as_array().unwrap().iter();
    for row in rows.filter(|row| row["tail"].as_u64().unwrap() < 512 << 20) {
        let name: JournalRef = row["journal"].as_str().unwrap().parse().unwrap();
        for node in &cluster.nodes {
            let bytes = raw::read(node.address(), &name, raw::linearizable()).await;
            let key = format!("{name} at {}", node.address());
            hashes.insert(key, digest(&bytes.unwrap()).await);
        }
    }
    hashes
}

/// Has the nodes upload to `archive` in `dir`, encrypted with `key`. False if the release has no continuous archive.
async fn add_archive(dir: &Path, nodes: &mut [TestNode]) -> bool {
    let mut help = cli::command();
    help.args(["serve", "--help"]);
    if !cli::run(help, &[]).await.stdout.contains("--archive") {
        return false;
    }
    let mut keygen = cli::command();
    keygen.args(["backup", "keygen"]).arg(dir.join("key"));
    let _ = cli::run(keygen, &[]).await.done();
    std::fs::create_dir(dir.join("archive")).unwrap();
    let dir = dir.display();
    for node in nodes {
        node.add_flags(&[
            &format!("--archive={dir}/archive"),
            &format!("--archive-key-file={dir}/key"),
            "--archive-every=1s",
        ]);
    }
    true
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it makes data/new.tar.xz"]
async fn make_an_archive() {
    let dir = TempDir::with_prefix("dos-cluster-archive-").unwrap();
    let stored = dir.path().to_owned();
    let mut nodes: Vec<_> = (1..=3).map(|number| node(&stored, number)).collect();
    let has_archive = add_archive(&stored, &mut nodes).await;
    let cluster = TestCluster::formed(dir, nodes).await;
    sh(&cluster, RUN).await;
    if cluster.cli(&["help", "job", "rollback"]).await.code == 0 {
        sh(&cluster, JOBS).await;
    }
    if cluster.cli(&["help", "job", "stop"]).await.code == 0 {
        kinds::write(&cluster).await;
    }
    for (worker, bytes) in [("w2", "small"), ("w3", "retired"), ("w4", "another job's")] {
        let job = if worker == "w4" { "other" } else { "shop" };
        let file = stored.join("file");
        std::fs::write(&file, bytes).unwrap();
        let journal = format!("{job}/{worker}/notes");
        told(
            &cluster,
            &["journal", "append", &journal, file.to_str().unwrap()],
        )
        .await;
    }
    let changes = "$BIN worker rm shop/w3 --yes
        $BIN job set shop --keep-checkpoints 3 --keep-for forever
        $BIN endpoint set shop/w2 control=10.0.0.7:3131
        $BIN checkpoint commit --epoch 1 shop/w2 1; $BIN backup create backup";
    sh(&cluster, changes).await;
    if has_archive {
        is_archived(&cluster).await;
    }

    let journals = told(&cluster, &["journal", "list"]).await;
    let hashes = hashes(&cluster, &journals).await;
    let expected = json!({
        "listed": {
            "journals": journals,
            "jobs": told(&cluster, &["job", "list"]).await,
            "shop": {
                "workers": told(&cluster, &["worker", "list", "shop"]).await,
                "checkpoints": told(&cluster, &["checkpoint", "list", "shop"]).await,
                "line": told(&cluster, &["checkpoint", "line", "--job", "shop"]).await,
                "endpoints": told(&cluster, &["endpoint", "list", "--job", "shop"]).await,
            },
        },
        "hashes": hashes,
    });
    std::fs::write(stored.join("expected.json"), expected.to_string()).unwrap();
    cluster.finish_and(|| pack(&stored)).await;
}

fn pack(dir: &Path) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("data/new.tar.xz");
    let mut tar = Command::new("tar");
    tar.args(["RESERVE", "./file", "./n?.log"].map(|it| format!("--exclude={it}")));
    tar.arg("-cJf").arg(archive).arg("-C").arg(dir).arg(".");
    assert!(tar.status().unwrap().success());
}
