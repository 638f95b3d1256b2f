//! An operator's commands in a random order, among wrong clocks, short disks, outages and a kill command that fails. After each the program
//! serves the right files, and every bookmark has its own. `DOS_TEST_SEED` chooses another order, and `DOS_TEST_STEPS` another number of commands.

use std::time::Duration;

use dos_cluster::client::Floor;
use dos_cluster_tests::{TestCluster, eventually, load::scramble, phase, wait::check};

use super::{
    full::fill,
    site::{self, Host, Running, WITHIN, has_standby, next_second, noise, setting, shown, shows},
    sizes::{SUM, change},
};
use crate::{
    disk_full::{FULL, SPENT, allow_full_disks},
    operator::servers,
};

const COPY: &str = "rm -rf /srv/out; $BIN restore --job shop --worker db --copy --to /srv/out";
/// Notes each start of the program, and each attempt to kill it. Those fail while the file `broken` exists.
const RUN: &str = "$RUN --standby --fold-from 200KiB --kill-timeout 1s --kill-command 'echo >> tries; test ! -e broken' \
    -- sh -c 'echo >> starts; exec sleep infinity'";

#[derive(Debug, Clone, Copy)]
enum Command {
    Bookmark,
    Rewind,
    RewindByTime,
    Undo,
    Switchover,
    Import,
    RestoreBackup,
    Recover,
    ReplaceMember,
    FillServers,
    Control(Order, Obstacle),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    StopAndStart,
    Restart,
    Remove,
    Exec,
}

#[derive(Debug, Clone, Copy)]
enum Obstacle {
    Nothing,
    FullCluster,
    Outage,
    FailingKill,
}

struct Shop {
    runs: Vec<Running>,
    hosts: [Host; 2],
    cluster: TestCluster,
    /// The checksums of the program's files, and those of each bookmark.
    files: String,
    bookmarks: Vec<(String, String)>,
    random: u64,
}

impl Shop {
    fn below(&mut self, end: usize) -> usize {
        self.random = scramble(self.random);
        usize::try_from(self.random % end as u64).unwrap()
    }

    /// Each command once. The four orders meet the four obstacles in a random way.
    fn deck(&mut self) -> Vec<Command> {
        use {Command::*, Obstacle::*, Order::*};
        let mut deck = vec![
            Bookmark,
            Rewind,
            RewindByTime,
            Undo,
            Switchover,
            Import,
            RestoreBackup,
            Recover,
            ReplaceMember,
            FillServers,
        ];
        let mut obstacles = vec![Nothing, FullCluster, Outage, FailingKill];
        for order in [StopAndStart, Restart, Remove, Exec] {
            let obstacle = obstacles.swap_remove(self.below(obstacles.len()));
            deck.push(Control(order, obstacle));
        }
        deck
    }

    async fn serving(&mut self) -> &Host {
        let holder = self.holder().await;
        &self.hosts[holder]
    }

    /// Waits until the program runs on the right files in this cluster, beside a standby. Returns its host.
    async fn holder(&mut self) -> usize {
        eventually("the program serves", WITHIN, async || {
            self.runs.iter_mut().for_each(Running::assert_alive);
            let shown = shown(&self.cluster).await;
            let holder = usize::from(shown["holder"].to_string().contains("host2"));
            let probe = "cd /srv/shop && touch table && sync table && md5sum * || true";
            let files = self.hosts[holder].sh(probe).await;
            let standby = &shown["standbys"][0];
            let has_standby = standby["caught_up"] == true && standby["host"] != shown["holder"];
            check(files == self.files && has_standby, || {
                format!("{files} {shown}")
            })
            .map(|()| holder)
        })
        .await
    }

    /// Changes the files by enough for a fold.
    async fn work(&mut self) {
        let script = format!(
            "{}; cd /srv/shop; date +%N >> orders; sync orders; md5sum *",
            noise("table", 1, 2)
        );
        self.files = self.serving().await.sh(&script).await;
    }

    async fn files_at(&self, at: &str) -> String {
        self.hosts[0]
            .sh(&format!("{COPY} --at {at} >&2; cd /srv/out; md5sum *"))
            .await
    }

