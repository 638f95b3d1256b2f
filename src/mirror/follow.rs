//! Scans the directory, and runs a task for each file.

use std::{collections::BTreeMap, io, path::Path, sync::Arc};

use tokio::sync::watch;

use super::{
    MirrorOptions, MirrorSettings,
    audit::Audit,
    epoch::{self, MirroredEpoch},
    fault::{MirrorError, MirrorFault, is_stop, no_file},
    file::{FileId, FileMirror, RemoteJournal, Seen},
    gone::{GoneFile, missing},
    names::{NamePattern, Named, named, shown},
    recheck::Recheck,
    records::Records,
    slots::Slots,
    status::{Board, FilePhase, MirrorSnapshot},
    stopped,
    sums::{Line, SentSums},
};
use crate::{
    client::{Client, ClientError, retry::Backoff},
    domain::{Epoch, JournalKind, JournalName, Rejected, limits::JOURNALS_PER_WORKER_MAX},
    env::{
        fs,
        task::{self, JoinError, JoinSet},
        time::{self, Duration},
        watch::DirWatch,
    },
};

/// Most streams open at a time.
const STREAMS_MAX: usize = 32;
/// How often the directory is scanned at least, because not every file system reports every change.
const SCAN_EVERY: Duration = Duration::from_secs(5);
/// How long to wait between a notification and the scan, so that a busy writer causes one scan and not many.
const GATHER: Duration = Duration::from_millis(50);
/// How often it is written down what was sent.
const SAVE_EVERY: Duration = Duration::from_secs(30);
/// How often the cluster is asked what it has.
const AUDIT_EVERY: Duration = Duration::from_secs(10);
/// How long a mirror that ends waits for the answer. In an outage, the cluster's earlier acknowledgements stand.
const LAST_AUDIT_WITHIN: Duration = Duration::from_secs(2);
/// How often a mirror asks whether its job was started again.
const ASK_FOR_START_EVERY: Duration = Duration::from_secs(1);

/// Why the files are no longer mirrored under one epoch.
#[derive(Debug)]
enum Interrupted {
    /// The job was stopped, and may have been started since.
    Paused,
    Failed(MirrorError),
}

impl<E: Into<MirrorError>> From<E> for Interrupted {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Scans the directory and mirrors its files.
#[derive(Debug)]
pub(super) struct DirScanner {
    client: Client,
    options: MirrorOptions,
    settings: MirrorSettings,
    board: Arc<Board>,
    stop: watch::Receiver<bool>,
    /// The epoch that this mirror has last opened the worker under.
    opened: Option<MirroredEpoch>,
    slots: Arc<Slots>,
    /// One file at a time is read again after a change.
    rechecks: Arc<Slots>,
    /// All files, including those whose mirror has stopped, so that they are not started again.
    files: BTreeMap<JournalName, watch::Sender<Option<Seen>>>,
    /// The journals that need not be opened, until their files' tasks begin.
    complete: BTreeMap<JournalName, RemoteJournal>,
    tasks: JoinSet<Result<(), MirrorFault>>,
    /// The next audit, with the status before it. A task of its own, so that an outage does not delay the scans.
    audits: JoinSet<(MirrorSnapshot, Result<Audit, ClientError>)>,
}

/// The worker as which the files are mirrored.
#[derive(Debug)]
struct Worker {
    epoch: Epoch,
    cluster: String,
    sums: Arc<SentSums>,
}

/// The result of a scan.
#[derive(Debug)]
struct Scan {
    directory: FileId,
    files: BTreeMap<JournalName, (JournalKind, Seen)>,
    /// Names that match the pattern, as they are shown, and why these files are not mirrored.
    refused: Vec<(String, String)>,
}

impl DirScanner {
    pub(super) fn new(
        client: Client,
        options: MirrorOptions,
        settings: MirrorSettings,
        board: Arc<Board>,
        stop: watch::Receiver<bool>,
    ) -> Self {
        Self {
            client,
            options,
            settings,
            board,
            stop,
            opened: None,
            slots: Arc::new(Slots::new(STREAMS_MAX)),
            rechecks: Arc::new(Slots::new(1)),
            files: BTreeMap::new(),
            complete: BTreeMap::new(),
            tasks: JoinSet::new(),
            audits: JoinSet::new(),
        }
    }

