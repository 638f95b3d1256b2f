//! What the archive gives of jobs after outages of the bucket, and with lost or corrupt objects.

use dos_cluster_tests::{ClusterOptions, phase};

use super::{
    archive::{caught_up, start},
    site::{Host, is_possible, next_second},
    stream_jobs::{sh, site},
};
use crate::operator::servers;

/// Restores `j/a` and then the whole cluster as of a time. Returns the worker's checkpoint, or
/// `None` if both commands need `--nearest`, and then warn.
async fn restored_at(host: &Host, at: &str) -> Option<String> {
    let mut inexact = Vec::new();
    for target in ["--data-dir new", "j/a --to one"] {
        let script = format!(
            "rm -rf new one; get() {{ sh a restore {target} --at {at} -o json \"$@\" >said 2>notes; }}
            get && echo exact || {{ [ $? = 4 ]; grep -q -- --nearest notes; test ! -e new -a ! -e one; get --nearest; }}
            echo $(grep -c warning: notes) $(jq '.workers | all(has(\"inexact\"))' said)"
        );
        inexact.push(sh(host, &script).await);
    }
    if inexact == ["1 true"; 2] {
        return None;
    }
    assert_eq!(inexact, ["exact\n0 false"; 2], "at {at}");
    Some(sh(host, "tail -n1 one/log").await)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_gives_the_state_that_a_job_had_then_or_is_refused() {
    let Some((mut cluster, host)) = site().await else {
        return;
    };
    caught_up(&cluster).await;
    sh(&host, "make 1 a b").await;
    caught_up(&cluster).await;

    phase("the job is idle under two leaders");
    let idle = next_second().await;
    cluster.kill9_all();
    cluster.nodes[0].start();
    caught_up(&cluster).await;
    let still_idle = next_second().await;
    next_second().await;

    phase("it goes on while the bucket is gone");
    sh(&host, "mv archive away; make 2 a b").await;
    let in_outage = next_second().await;
    for id in 3..=6 {
        sh(&host, &format!("make {id} a b")).await;
        next_second().await;
    }
    host.sh("mv -T away archive").await;
    caught_up(&cluster).await;
    let last = next_second().await;
    cluster.kill9_all();

    for (at, expected) in [
        (&idle, Some("1")),
        (&still_idle, Some("1")),
        (&in_outage, None),
        (&last, None),
    ] {
        assert_eq!(restored_at(&host, at).await.as_deref(), expected, "{at}");
    }
    let is_listed = |at: &str| {
        format!(
            "sh a list -o json | jq --argjson at $(date -d {at} +%s000) '.jobs[0].periods | any(.from_unix_ms <= $at and $at <= .to_unix_ms)'"
        )
    };
    assert_eq!(sh(&host, &is_listed(&idle)).await, "true");
    assert_eq!(sh(&host, &is_listed(&in_outage)).await, "false");

    phase("times outside the archive");
    let one = "rm -rf one; sh a restore j/a --to one --at";
    host.fails(&format!("{one} '1h ago'"), 4, &["archive begins at"])
        .await;
    host.fails(&format!("{one} 2999-01-01T00:00Z"), 4, &["in the future"])
        .await;
    let after_all = format!("{one} {last} --nearest >&2; tail -n1 one/log");
    assert_eq!(sh(&host, &after_all).await, "6");

    phase("a lost manifest, and a pruned one");
    host.sh(&format!(
        "{one} {idle} -o json >said; rm archive/*/job-*/manifests/*-$(printf %x $(jq .workers[0].at_unix_ms said))"
    ))
    .await;
    host.fails(&format!("{one} {idle}"), 6, &["is missing", "--nearest"])
        .await;
    host.fails(
        &format!("{one} {idle} --nearest"),
        0,
        &["may have had later files", "is missing"],
    )
    .await;
    host.fails(
        &format!("sh a prune --keep-within 0s; {one} {idle}"),
        4,
        &["has thinned"],
    )
    .await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_object_costs_only_its_worker_and_leaves_no_recovery_line() {
    let Some((mut cluster, host)) = site().await else {
        return;
    };
    let logs = |text: &str| {
        format!("for w in a b; do echo {text} | $BIN journal append logs/$w/log; done")
    };
    sh(&host, &format!("make 1 a b; {}", logs("old"))).await;
    caught_up(&cluster).await;
    let large = "head -c1M /dev/urandom | $BIN journal append logs/b/table
        head -c1M /dev/urandom | $BIN journal append j/b/table --epoch $($BIN worker open j/b)";
    sh(&host, large).await;
    caught_up(&cluster).await;
    sh(
        &host,
        &format!("make 2 a b; $BIN job bookmark j saved; {}", logs("new")),
    )
    .await;
    caught_up(&cluster).await;
    cluster.kill9_all();
    host.sh("find archive -size +500k -exec truncate -s -1 {} +; cp -a archive lost")
        .await;

    phase("one worker");
    for (what, expected) in [
        ("logs/a", "new"),
        ("logs/a --nearest", "new"),
        ("logs/b --nearest", "old"),
        ("j/a", "2"),
        ("j/a --at line", "2"),
        ("j/a --at saved", "2"),
        ("j/a --nearest", "1"),
        ("j/b --nearest", "1"),
    ] {
        let script = format!("rm -rf one; sh a restore {what} --to one >&2; tail -n1 one/log");
        assert_eq!(sh(&host, &script).await, expected, "{what}");
    }
    host.fails("sh a restore j/b --to bad", 6, &["corrupt", "--nearest"])
        .await;
    let failed =
        "sh a verify -o json | jq -j '.workers[] | select(.problem) | .worker + \"\\n\"' | sort";
    assert_eq!(sh(&host, failed).await, "j/b\nlogs/b");

    phase("the cluster, without the workers that cannot be read");
    let restore = "rm -r archive; cp -a lost archive; sh a restore --data-dir node1";
    let copy =
        |name| format!("rm -rf one; $BIN restore {name} --copy --to one >&2; tail -n1 one/log");
    cluster.nodes[0].wipe();
    host.fails(
        restore,
        6,
        &["logs/b is left out", "job j has lost its recovery line"],
    )
    .await;
    servers::grow_from(&mut cluster, 0).await;
    assert_eq!(sh(&host, &copy("logs/a")).await, "new");
    assert_eq!(sh(&host, &copy("j/a")).await, "2");
    for flags in ["", "--allow-empty", "--at 2"] {
        let script = format!("$BIN restore --job j --all --to out {flags}");
        host.fails(&script, 4, &[]).await;
    }

    phase("the cluster, with their nearest states");
    cluster.kill9_all();
    cluster.nodes[0].wipe();
    host.fails(
        &format!("{restore} --nearest"),
        0,
        &["logs/b may have had later", "job j may have had a later"],
    )
    .await;
    servers::grow_from(&mut cluster, 0).await;
    assert_eq!(sh(&host, &copy("logs/a")).await, "new");
    assert_eq!(sh(&host, &copy("logs/b")).await, "old");
    assert_eq!(sh(&host, "all").await, "1 1");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_fails_and_deletes_nothing_needed_if_any_object_of_the_latest_state_is_missing() {
    if !is_possible() {
        return;
    }
    let mut cluster = start(ClusterOptions::new(1), None).await;
    let host = Host::new(&cluster, 1);
    let write = |text: &str| format!("$RUN -- sh -c 'echo {text} >>/srv/shop/f'");
    for step in [
        format!("{}; $BIN worker bookmark shop/db b", write("1")),
        format!("make 1 a; {}", write("undone")),
        "make 2 a; $BIN worker rewind shop/db --at b --yes".into(),
        write("2"),
        write("3"),
    ] {
        sh(&host, &step).await;
        caught_up(&cluster).await;
    }
    cluster.kill9_all();

    // Each object is lost in turn, and then all segments. Prints the folders of the needed ones.
    let script = r#"
        prune() { sh a prune --keep-within 0s >&2; }
        both() { rm -rf one two; sh a restore shop/db --to one >&2 && sh a restore j/a --to two >&2; }
        find archive -type f -exec touch -d '-30 seconds' {} +; prune; cp -a archive whole
        try() {
            folder=$(dirname $1); mkdir held; mv "$@" held
            if ! both; then
                prune && exit 1 || [ $? = 6 ]
                mv held/* $folder; both; [ "$(echo $(cat one/f two/log))" = "1 2 3 1 2" ]; basename $folder
            fi
            rm -r archive held; cp -a whole archive
        }
        for object in $(find archive -type f ! -path '*/notes/*'); do try $object; done
        try archive/*/*/segments/*"#;
    let needed = host.sh(script).await;
    for folder in ["bases", "segments", "manifests", "parts"] {
        assert!(needed.contains(folder), "{needed}");
    }
    cluster.finish().await;
}
