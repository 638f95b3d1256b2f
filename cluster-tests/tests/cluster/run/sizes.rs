//! What a volume costs the servers follows its changes, and not its size.

use std::process::Command;

use dos_cluster_tests::{ClusterOptions, TestCluster, TestNode, eventually, phase, wait::check};

use super::site::{Host, WITHIN, folds, is_folded, is_possible, noise, shown, shows};
use crate::disk_full::{allow_full_disks, on_disks};

const MIB: u64 = 1 << 20;
/// Pieces and segments have a sixteenth of their usual size.
pub(super) const SMALL_PIECES: [&str; 2] = ["--piece-bytes", "1MiB"];
pub(super) const SUM: &str = "cksum * | md5sum";

/// The size of a data directory in MiB, without these names. Files come and go meanwhile, so `du` may fail.
pub(super) fn disk_mib(node: &TestNode, without: &str) -> u64 {
    let said = Command::new("du")
        .args(["-sm", "--exclude", without])
        .arg(&node.data_dir)
        .output();
    let said = String::from_utf8(said.unwrap().stdout).unwrap();
    said.split('\t').next().unwrap().parse().unwrap()
}

fn written_mib(node: &TestNode) -> u64 {
    let io = std::fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
    let bytes = io
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: "));
    bytes.unwrap().parse::<u64>().unwrap() / MIB
}

/// The log's spare segments are a constant, which would hide the rest at these sizes.
async fn shrinks_to(node: &TestNode, mib: u64) {
    eventually("space is freed", WITHIN, async || {
        let found = disk_mib(node, "spare-*");
        check(found <= mib, || format!("{found} MiB, and not {mib}"))
    })
    .await;
}

/// Runs a script in the mount, and returns the checksum of the files.
pub(super) async fn change(host: &Host, script: &str) -> String {
    host.sh(&format!("$RUN -- sh -ec 'cd /srv/shop; {script}; {SUM}'"))
        .await
}

async fn copied(host: &Host, flags: &str) -> String {
    host.sh(&format!("rm -rf /srv/copy; $BIN restore shop/db --copy --to /srv/copy {flags} >&2; cd /srv/copy; {SUM}")).await
}

pub(super) fn uploads(mib: u64) -> String {
    format!("head -c {mib}M /dev/urandom | split -b 256K -d -a 4 - upload")
}

/// The bounds are the same for each size, but for what a removal frees.
async fn costs_follow_the_changes(uploads_mib: u64) {
    if !is_possible() {
        return;
    }
    let cluster = TestCluster::start_with(ClusterOptions::new(1).with(&SMALL_PIECES)).await;
    let node = &cluster.nodes[0];
    let host = Host::new(&cluster, 1);
    change(
        &host,
        &format!("{}; {}", uploads(uploads_mib), noise("db", 4, 1)),
    )
    .await;
    let imported = disk_mib(node, "spare-*");

    phase("five bookmarks 1 MiB apart, and 24 MiB of churn");
    let before = written_mib(node);
    let mut sums = Vec::new();
    for nth in 0..5 {
        sums.push(change(&host, &noise("db", 1, 1)).await);
        host.sh(&format!("$BIN worker bookmark shop/db b{nth}"))
            .await;
    }
    change(&host, &noise("db", 4, 6)).await;
    is_folded(&cluster, 0).await;
    let written = written_mib(node) - before;
    assert!(written <= 29 * 27 / 10, "{written} MiB were written");

    phase("the records expire, and the bookmarks keep only what differs");
    let shorter = cluster.cli(&["job", "set", "shop", "--keep-for", "1ms"]);
    let _ = shorter.await.exits_with(4, &["history of worker shop/db"]);
    host.sh("$BIN job set shop --keep-for 1s --yes").await;
    shows(&cluster, "little old history", |it| {
        it["history"]["old_bytes"].as_u64() <= Some(12 * MIB)
    })
    .await;
    shrinks_to(node, imported + 24).await;
    let last = cluster.cli(&["worker", "bookmark", "shop/db", "--rm", "b0"]);
    let _ = last.await.exits_with(4, &["only bookmark b0 keeps"]);
    assert_eq!(copied(&host, "--at b0").await, sums[0]);
    let one = "$BIN restore shop/db --copy --at b0 --path db --to /srv/one -o json | jq '.journals[0].records'; cmp /srv/one/* /srv/copy/db";
    assert_eq!(host.sh(one).await, "0\n", "no journal is replayed");

    phase("a rewind");
    let before = written_mib(node);
    host.sh("$BIN job set shop --keep-for 1h; $BIN worker rewind shop/db --at b3 --yes")
        .await;
    let written = written_mib(node) - before;
    assert!(written <= 8, "{written} MiB were written");
    assert_eq!(change(&host, "true").await, sums[3]);

    phase("half of the uploads are removed, and the cluster is idle");
    host.sh("for n in 0 1 2 3 4; do $BIN worker bookmark shop/db b$n --rm --yes; done")
        .await;
    let sum = change(&host, "rm upload*[02468]").await;
    host.sh("$BIN job set shop --keep-for 1s --yes").await;
    shrinks_to(node, imported - uploads_mib / 4).await;
    assert_eq!(copied(&host, "").await, sum);
    cluster.finish().await;
}

#[tokio::test]
async fn costs_follow_the_changes_with_24_mib() {
    costs_follow_the_changes(24).await;
}

