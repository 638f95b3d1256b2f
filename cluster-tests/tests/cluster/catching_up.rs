//! Members that are behind get a snapshot, and follow again, whatever happens to it on its way.

use std::time::Duration;

use crate::verify_at;
use dos_cluster_tests::{
    ClusterOptions, Load, LoadOptions, TestCluster, cli, eventually, phase, wait::check,
};

const MIB: u64 = 1 << 20;

/// About 2 MB/s.
fn steady() -> LoadOptions {
    LoadOptions {
        piece: 16 << 10,
        every: Duration::from_millis(8),
        ..LoadOptions::default()
    }
}

/// Waits until a node has the leader's log, but for what was written within a moment.
async fn follows(cluster: &TestCluster, place: usize, within: Duration) {
    eventually("the member follows", within, async || {
        let leader = cluster.status(cluster.leader().await).await?;
        let member = cluster.status(place).await?;
        check(member.applied_index + 100 > leader.last_log_index, || {
            let (has, of) = (member.applied_index, leader.last_log_index);
            format!("{has} of {of}: {}", member.problem)
        })
    })
    .await;
}

/// A member that joins while workers write.
struct Story {
    options: ClusterOptions,
    /// What the cluster has when the member joins, in bytes.
    state: u64,
    /// What is written meanwhile.
    load: LoadOptions,
    /// How much the link to the member carries in a second.
    link: u64,
    within: Duration,
}

/// Each new snapshot used to replace the one that was being sent, and the log behind it was purged: the member never followed.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_catches_up_while_workers_write_over_a_link_that_breaks() {
    let story = Story {
        options: ClusterOptions::that_purges_soon(3),
        state: 32 * MIB,
        load: steady(),
        link: 4 * MIB,
        within: Duration::from_mins(2),
    };
    story.play().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the same with default settings and 4 GiB: takes eight minutes with a release build in DOS_TEST_PROGRAM, and 25 GB of disk"]
async fn a_new_member_catches_up_with_4_gib() {
    let story = Story {
        options: ClusterOptions {
            nodes: 3,
            flags: Vec::new(),
            ..ClusterOptions::new(3)
        },
        state: 4096 * MIB,
        // 20 MB/s
        load: LoadOptions {
            piece: 256 << 10,
            every: Duration::from_millis(13),
            ..LoadOptions::default()
        },
        link: 40 * MIB,
        within: Duration::from_mins(20),
    };
    story.play().await;
}

impl Story {
    async fn play(self) {
        let mut cluster = TestCluster::start_with(self.options).await;
        let fill = LoadOptions {
            piece: 1 << 20,
            seed: 7,
            ..LoadOptions::default()
        };
        let filled = Load::start(&cluster.client(), "job/w/state", fill).await;
        while filled.durable() < self.state {
            filled.advance(4 * MIB).await;
        }
        let journal = filled.journal().clone();
        let (filled, length) = (journal, filled.stop().await);
        let load = Load::start(&cluster.client(), "job/v/log", self.load).await;
        load.advance(MIB).await;

        phase("a member joins over a link of twice what is written");
        let (new, link) = cluster.add_node_behind_link(self.link).await;
        let address = cluster.nodes[new].address().to_owned();
        let mut join = cli::command();
        join.args(["--endpoints", &cluster.endpoints()]).args([
            "--timeout",
            "30m",
            "join",
            &address,
        ]);
        let joining = tokio::spawn(cli::run_within(self.within, join, &[]));
        for nth in 1..=3 {
            link.passes(self.state / 5, self.within).await;
            phase(&format!("the link breaks, {nth} of 3"));
            link.cut();
            if nth == 2 {
                cluster.nodes[new].kill9();
                cluster.nodes[new].start();
                cluster.answers(new).await;
            }
            load.advance(MIB).await;
            link.mend();
        }
        let _ = joining.await.unwrap().done();
        phase("it is a voter");
        follows(&cluster, new, self.within).await;

        phase(&format!(
            "it follows, after {} bytes for a state of {} and {} written meanwhile",
            link.passed(),
            self.state,
            load.durable()
        ));
        let (journal, written_seed) = (load.journal().clone(), load.seed());
        let total = load.stop().await;
        verify_at(&cluster, new, &journal, written_seed, total).await;
        if self.state < 1 << 30 {
            verify_at(&cluster, new, &filled, 7, length).await;
        }
        cluster.converged().await;
        cluster.finish().await;
    }
}

/// Raft purges nothing that it replicates: the leader's log used to grow for as long as a follower was slow.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_follower_does_not_make_the_leaders_log_grow_and_follows_once_it_can() {
    let mut cluster = TestCluster::start_with(ClusterOptions::that_purges_soon(3)).await;
    let (slow, link) = cluster.add_node_behind_link(64 * MIB).await;
    let address = cluster.nodes[slow].address().to_owned();
    // 5 MB/s.
    let load = LoadOptions {
        piece: 128 << 10,
        every: Duration::from_millis(25),
        ..LoadOptions::default()
    };
    let load = Load::start(&cluster.client(), "job/w/log", load).await;
    load.advance(MIB).await;
    let _ = cluster.cli(&["join", &address]).await.done();
    follows(&cluster, slow, Duration::from_secs(30)).await;

    phase("the link gets slow");
    link.limit(MIB / 4);
    let mut most = 0;
    // The purge comes after a number of bytes, which a busy machine takes long to write.
    eventually("the leader purges", Duration::from_mins(3), async || {
        let leader = cluster.status(cluster.leader().await).await?;
        let member = cluster.status(slow).await?;
        most = most.max(leader.log_bytes);
        let is_behind = member.applied_index + 50 < leader.last_log_index;
        check(is_behind && leader.log_bytes + 8 * MIB < most, || {
            format!("{} bytes of log, {most} before", leader.log_bytes)
        })
    })
    .await;

    phase("the link is as it was");
    let (journal, seed) = (load.journal().clone(), load.seed());
    let total = load.stop().await;
    link.limit(64 * MIB);
    follows(&cluster, slow, Duration::from_secs(60)).await;
    cluster.converged().await;
    verify_at(&cluster, slow, &journal, seed, total).await;
    cluster.finish().await;
}
