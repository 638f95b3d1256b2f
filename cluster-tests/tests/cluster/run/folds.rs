//! The servers fold the workers of `run`, from their own bytes and whatever the hosts do.

use dos_cluster_tests::{TestCluster, eventually, phase, wait::check};

use super::site::{
    Host, WITHIN, folds, is_folded, is_possible, noise, shown, shows, store, two_hosts,
};
use dos_cluster::{
    client::{AppendOptions, AppendStream},
    domain::JournalKind,
};

const MIB: u64 = 1 << 20;
const COPY: &str =
    "rm -rf /srv/copy; $BIN restore --job shop --worker db --copy --to /srv/copy >&2";

async fn keeps_at_most(cluster: &TestCluster, bytes: u64) {
    let is_small = |shown: &serde_json::Value| shown["bytes"].as_u64().unwrap() <= bytes;
    shows(cluster, "the cluster keeps little", is_small).await;
}

#[tokio::test]
async fn damage_on_a_host_never_reaches_the_cluster() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    // The second mount shows what the mount of `run` hides.
    a.sh("mkdir /srv/below; mount --bind /srv /srv/below; mount --make-private /srv/below")
        .await;
    let files = "seq 100000 > orders; seq 200000 > invoices; sync orders";
    let mut holder = a.hold("", files, "").await;
    let sums = a.sh("cd /srv/shop; md5sum orders invoices").await;
    a.sh("cd /srv/shop; store=/srv/below/shop/.dos/store
        rm $store/data/$(stat -c %i orders)
        printf X | dd of=$store/data/$(stat -c %i invoices) bs=1 seek=5000 conv=notrunc
        printf X | dd of=$store/names bs=1 seek=31 conv=notrunc")
        .await;
    a.sh(&noise("scratch", 8, 9)).await;
    is_folded(&cluster, 0).await;
    let copied = format!("{COPY}; cd /srv/copy; md5sum orders invoices");
    assert_eq!(b.sh(&copied).await, sums);
    holder.assert_alive();
    drop(holder);
    cluster.finish().await;
}

#[tokio::test]
async fn removed_files_are_freed_without_a_host_and_in_spite_of_a_checkpoint() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh(&format!("$RUN -- sh -c '{}'", noise("old", 70, 1)))
        .await;
    let epoch = &shown(&cluster).await["epoch"];
    a.sh(&format!(
        "$BIN checkpoint commit shop/db 1 --epoch {epoch}
        $RUN -- sh -c 'rm /srv/shop/old; echo kept > /srv/shop/new'"
    ))
    .await;
    is_folded(&cluster, 0).await;

    phase("a removal does not shorten the reach, and a restore reads none of the old history");
    a.sh("$BIN job set shop --keep-bytes 1MiB --yes").await;
    let restore = "$BIN restore --job shop --worker db --to /srv/new -o json | jq '[.journals[].members[]] | add'";
    let fetched: u64 = a.sh(restore).await.trim().parse().unwrap();
    assert!(fetched < 2 * MIB, "{fetched}");
    let at_checkpoint = format!("{COPY} --at 1; stat -c %s /srv/copy/old");
    assert_eq!(a.sh(&at_checkpoint).await.trim(), (70 * MIB).to_string());
    assert!(shown(&cluster).await["history"]["shortened_by"].is_null());

    phase("its age does");
    a.sh("$BIN job set shop --keep-for 1s --yes").await;
    keeps_at_most(&cluster, MIB).await;
    assert_eq!(a.sh(&format!("{COPY}; cat /srv/copy/*")).await, "kept\n");
    cluster.finish().await;
}

#[tokio::test]
async fn a_small_idle_volume_shows_its_removed_data_and_drops_it_when_it_expires() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let files = format!("echo kept > /srv/shop/db; {}", noise("export", 2, 1));
    a.sh(&format!("$RUN -- sh -c '{files}'")).await;
    let earlier = format!("{COPY} --at pos:{}", store(&cluster).await.tail);
    a.sh("$RUN -- rm /srv/shop/export").await;
    shows(&cluster, "the removed file is explained", |it| {
        it["history"]["unfolded_bytes"].as_u64() >= Some(2 * MIB - 1000)
    })
    .await;
    a.sh(&format!("{earlier}; test -s /srv/copy/export")).await;

    phase("the history expires");
    a.sh("$BIN job set shop --keep-for 1s --yes").await;
    keeps_at_most(&cluster, MIB / 16).await;
    a.fails(&earlier, 4, &["not kept"]).await;
    assert_eq!(a.sh("$RUN -- cat /srv/shop/db").await, "kept\n");
    cluster.finish().await;
}

