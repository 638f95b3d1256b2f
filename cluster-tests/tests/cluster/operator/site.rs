//! A cluster with one worker whose files are known, and what an operator can do to both.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use dos_cluster::{
    client::{Client, ClientError, Floor, FoldOptions, JournaledDir, JournaledDirOptions},
    domain::{CheckpointId, JournalRef},
    pb,
};
use dos_cluster_tests::{TestCluster, load::scramble, pattern, wait::check};

use super::servers;

const FOLDS_WITHIN: Duration = Duration::from_secs(60);

pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// A backup, or copies of all data directories, and the worker's files at that time.
#[derive(Clone)]
pub(super) struct Saved {
    path: PathBuf,
    pub(super) files: Files,
}

pub(super) struct Site {
    pub(super) cluster: TestCluster,
    pub(super) client: Client,
    pub(super) journal: JournalRef,
    /// The worker's directory.
    pub(super) home: PathBuf,
    /// `None` while the worker does not run.
    pub(super) dir: Option<JournaledDir>,
    pub(super) files: Files,
    /// The number of the last checkpoint.
    pub(super) number: u64,
    changes: u64,
    paths: u64,
}

pub(super) fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

pub(super) fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-aT").args([from, to]).status();
    assert!(copied.unwrap().success());
}

impl Site {
    /// Starts the cluster, but not the worker.
    pub(super) async fn start(nodes: usize) -> Self {
        let mut cluster = TestCluster::start(nodes).await;
        // A new cluster looks for the members of the lost one, at addresses that are its own by then.
        cluster.allow("refused a peer's message");
        let site = Self {
            client: cluster.client(),
            journal: crate::journal("job/w/w.journal"),
            home: cluster.dir().join("home"),
            cluster,
            dir: None,
            files: Files::new(),
            number: 0,
            changes: 0,
            paths: 0,
        };
        site.keep_checkpoints(1).await;
        site
    }

    /// Starts the cluster, and a worker that makes its first checkpoint.
    pub(super) async fn at_work(nodes: usize) -> Self {
        let mut site = Self::start(nodes).await;
        site.open().await;
        site.work().await;
        site
    }

    pub(super) async fn finish(self) {
        drop(self.dir);
        self.cluster.finish().await;
    }

    pub(super) async fn run(&self, arguments: &[&str]) {
        let _ = self.cluster.cli(arguments).await.done();
    }

    pub(super) fn new_path(&mut self) -> PathBuf {
        self.paths += 1;
        self.cluster.dir().join(format!("place-{}", self.paths))
    }

    pub(super) async fn keep_checkpoints(&self, count: u64) {
        self.run(&[
            "job",
            "set",
            "--defaults",
            "--keep-checkpoints",
            &count.to_string(),
            "--yes",
        ])
        .await;
    }

    pub(super) fn dir(&self) -> &JournaledDir {
        self.dir.as_ref().unwrap()
    }

    pub(super) async fn try_open(&self, home: &Path) -> Result<JournaledDir, ClientError> {
        let options = JournaledDirOptions {
            journal: Some(self.journal.journal.clone()),
            window_bytes: None,
        };
        JournaledDir::open(&self.client, &self.journal.owner, home, options).await
    }

    /// Ends the worker as a kill does, and starts it in its directory.
    pub(super) async fn open(&mut self) {
        self.dir = None;
        self.dir = Some(self.try_open(&self.home).await.unwrap());
    }

    /// Gives a file new content.
    pub(super) fn write(&mut self, name: &str, bytes: usize) {
        self.changes += 1;
        let content = pattern(self.changes, 0, bytes);
        self.dir().write_at(name, 0, &content).unwrap();
        self.dir().set_len(name, bytes as u64).unwrap();
        self.files.insert(name.to_owned(), content);
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.dir().remove(name).unwrap();
        self.files.remove(name);
    }

    pub(super) async fn checkpoint(&mut self) -> Result<(), ClientError> {
        self.number += 1;
        let id = CheckpointId {
            rollback_epoch: 0,
            number: self.number,
        };
        self.dir().checkpoint(id).await.map(drop)
    }

