//! The log of a crashed server applies as it did under the release that wrote it. `crash.py` makes these archives.

use std::time::Duration;

use dos_cluster_tests::{phase, raw};
use serde_json::Value;

use crate::{
    data::{digest, has, open, sh},
    data_file,
};

/// The length of each list in an answer, by its key. [`has`] allows more rows, but a replay must not add any.
fn lengths(answer: &Value) -> Value {
    let lists = answer.as_object().unwrap().iter();
    lists
        .filter_map(|(key, it)| Some((key.clone(), it.as_array()?.len())))
        .collect()
}

async fn assert_replayed(archive: &str) {
    phase(archive);
    let cluster = open(archive, Some(Duration::ZERO)).await;
    let expected = std::fs::read(cluster.dir().join("expected.json")).unwrap();
    let expected: Value = serde_json::from_slice(&expected).unwrap();

    let mut differences = Vec::new();
    for (line, expected) in expected["answers"].as_object().unwrap() {
        let words: Vec<_> = line.split(' ').chain(["-o", "json"]).collect();
        let found = cluster.cli(&words).await.done().json();
        differences.extend(has(&found, expected, line).err());
        differences.extend(has(&lengths(&found), &lengths(expected), line).err());
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));

    let node = cluster.nodes[0].address();
    for (name, expected) in expected["hashes"].as_object().unwrap() {
        let bytes = raw::read(node, &name.parse().unwrap(), raw::linearizable()).await;
        assert_eq!(digest(&bytes.unwrap()).await, *expected, "{name}");
    }
    if cluster.dir().join("files").exists() {
        let script = "$BIN restore shop/w1 --copy --to out >&2; diff -r files out";
        sh(&cluster, script).await;
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_of_each_crashed_release_is_replayed_to_the_same_state() {
    let files = std::fs::read_dir(data_file("")).unwrap();
    let names = files.map(|it| it.unwrap().file_name().into_string().unwrap());
    let crashed: Vec<_> = names.filter(|it| it.starts_with("crashed-")).collect();
    assert!(!crashed.is_empty());
    for archive in crashed {
        assert_replayed(&archive).await;
    }
}
