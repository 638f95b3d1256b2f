//! Every savepoint and checkpoint of a job can be fetched from the archive and from a full backup.

use dos_cluster_tests::{ClusterOptions, phase};

use super::{
    archive::{caught_up, start},
    site::{Host, is_possible},
};
use crate::{
    legacy_restore::{self, P},
    worker,
};

const SOURCES: [&str; 2] = ["sh a restore", "TMPDIR=. $BIN backup restore full"];

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_savepoint_keeps_no_older_state_from_being_fetched() {
    if !is_possible() {
        return;
    }
    let cluster = start(ClusterOptions::new(1), None).await;
    let host = Host::new(&cluster, 1);
    let legacy = async |journal: &str, kind: &str, bytes: &[u8]| {
        let name = format!("wallaroo/worker2/{P}.{journal}");
        legacy_restore::append(&cluster, &name, kind, bytes).await;
    };
    legacy("journal", "ops", &legacy_restore::started()).await;
    host.sh("$BIN worker open j/a; $BIN worker open j/b").await;
    for id in 1..=3 {
        let ids = legacy_restore::write(0, "checkpoint_ids", &legacy_restore::ids(id));
        legacy("evlog.journal", "raw", &legacy_restore::events(id)).await;
        legacy("journal", "ops", &ids).await;
        host.sh(&format!(
            "for w in a b; do printf {id} | $BIN journal append j/$w/log --epoch 1; $BIN checkpoint commit j/$w {id} --epoch 1; done
            [ {id} = 2 ] || for job in j wallaroo; do $BIN job bookmark $job saved{id}; done"
        ))
        .await;
    }

    let mut native = worker::spawn(
        &cluster.endpoints(),
        "native/w",
        &cluster.dir().join("home"),
    );
    native.acked_at_least(2).await;
    let older = host
        .sh("$BIN job bookmark native older -o json >saved; jq -j .checkpoint saved")
        .await;
    let older: u64 = older.strip_prefix("0:").unwrap().parse().unwrap();
    native.acked_at_least(older + 1).await;
    native.kill9();
    host.sh("$BIN job bookmark native newer").await;

    host.sh("$BIN worker rm j/b --yes; $BIN backup create full")
        .await;
    caught_up(&cluster).await;

    for source in SOURCES {
        phase(source);
        let fetch = |words: &str| format!("rm -rf out; {source} {words} --to out >/dev/null");
        for (words, log) in [("j/a --at 2", "12"), ("j/b --at saved1", "1")] {
            assert_eq!(host.sh(&(fetch(words) + "; cat out/log")).await, log);
        }
        let script = fetch("wallaroo/worker2 --at saved1") + "; cat out/*.checkpoint_ids";
        assert_eq!(host.sh(&script).await.as_bytes(), legacy_restore::ids(1));
        host.sh(&fetch("native/w --at older")).await;
        let bytes = worker::assert_files(&cluster.dir().join("out"), 0);
        assert_eq!(bytes, worker::files_bytes(older));

        for (words, cause) in [
            ("j/a --at 7", "from 0:1 to 0:3"),
            ("j/a --at mistyped", "saved1, saved3"),
        ] {
            let said = host.output(&fetch(words)).await.exits_with(4, &[cause]);
            assert!(!said.stderr.contains("`dos-cluster"), "{}", said.stderr);
        }
    }

    let listed = host.sh("$BIN job bookmark j --list").await;
    assert!(listed.contains("saved3"), "{listed}");
    cluster.finish().await;
}
