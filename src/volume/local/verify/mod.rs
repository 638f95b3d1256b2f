//! The scrub: compares every byte of a copy with the cluster, slowly, while the copy goes on
//! following. It needs no disk space.
//!
//! A server sends hashes of the files as they were when the scrub began. What the copy has changed
//! since is left out; the next scrub covers it. A block with another hash may have been changed
//! only in part, so its data is fetched and compared byte by byte.

mod comparison;

use std::{path::Path, sync::Arc, time::UNIX_EPOCH};

use crate::{
    client::{
        Client, ClientError, mirror,
        read_files::{Answer, FilesReader},
        volume::resync::ranges::Ranges,
    },
    codec::ops::Op,
    domain::{JournalRef, Offset, limits::RANGES_MAX},
    env::{
        fs,
        sync::Mutex,
        task::{self, JoinHandle},
        time::{self, Duration},
    },
    pb,
};
use comparison::Comparison;

/// Its modification time is that of the last comparison or restore.
pub(super) const DONE_FILE: &str = "verified";
/// How long a scrub waits while the server is busy with others.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(5);

pub(super) fn note_done(directory: &Path) -> Result<(), ClientError> {
    super::write(directory, DONE_FILE, "")
}

pub(super) fn is_due(directory: &Path, every: Duration) -> bool {
    let done = fs::metadata(directory.join(DONE_FILE)).and_then(|found| found.modified());
    let done = done
        .ok()
        .and_then(|done| done.duration_since(UNIX_EPOCH).ok());
    done.is_none_or(|done| done.abs_diff(Duration::from_millis(time::unix_millis())) >= every)
}

/// A comparison that is under way. It ends soon after this is dropped.
#[derive(Debug)]
pub(super) struct Verification {
    changed: Arc<Mutex<Ranges>>,
    task: JoinHandle<Result<Option<String>, ClientError>>,
}

impl Verification {
    /// The copy must have applied exactly the records before `end`.
    pub(super) fn start(
        client: &Client,
        journal: &JournalRef,
        directory: &Path,
        end: Offset,
    ) -> Self {
        let changed = Arc::default();
        let scrub = Scrub {
            client: client.with_beginning(end),
            journal: journal.clone(),
            end,
        };
        let task = task::spawn(scrub.run(Comparison::new(directory, Arc::downgrade(&changed))));
        Self { changed, task }
    }

    /// IMPORTANT: to be called before the change is applied.
    pub(super) fn leave_out(&self, op: &Op) {
        self.changed.lock().add_change(op);
    }

    pub(super) fn is_finished(&self) -> bool {
        self.task.is_finished()
    }

    /// The damage that was found, if any.
    pub(super) async fn outcome(self) -> Result<Option<String>, ClientError> {
        self.task.await.unwrap_or_else(|error| Err(failed(&error)))
    }
}

/// Why a comparison ends early.
#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error("{0}")]
    Damage(String),
    #[error("this host stopped updating the copy during the comparison")]
    Dropped,
    #[error(transparent)]
    Cluster(#[from] ClientError),
}

fn failed(why: &impl ToString) -> ClientError {
    ClientError::BadRequest {
        what: "compare the local copy with the cluster's".into(),
        why: why.to_string(),
    }
}

/// The cluster's side of one comparison.
#[derive(Debug)]
struct Scrub {
    client: Client,
    journal: JournalRef,
    /// The files are those that the records before this offset make.
    end: Offset,
}

impl Scrub {
    async fn run(self, comparison: Comparison) -> Result<Option<String>, ClientError> {
        let found = mirror::stat(&self.client, &self.journal).await?;
        let seen = found.stat.unwrap_or_default();
        let _hold = self.client.hold(self.journal.clone());

        match Box::pin(self.by_hashes(&seen, comparison)).await {
            Ok(()) => Ok(None),
            Err(Stop::Damage(damage)) => Ok(Some(damage)),
            Err(Stop::Cluster(error)) => Err(error),
            Err(other) => Err(failed(&other)),
        }
    }

    async fn by_hashes(
        &self,
        seen: &pb::JournalStat,
        mut comparison: Comparison,
    ) -> Result<(), Stop> {
        let request = |hashes, ranges: &[_]| pb::ReadFilesRequest {
            hashes,
            ranges: ranges.into(),
            is_scrub: true,
            ..pb::ReadFilesRequest::at(seen, self.end)
        };
        comparison = self.read(request(true, &[]), comparison).await?;
        for ranges in comparison.take_doubtful().chunks(RANGES_MAX) {
            comparison = self.read(request(false, ranges), comparison).await?;
        }
        task::blocking(move || comparison.finish()).await
    }

    /// Compares the copy with the answer to one request.
    async fn read(
        &self,
        request: pb::ReadFilesRequest,
        mut comparison: Comparison,
    ) -> Result<Comparison, Stop> {
        let mut reader = FilesReader::new(&self.client, &self.journal.owner, request.clone());
        loop {
            comparison.check_wanted()?;
            match reader.next().await {
                Ok(Answer::Parts(answer)) => {
                    let compare = move || {
                        let compared = answer
                            .parts
                            .iter()
                            .try_for_each(|it| comparison.compare(it));
                        compared.map(|()| comparison)
                    };
                    comparison = task::blocking(compare).await?;
                }
                Ok(Answer::End(at)) => return self.check_end(at).map(|()| comparison),
                Err(ClientError::TooManyReaders { .. }) => {
                    time::sleep(ASK_AGAIN_AFTER).await;
                    reader = FilesReader::new(&self.client, &self.journal.owner, request.clone());
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Fails if the cluster's files were those at another offset.
    fn check_end(&self, at: Offset) -> Result<(), Stop> {
        let end = self.end;
        match at == end {
            true => Ok(()),
            false => Err(failed(&format!(
                "the local copy is at journal offset {end}, but the cluster sent the files as of \
                 offset {at}"
            ))
            .into()),
        }
    }
}
