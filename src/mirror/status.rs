//! The status of a mirror. The tasks of the files write it; whoever shows it reads it.

use std::collections::BTreeMap;

use tokio::sync::watch;

use super::{fault::MirrorFault, gone::GoneFile};
use crate::{
    client::{AppendPhase, AppendWatch, ClientError},
    domain::{JournalKind, JournalName, Offset},
    env::sync::Mutex,
};

/// Most files that are refused, and most that are removed, that are remembered by name.
const NAMED_MAX: usize = 1024;

/// The phase of one file's mirror.
#[derive(Debug, Clone)]
pub(crate) enum FilePhase {
    /// It waits for a free stream, or for the cluster.
    Waiting {
        /// Why the last attempt failed, if one did.
        reason: Option<String>,
    },
    /// Its stream is open, or being opened again.
    Streaming,
    /// The content that was there is durable, and the stream is closed.
    Durable,
    /// It has stopped for good.
    Stopped(MirrorFault),
}

impl FilePhase {
    /// The phase as one word, for programs.
    #[must_use]
    pub(crate) fn as_str(&self) -> &'static str {
        match self {
            Self::Waiting { .. } => "waiting",
            Self::Streaming => "streaming",
            Self::Durable => "durable",
            Self::Stopped(_) => "stopped",
        }
    }
}

/// The status of one file's mirror.
#[derive(Debug, Clone)]
pub(crate) struct FileStatus {
    /// Its kind.
    pub kind: JournalKind,
    /// The file's length, as last seen.
    pub local: Offset,
    /// How much of its journal is fsynced by a majority; 0 until the cluster was asked.
    pub durable: Offset,
    /// Its phase.
    pub phase: FilePhase,
}

impl FileStatus {
    /// Bytes that are local and not durable in the cluster yet.
    #[must_use]
    pub(crate) fn lag_bytes(&self) -> u64 {
        self.local.since(self.durable)
    }
}

/// The status of a whole mirror at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct MirrorSnapshot {
    /// The files, by journal name.
    pub files: BTreeMap<JournalName, FileStatus>,
    /// Files that match the pattern and are not mirrored, by name (escaped), and why; of very many only the first.
    pub refused: BTreeMap<String, String>,
    /// Why the cluster does not answer, during an outage.
    pub outage: Option<String>,
    /// Who has stopped the job, and what ends that, while the mirror waits for it.
    pub job_stop: Option<String>,
    /// Whether this mirror has registered the worker.
    pub worker_is_new: bool,
    /// Why there is nothing to mirror yet.
    pub idle: Option<String>,
}

impl MirrorSnapshot {
    /// Bytes that are local and not durable in the cluster yet; without files that have stopped.
    #[must_use]
    pub(crate) fn lag_bytes(&self) -> u64 {
        let running = self.files.values().filter(|file| !is_stopped(file));
        running.map(FileStatus::lag_bytes).sum()
    }

    /// Bytes that are fsynced by a majority.
    #[must_use]
    pub(crate) fn durable_bytes(&self) -> u64 {
        self.files.values().map(|file| file.durable.0).sum()
    }
}

fn is_stopped(file: &FileStatus) -> bool {
    matches!(file.phase, FilePhase::Stopped(_))
}

#[derive(Debug)]
struct Tracked {
    status: FileStatus,
    /// The open stream, whose progress is newer than that of the status.
    stream: Option<AppendWatch>,
    /// While the file is compared with the cluster's journal: how much of it is done, and how much there is.
    compared: Option<(u64, u64)>,
    /// Whether its mirror has ended because the file was removed.
    is_gone: bool,
}

#[derive(Debug, Default)]
struct Inner {
    files: BTreeMap<JournalName, Tracked>,
    refused: BTreeMap<String, String>,
    refused_count: usize,
    removed: Vec<JournalName>,
    removed_count: usize,
    /// Those that are gone, and stay in the cluster for now.
    held: Vec<GoneFile>,
    unseen: Vec<JournalName>,
    warning: Option<String>,
    outage: Option<String>,
    job_stop: Option<String>,
    worker_is_new: bool,
    idle: Option<String>,
}

