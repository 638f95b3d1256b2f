//! Mirrors the journal files that a worker writes by itself to the cluster.
//!
//! ```text
//! follow    scans the directory when something in it changes, and every few seconds; one task per file
//! names     which files, and of what kind their journals are
//! file      one file: wait for a turn -> look who writes -> compare -> stream what is there and what comes
//! compare   whether the file begins with what the cluster has
//! records   whether the file of an ops journal consists of records
//! audit     asks the cluster what it has, every few seconds: it may have gone back, or be another one
//! gone      removes the journals of files that were here and are gone, if that is asked for
//! recheck   reads what was sent again, because it may have been changed in place
//! epoch     under which epoch the directory is mirrored: the mirror of an incarnation that was taken over stays out
//! sums      what of the files is in the cluster, for the next mirror of the directory
//! slots     how many streams are open at a time
//! fault     why a file has stopped, while the others go on; and why all of it has
//! status    what is shown of all this
//! ```
//!
//! Where to continue is the cluster's tail; the file is compared with everything before it when it is followed anew. So no outage of either side, not even a kill, loses or duplicates anything, and a file that was changed
//! in place is refused. Memory use stays at about a megabyte and a half for each open stream, however far behind the cluster is.
//!
//! Nobody is fenced by mistake: a journal is opened only if its last writer was seen to have ended, and a file whose stream was
//! fenced is not opened again.

mod audit;
mod compare;
mod epoch;
mod fault;
mod file;
mod follow;
mod gone;
mod names;
mod recheck;
mod records;
mod slots;
mod status;
mod sums;
#[cfg(test)]
mod tests;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::sync::watch;

pub(crate) use epoch::forget;
pub(crate) use fault::{MirrorError, MirrorFault};
pub(crate) use gone::GoneFile;
pub(crate) use gone::preview;
pub(crate) use names::NamePattern;
pub(crate) use status::{FilePhase, FileStatus, MirrorSnapshot};

use crate::{
    client::Client,
    domain::{JournalKind, JournalName, WorkerRef},
    env::task::{self, JoinHandle},
};
use follow::DirScanner;
use status::Board;

/// How long to wait for a journal that somebody else seems to write. The stream of a process that was killed, or whose host has
/// vanished, counts as open until a node notices.
pub(crate) const IN_USE_PATIENCE: Duration = Duration::from_secs(15);

/// Options of a mirror.
#[derive(Debug, Clone)]
pub(crate) struct MirrorOptions {
    /// The worker that owns the journals.
    pub worker: WorkerRef,
    /// The directory of the files; its subdirectories are not searched.
    pub directory: PathBuf,
    /// Which files are mirrored.
    pub pattern: NamePattern,
    /// The kind of the files' journals. `None`: `ops` for `*.journal` except `*.evlog.journal`, and `raw` for all others.
    pub kind: Option<JournalKind>,
    /// Copy the present content, and end. An outage is then waited for only as long as the client's timeout.
    pub once: bool,
    /// Also open journals that somebody else is writing; that writer is fenced.
    pub steal: bool,
    /// Continue under the current epoch even if the directory was mirrored under an earlier one, or to another cluster.
    pub adopt: bool,
    /// How long to wait for a journal that somebody else is writing, before its file is refused.
    pub patience: Duration,
}

/// Further options of a mirror, for [`DirMirror::start_with`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub(crate) struct MirrorSettings {
    /// Remove the journals whose files were mirrored from this directory and are gone, as soon as no checkpoint needs them that is
    /// the job's recovery line or newer. Nothing is removed while the directory has no file to mirror: it may be a missing disk.
    pub delete: bool,
    /// Where the mirror keeps its own files; created if it is missing. By default the mirrored directory.
    pub state_dir: Option<PathBuf>,
}

impl MirrorSettings {
    fn state_dir<'a>(&'a self, options: &'a MirrorOptions) -> &'a Path {
        self.state_dir.as_ref().unwrap_or(&options.directory)
    }
}

/// A mirror that runs in the background until it is stopped or dropped, or has finished. Memory use and open files are bounded.
#[derive(Debug)]
pub(crate) struct DirMirror {
    board: Arc<Board>,
    news: watch::Receiver<u64>,
    stop: watch::Sender<bool>,
    task: JoinHandle<Result<(), MirrorError>>,
}