#[tokio::test]
async fn costs_follow_the_changes_with_240_mib() {
    costs_follow_the_changes(240).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_room_for_a_second_copy_rehearses_is_backed_up_and_is_refilled() {
    if !is_possible() {
        return;
    }
    let flags = [
        "--disk-full-bytes",
        "20MiB",
        "--disk-reserve-bytes",
        "4MiB",
        "--rehearse-every",
        "1s",
    ];
    let options = ClusterOptions::that_purges_soon(3)
        .with(&SMALL_PIECES)
        .with(&flags);
    let mut cluster = on_disks(options, [Some(330 * MIB); 3]).await;
    allow_full_disks(&mut cluster);
    let host = Host::new(&cluster, 1);
    host.sh("$BIN job set --defaults --keep-bytes 4MiB --yes")
        .await;
    let sum = change(&host, &uploads(160)).await;

    phase("a rehearsal");
    let since = dos_cluster::internals::env::time::unix_millis();
    eventually("the volume is verified", WITHIN, async || {
        let mut all = Vec::new();
        for place in 0..3 {
            all.extend(cluster.status(place).await?.rehearsals);
        }
        check(
            all.iter()
                .any(|it| it.verified_workers == 1 && it.newest_unix_ms > since + it.longest_ms),
            || format!("{all:?}"),
        )
    })
    .await;

    phase("a backup");
    let restore = "$BIN backup create /srv/backup >&2; $BIN backup restore /srv/backup shop/db --to /srv/saved >&2";
    assert_eq!(
        host.sh(&format!("{restore}; cd /srv/saved; {SUM}")).await,
        sum
    );

    phase("a member misses more than the log keeps");
    let away = cluster.follower().await;
    cluster.nodes[away].kill9();
    let churn = format!(
        "for _ in $(seq 16); do {}; until [ $($BIN worker show shop/db -o json | jq .bytes) -lt 190000000 ]; do sleep 0.1; done; done",
        noise("db", 4, 1)
    );
    let sum = change(&host, &churn).await;
    let image = cluster.dir().join(format!("disk{away}"));
    cluster.nodes[away].start_with_disk(&image);
    cluster.nodes[away]
        .logs(&["this node has everything again"], WITHIN)
        .await;
    assert_eq!(
        copied(&host, &format!("--from {}", cluster.nodes[away].address())).await,
        sum
    );

    phase("its state is damaged, and there is no room to keep that beside a new one");
    std::fs::write(
        cluster.nodes[away].on_disk("state/CURRENT_STATE"),
        "damaged",
    )
    .unwrap();
    cluster.allow("corrupt");
    cluster.allow("damaged"); // the directory to which the state is moved
    cluster.nodes[away].kill9();
    cluster.nodes[away].start_with_disk(&image);
    assert_ne!(cluster.nodes[away].ended().await, 0);
    let logged = cluster.nodes[away].log_end();
    cluster.nodes[away].start_with_disk(&image);
    cluster.nodes[away]
        .logs_since(logged, &["this node has everything again"], WITHIN)
        .await;
    cluster.finish().await;
}

/// Changes a byte at every match in the segments and blob files of a stopped node. The first match may be in data that was freed.
async fn damage(host: &Host, node: &TestNode, needle: &str) {
    let script = format!(
        "import glob, re
found = 0
for path in glob.glob('{}/state/db-*/*.blob'):
    with open(path, 'r+b') as file:
        for match in re.finditer(rb'{needle}', file.read()):
            file.seek(match.start()); file.write(b'?'); found += 1
assert found, b'{needle}'",
        node.data_dir.display()
    );
    host.sh(&format!("python3 - <<'END'\n{script}\nEND")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_piece_is_refilled_and_a_damaged_index_is_made_again() {
    if !is_possible() {
        return;
    }
    let mut cluster =
        TestCluster::start_with(ClusterOptions::that_purges_soon(3).with(&SMALL_PIECES)).await;
    for words in [
        "corrupt",
        "snapshot is damaged",
        "the history cannot be shortened",
    ] {
        cluster.allow(words);
    }
    let host = Host::new(&cluster, 1);
    host.sh("$BIN job set --defaults --keep-for 1s --yes").await;
    let cold = "head -c 3M /dev/urandom | split -b 2K -a 3; (seq 300000; echo needle; seq 300000) | dd of=cold bs=1M iflag=fullblock status=none";
    let sum = change(
        &host,
        &format!("{}; {cold}; {}", noise("db", 4, 1), noise("db", 4, 4)),
    )
    .await;
    is_folded(&cluster, 0).await;
    shows(&cluster, "only the base has the cold files", |it| {
        it["history"]["old_bytes"] == 0
    })
    .await;
    let place = cluster.follower().await;
    cluster.nodes[place].terminate().await;
    damage(&host, &cluster.nodes[place], "needle").await;
    // An index has the size of a path in one byte before it, and a record in eight.
    damage(&host, &cluster.nodes[place], r"(?<!\x00{6})\x08data/700").await;
    cluster.nodes[place].start();
    cluster.ready().await;
    let node = &cluster.nodes[place];
    let from = format!("--from {}", node.address());

    phase("a read finds the piece");
    let _ = host
        .output(&format!(
            "$BIN restore shop/db --copy --to /srv/first {from}"
        ))
        .await;
    node.logs(&["journal has been repaired"], WITHIN).await;
    assert_eq!(copied(&host, &from).await, sum);

    phase("as the leader at the latest, it finds the index");
    let logged = node.log().find("journal has been repaired").unwrap() + 1;
    let name = format!("n{}", cluster.status(place).await.unwrap().node_id);
    let _ = cluster.cli(&["leader", "transfer", &name]).await.done();
    node.logs_since(logged, &["journal has been repaired"], WITHIN)
        .await;
    let before = folds(&cluster).await;
    let sum = change(&host, &noise("db", 4, 2)).await;
    is_folded(&cluster, before).await;
    assert_eq!(copied(&host, &from).await, sum, "{}", shown(&cluster).await);
    cluster.finish().await;
}