/// The status as shared by a mirror's tasks and its readers.
#[derive(Debug)]
pub(super) struct Board {
    inner: Mutex<Inner>,
    /// Counts the changes worth reporting: another phase, or another file; not progress.
    news: watch::Sender<u64>,
}

impl Default for Board {
    fn default() -> Self {
        Self {
            inner: Mutex::default(),
            news: watch::channel(0).0,
        }
    }
}

impl Board {
    pub(super) fn news(&self) -> watch::Receiver<u64> {
        self.news.subscribe()
    }

    fn tell(&self) {
        self.news
            .send_modify(|count| *count = count.wrapping_add(1));
    }

    /// The current status.
    pub(super) fn snapshot(&self) -> MirrorSnapshot {
        let inner = self.inner.lock();
        let files = inner.files.iter().map(|(name, tracked)| {
            let mut status = tracked.status.clone();
            if let Some(stream) = &tracked.stream {
                status.durable = status.durable.max(stream.progress().durable);
                if let AppendPhase::Reconnecting { reason, .. } = stream.phase() {
                    let reason = Some(reason);
                    status.phase = FilePhase::Waiting { reason };
                }
            }
            (name.clone(), status)
        });
        MirrorSnapshot {
            files: files.collect(),
            refused: inner.refused.clone(),
            outage: inner.outage.clone(),
            job_stop: inner.job_stop.clone(),
            worker_is_new: inner.worker_is_new,
            idle: inner.idle.clone(),
        }
    }

    /// Records that a file was found, or has another length.
    pub(super) fn seen(&self, name: &JournalName, kind: JournalKind, local: Offset) {
        let mut inner = self.inner.lock();
        if let Some(tracked) = inner.files.get_mut(name) {
            tracked.status.local = local;
            return;
        }
        let status = FileStatus {
            kind,
            local,
            durable: Offset::ZERO,
            phase: FilePhase::Waiting { reason: None },
        };
        let tracked = Tracked {
            status,
            stream: None,
            compared: None,
            is_gone: false,
        };
        inner.files.insert(name.clone(), tracked);
        drop(inner);
        self.tell();
    }

    /// Records how much of a file's journal the cluster has.
    pub(super) fn durable(&self, name: &JournalName, tail: Offset) {
        if let Some(tracked) = self.inner.lock().files.get_mut(name) {
            tracked.status.durable = tracked.status.durable.max(tail);
        }
    }

    /// Records how far a file is compared with what the cluster has.
    pub(super) fn compared(&self, name: &JournalName, to: Offset, tail: Offset) {
        if let Some(tracked) = self.inner.lock().files.get_mut(name) {
            tracked.compared = Some((to.0, tail.0));
        }
    }

    /// How many bytes are compared of those that the cluster has, of all files that are being compared; `None` if there are none.
    pub(super) fn comparison(&self) -> Option<(u64, u64)> {
        let inner = self.inner.lock();
        let compared = inner.files.values().filter_map(|tracked| tracked.compared);
        compared.reduce(|sum, next| (sum.0 + next.0, sum.1 + next.1))
    }

    /// Replaces a part of the status, and tells so if that is another one now.
    fn replace<T: PartialEq>(&self, part: impl FnOnce(&mut Inner) -> &mut T, new: T) {
        let mut inner = self.inner.lock();
        let known = part(&mut inner);
        if *known != new {
            *known = new;
            drop(inner);
            self.tell();
        }
    }

    /// Records why there is nothing to mirror yet, or that there is something now.
    pub(super) fn idle(&self, why: Option<String>) {
        self.replace(|inner| &mut inner.idle, why);
    }

    /// Records that the mirror waits for the start of its job, or that it no longer does.
    pub(super) fn job_stop(&self, why: Option<String>) {
        self.replace(
            |inner| {
                inner.outage = None;
                &mut inner.job_stop
            },
            why,
        );
    }

    /// Records a file's new phase, and keeps the progress of its last stream.
    pub(super) fn phase(&self, name: &JournalName, phase: FilePhase, stream: Option<AppendWatch>) {
        if let Some(tracked) = self.inner.lock().files.get_mut(name) {
            for stream in tracked.stream.iter().chain(&stream) {
                let durable = stream.progress().durable;
                tracked.status.durable = tracked.status.durable.max(durable);
            }
            tracked.status.phase = phase;
            tracked.stream = stream;
            tracked.compared = None;
        }
        self.tell();
    }

