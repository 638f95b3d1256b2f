//! Folding: a worker's history is replaced by shorter ones while it works, and every checkpoint that is kept restores its files.

use std::{collections::BTreeMap, os::unix::fs::MetadataExt, path::Path, time::Duration};

use dos_cluster::{
    client::{
        Client, ClientError, ErrorKind, Floor, FoldOptions, JournalReader, JournaledDir,
        JournaledDirOptions, restore::RestoreOptions,
    },
    domain::{CheckpointId, JournalRef, Offset, RestorePoint, WorkerRef},
    pb,
};
use dos_cluster_tests::{ClusterOptions, TestCluster, eventually, load::scramble, pattern, phase};

const PAGE_BYTES: u64 = 16 << 10;
const FOLDS_WITHIN: Duration = Duration::from_secs(60);

/// The files, as they must be.
type Files = BTreeMap<String, Vec<u8>>;

/// A worker that changes its files at random, and knows what they were at each checkpoint.
pub(crate) struct Worker {
    client: Client,
    name: WorkerRef,
    dir: Option<JournaledDir>,
    files: Files,
    /// By the checkpoint's number.
    kept: BTreeMap<u64, Files>,
    /// The number of the last checkpoint, even if a restore has discarded it.
    last_made: u64,
    steps: u64,
}

async fn open(client: &Client, name: &WorkerRef, directory: &Path) -> JournaledDir {
    let opened = JournaledDir::open(client, name, directory, JournaledDirOptions::default());
    let dir = opened.await.unwrap();
    dir.fold_when(soon());
    dir
}

fn soon() -> FoldOptions {
    let mut soon = FoldOptions::default();
    soon.bytes_min = 1 << 20;
    soon
}

impl Worker {
    pub(crate) async fn start(client: Client, directory: &Path) -> Self {
        let name: WorkerRef = "job/w".parse().unwrap();
        Self {
            dir: Some(open(&client, &name, directory).await),
            client,
            name,
            files: Files::new(),
            kept: BTreeMap::new(),
            last_made: 0,
            steps: 0,
        }
    }

    fn dir(&self) -> &JournaledDir {
        self.dir.as_ref().unwrap()
    }

    /// Ends as a kill does, with nothing closed or synced, and opens a directory again.
    async fn opens_again(&mut self, directory: &Path) {
        self.dir = None;
        self.dir = Some(open(&self.client, &self.name, directory).await);
    }

    fn change(&mut self) {
        self.steps += 1;
        let random = scramble(self.steps);
        let name = format!("{}/pages", random % 5);
        let at = (random >> 8) % 8 * PAGE_BYTES;
        match (random >> 16) % 40 {
            0 => {
                self.dir().remove(&name).unwrap();
                self.files.remove(&name);
            }
            1 => {
                self.dir().set_len(&name, at).unwrap();
                let file = self.files.entry(name).or_default();
                file.resize(usize::try_from(at).unwrap(), 0);
            }
            _ => {
                let page = pattern(self.steps, at, usize::try_from(PAGE_BYTES).unwrap());
                self.dir().write_at(&name, at, &page).unwrap();
                let from = usize::try_from(at).unwrap();
                let to = from + page.len();
                let file = self.files.entry(name).or_default();
                file.resize(file.len().max(to), 0);
                file[from..to].copy_from_slice(&page);
            }
        }
    }

    /// Makes the next checkpoint, behind 20 changes.
    async fn go_on(&mut self) {
        (0..20).for_each(|_| self.change());
        self.last_made += 1;
        let number = self.last_made;
        self.dir().checkpoint(id(number)).await.unwrap();
        self.kept.insert(number, self.files.clone());
    }

    /// Restores the newest bytes, from any member or from one, and checks them. Whoever has the directory open is fenced. Returns how many
    /// bytes were fetched.
    pub(crate) async fn is_restored(&self, from: Option<&str>, to: &Path) -> u64 {
        let mut options = RestoreOptions::new(self.name.clone(), to, "test");
        options.from = from.map(str::to_owned);
        options.consent.fence_primary = true;
        let report = self.client.restore(options, &|_| {}).await.unwrap();
        assert_files(to, &self.files);
        let members = report
            .journals
            .iter()
            .flat_map(|journal| journal.members.values());
        members.sum()
    }

    fn journal(&self) -> JournalRef {
        let name = format!("{}.journal", self.name.worker);
        self.name.journal(name.parse().unwrap())
    }

