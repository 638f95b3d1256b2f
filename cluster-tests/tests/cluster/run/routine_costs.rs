//! Starts, rewinds and scrubs cost what has changed, however many files a worker has.

use dos_cluster_tests::{ClusterOptions, TestCluster, phase};
use rustix::process::Signal;

use super::{
    copies::STORE,
    database_costs::read_bytes,
    site::{Host, is_possible, shows, two_hosts},
    sizes::SMALL_PIECES,
};

const FILE_BYTES: u64 = 32 << 10;
const MIB: u64 = 1 << 20;

/// Counts what the only server reads from its files.
struct Costs<'a> {
    cluster: &'a TestCluster,
    read: u64,
}

impl Costs<'_> {
    /// Asserts that the server has read at most so much since the last call.
    fn at_most(&mut self, bytes_max: u64, what: &str) {
        let now = read_bytes(&self.cluster.nodes[0]);
        let read = now - std::mem::replace(&mut self.read, now);
        phase(&format!("{what}: the server has read {read} bytes"));
        assert!(read <= bytes_max, "{what}: {read} bytes");
    }
}

/// What a server has written to files and sockets.
fn written_bytes(cluster: &TestCluster) -> u64 {
    let io = std::fs::read_to_string(format!("/proc/{}/io", cluster.nodes[0].pid())).unwrap();
    let bytes = io.lines().find_map(|it| it.strip_prefix("wchar: "));
    bytes.unwrap().parse().unwrap()
}

/// Each limit but that of the scrub is the same for any number of `files`.
async fn check_costs(files: u64) {
    if !is_possible() {
        return;
    }
    // A server reads the newest piece at each call, because that has no index yet.
    let options = ClusterOptions::new(1).with(&SMALL_PIECES);
    let cluster = TestCluster::start_with(options).await;
    let (a, b) = (Host::new(&cluster, 1), Host::new(&cluster, 2));
    let bytes = files * FILE_BYTES;
    let mut costs = Costs {
        cluster: &cluster,
        read: 0,
    };
    a.sh(&format!(
        "$RUN -- sh -c 'head -c {bytes} /dev/urandom | split -a 4 -b {FILE_BYTES} - /srv/shop/m'"
    ))
    .await;
    shows(&cluster, "the files are indexed", |it| {
        it["history"]["files_bytes"].as_u64() >= Some(bytes)
    })
    .await;
    costs.at_most(u64::MAX, "writing the files");

    // Each examination of a copy compares the last MiB of its journal.
    let holder = a.hold("--lease 2s", "echo new > new; sync new", "").await;
    costs.at_most(4 * MIB, "a start after an exit");
    drop(holder);
    let holder = a.hold("--standby --lease 2s", "", "").await;
    costs.at_most(12 * MIB, "a start after a kill");

    let mut standby = b.stand_by("--log info,fuser=error").await;
    a.sh(&format!(
        "$BIN worker bookmark shop/db good; cd /srv/shop
        for file in $(ls | sed -n 0~{}p); do echo mistake 1<> $file; done; sync $file",
        files / 50
    ))
    .await;
    costs.at_most(u64::MAX, "a new standby");
    a.sh("$BIN worker rewind shop/db --at good --yes").await;
    standby.says("up to date in place").await;
    standby.says_again("has caught up", 2).await;
    costs.at_most(24 * MIB, "a rewind of 50 files");

    standby.signal(Signal::TERM);
    standby.exits().await;
    b.sh(&format!("rm {STORE}/verified")).await;
    let written = written_bytes(&cluster);
    let mut standby = b.stand_by("--log info,fuser=error").await;
    standby.says("the same as the cluster's").await;
    costs.at_most(bytes + bytes / 8 + 8 * MIB, "a standby's start and scrub");
    let sent = written_bytes(&cluster) - written;
    assert!(sent <= 4 * MIB, "a scrub: {sent} bytes were sent");

    drop((standby, holder));
    a.sh("$RUN --lease 2s -- true").await;
    costs.at_most(8 * MIB, "a start after the rewind");
    cluster.finish().await;
}

#[tokio::test]
async fn routine_work_on_300_files_costs_what_has_changed() {
    check_costs(300).await;
}

#[tokio::test]
async fn routine_work_on_1200_files_costs_what_has_changed() {
    check_costs(1200).await;
}

#[tokio::test]
async fn saved_checksums_hide_no_corruption() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let saved = format!("{STORE}/table-checksums-1");
    a.sh("$RUN -- sh -c 'echo 0 > /srv/shop/f0'").await;

    // A disk that loses writes leaves slots whose own checksums are right.
    for (nth, (what, fault)) in [
        ("an older table", "true".to_owned()),
        (
            "with the checksums of that time",
            format!("cp /srv/saved {saved}"),
        ),
        ("with corrupt checksums", format!("truncate -s -1 {saved}")),
    ]
    .into_iter()
    .enumerate()
    {
        phase(what);
        let (old, new) = (format!("f{nth}"), format!("f{}", nth + 1));
        a.sh(&format!(
            "cp {STORE}/inodes /srv/inodes; cp {saved} /srv/saved
            $RUN -- sh -c 'cd /srv/shop; mv {old} {new}; chmod 60{nth} {new}'
            cp /srv/inodes {STORE}/inodes; {fault}"
        ))
        .await;
        let check = format!("$RUN -- sh -c 'test $(stat -c %a /srv/shop/{new}) = 60{nth}'");
        a.fails(&check, 0, &["was resynced"]).await;
    }
    cluster.finish().await;
}