impl Drop for DirMirror {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Shows the status of a mirror from elsewhere. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct DirMirrorView {
    board: Arc<Board>,
}

impl DirMirrorView {
    /// The mirror's current status.
    #[must_use]
    pub(crate) fn snapshot(&self) -> MirrorSnapshot {
        self.board.snapshot()
    }

    /// How many files match the pattern and are not mirrored. The snapshot names them, or the first of very many.
    #[must_use]
    pub(crate) fn refused_count(&self) -> usize {
        self.board.refused_count()
    }

    /// How many journals were removed from the cluster because their files are gone.
    #[must_use]
    pub(crate) fn removed_count(&self) -> usize {
        self.board.removed_count()
    }

    /// Their names, or the first of very many.
    #[must_use]
    pub(crate) fn removed(&self) -> Vec<JournalName> {
        self.board.all_removed()
    }

    /// Files that are gone from the directory, and whose journals stay until no checkpoint needs them.
    #[must_use]
    pub(crate) fn held(&self) -> Vec<GoneFile> {
        self.board.all_held()
    }

    /// Journals that match the pattern and have no file, and stay because no mirror has seen their files in this directory.
    #[must_use]
    pub(crate) fn unseen(&self) -> Vec<JournalName> {
        self.board.all_unseen()
    }

    /// The newest problem that does not stop the mirror.
    #[must_use]
    pub(crate) fn warning(&self) -> Option<String> {
        self.board.warning()
    }

    /// While files are compared with what the cluster has of them: how many bytes are done, and how many there are.
    #[must_use]
    pub(crate) fn comparison(&self) -> Option<(u64, u64)> {
        self.board.comparison()
    }
}

impl DirMirror {
    /// Starts the mirror. Once there is a first file, the worker is opened, and registered if it is new.
    #[must_use]
    pub(crate) fn start_with(
        client: &Client,
        options: MirrorOptions,
        settings: MirrorSettings,
    ) -> Self {
        let board = Arc::new(Board::default());
        let (stop, stopped) = watch::channel(false);
        let scanner = DirScanner::new(client.clone(), options, settings, board.clone(), stopped);
        Self {
            news: board.news(),
            board,
            stop,
            task: task::spawn(scanner.run()),
        }
    }

    /// A handle to show the status from elsewhere.
    #[must_use]
    pub(crate) fn view(&self) -> DirMirrorView {
        DirMirrorView {
            board: self.board.clone(),
        }
    }

    /// Makes the mirror copy what the files have now, and end: see [`DirMirror::ended`].
    pub(crate) fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Waits until the status of a file changes, or the mirror ends; reports the end once. Cancelling this loses nothing.
    ///
    /// # Errors
    /// The error that stopped the mirror as a whole: a takeover of the worker, or a fault of the directory. Files that stopped by
    /// themselves are in the snapshot; when all have stopped, the mirror has ended.
    pub(crate) async fn next(&mut self) -> Result<Step, MirrorError> {
        tokio::select! {
            biased;
            Ok(()) = self.news.changed() => Ok(Step::News),
            ended = &mut self.task => match ended {
                Ok(ended) => ended.map(|()| Step::Ended),
                Err(error) => match error.try_into_panic() {
                    Ok(panic) => std::panic::resume_unwind(panic),
                    Err(_) => Ok(Step::Ended), // the runtime goes down
                },
            },
        }
    }

    /// Waits for the end. With `once`, that is when the content present at the start is durable; otherwise when the content
    /// present at the stop is durable, or when every file has stopped by itself.
    ///
    /// # Errors
    /// As [`DirMirror::next`].
    pub(crate) async fn ended(&mut self) -> Result<(), MirrorError> {
        while self.next().await? == Step::News {}
        Ok(())
    }
}

/// The event that [`DirMirror::next`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// The snapshot has changed in a way worth showing.
    News,
    /// The mirror has ended.
    Ended,
}

/// Waits until a mirror is stopped, or dropped.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    // An error means that the mirror was dropped.
    let _ = stop.wait_for(|stopped| *stopped).await;
}
