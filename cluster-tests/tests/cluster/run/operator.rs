//! An operator's commands in a random order, among wrong clocks and short disks. After each the program serves the right files, and
//! every bookmark has its own. `DOS_TEST_SEED` chooses another order, and `DOS_TEST_STEPS` another number of commands.

use dos_cluster_tests::{TestCluster, eventually, load::scramble, phase, wait::check};
use serde_json::Value;

use super::site::{self, Host, Running, WITHIN, next_second, noise, setting, shown, shows};
use crate::{disk_full::allow_full_disks, operator::servers};

const COPY: &str = "rm -rf /srv/out; $BIN restore --job shop --worker db --copy --to /srv/out";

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

    /// Waits until the program runs on the right files in this cluster, beside a standby. Returns its host.
    async fn serving(&mut self) -> &Host {
        let holder = eventually("the program serves", WITHIN, async || {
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
        });
        &self.hosts[holder.await]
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
        }
    }

    /// All old records go, and whatever would stop the program is refused.
    async fn fill_servers(&mut self) {
        self.cluster.kill9_all();
        for node in &mut self.cluster.nodes {
            node.start_after(
                "export DOS_CLUSTER_DISK_FULL_BYTES=1024TiB DOS_CLUSTER_DISK_RESERVE_BYTES=0",
            );
        }
        let bytes = |states: &Value| {
            states
                .as_array()
                .unwrap()
                .iter()
                .map(|it| it["bytes"].as_u64())
                .sum::<Option<u64>>()
        };
        shows(&self.cluster, "only bookmarks are left", |it| {
            it["history"]["old_bytes"].as_u64() == bytes(&it["history"]["states"])
        })
        .await;
        eventually("all servers know", WITHIN, async || {
            for place in 0..3 {
                check(
                    !self.cluster.status(place).await?.no_new_data.is_empty(),
                    String::new,
                )?;
            }
            Ok(())
        })
        .await;
        shows(&self.cluster, "a standby", |it| {
            it["standbys"][0]["caught_up"] == true
        })
        .await;
        for line in [
            "bookmark shop/db more",
            "rewind shop/db --at mark0 --yes",
            "switchover shop/db",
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
        self.cluster.kill9_all();
        self.cluster.start_all();
        self.cluster.ready().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_any_command_the_program_serves_and_every_bookmark_has_its_files() {
    use Command::*;
    if !site::is_possible() {
        return;
    }
    let (mut cluster, _links) = TestCluster::preloaded(3).await;
    cluster.init().await;
    allow_full_disks(&mut cluster);
    for words in ["backup", "recover", "clock"] {
        cluster.allow(words);
    }
    let hosts = [1, 2].map(|number| Host::new(&cluster, number));
    for host in &hosts {
        host.sh("cd /srv; mkdir disk shop; mount -t tmpfs -o size=200m none disk; mkdir disk/shop; mount --bind disk/shop shop").await;
    }
    let files = hosts[0]
        .sh("cd /srv/shop; touch table; md5sum *; cd /; $RUN --import -- true")
        .await;
    let runs = hosts
        .iter()
        .map(|it| it.start("$RUN --standby --fold-from 200KiB -- sleep infinity"))
        .collect();
    let seed = setting("DOS_TEST_SEED", 1);
    let mut shop = Shop {
        runs,
        hosts,
        cluster,
        files,
        bookmarks: Vec::new(),
        random: seed,
    };
    let (wrong, mut deck) = (shop.below(3), vec![Bookmark]);
    for step in 0..=setting("DOS_TEST_STEPS", 10) {
        if deck.is_empty() {
            deck = vec![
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
