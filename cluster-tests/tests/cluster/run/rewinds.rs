//! The way back from a mistake: copies of earlier files, and rewinds.

use dos_cluster_tests::phase;
use rustix::process::Signal;

use super::site::{next_second, shown, shows, two_hosts};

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
                &["its history reaches from"],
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

    phase("another kind of worker has copies, but no times");
    let other = "$BIN restore --job shop --worker log --copy --to";
    let copied = format!(
        "echo line | $BIN journal append shop/log/notes >&2; {other} log >&2; cat log/notes"
    );
    assert_eq!(b.sh(&copied).await, "line\n");
    b.fails(
        &format!("{other} out --at '1s ago'"),
        4,
        &["no history by time"],
    )
    .await;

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
    assert!(page.contains("Reaches back"), "{page}");
    cluster.finish().await;
}