    /// Returns the undo. The hosts' disks are too short for a second copy and its journal meanwhile.
    async fn rewind(&mut self, at: &str, files: String) -> (String, String) {
        for host in &self.hosts {
            host.sh("fallocate -l $(($(df -B1 --output=avail /srv/disk | tail -1) - 10000000)) /srv/disk/filler").await;
        }
        let undo = self.hosts[0]
            .sh(&format!("$BIN worker rewind shop/db --at {at} --yes"))
            .await;
        let undo = (
            undo.split_whitespace().last().unwrap().to_owned(),
            std::mem::replace(&mut self.files, files),
        );
        for host in &self.hosts {
            host.sh("rm /srv/disk/filler").await;
        }
        self.bookmarks.push(undo.clone());
        undo
    }

    /// Any state that a command offers, with its files.
    async fn offered(&mut self) -> (String, String) {
        self.serving()
            .await
            .sh("cd /srv/shop; touch .draft; rm .draft; sync .")
            .await;
        let changes = self.hosts[0]
            .sh("$BIN worker changes shop/db .draft -o json | jq -r .changes[].before")
            .await;
        let mut all: Vec<_> = changes.lines().map(str::to_owned).collect();
        all.extend(self.bookmarks.iter().map(|it| it.0.clone()));
        let history = &shown(&self.cluster).await["history"];
        all.extend(
            history["states"]
                .as_array()
                .unwrap()
                .iter()
                .map(|it| it["position"].as_str().unwrap().to_owned()),
        );
        let at = all.swap_remove(self.below(all.len()));
        let files = self.files_at(&at).await;
        (at, files)
    }

    async fn obey(&mut self, command: Command) {
        let place = self.below(3);
        match command {
            Command::Bookmark => {
                let name = format!("mark{}", self.bookmarks.len());
                self.hosts[0]
                    .sh(&format!("$BIN worker bookmark shop/db {name}"))
                    .await;
                self.bookmarks.push((name, self.files.clone()));
            }
            Command::Rewind | Command::Undo => {
                let (at, files) = self.offered().await;
                let (undo, files) = self.rewind(&at, files).await;
                if let Command::Undo = command {
                    self.rewind(&undo, files).await;
                }
            }
            Command::RewindByTime => {
                let (at, files) = (next_second().await, self.files.clone());
                self.work().await;
                let tried = self
                    .cluster
                    .cli(&["worker", "rewind", "shop/db", "--at", &at, "--yes"])
                    .await;
                match tried.code {
                    0 => self.files = files,
                    _ => drop(tried.exits_with(4, &["clocks"])),
                }
            }
            Command::Switchover => drop(self.hosts[0].sh("$BIN worker switchover shop/db").await),
            Command::Import => {
                let fork = format!("/srv/fork{}", self.random);
                let import = format!(
                    "{COPY} >&2; mv /srv/out {fork}; $BIN run --job forks --worker w{} --dir {fork} --import -- sh -c 'cd {fork}; md5sum *'",
                    self.random
                );
                assert_eq!(self.hosts[0].sh(&import).await, self.files);
            }
            Command::RestoreBackup => {
                self.hosts[0]
                    .sh("rm -rf backup; $BIN backup create backup")
                    .await;
                self.work().await;
                let backup = self.cluster.dir().join("backup");
                servers::restore_backup(&mut self.cluster, &backup).await;
            }
            Command::Recover => {
                self.cluster.converged().await;
                servers::recover(&mut self.cluster, place).await;
            }
            Command::ReplaceMember => servers::replace_member(&mut self.cluster, place).await,
            Command::FillServers => self.fill_servers().await,
            Command::Control(order, obstacle) => self.control(order, obstacle).await,
        }
    }