    /// Mirrors the directory until the content that it has at the stop is durable; with `once`, the present content.
    pub(super) async fn run(mut self) -> Result<(), MirrorError> {
        // Watch before the first scan, so that no change is missed in between.
        let watch = if self.options.once {
            None
        } else {
            Some(self.watch()?)
        };
        let mut scan = self.look(None).await?;
        let (directory, mut is_last) = (scan.directory, false);
        // Open the worker only when there is a file: a mistaken pattern should leave no worker behind.
        while scan.files.is_empty() {
            let is_refused = !scan.refused.is_empty();
            self.board.refused(scan.refused);
            let (directory_path, pattern) = (&self.options.directory, &self.options.pattern);
            let Some(watch) = &watch else {
                return Err(MirrorError::NothingToMirror {
                    directory: directory_path.clone(),
                    pattern: pattern.clone(),
                });
            };
            self.board.idle(Some(if is_refused {
                let directory = directory_path.display();
                format!("no file in {directory} that matches {pattern} can be mirrored")
            } else {
                no_file(directory_path, pattern)
            }));
            if is_last {
                return Ok(());
            }
            if let Err(Interrupted::Failed(error)) = self.wake(watch).await {
                return Err(error);
            }
            is_last = *self.stop.borrow();
            scan = self.look(Some(directory)).await?;
        }
        self.board.idle(None);
        let mut worker = self.open_worker().await?;
        loop {
            match self.mirror(scan, watch.as_ref(), &worker).await {
                Ok(()) => return Ok(()),
                Err(Interrupted::Failed(error)) => return Err(error),
                Err(Interrupted::Paused) => worker = self.begin_again(&worker).await?,
            }
            scan = self.look(Some(directory)).await?;
            self.forget_files(&scan);
        }
    }

    /// Makes every file of a scan a new one. A file that has gone during a stop of the job may lack its end in the cluster.
    fn forget_files(&mut self, scan: &Scan) {
        for name in Vec::from_iter(self.files.keys().cloned()) {
            if self.settings.delete || scan.files.contains_key(&name) {
                self.forget(&name);
                continue;
            }
            let fault = MirrorFault::Replaced {
                path: self.options.directory.join(name.as_str()),
                journal: self.options.worker.journal(name.clone()),
            };
            self.board.phase(&name, FilePhase::Stopped(fault), None);
        }
    }

    /// After a stop of the job, waits for its start.
    async fn begin_again(&mut self, fenced: &Worker) -> Result<Worker, MirrorError> {
        self.tasks.shutdown().await;
        self.audits = JoinSet::new();
        self.save(fenced).await;
        let worker = self.open_worker().await?;
        if worker.epoch == fenced.epoch {
            // Servers of release 0.7.0 tell of a stop only by refusing a journal.
            time::sleep(ASK_FOR_START_EVERY).await;
        }
        self.complete.clear();
        Ok(worker)
    }

    /// Mirrors the files under one epoch.
    async fn mirror(
        &mut self,
        scan: Scan,
        watch: Option<&DirWatch>,
        worker: &Worker,
    ) -> Result<(), Interrupted> {
        let directory = scan.directory;
        if self.options.once && !self.options.steal {
            self.find_complete(&scan, worker).await?;
        }
        self.take_in(scan, worker);
        if let Some(watch) = watch {
            self.follow(watch, directory, worker).await?;
        }
        self.join_files().await?;
        if watch.is_some() && *self.stop.borrow() {
            self.finish(directory, worker).await?;
        }
        self.save(worker).await;
        if watch.is_none() && self.settings.delete {
            let audit = Audit::of(&self.client, &self.options.worker).await?;
            self.settle(MirrorSnapshot::default(), &audit, worker)
                .await?;
        }
        Ok(())
    }

