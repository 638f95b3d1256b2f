//! The way back from a mistake: copies of earlier files, and rewinds.

use dos_cluster_tests::{TestCluster, phase};
use rustix::process::Signal;

use super::site::{Host, finds, is_possible, next_second, noise, shown, shows, two_hosts};

const COPY: &str = "$BIN restore --job shop --worker db --copy";
const LISTS: &str = "sh -c 'echo has $(ls /srv/shop) .; exec sleep 1000'";

#[tokio::test]
async fn rm_rf_is_undone_while_the_program_runs_and_so_is_the_rewind() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let mut holder = a.start(&format!("$RUN -- {LISTS}"));
    holder.says("has .").await;
    let mut standby = b.start(&format!("$RUN --standby -- {LISTS}"));
    standby.says("has caught up").await;
    a.sh("cd /srv/shop; echo tea > orders; sync orders").await;
    let before = next_second().await;
    a.sh("cd /srv/shop; rm -rf *; echo x > later; sync later")
        .await;

    phase("copies fence nobody");
    let epoch = shown(&cluster).await["epoch"].clone();
    let copies = format!(
        "{COPY} --to now >&2; {COPY} --at {before} --to then | grep -c 'AS OF'; ls -A now; cat then/orders"
    );
    assert_eq!(b.sh(&copies).await, "1\nlater\ntea\n");
    let after = shown(&cluster).await;
    assert_eq!(after["epoch"], epoch);
    let hosts = format!("{} {}", after["holder"], after["standbys"][0]["host"]);
    assert!(
        hosts.starts_with("\"host1") && hosts.contains("host2"),
        "{after}"
    );

    phase("a rewind asks first");
    let rewind = format!("$BIN worker rewind shop/db --at {before}");
    b.fails(&rewind, 4, &["--yes"]).await;
    let undo = b.sh(&format!("{rewind} --yes -o json | jq -r .undo")).await;
    a.sh("test -s /srv/shop/orders").await;
    holder.says("has orders .").await;
    a.sh("cd /srv/shop; echo y > since; sync since").await;
    let since = next_second().await;

    phase("the command that it prints undoes it");
    b.sh(&format!(
        "{} --yes",
        undo.trim().replace("dos-cluster", "$BIN")
    ))
    .await;
    holder.says("has later .").await;

    phase("nothing is destroyed, and the standby has followed");
    b.sh(&format!("$BIN worker rewind shop/db --at {since} --yes"))
        .await;
    holder.says("has orders since .").await;
    holder.signal(Signal::TERM);
    standby.says("has orders since .").await;
    drop((holder, standby));
    cluster.finish().await;
}

