//! The log of a crashed server applies as it did under the release that wrote it. `crash.py` makes these archives.

use std::time::Duration;

use dos_cluster_tests::raw;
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

/// Makes a test for each release, so that they run side by side.
macro_rules! replays {
    ($($test:ident: $commit:literal,)*) => {
        const ARCHIVES: &[&str] = &[$(concat!("crashed-", $commit, ".tar.xz")),*];
        $(
            #[tokio::test(flavor = "multi_thread")]
            async fn $test() {
                assert_replayed(concat!("crashed-", $commit, ".tar.xz")).await;
            }
        )*
    };
}

replays! {
    the_log_of_55a07e0_is_replayed_to_the_same_state: "55a07e0",
    the_log_of_bd01f1e_is_replayed_to_the_same_state: "bd01f1e",
    the_log_of_5b6b70a_is_replayed_to_the_same_state: "5b6b70a",
    the_log_of_bb3fed0_is_replayed_to_the_same_state: "bb3fed0",
    the_log_of_1d9bdee_is_replayed_to_the_same_state: "1d9bdee",
    the_log_of_56d3448_is_replayed_to_the_same_state: "56d3448",
    the_log_of_4bb2010_is_replayed_to_the_same_state: "4bb2010",
    the_log_of_0e49346_is_replayed_to_the_same_state: "0e49346",
    the_log_of_ed78fdf_is_replayed_to_the_same_state: "ed78fdf",
}

#[test]
fn each_crashed_log_has_a_test() {
    for file in std::fs::read_dir(data_file("")).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        let is_left_out = name.starts_with("crashed-") && !ARCHIVES.contains(&name.as_str());
        assert!(!is_left_out, "add {name} to `replays!`");
    }
}