    /// Finds the journals that are as long as their files, and that nobody has opened since a mirror of this directory. To open
    /// them would cost two commits each, and fence nobody else.
    async fn find_complete(&mut self, scan: &Scan, worker: &Worker) -> Result<(), ClientError> {
        let audit = Audit::of(&self.client, &self.options.worker).await?;
        let mut opened_kinds = Vec::new();
        for (name, found) in audit.journals {
            let Some((kind, seen)) = scan.files.get(&name) else {
                continue;
            };
            let kind = self.options.kind.unwrap_or(*kind);
            let is_own = |line: Line| line.writer == Some(found.writer) && !found.appending;
            let is_complete = audit.cluster == worker.cluster
                && (found.kind, found.tail) == (Some(kind), seen.length)
                && worker.sums.get(&name, found.history).is_some_and(is_own);
            // IMPORTANT: one journal of each kind is opened all the same. The cluster then refuses a worker that was taken over or
            // stopped by now, and otherwise notes that it runs.
            if is_complete && opened_kinds.contains(&kind) {
                self.complete.insert(name, found);
            } else if is_complete {
                opened_kinds.push(kind);
            }
        }
        Ok(())
    }

    async fn join_files(&mut self) -> Result<(), Interrupted> {
        while let Some(ended) = self.tasks.join_next().await {
            check_takeover(ended)?;
        }
        Ok(())
    }

    /// After the stop, copies the files that have come since the last scan, and those that the cluster has lost.
    async fn finish(&mut self, directory: FileId, worker: &Worker) -> Result<(), Interrupted> {
        let audit = Audit::of(&self.client, &self.options.worker);
        if let Ok(Ok(audit)) = time::timeout(LAST_AUDIT_WITHIN, audit).await {
            self.settle(self.board.snapshot(), &audit, worker).await?;
        }
        let scan = self.look(Some(directory)).await?;
        self.take_in(scan, worker);
        self.join_files().await
    }

    /// Scans until the mirror is stopped, or all files have stopped: whoever started the mirror must be told that.
    async fn follow(
        &mut self,
        watch: &DirWatch,
        directory: FileId,
        worker: &Worker,
    ) -> Result<(), Interrupted> {
        let mut saved = time::Instant::now();
        self.audit_after(Duration::ZERO);
        while !*self.stop.borrow() && (!self.tasks.is_empty() || self.are_all_gone()) {
            let mut audited = self.wake(watch).await?;
            if self.tasks.is_empty() && self.has_lost_a_journal() {
                let audit = Audit::of(&self.client, &self.options.worker).await;
                audited = audit.ok().map(|audit| (self.board.snapshot(), audit));
            }
            if let Some((before, audit)) = audited {
                // Files that do not grow would not notice a stop.
                if audit.epoch > Some(worker.epoch)
                    && epoch::may_be_stopped(&self.client, &self.options.worker, worker.epoch).await
                {
                    return Err(Interrupted::Paused);
                }
                self.settle(before, &audit, worker).await?;
                self.audit_after(AUDIT_EVERY);
            }
            let scan = self.look(Some(directory)).await?;
            self.take_in(scan, worker);
            if saved.elapsed() >= SAVE_EVERY {
                self.save(worker).await;
                saved = time::Instant::now();
            }
        }
        Ok(())
    }

    /// Whether the files are gone, and may be: others may come.
    fn are_all_gone(&self) -> bool {
        self.settings.delete && self.files.values().all(|seen| seen.borrow().is_none())
    }

    fn has_lost_a_journal(&self) -> bool {
        let mut files = self.board.snapshot().files.into_values();
        files.any(|file| matches!(file.phase, FilePhase::Stopped(fault) if fault.is_lost_journal()))
    }