#[tokio::test]
async fn a_writer_that_never_pauses_is_folded_beside_a_standby_and_keeps_to_the_bound() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh("$BIN job set --defaults --keep-bytes 100MiB --yes; head -c 8M /dev/urandom > piece")
        .await;
    let mut holder = a.hold("--lease 20s", "", "").await;
    let mut standby = b.start("$RUN --standby --lease 20s -- md5sum /srv/shop/db");
    standby.says("has caught up").await;
    let writer = a.start(
        "sh -c 'until [ -e stop ]; do dd if=piece of=/srv/shop/db bs=1M conv=notrunc status=none; done'",
    );
    eventually("it is folded again and again", WITHIN, async || {
        let folds = folds(&cluster).await;
        check(folds >= 4, || format!("{folds} folds"))
    })
    .await;
    a.sh(&format!("{COPY}; cmp piece /srv/copy/db; touch stop"))
        .await;
    writer.exits_with(0, "").await;
    holder.go_on();
    holder.exits_with(0, "").await;
    let sum = a.sh("md5sum < piece | cut -c -32").await;
    standby.says(sum.trim()).await;
    assert_eq!(
        standby.said().matches("has caught up").count(),
        1,
        "{}",
        standby.said()
    );
    keeps_at_most(&cluster, (100 + 64) * MIB).await;
    a.sh("$BIN job set --defaults --keep-bytes 1B --yes").await;
    shows(&cluster, "no whole state fits", |it| {
        it["history"]["shortened_by"] == "keep_bytes"
    })
    .await;
    assert!(
        a.sh("$BIN worker show shop/db")
            .await
            .contains("by the job's --keep-bytes")
    );
    drop(standby);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fold_is_finished_through_a_takeover_an_election_and_a_restart() {
    if !is_possible() {
        return;
    }
    let mut cluster = TestCluster::start(3).await;
    let (a, b) = (Host::new(&cluster, 1), Host::new(&cluster, 2));
    // The files share their pieces, so the removal of one makes exactly one fold due, which copies the other.
    let both = "head -c 40M /dev/urandom | tee /srv/shop/old > /srv/shop/db";
    let mut holder = a.hold("", both, "").await;
    // With a standby, a fold takes two seconds at least.
    let mut standby = b.start("$RUN --standby -- sleep 1000");
    standby.says("has caught up").await;
    let sum = a
        .sh("md5sum < /srv/shop/db; rm /srv/shop/old; sync /srv/shop")
        .await;
    let begun = eventually("a fold has begun", WITHIN, async || {
        let stat = store(&cluster).await;
        stat.folding.ok_or(format!("{:?}", stat.folded))
    })
    .await;
    holder.go_on();
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill9();
    cluster.leader().await;
    cluster.kill9_all();
    cluster.start_all();
    cluster.ready().await;
    is_folded(&cluster, 0).await;
    let folded = store(&cluster).await.folded.unwrap();
    assert_eq!((folded.count, folded.own_from), (1, begun.at));
    for node in &cluster.nodes {
        let copied = format!("{COPY} --from {}; md5sum < /srv/copy/db", node.address());
        assert_eq!(a.sh(&copied).await, sum);
    }
    drop((holder, standby));
    cluster.finish().await;
}

#[tokio::test]
async fn a_history_that_cannot_be_folded_is_a_finding_and_a_metric_until_it_is_rewound() {
    let Some((mut cluster, a, _)) = two_hosts().await else {
        return;
    };
    cluster.allow("the history cannot be shortened");
    a.sh("$RUN -- sh -c 'echo kept > /srv/shop/f'").await;
    let before = super::site::next_second().await;
    // A record of an operation that no release knows.
    let (client, journal) = (cluster.client(), crate::journal("shop/db/dos-run.store"));
    let (epoch, _) = client.open_worker(&journal.owner, None).await.unwrap();
    let options = AppendOptions::of(&client);
    let mut stream = AppendStream::open(&client, &journal, JournalKind::Ops, epoch, None, options)
        .await
        .unwrap();
    stream
        .append(vec![0, 0, 0, 12, 0, 63, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1].into())
        .await
        .unwrap();
    stream.close().await.unwrap();
    let is_reported = async |is_so: bool| {
        let status = cluster.cli(&["status"]).await.stdout;
        let (_, metrics) = cluster.nodes[0].get("/metrics").await?;
        let metric = format!(
            "dos_job_history_problems{{job_name=\"shop\"}} {}",
            u8::from(is_so)
        );
        let is_found = status.contains("worker shop/db: the record at offset");
        check(is_found == is_so && metrics.contains(&metric), || {
            status + &metrics
        })
    };
    eventually("it is reported", WITHIN, async || is_reported(true).await).await;
    a.sh(&format!("$BIN worker rewind shop/db --at {before} --yes"))
        .await;
    eventually("it is over", WITHIN, async || is_reported(false).await).await;
    assert_eq!(a.sh("$RUN -- cat /srv/shop/f").await, "kept\n");
    cluster.finish().await;
}

#[tokio::test]
async fn the_leader_measures_the_files_without_reading_them_back() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let _run = a.hold("", &noise("big", 48, 1), "").await;
    shows(&cluster, "their size", |it| {
        it["history"]["files_bytes"].as_u64() >= Some(48 << 20)
    })
    .await;
    let read = a
        .sh(&format!(
            "sed -n 's/rchar: //p' /proc/{}/io",
            cluster.nodes[0].pid()
        ))
        .await;
    assert!(read.trim().parse::<u64>().unwrap() < 2 << 20, "{read}");
    cluster.finish().await;
}