    /// Works until the servers are making a new beginning. It is of no use yet, for the checkpoints before it are kept.
    pub(crate) async fn is_in_a_fold(&mut self) {
        self.go_on().await;
        eventually("a fold has begun", FOLDS_WITHIN, async || {
            (0..20).for_each(|_| self.change());
            let has_bytes = self.stat().await.folding.is_some_and(|it| it.bytes > 0);
            has_bytes.then_some(()).ok_or("none has".to_owned())
        })
        .await;
        self.go_on().await;
    }

    async fn stat(&self) -> pb::JournalStat {
        let stat = self.client.stat(&self.journal(), Floor::Linearizable).await;
        stat.unwrap().stat.unwrap()
    }

    pub(crate) async fn folds(&self) -> u64 {
        self.stat().await.folded.map_or(0, |folded| folded.count)
    }

    pub(crate) async fn works_until_folds(&mut self, more: u64) {
        let (before, began) = (self.folds().await, std::time::Instant::now());
        while self.folds().await < before + more {
            assert!(began.elapsed() < FOLDS_WITHIN, "not folded");
            self.go_on().await;
        }
    }

    /// Restores the oldest checkpoint that is there into a new directory, checks it, and works on in it.
    async fn goes_back(&mut self, to: &Path) {
        let listed =
            self.client
                .list_checkpoints(&self.name.job, Some(&self.name), Floor::Linearizable);
        let listed = listed.await.unwrap().checkpoints;
        let oldest = listed
            .iter()
            .map(|stat| stat.id.unwrap().number)
            .min()
            .unwrap();
        let mut options = RestoreOptions::new(self.name.clone(), to, "test");
        options.point = RestorePoint::Checkpoint(id(oldest));
        (options.consent.discard, options.consent.fence_primary) = (true, true);
        self.client.restore(options, &|_| {}).await.unwrap();
        self.files = self.kept[&oldest].clone();
        self.kept.retain(|number, _| *number <= oldest);
        assert_files(to, &self.files);
        self.opens_again(to).await;
    }
}

fn id(number: u64) -> CheckpointId {
    CheckpointId {
        rollback_epoch: 0,
        number,
    }
}