    async fn save(&self, worker: &Worker) {
        // Without `delete`, the next mirror only has more to read.
        if let Err(error) = worker.sums.save().await
            && self.settings.delete
        {
            self.board.warn(format!(
                "{error}; if a file is removed while no mirror runs, its \
                journal will not be deleted: name a writable directory with --state-dir"
            ));
        }
    }

    /// Schedules the next audit, in place of any other.
    fn audit_after(&mut self, pause: Duration) {
        let (client, worker, board) = (
            self.client.clone(),
            self.options.worker.clone(),
            self.board.clone(),
        );
        self.audits = JoinSet::new();
        self.audits.spawn(async move {
            time::sleep(pause).await;
            (board.snapshot(), Audit::of(&client, &worker).await)
        });
    }

    /// Acts on an audit: refuses another cluster, starts anew with files of which the cluster has lost bytes, and removes journals.
    async fn settle(
        &mut self,
        before: MirrorSnapshot,
        audit: &Audit,
        worker: &Worker,
    ) -> Result<(), MirrorError> {
        if audit.cluster != worker.cluster {
            return Err(MirrorError::OtherCluster {
                directory: self.options.directory.clone(),
                worker: self.options.worker.clone(),
                held: worker.epoch,
                held_cluster: worker.cluster.as_str().into(),
                current: audit.epoch,
                current_cluster: audit.cluster.as_str().into(),
            });
        }
        for name in audit.lacking(before) {
            if self
                .files
                .get(&name)
                .is_some_and(|seen| seen.borrow().is_some())
            {
                self.board.warn(format!(
                    "the cluster has fewer bytes of {name} than it had \
                    acknowledged: the file is compared and sent again"
                ));
                worker.sums.forget(&name);
                self.forget(&name);
            }
        }
        if self.settings.delete {
            if let Err(error) = self.prune(audit, worker).await {
                self.board.warn(format!(
                    "cannot yet delete the journals of removed files: {error}"
                ));
            }
            worker.sums.save_news().await;
        }
        Ok(())
    }

    /// Makes the file a new one to the next scan.
    fn forget(&mut self, name: &JournalName) {
        self.files.remove(name);
        self.board.forget(name);
    }

    /// Removes the journals of files that are gone, and forgets these files: a new one may have the name.
    async fn prune(&mut self, audit: &Audit, worker: &Worker) -> Result<(), ClientError> {
        let missing = missing(&self.options, audit, &worker.sums).await?;
        self.board.unseen(missing.unseen);
        let mut held = Vec::new();
        for (journal, tail) in missing.gone {
            let whole_name = self.options.worker.journal(journal.clone());
            let pruned = self
                .client
                .prune_journal_ending_at(&whole_name, worker.epoch, Some(tail));
            let needed_by = match pruned.await {
                // It has grown since the audit. The next one tells whose bytes those are.
                Err(error) if matches!(error.rejected(), Some(Rejected::WrongOffset { .. })) => {
                    continue;
                }
                pruned => pruned?,
            };
            if needed_by.is_some() {
                held.push(GoneFile { journal, needed_by });
            } else {
                worker.sums.forget(&journal);
                self.files.remove(&journal);
                self.board.removed(journal);
            }
        }
        self.board.held(held);
        Ok(())
    }