    /// Overwrites, creates and removes files, and makes a checkpoint.
    pub(super) async fn work(&mut self) {
        let random = usize::try_from(scramble(self.changes) >> 32).unwrap();
        self.write("pages", 256 << 10);
        self.write(&format!("f{}", random % 7), random % 9000);
        self.remove(&format!("f{}", random / 7 % 7));
        self.checkpoint().await.unwrap();
    }

    pub(super) async fn stat(&self) -> pb::JournalStat {
        let stat = self.client.stat(&self.journal, Floor::Linearizable).await;
        stat.unwrap().stat.unwrap()
    }

    pub(super) async fn is_folding(&self) -> Result<(), String> {
        let folding = self.stat().await.folding;
        check(folding.is_some_and(|it| it.bytes > 0), || {
            "no fold is under way".into()
        })
    }

    pub(super) fn fold_soon(&self) {
        let mut soon = FoldOptions::default();
        soon.bytes_min = 1 << 20;
        self.dir().fold_when(soon);
    }

    /// Works until the cluster and the local journal have dropped all that was written before.
    pub(super) async fn fold(&mut self) {
        let (before, began) = (self.stat().await.tail, Instant::now());
        let note = self.home.join(".dos-worker.folded");
        loop {
            self.work().await;
            self.fold_soon();
            // The number in the note's first record is where the local journal begins.
            let begin = std::fs::read(&note).map_or(0, |note| {
                u64::from_be_bytes(note[16..24].try_into().unwrap())
            });
            if begin > before + (128 << 10) {
                return self.dir().fold_when(FoldOptions::default());
            }
            assert!(began.elapsed() < FOLDS_WITHIN, "not folded");
        }
    }

    /// Restores the worker into a new directory, which must have exactly the `expected` files.
    pub(super) async fn restored(&mut self, at: &str, expected: &Files) -> PathBuf {
        let to = self.new_path();
        self.run(&[
            "restore",
            "--job",
            "job",
            "--worker",
            "w",
            "--at",
            at,
            "--yes",
            "--to",
            text(&to),
        ])
        .await;
        assert_files(&to, expected);
        to
    }

    /// Checks that a restore yields what was last acknowledged. The worker goes on in the restored directory.
    pub(super) async fn moves(&mut self) {
        self.home = self.restored("latest", &self.files.clone()).await;
        self.open().await;
    }

    pub(super) async fn backup(&mut self) -> Saved {
        let (path, files) = (self.new_path(), self.files.clone());
        self.run(&["backup", "create", text(&path)]).await;
        Saved { path, files }
    }

    pub(super) async fn restore_backup(&mut self, backup: &Saved) {
        servers::restore_backup(&mut self.cluster, &backup.path).await;
        self.client = self.cluster.client();
    }

    pub(super) async fn recover(&mut self, survivor: usize) {
        servers::recover(&mut self.cluster, survivor).await;
        self.client = self.cluster.client();
    }

    pub(super) async fn replace_member(&mut self, place: usize) {
        servers::replace_member(&mut self.cluster, place).await;
    }

    /// Copies the data directories, while no server runs.
    pub(super) async fn copy_servers(&mut self) -> Saved {
        let (path, files) = (self.new_path(), self.files.clone());
        self.cluster.kill9_all();
        for node in &self.cluster.nodes {
            copy(&node.data_dir, &path.with_extension(&node.name));
        }
        self.cluster.start_all();
        self.cluster.ready().await;
        Saved { path, files }
    }

    pub(super) async fn put_back(&mut self, copies: &Saved) {
        self.cluster.kill9_all();
        for node in &self.cluster.nodes {
            node.wipe();
            copy(&copies.path.with_extension(&node.name), &node.data_dir);
        }
        self.cluster.start_all();
        self.cluster.ready().await;
    }
}

pub(super) fn assert_files(directory: &Path, expected: &Files) {
    let entries = std::fs::read_dir(directory).unwrap();
    let mut names: Vec<_> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| !name.starts_with('.') && !name.ends_with(".journal"))
        .collect();
    names.sort();
    assert_eq!(names, expected.keys().cloned().collect::<Vec<_>>());
    for (name, content) in expected {
        assert!(
            std::fs::read(directory.join(name)).unwrap() == *content,
            "{name} differs"
        );
    }
}