#[tokio::test]
async fn a_time_is_in_reach_or_refused_with_the_reason_and_a_backup_has_it_too() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- sh -c 'echo old > /srv/shop/f'").await;
    let before = next_second().await;
    a.sh("$RUN -- sh -c 'echo new > /srv/shop/f'; $BIN backup create backup")
        .await;
    let from_backup = "$BIN backup restore backup --job shop --worker db";
    let local = format!("export TZ=Asia/Tokyo; {COPY} --at \"$(date -d {before} '+%F %T')\"");
    for line in [format!("{from_backup} --at {before}"), local] {
        assert_eq!(
            b.sh(&format!("{line} --to out >&2; cat out/f; rm -r out"))
                .await,
            "old\n"
        );
    }
    for at in ["'1h ago'", "2999-01-01T00:00:00Z"] {
        for line in [
            format!("{COPY} --to out"),
            format!("{from_backup} --to out"),
            "$BIN worker rewind shop/db --yes".to_owned(),
        ] {
            b.fails(
                &format!("{line} --at {at}"),
                4,
                &["its retention window is from"],
            )
            .await;
        }
    }
    let twice = format!("TZ=Europe/Berlin {COPY} --to out --at '2026-10-25 02:30'");
    b.fails(&twice, 2, &["twice"]).await;

    phase("a copy and --import make a fork");
    let fork = format!(
        "{COPY} --at {before} --to /srv/fork >&2
        $BIN run --job shop --worker fork --dir /srv/fork --import -- cat /srv/fork/f
        $RUN -- cat /srv/shop/f"
    );
    assert_eq!(b.sh(&fork).await, "old\nnew\n");

    b.sh("mkdir /srv/two; touch /srv/two/a /srv/two/b; $BIN run --job shop --worker two --dir /srv/two --import -- true").await;
    let half = "$BIN worker rewind shop/two --yes --at $($BIN worker changes shop/two -o json | jq -r .changes[1].before)";
    b.fails(half, 4, &["import was not finished"]).await;

    phase("another kind of worker has copies, but no times");
    let other = "$BIN restore --job shop --worker log --copy --to";
    let copied = format!(
        "echo line | $BIN journal append shop/log/notes >&2; {other} log >&2; cat log/notes"
    );
    assert_eq!(b.sh(&copied).await, "line\n");
    b.fails(
        &format!("{other} out --at '1s ago'"),
        4,
        &["no point-in-time history", "dos-cluster job rollback"],
    )
    .await;

    phase("the command for workers with checkpoints names those for programs");
    let ways = ["JOB/WORKER --rollback", "worker rewind", "job rewind"];
    b.fails("$BIN job rollback shop", 4, &ways).await;
    // A wrong command line is answered without the cluster.
    let wrong = "$BIN job rollback shop --at '1s ago' --endpoints 127.0.0.1:1";
    b.fails(wrong, 2, &ways).await;

    phase("a rewind without a host is found by the next one");
    b.sh(&format!("$BIN worker rewind shop/db --at {before} --yes"))
        .await;
    shows(&cluster, "it is rewound", |it| {
        it["history"]["undo_unix_ms"].is_u64()
    })
    .await;
    for host in [&a, &b] {
        assert_eq!(host.sh("$RUN -- cat /srv/shop/f").await, "old\n");
    }
    let (_, page) = cluster.nodes[0].get("/").await.unwrap();
    assert!(page.contains("Retention"), "{page}");

    phase("a removed job of programs is not taken for one with checkpoints");
    let run = "$BIN run --job gone --worker w --dir /srv/gone --";
    b.sh(&format!(
        "{run} sh -c 'echo old > /srv/gone/f'; $BIN job bookmark gone saved
        {run} sh -c 'echo new > /srv/gone/f'; $BIN job rm gone --yes"
    ))
    .await;
    let rewind = "$BIN job rewind gone --at saved --yes";
    b.fails(rewind, 4, &["bring each removed worker back"])
        .await;
    let back = format!("$BIN worker open gone/w --revive >&2; {rewind} >&2; {run} cat /srv/gone/f");
    assert_eq!(b.sh(&back).await, "old\n");
    cluster.finish().await;
}

#[tokio::test]
async fn one_removed_file_is_found_and_copied() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- sh -ec 'cd /srv/shop; mkdir up; echo 1 > up/a; echo 2 > new; mv new up/a; touch up/b other; rm up/a; mv up down'").await;
    let changes = "$BIN worker changes shop/db ./up/a -o json | jq -r";
    let listed = a
        .sh(&format!(
            "{changes} '.changes[] | [.change, .path, .new_path // empty] | join(\" \")'"
        ))
        .await;
    assert_eq!(
        listed,
        "created up/a\nwritten up/a\nrenamed new up/a\nremoved up/a\nrenamed up down\n"
    );
    let copies = format!(
        "for at in $({changes} '.changes[2,3].before'); do {COPY} --at $at --path up/a --to out >&2; find out -type f; cat out/up/a; rm -r out; done"
    );
    assert_eq!(a.sh(&copies).await, "out/up/a\n1\nout/up/a\n2\n");
    a.fails(
        &format!("{COPY} --path up/a --to out"),
        4,
        &["no such path"],
    )
    .await;
    a.fails(&format!("{COPY} --path ../a --to out"), 2, &["relative"])
        .await;
    cluster.finish().await;
}