    fn watch(&self) -> Result<DirWatch, ClientError> {
        let directory = &self.options.directory;
        DirWatch::new(directory).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => self.cannot_follow(error),
            _ => ClientError::unusable(
                directory.clone(),
                format!("it cannot be watched for changes: {error}"),
                "if a limit is reached, raise fs.inotify.max_user_watches or max_user_instances",
            ),
        })
    }

    /// Waits for a reason to scan; returns the audit, if its end is the reason.
    async fn wake(
        &mut self,
        watch: &DirWatch,
    ) -> Result<Option<(MirrorSnapshot, Audit)>, Interrupted> {
        let scan_at = time::Instant::now() + SCAN_EVERY;
        loop {
            tokio::select! {
                biased;
                () = stopped(&mut self.stop) => return Ok(None),
                Some(ended) = self.tasks.join_next() => {
                    check_takeover(ended)?;
                    if self.tasks.is_empty() {
                        return Ok(None);
                    }
                }
                Some(audited) = self.audits.join_next() => match audited {
                    Ok((before, Ok(audit))) => return Ok(Some((before, audit))),
                    _ => self.audit_after(AUDIT_EVERY), // the files report an outage
                },
                changed = watch.changed() => {
                    let directory = &self.options.directory;
                    changed.map_err(|error| ClientError::local("watch", directory, error))?;
                    time::sleep(GATHER).await;
                    return Ok(None);
                }
                () = time::sleep_until(scan_at) => return Ok(None),
            }
        }
    }

    /// Opens the worker, once the cluster answers and the job runs.
    async fn open_worker(&mut self) -> Result<Worker, MirrorError> {
        let mut backoff = Backoff::of_streams();
        loop {
            let own = &mut self.opened;
            match epoch::open_worker(&self.client, &self.options, &self.settings, own).await {
                Ok(opened) => {
                    self.board.job_stop(None);
                    self.board.worker(Ok(opened.is_new));
                    if let Some(error) = opened.unrecorded {
                        self.board.warn(format!(
                            "{error}; mirroring without a record of the \
                            worker's epoch: name a writable directory with --state-dir to keep \
                            one"
                        ));
                    }
                    let MirrorOptions {
                        directory, worker, ..
                    } = &self.options;
                    let state_dir = self.settings.state_dir(&self.options);
                    let sums =
                        SentSums::read(directory, state_dir, worker, opened.cluster.clone()).await;
                    return Ok(Worker {
                        epoch: opened.epoch,
                        cluster: opened.cluster,
                        sums,
                    });
                }
                Err(MirrorError::Client(error))
                    if !self.options.once && error.kind().is_outage() =>
                {
                    self.board.worker(Err(&error));
                }
                Err(MirrorError::Client(error))
                    if is_stop(&error) && !self.options.once && !*self.stop.borrow() =>
                {
                    self.board
                        .job_stop(error.rejected().map(ToString::to_string));
                    time::sleep(ASK_FOR_START_EVERY).await;
                    continue;
                }
                Err(error) => return Err(error),
            }
            time::sleep(backoff.pause()).await;
        }
    }

    /// Scans the directory; if `known` is given, it must still be that one.
    async fn look(&self, known: Option<FileId>) -> Result<Scan, ClientError> {
        let directory = self.options.directory.clone();
        let pattern = self.options.pattern.clone();
        let scan = task::blocking(move || scan(&directory, &pattern)).await;
        let scan = scan.map_err(|error| self.cannot_follow(error))?;
        if known.is_some_and(|known| known != scan.directory) {
            return Err(self.gone());
        }
        Ok(scan)
    }

    fn cannot_follow(&self, error: io::Error) -> ClientError {
        let path = &self.options.directory;
        let name = path.file_name().filter(|_| {
            let found = fs::metadata(path);
            found.is_ok_and(|metadata| !metadata.is_dir())
        });
        let Some(name) = name else {
            return ClientError::local("follow", path, error);
        };
        let parent = path.parent().filter(|parent| *parent != Path::new(""));
        let parent = parent.unwrap_or(Path::new(".")).display();
        ClientError::unusable(
            path.clone(),
            "it is a file, but `mirror` needs a directory",
            format!(
                "to mirror only this file, use the arguments {parent} --journal {}",
                name.display()
            ),
        )
    }

    /// Starts the mirrors of new files, and tells the others what the scan found.
    fn take_in(&mut self, mut scan: Scan, worker: &Worker) {
        for (name, known) in &self.files {
            let seen = scan.files.get(name).map(|(_, seen)| *seen);
            known.send_if_modified(|known| {
                let differs = *known != seen;
                *known = seen;
                differs
            });
        }
        for (name, (kind, seen)) in scan.files {
            let kind = self.options.kind.unwrap_or(kind);
            if self.board.is_gone(&name) {
                self.forget(&name); // it is back, or another file has its name
            }
            if self.files.contains_key(&name) {
                self.board.seen(&name, kind, seen.length);
            } else if self.files.len() < JOURNALS_PER_WORKER_MAX {
                self.board.seen(&name, kind, seen.length);
                self.begin(name, kind, seen, worker);
            } else {
                let why = format!("a worker has at most {JOURNALS_PER_WORKER_MAX} journals");
                scan.refused.push((name.to_string(), why));
            }
        }
        self.board.refused(scan.refused);
    }

    fn begin(&mut self, name: JournalName, kind: JournalKind, seen: Seen, worker: &Worker) {
        let (sender, receiver) = watch::channel(Some(seen));
        let file = FileMirror {
            client: self.client.clone(),
            path: self.options.directory.join(name.as_str()),
            journal: self.options.worker.journal(name.clone()),
            kind,
            epoch: worker.epoch,
            once: self.options.once,
            steal: self.options.steal,
            patience: self.options.patience,
            seen: receiver,
            stop: self.stop.clone(),
            slots: self.slots.clone(),
            board: self.board.clone(),
            complete: self.complete.remove(&name),
            id: None,
            sent: None,
            recheck: Recheck::new(self.rechecks.clone()),
            records: Records::default(),
            sums: worker.sums.clone(),
            may_go: self.settings.delete,
        };
        self.files.insert(name, sender);
        self.tasks.spawn(file.run());
    }

    fn gone(&self) -> ClientError {
        ClientError::unusable(
            self.options.directory.clone(),
            "the directory was replaced while it was mirrored",
            "start the mirror again, to compare the new directory's files with the cluster's",
        )
    }
}