fn assert_files(directory: &Path, expected: &Files) {
    for name in (0..5).map(|nth| format!("{nth}/pages")) {
        let found = std::fs::read(directory.join(&name)).ok();
        assert!(
            found.as_ref() == expected.get(&name),
            "{name} is not as it was"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_checkpoint_restores_its_files_while_the_history_is_folded() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client_within(Duration::from_secs(60));
    let place = |nth: usize| cluster.dir().join(format!("w-{nth}"));
    let places: Vec<_> = (0..3).map(place).collect();
    let mut worker = Worker::start(client, &places[0]).await;

    phase("the history is folded again and again");
    worker.works_until_folds(2).await;

    phase("kill -9 of the worker: it goes on in its directory");
    worker.opens_again(&places[0]).await;
    worker.works_until_folds(1).await;

    phase("in the middle of a fold back to the oldest checkpoint, and on from there");
    worker.is_in_a_fold().await;
    worker.goes_back(&places[1]).await;
    worker.works_until_folds(1).await;

    phase("in the middle of a fold the leader is lost, then everybody");
    worker.is_in_a_fold().await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill9();
    worker.works_until_folds(1).await;
    cluster.nodes[leader].start();
    worker.is_in_a_fold().await;
    cluster.kill9_all();
    cluster.start_all();
    cluster.ready().await;
    worker.works_until_folds(1).await;
    worker.goes_back(&places[2]).await;
    worker.go_on().await;

    phase("the latest bytes, from every member");
    worker.dir.take().unwrap().close().await.unwrap();
    for node in &cluster.nodes {
        let to = cluster.dir().join(format!("from-{}", node.name));
        worker.is_restored(Some(node.address()), &to).await;
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_away_has_the_folded_history_from_the_log_or_from_a_snapshot() {
    let mut cluster = TestCluster::start_with(ClusterOptions::that_purges_soon(3)).await;
    let client = cluster.client_within(Duration::from_secs(60));
    let mut worker = Worker::start(client, &cluster.dir().join("w")).await;
    worker.go_on().await;
    for needs_snapshot in [false, true] {
        phase("the history is folded while a member is away");
        let away = cluster.follower().await;
        let had = cluster.status(away).await.unwrap().applied_index;
        cluster.nodes[away].kill9();
        worker.works_until_folds(1).await;
        let leader = cluster.leader().await;
        while needs_snapshot && cluster.status(leader).await.unwrap().purged_index <= had {
            worker.go_on().await;
        }
        cluster.nodes[away].start();
        cluster.converged().await;
        let to = cluster.dir().join(format!("restored-{needs_snapshot}"));
        let from = cluster.nodes[away].address();
        worker.is_restored(Some(from), &to).await;
        worker.opens_again(&to).await;
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_leaves_the_beginning_of_a_folded_history_in_the_cluster() {
    const LATER: usize = 400;
    let cluster = TestCluster::start(3).await;
    let client = cluster.client_within(Duration::from_secs(60));
    let place = |nth: usize| cluster.dir().join(format!("w-{nth}"));
    let mut worker = Worker::start(client, &place(0)).await;
    worker.works_until_folds(1).await;
    let mut never = FoldOptions::default();
    never.times = 0;
    worker.dir().fold_when(never);
    (0..LATER).for_each(|_| worker.change());
    worker.go_on().await;

    worker.is_restored(None, &place(1)).await;
    let journal = place(1).join(worker.journal().journal.as_str());
    let journal = std::fs::metadata(journal).unwrap();
    let taken = journal.blocks() * 512;
    assert!(journal.len() > LATER as u64 * PAGE_BYTES * 3 / 4);
    assert!(taken < 2 << 20, "its journal takes {taken} bytes");

    phase("it goes on there, its history is folded again, and restored again");
    worker.opens_again(&place(1)).await;
    worker.go_on().await;
    worker.opens_again(&place(1)).await;
    worker.works_until_folds(2).await;
    worker.is_restored(None, &place(2)).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_takeover_a_reader_and_the_end_of_the_journal_come_in_the_middle_of_a_fold() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client_within(Duration::from_secs(60));
    let place = |nth: usize| cluster.dir().join(format!("w-{nth}"));
    let mut worker = Worker::start(client.clone(), &place(0)).await;

    phase("a takeover");
    worker.is_in_a_fold().await;
    worker.is_restored(None, &place(1)).await;
    let fenced = worker.dir().checkpoint(id(1000)).await.unwrap_err();
    assert_eq!(fenced.kind(), ErrorKind::Rejected, "{fenced}");
    worker.opens_again(&place(1)).await;
    worker.works_until_folds(1).await;

    phase("a reader, who has got a part of what goes");
    let mut never = FoldOptions::default();
    never.times = 0;
    worker.dir().fold_when(never);
    (0..2000).for_each(|_| worker.change());
    worker.go_on().await;
    let whole = match rest(reader(&worker).await).await {
        (whole, None) => whole,
        (_, Some(error)) => panic!("{error}"),
    };
    let mut reader = reader(&worker).await;
    let (_, first) = reader.next().await.unwrap().unwrap();
    worker.dir().fold_when(soon());
    worker.works_until_folds(1).await;
    let (more, end) = rest(reader).await;
    let got = [&first[..], &more].concat();
    assert!(whole.starts_with(&got), "the reader got other bytes");
    assert!(
        end.is_none() && got.len() == whole.len(),
        "it was thrown back: {end:?}"
    );

    phase("the journal is removed");
    worker.is_in_a_fold().await;
    client.delete_journal(&worker.journal()).await.unwrap();
    let gone = worker.dir().checkpoint(id(2000)).await.unwrap_err();
    assert_eq!(gone.kind(), ErrorKind::Rejected, "{gone}");
    (worker.files, worker.kept) = (Files::new(), BTreeMap::new());
    worker.opens_again(&place(2)).await;
    worker.works_until_folds(1).await;
    worker.is_restored(None, &place(3)).await;
    cluster.finish().await;
}

async fn reader(worker: &Worker) -> JournalReader {
    let journal = worker.journal();
    let reading = worker
        .client
        .read(&journal, Offset::ZERO, None, Floor::Linearizable);
    reading.await.unwrap()
}

/// What is left to read, and why it ended before the tail.
async fn rest(mut reader: JournalReader) -> (Vec<u8>, Option<ClientError>) {
    let mut all = Vec::new();
    loop {
        match reader.next().await {
            Ok(Some((_, bytes))) => all.extend_from_slice(&bytes),
            Ok(None) => return (all, None),
            Err(error) => return (all, Some(error)),
        }
    }
}