    async fn control(&mut self, order: Order, obstacle: Obstacle) {
        let holder = self.holder().await;
        let line = match order {
            Order::StopAndStart => "$BIN worker stop shop/db; $BIN worker start shop/db",
            Order::Restart => "$BIN worker restart shop/db",
            Order::Remove => "$BIN worker rm shop/db --yes",
            Order::Exec => "$BIN exec --if-holder --dir /srv/shop -- touch .mark",
        };
        let give = |host: &Host| host.start(&format!("sh -ec '{line}'"));
        match obstacle {
            Obstacle::Nothing => give(&self.hosts[holder]).exits_with(0, "").await,
            Obstacle::FullCluster => {
                fill(&mut self.cluster, FULL).await;
                // A start may write a MiB, so this leaves a backlog.
                let backlog =
                    "timeout --foreground -s KILL 1 cat /dev/urandom > /srv/shop/.backlog || true";
                self.hosts[holder].sh(backlog).await;
                let mut given = give(&self.hosts[holder]);
                // Like an `fsync`, `exec` waits for room.
                if order != Order::Exec {
                    assert!(given.exits().await.success());
                }
                self.start_servers_again().await;
                given.exits().await;
            }
            Obstacle::Outage => {
                let mut given = give(&self.hosts[holder]);
                tokio::time::sleep(Duration::from_millis(self.below(700) as u64)).await;
                self.cluster.kill9_all();
                tokio::time::sleep(Duration::from_secs(self.below(6) as u64)).await;
                self.start_servers_again().await;
                if !given.exits().await.success() {
                    give(&self.hosts[holder]).exits_with(0, "").await;
                }
            }
            Obstacle::FailingKill => {
                let host = &self.hosts[holder];
                host.sh(": > tries; : > starts; touch broken").await;
                let given = give(host);
                // So many attempts take longer than a standby waits.
                let tries = if order == Order::Exec { 0 } else { 10 };
                host.sh(&format!(
                    "until [ $(wc -l < tries) -ge {tries} ]; do sleep 0.1; done; [ $(wc -l < starts) = 0 ]; rm broken"
                ))
                .await;
                given.exits_with(0, "").await;
            }
        }
        if order == Order::Remove {
            for run in std::mem::take(&mut self.runs) {
                run.exits_with(4, "removed").await;
            }
            self.hosts[holder]
                .sh("$BIN worker open shop/db --revive")
                .await;
            self.runs = self.hosts.iter().map(|it| it.start(RUN)).collect();
        }
    }

    async fn start_servers_again(&mut self) {
        self.cluster.kill9_all();
        self.cluster.start_all();
        self.cluster.ready().await;
    }