    /// Records that the cluster has all of a file already. That is no news, each of which has its reader look at all files.
    pub(super) fn unchanged(&self, name: &JournalName) {
        if let Some(tracked) = self.inner.lock().files.get_mut(name) {
            (tracked.status.phase, tracked.compared) = (FilePhase::Durable, None);
        }
    }

    /// Records the files that match the pattern, but are not mirrored.
    pub(super) fn refused(&self, files: Vec<(String, String)>) {
        let count = files.len();
        let first = files.into_iter().take(NAMED_MAX).collect();
        self.replace(
            |inner| {
                inner.refused_count = count;
                &mut inner.refused
            },
            first,
        );
    }

    /// How many files match the pattern and are not mirrored.
    pub(super) fn refused_count(&self) -> usize {
        self.inner.lock().refused_count
    }

    /// Records that a file is gone from the directory, which is no fault: what the cluster has of it is all there will be.
    pub(super) fn gone(&self, name: &JournalName) {
        self.phase(name, FilePhase::Durable, None);
        if let Some(tracked) = self.inner.lock().files.get_mut(name) {
            tracked.status.local = tracked.status.durable;
            tracked.is_gone = true;
        }
    }

    pub(super) fn is_gone(&self, name: &JournalName) -> bool {
        self.inner
            .lock()
            .files
            .get(name)
            .is_some_and(|tracked| tracked.is_gone)
    }

    /// Drops the status of a file whose mirror starts anew.
    pub(super) fn forget(&self, name: &JournalName) {
        self.inner.lock().files.remove(name);
    }

    /// Records the journals whose files were never seen here.
    pub(super) fn unseen(&self, unseen: Vec<JournalName>) {
        self.replace(|inner| &mut inner.unseen, unseen);
    }

    pub(super) fn all_unseen(&self) -> Vec<JournalName> {
        self.inner.lock().unseen.clone()
    }

    /// Records a problem that does not stop the mirror.
    pub(super) fn warn(&self, warning: String) {
        self.replace(|inner| &mut inner.warning, Some(warning));
    }

    pub(super) fn warning(&self) -> Option<String> {
        self.inner.lock().warning.clone()
    }

    /// Records that the journal of a file that is gone was removed from the cluster.
    pub(super) fn removed(&self, name: JournalName) {
        let mut inner = self.inner.lock();
        inner.files.remove(&name);
        inner.removed_count += 1;
        if inner.removed.len() < NAMED_MAX {
            inner.removed.push(name);
        }
        drop(inner);
        self.tell();
    }

    /// Records the files that are gone, and whose journals are still needed.
    pub(super) fn held(&self, held: Vec<GoneFile>) {
        self.replace(|inner| &mut inner.held, held);
    }

    /// How many journals were removed.
    pub(super) fn removed_count(&self) -> usize {
        self.inner.lock().removed_count
    }

    /// Which ones, or the first of very many.
    pub(super) fn all_removed(&self) -> Vec<JournalName> {
        self.inner.lock().removed.clone()
    }

    /// The files that are gone, and whose journals are still needed.
    pub(super) fn all_held(&self) -> Vec<GoneFile> {
        self.inner.lock().held.clone()
    }

    /// Records that the worker is open, or why it could not be opened yet.
    pub(super) fn worker(&self, opened: Result<bool, &ClientError>) {
        let mut inner = self.inner.lock();
        match opened {
            Ok(is_new) => (inner.worker_is_new, inner.outage) = (is_new, None),
            Err(error) => inner.outage = Some(error.to_string()),
        }
        drop(inner);
        self.tell();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comparison_is_shown_until_the_file_goes_on() {
        let board = Board::default();
        let names: [JournalName; 2] = ["a", "b"].map(|name| name.parse().unwrap());
        for name in &names {
            board.seen(name, JournalKind::Raw, Offset(100));
            board.compared(name, Offset(30), Offset(90));
        }
        assert_eq!(board.comparison(), Some((60, 180)));
        for (name, left) in names.iter().zip([Some((30, 90)), None]) {
            board.phase(name, FilePhase::Streaming, None);
            assert_eq!(board.comparison(), left);
        }
    }
}