/// Handles the end of a file's task. Its fault is in the status already; but a takeover or a stop also ends all others.
fn check_takeover(ended: Result<Result<(), MirrorFault>, JoinError>) -> Result<(), Interrupted> {
    match ended {
        Ok(Err(MirrorFault::TakenOver { rejected, effect })) => {
            Err(MirrorError::TakenOver { rejected, effect }.into())
        }
        Ok(Err(MirrorFault::Paused)) => Err(Interrupted::Paused),
        Ok(_) => Ok(()),
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => Ok(()), // the runtime goes down
        },
    }
}

fn scan(directory: &Path, pattern: &NamePattern) -> io::Result<Scan> {
    let mut scan = Scan {
        directory: FileId::of(&fs::metadata(directory)?),
        files: BTreeMap::new(),
        refused: Vec::new(),
    };
    for name in fs::list_dir(directory)? {
        let found = match named(pattern, &name) {
            Named::Other => continue,
            Named::Refused(why) => Err(why),
            Named::Journal(journal, kind) => match look(&directory.join(&name)) {
                Ok(None) => continue,
                Ok(Some(seen)) => Ok((journal, (kind, seen))),
                Err(why) => Err(why),
            },
        };
        match found {
            Ok((journal, file)) => drop(scan.files.insert(journal, file)),
            Err(why) => scan.refused.push((shown(&name), why)),
        }
    }
    Ok(scan)
}

/// Looks at a file; `None` if it was removed just now. The error says why it cannot be mirrored.
fn look(path: &Path) -> Result<Option<Seen>, String> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => Ok(Some(Seen::of(&metadata))),
        Ok(metadata) if metadata.is_dir() => {
            Err("it is a directory, and subdirectories are not mirrored".into())
        }
        Ok(_) => Err("it is not a regular file".into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => match fs::symlink_metadata(path) {
            Ok(_) => Err("it is a link to a file that does not exist".into()),
            Err(_) => Ok(None),
        },
        Err(error) => Err(error.to_string()),
    }
}