    /// All old records go, and whatever would stop the program is refused.
    async fn fill_servers(&mut self) {
        fill(&mut self.cluster, SPENT).await;
        shows(&self.cluster, "only bookmarks are left", |it| {
            it["history"]["old_bytes"] == it["history"]["bookmarked_bytes"]
                && it["history"]["under_way"].is_null()
        })
        .await;
        has_standby(&self.cluster).await;
        for line in [
            "bookmark shop/db more",
            "rewind shop/db --at mark0 --yes",
            "switchover shop/db",
            "restart shop/db",
        ] {
            self.hosts[0]
                .fails(&format!("$BIN worker {line}"), 4, &["disk"])
                .await;
        }
        assert!(
            self.cluster
                .cli(&["status"])
                .await
                .stdout
                .contains("shop/db: mark0")
        );
        self.start_servers_again().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_any_command_the_program_serves_and_every_bookmark_has_its_files() {
    if !site::is_possible() {
        return;
    }
    let (mut cluster, _links) = TestCluster::preloaded(3).await;
    cluster.init().await;
    allow_full_disks(&mut cluster);
    for words in [
        "backup",
        "recover",
        "clock",
        "a compaction needs more free space",
    ] {
        cluster.allow(words);
    }
    let hosts = [1, 2].map(|number| Host::new(&cluster, number));
    for host in &hosts {
        host.sh("cd /srv; mkdir disk shop; mount -t tmpfs -o size=200m none disk; mkdir disk/shop; mount --bind disk/shop shop").await;
    }
    let files = hosts[0]
        .sh("cd /srv/shop; touch table; md5sum *; cd /; $RUN --import -- true")
        .await;
    let runs = hosts.iter().map(|it| it.start(RUN)).collect();
    let seed = setting("DOS_TEST_SEED", 1);
    let mut shop = Shop {
        runs,
        hosts,
        cluster,
        files,
        bookmarks: Vec::new(),
        random: seed,
    };
    let (wrong, mut deck) = (shop.below(3), vec![Command::Bookmark]);
    for step in 0..=setting("DOS_TEST_STEPS", 14) {
        if deck.is_empty() {
            deck = shop.deck();
        }
        let (command, shift) = (
            deck.swap_remove(shop.below(deck.len())),
            [0, 3600, -3600][shop.below(3)],
        );
        phase(&format!(
            "DOS_TEST_SEED={seed}, step {step}: {command:?}, with clock {wrong} off by {shift} s"
        ));
        shop.cluster.nodes[wrong].shift_clock(shift);
        shop.work().await;
        shop.obey(command).await;
        shop.serving().await;
        for (name, files) in &shop.bookmarks {
            assert_eq!(shop.files_at(name).await, *files, "{name}");
        }
    }
    shop.runs.clear();
    shop.cluster.finish().await;
}

/// A host learns of an order from the response to a renewal of its lease.
async fn await_renewals(cluster: &TestCluster) {
    let (client, mut renewals) = (cluster.client(), std::collections::HashSet::new());
    eventually("the lease is renewed or released", WITHIN, async || {
        let mut list = client
            .list_workers(None, Floor::Linearizable)
            .await
            .unwrap();
        let Some(holder) = list.workers.remove(0).lease.unwrap().holder else {
            return Ok(());
        };
        renewals.insert(holder.seen_unix_ms);
        check(renewals.len() > 3, || format!("{renewals:?}"))
    })
    .await;
}

#[tokio::test]
async fn a_command_during_a_slow_repair_keeps_its_effect() {
    const SERVE: &str = "--lease 4s -- sh -c 'echo holding; cat'";
    if !site::is_possible() {
        return;
    }
    let cluster = site::cluster_on_network().await;
    let (a, b) = (
        Host::on_network(&cluster, 1).await,
        Host::on_network(&cluster, 2).await,
    );
    let mut sums = Vec::new();
    for name in ["first", "second"] {
        sums.push(change(&a, &noise("table", 6, 1)).await);
        a.sh(&format!("$BIN worker bookmark shop/db {name}")).await;
    }
    let sum = async |host: &Host| {
        host.sh(&format!("cd /srv/shop; touch table; sync table; {SUM}"))
            .await
    };

    for order in [
        "rewind --at second --yes",
        "stop",
        "restart",
        "rm --yes",
        "take-over",
    ] {
        phase(order);
        change(&a, &noise("table", 6, 1)).await;
        b.sh("$BIN worker rewind shop/db --at first --yes").await;
        a.receive_at("2mbit");
        let mut slow = a.start(&format!("$RUN {SERVE}"));
        a.sh("until [ -e /srv/shop/.dos/store/repairing ]; do sleep 0.05; done")
            .await;

        if order == "take-over" {
            let mut successor = b.start(&format!("$RUN --take-over {SERVE}"));
            successor.says("holding").await;
            a.receive_at("1gbit");
            slow.exits_with(4, "").await;
            assert_eq!(sum(&b).await, sums[0]);
            continue;
        }

        let orders = async || {
            let stat = cluster
                .client()
                .list_workers(None, Floor::Linearizable)
                .await
                .unwrap()
                .workers
                .remove(0);
            (stat.epoch, stat.lease.unwrap().control)
        };
        let before = orders().await;
        let given = b.start(&format!("$BIN worker {order} shop/db"));
        eventually("the cluster has the order", WITHIN, async || {
            check(orders().await != before, String::new)
        })
        .await;
        if order == "stop" {
            await_renewals(&cluster).await;
        }
        a.receive_at("1gbit");
        given.exits_with(0, "").await;
        if order == "rm --yes" {
            slow.exits_with(4, "worker rm").await;
            b.sh("$BIN worker open shop/db --revive").await;
            continue;
        }
        if order == "stop" {
            assert!(!slow.said().contains("holding"));
            b.sh("$BIN worker start shop/db").await;
        }
        slow.says("holding").await;
        assert_eq!(sum(&a).await, sums[usize::from(order.contains("second"))]);
        slow.go_on();
        slow.exits_with(0, "").await;
    }
    cluster.finish().await;
}