#[tokio::test]
async fn thinned_history_gives_earlier_copies_and_only_exact_rewinds() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let holder = a.hold("", "echo one > orders; sync orders", "").await;
    next_second().await;
    a.sh("cd /srv/shop; echo two > orders; sync orders; $BIN worker bookmark shop/db safe; echo three > orders; sync orders").await;
    a.fails("$BIN worker bookmark shop/db safe", 4, &["taken"])
        .await;
    a.sh("$BIN worker bookmark shop/db --list -o json | jq -e '[.bookmarks[].name] == [\"safe\"]'")
        .await;
    let three = next_second().await;
    a.sh(&format!(
        "$BIN job set shop --keep-bytes 20MiB --yes; {}",
        noise("table", 4, 18)
    ))
    .await;
    shows(&cluster, "the records are gone", |it| {
        (1..20 << 20).contains(&it["history"]["old_bytes"].as_u64().unwrap())
    })
    .await;
    assert!(shown(&cluster).await["history"]["shortened_by"].is_null());
    let copy = format!("{COPY} --at {three} --to out");
    a.fails(&copy, 4, &["no longer kept", "--nearest"]).await;
    let copied = a
        .sh(&format!(
            "{copy} --nearest 2>&1 | grep -c 'before the requested time'; cat out/orders"
        ))
        .await;
    assert_eq!(copied, "1\ntwo\n");
    a.fails(
        &format!("$BIN worker rewind shop/db --yes --at {three}"),
        4,
        &[
            "no longer kept",
            "before it is pos:",
            "after it is pos:",
            "--nearest",
        ],
    )
    .await;
    assert!(
        cluster.nodes[0]
            .get("/")
            .await
            .unwrap()
            .1
            .contains("snapshots from")
    );

    phase("without any space for states, the reach is short, but the bookmark stays");
    a.sh("$BIN job set shop --keep-bytes 1B --yes").await;
    finds(&cluster, "history_short", true).await;
    drop(holder);
    let back = "$BIN backup create backup >&2; $BIN backup restore backup --job shop --worker db --at safe --to saved >&2; cat saved/*
        $BIN worker rewind shop/db --yes --at safe >&2; $RUN -- cat /srv/shop/orders; $BIN worker bookmark shop/db --rm safe --yes >&2";
    assert_eq!(a.sh(back).await, "two\ntwo\n");
    shows(&cluster, "its state is gone", |it| {
        it["history"]["states"][0].is_null()
    })
    .await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_rewind_needs_only_the_files_on_a_host_and_fails_if_the_program_does() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let steps = format!(
        "cd /srv/shop; mark() {{ sync .; $BIN worker bookmark shop/db $1; }}
        mark broken; touch good; {}; mark large; truncate -s 20M table; mark fits",
        noise("table", 40, 1)
    );
    b.sh(&format!(
        "$RUN -- sh -ec '{steps}'; $BIN worker rewind shop/db --yes --at fits"
    ))
    .await;
    a.sh("mkdir /srv/shop; mount -t tmpfs -o size=30m none /srv/shop")
        .await;
    let mut holder =
        a.start("$RUN -- sh -ec 'test -e /srv/shop/good; echo started; exec sleep 1000'");
    holder.says("started").await;
    b.sh("$BIN worker rewind shop/db --yes --at fits").await;
    b.fails(
        "$BIN worker rewind shop/db --yes --at large",
        4,
        &["host1", "too little disk space"],
    )
    .await;
    assert_eq!(holder.said().matches("started\n").count(), 2);
    b.fails(
        "$BIN worker rewind shop/db --yes --at broken",
        1,
        &["exited with code 1", "--at undo-"],
    )
    .await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_is_refused_where_the_clocks_disagreed() {
    if !is_possible() {
        return;
    }
    let (mut cluster, _links) = TestCluster::preloaded(2).await;
    cluster.init().await;
    cluster.allow("clock");
    let a = Host::new(&cluster, 1);
    let write = async |word| {
        a.sh(&format!("$RUN -- sh -c 'echo {word} > /srv/shop/f'"))
            .await;
        next_second().await
    };
    let agrees = async |shift, code| {
        cluster.nodes[1].shift_clock(shift);
        a.sh(&format!("until rm -rf out; {COPY} --to out --at now && c=0 || c=$?; [ $c = {code} ]; do sleep 0.1; done")).await;
    };
    let one = write("one").await;
    write("two").await;
    next_second().await;
    agrees(3600, 4).await;
    let three = write("three").await;
    agrees(0, 0).await;
    write("four").await;
    a.fails(
        &format!("$BIN worker rewind shop/db --yes --at {three}"),
        4,
        &["clocks disagreed"],
    )
    .await;
    assert_eq!(
        a.sh(&format!(
            "$BIN worker rewind shop/db --yes --at {one} >&2; $RUN -- cat /srv/shop/f"
        ))
        .await,
        "one\n"
    );
    cluster.finish().await;
}
