//! A mirror whose host, volume or cluster is replaced, and one that may only read.

use std::path::Path;

use dos_cluster_tests::{TestCluster, mounts::with_mounts, phase};
use serde_json::json;

use super::{Growing, Mirror, once, with};
use crate::endpoint::going_back::Earlier;

fn file(dir: &Path, name: &str, seed: u64) -> Growing {
    std::fs::create_dir_all(dir).unwrap();
    let mut file = Growing::new(dir, &format!("{name}.journal"), seed);
    file.grow(1);
    file
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_removes_only_what_was_mirrored_from_this_directory() {
    for keeps_state in [false, true] {
        let cluster = TestCluster::start(1).await;
        let dir = cluster.dir().join("files");
        let state = format!("--state-dir={}", cluster.dir().join("state").display());
        let mut flags = vec!["--delete"];
        flags.extend(keeps_state.then_some(state.as_str()));
        let copy = [&once(&dir)[..], &flags, &["-o", "json"]].concat();
        let old = [file(&dir, "a", 1), file(&dir, "b", 2)];
        let _ = cluster.cli(&copy).await.done();

        phase("on the replacement, the application starts a new file");
        std::fs::remove_dir_all(&dir).unwrap();
        let new = file(&dir, "c", 3);
        let shown = cluster.cli(&with(&copy, "--dry-run")).await.done().json();
        assert_eq!(
            shown,
            json!({"gone": [], "unseen": ["a.journal", "b.journal"]})
        );
        let mirror = Mirror::start(&cluster, &dir, &flags);
        mirror
            .says("not mirrored from this directory stay (2")
            .await;
        new.arrives(&cluster).await;

        phase("a new file under an old name is refused; the mirror is killed, and both files go");
        let namesake = file(&dir, "a", 4);
        mirror.says("a.journal differs").await;
        drop(mirror);
        std::fs::remove_file(&namesake.path).unwrap();
        std::fs::remove_file(&new.path).unwrap();
        let shown = cluster.cli(&with(&copy, "--dry-run")).await.done().json();
        assert_eq!(shown["gone"], json!([]), "the directory is empty");
        let damaged = file(&dir, "d", 5);
        assert_eq!(
            cluster.cli(&copy).await.done().json()["removed"],
            json!(["c.journal"])
        );

        phase("a file is damaged, and then removed");
        std::fs::write(&damaged.path, "").unwrap();
        let _ = cluster.cli(&copy).await.exits_with(4, &["shorter"]);
        std::fs::remove_file(&damaged.path).unwrap();
        let shared = file(&dir, "e", 6);
        let _ = cluster.cli(&copy).await.done();
        let mut crashed = file(&dir, "g", 8);
        let mirror = Mirror::start(&cluster, &dir, &[&flags[..], &["--journal=g*"]].concat());
        crashed.grow(1);
        crashed.arrives(&cluster).await;
        drop(mirror);

        phase("another host continues files, which are removed here, one after a crash");
        let elsewhere = cluster.dir().join("elsewhere");
        let mut longer = file(&elsewhere, "e", 6);
        longer.grow(1);
        let mut continued = file(&elsewhere, "g", 8);
        continued.grow(2);
        let _ = cluster
            .cli(&with(&once(&elsewhere), "--steal"))
            .await
            .done();
        std::fs::remove_file(&shared.path).unwrap();
        std::fs::remove_file(&crashed.path).unwrap();
        file(&dir, "f", 7);
        let _ = cluster.cli(&copy).await.done();
        for kept in old.iter().chain([&damaged, &longer, &continued]) {
            kept.arrives(&cluster).await;
        }
        cluster.finish().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_volume_is_mirrored_and_still_fenced_by_a_takeover() {
    let cluster = TestCluster::start(1).await;
    let dir = cluster.dir().join("volume");
    let mut log = file(&dir, "a", 1);
    std::fs::create_dir(dir.join("lost+found")).unwrap();
    let script = r#"mount --bind -o ro "$1" "$1"; "$BIN" mirror --job job --worker w --journal '*' --kind raw --once "$@""#;
    let copy = async |flags: &[&str]| {
        with_mounts(
            &cluster.endpoints(),
            script,
            &[&[dir.to_str().unwrap()], flags].concat(),
        )
        .await
    };
    let state = format!("--state-dir={}", cluster.dir().join("new/state").display());
    for flags in [&[][..], &[], &[state.as_str()]] {
        log.grow(1);
        let Some(copied) = copy(flags).await else {
            return;
        };
        assert_eq!(
            copied.done().stderr.contains("--state-dir"),
            flags.is_empty()
        );
        log.arrives(&cluster).await;
    }
    let _ = cluster.cli(&["worker", "takeover", "job/w"]).await.done();
    let _ = copy(&[&state])
        .await
        .unwrap()
        .exits_with(4, &["epoch 2 took over"]);
    let _ = copy(&[])
        .await
        .unwrap()
        .exits_with(1, &["was taken over", "--state-dir"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_mirror_sends_again_what_its_cluster_lost_and_refuses_another_cluster() {
    let mut cluster = TestCluster::start(1).await;
    let dir = cluster.dir().join("files");
    let mut log = file(&dir, "a", 1);
    let _ = cluster.cli(&once(&dir)).await.done();
    let copy = Earlier::copy(&mut cluster).await;
    log.grow(1);
    let mut files = vec![log];
    // More files than streams: some are idle, and learn nothing from a lost connection.
    files.extend((0..34).map(|number| file(&dir, &number.to_string(), number)));
    let _ = cluster.cli(&once(&dir)).await.done();
    let mut mirror = Mirror::start(&cluster, &dir, &[]);
    files[0].grow(1);
    files[0].arrives(&cluster).await;

    phase("the cluster goes back to an old copy");
    copy.put_back(&mut cluster).await;
    for file in &files {
        file.arrives(&cluster).await;
    }
    mirror.says("sent again").await;

    phase("it is replaced by its backup");
    Earlier::backup(&cluster).await.put_back(&mut cluster).await;
    assert_eq!(mirror.ended().await, 4, "{}", mirror.said());
    mirror.says("--adopt").await;
    cluster.finish().await;
}
