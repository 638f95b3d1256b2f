//! What a restore is given, and how it tells of its progress.

use std::{future::Future, path::PathBuf};

use tokio::sync::watch;

use super::{PlannedJournal, strategy::Found, takeover};
use crate::{
    client::{Client, ClientError, Consent, Floor, leader},
    codec::wire::journal_from_pb,
    domain::{
        Addresses, JournalId, JournalName, NodeId, Offset, RestorePoint, TakenOver, WorkerRef,
        journal::is_fold_copy,
    },
    env::time::Instant,
    pb,
};

/// What to restore, and where to.
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    /// The worker.
    pub worker: WorkerRef,
    /// The directory for the files. Must be empty or missing, unless `force` is given.
    pub to: PathBuf,
    /// The state to restore. The latest state of a [`Job`](crate::client::Job)'s worker whose directory is scanned is its newest
    /// checkpoint.
    pub point: RestorePoint,
    /// Fetch only from this member, given by its node id or by the `host:port` of its client address. `None`: from all healthy
    /// members.
    pub from: Option<String>,
    /// Replace the content of the directory. The old content is removed once the new one is in place.
    pub force: bool,
    /// Rules for the paths of operations, as (old prefix, new prefix). The new prefix is relative to `to`, or an absolute path
    /// inside it. An absolute path without a rule is refused.
    pub map: Vec<(String, String)>,
    /// The application whose journals are restored, if a legacy worker has several: its name, or the whole prefix of its files'
    /// names. Refused for any other worker.
    pub prefix: Option<String>,
    /// Restore it as a native worker, even if its journals are named like those of a legacy one.
    pub native: bool,
    /// Restore a legacy worker even if the cluster has only an earlier state of it, or of its job, than the job needs.
    pub nearest: bool,
    /// The addresses of a legacy worker's new incarnation, in the roles `control` and `data`: they are written to its address
    /// files, and set by the takeover. Refused for any other worker.
    pub endpoint: Option<Addresses>,
    /// What the takeover may discard or kill.
    pub consent: Consent,
    /// Who takes over; the fenced incarnation is told.
    pub by: String,
    /// Bytes fetched in one piece; at least 64 KiB are used.
    pub range_bytes: u64,
    /// How many ranges are fetched at the same time; 1 to 64 are used.
    pub ranges_at_once: usize,
}

impl RestoreOptions {
    /// The defaults: everything durable of `worker`, into `to`, in ranges of 4 MiB, 8 at a time, without force.
    #[must_use]
    pub fn new(worker: WorkerRef, to: impl Into<PathBuf>, by: impl Into<String>) -> Self {
        Self {
            worker,
            to: to.into(),
            point: RestorePoint::Latest,
            from: None,
            force: false,
            map: Vec::new(),
            prefix: None,
            native: false,
            nearest: false,
            endpoint: None,
            consent: Consent::default(),
            by: by.into(),
            range_bytes: 4 << 20,
            ranges_at_once: 8,
        }
    }
}

/// The phase of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePhase {
    /// Fencing the old incarnation.
    TakingOver,
    /// Fetching journals.
    Fetching,
    /// Replaying them into files.
    Replaying,
    /// Syncing and renaming.
    Finishing,
}

/// Progress within the current phase, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoreProgress {
    /// The phase.
    pub phase: RestorePhase,
    /// Bytes done in this phase.
    pub bytes_done: u64,
    /// Bytes to do in this phase.
    pub bytes_total: u64,
}

/// Called with the progress, from any task and often: it must be quick.
pub type OnProgress<'a> = &'a (dyn Fn(RestoreProgress) + Send + Sync);

/// What is particular to the restore with which a job's worker resumes.
#[derive(Debug, Clone, Copy)]
pub(in crate::client) struct Resume {
    /// Whether the worker's checkpoints scan its directory.
    pub(in crate::client) scans: bool,
}

/// What a restore works with.
pub(crate) struct Restore<'a> {
    pub(super) client: &'a Client,
    pub(super) options: RestoreOptions,
    /// The address of the only member to fetch from.
    pub(super) from: Option<String>,
    pub(super) on_progress: OnProgress<'a>,
    pub(super) began: Instant,
    /// The rollback that the restore belongs to.
    pub(super) rollback_epoch: Option<u64>,
    /// Whether a native worker's [current files](super::native::current_files) are fetched instead of its history.
    pub(super) skips_history: bool,
    pub(super) resume: Option<Resume>,
    /// Set if nobody is fenced and nothing may change in the cluster: the journals as they were listed.
    unfenced: Option<Vec<pb::JournalStat>>,
}

impl<'a> Restore<'a> {
    pub(crate) async fn new(
        client: &'a Client,
        options: RestoreOptions,
        on_progress: OnProgress<'a>,
    ) -> Result<Self, ClientError> {
        let began = Instant::now();
        let from = match &options.from {
            Some(member) => Some(client.member_address(member).await?),
            None => None,
        };
        Ok(Self {
            client,
            options,
            from,
            on_progress,
            began,
            rollback_epoch: None,
            skips_history: false,
            resume: None,
            unfenced: None,
        })
    }

    /// From now on it changes nothing in the cluster. Returns the journals as a takeover would leave them.
    pub(crate) async fn without_takeover(
        &mut self,
        found: &Found,
    ) -> Result<TakenOver, ClientError> {
        let (epoch, _) = takeover::current(self.client, &self.options.worker).await?;
        self.unfenced = Some(found.answer.journals.clone());
        let journal = |it: &PlannedJournal| {
            let tail = Offset(it.bytes_restored());
            (it.name.clone(), (JournalId(0), it.kind, tail))
        };
        Ok(TakenOver {
            epoch,
            checkpoint: found.checkpoint,
            journals: found.journals.iter().map(journal).collect(),
            cut: [].into(),
            log_index: found.answer.applied_index,
            endpoint: None,
        })
    }

    pub(super) fn is_unfenced(&self) -> bool {
        self.unfenced.is_some()
    }

    /// Without a takeover a journal may have been cut meanwhile, and what was fetched before and after that does not fit together.
    pub(super) async fn check_uncut(&self) -> Result<(), ClientError> {
        let Some(before) = &self.unfenced else {
            return Ok(());
        };
        let worker = Some(&self.options.worker);
        let now = self.client.list_journals(None, worker, Floor::Linearizable);
        refuse_cut(before, &now.await?.journals)
    }

    /// Cuts a torn record off in the cluster; returns false when a checkpoint covers it. Without a takeover only the copy is cut.
    pub(super) async fn cut(
        &self,
        taken: &mut TakenOver,
        journal: &JournalName,
        at: Offset,
    ) -> Result<bool, ClientError> {
        if self.is_unfenced() {
            if let Some((_, _, tail)) = taken.journals.get_mut(journal) {
                *tail = (*tail).min(at);
            }
            return Ok(true);
        }
        let journal = self.options.worker.journal(journal.clone());
        takeover::cut(self.client, taken, &journal, at, &self.options.by).await
    }

    pub(super) fn report(&self, phase: RestorePhase, bytes_done: u64, bytes_total: u64) {
        (self.on_progress)(RestoreProgress {
            phase,
            bytes_done,
            bytes_total,
        });
    }
}

/// Fails if a journal was cut between two listings.
pub(super) fn refuse_cut(
    before: &[pb::JournalStat],
    now: &[pb::JournalStat],
) -> Result<(), ClientError> {
    let cut = before
        .iter()
        .filter(|it| !now.iter().any(|now| it.is_uncut(now)));
    let mut cut = cut.filter_map(|it| journal_from_pb(it.journal.clone()).ok());
    match cut.find(|it| !is_fold_copy(it.journal.as_str().as_bytes())) {
        Some(journal) => Err(ClientError::JournalCut { journal }),
        None => Ok(()),
    }
}

impl Client {
    /// The client address of a serving member, which is given by its node id or by that address.
    pub(super) async fn member_address(&self, member: &str) -> Result<String, ClientError> {
        let bad = |why: &str| ClientError::BadRequest {
            what: format!("restore from {member}"),
            why: format!("{why} (`dos-cluster member list` shows the members)"),
        };
        let cluster = self.status().await?;
        let address = match member.parse::<NodeId>() {
            Ok(node) => {
                let members = cluster.members.into_iter();
                let found = members
                    .filter_map(|member| member.member)
                    .find(|member| member.node_id == node.0);
                found
                    .ok_or_else(|| bad("it is not a member of the cluster"))?
                    .client_address
            }
            Err(_) => leader::authority(member)?,
        };
        let node = self.status_of(&address).await?;
        if node.cluster_id != cluster.cluster_id {
            return Err(bad(
                "that server belongs to another cluster, or has not joined one",
            ));
        }
        if !is_serving(&node) {
            return Err(bad(&format!(
                "that server does not serve requests: {}",
                node.problem
            )));
        }
        Ok(address)
    }
}

/// How far a replay goes until it says so again.
const TOLD_BYTES: u64 = 1 << 20;

/// Says to [`watching`] how many bytes are replayed. May be called at each record: that wakes nobody more often than is needed.
pub(super) fn tell(replayed: &watch::Sender<u64>, bytes: u64) {
    replayed.send_if_modified(|told| {
        let is_due = bytes.abs_diff(*told) >= TOLD_BYTES;
        if is_due {
            *told = bytes;
        }
        is_due
    });
}

/// Waits for work on another thread, and reports its progress meanwhile.
pub(super) async fn watching<T>(
    work: impl Future<Output = T>,
    mut watched: watch::Receiver<u64>,
    tell: impl Fn(u64),
) -> T {
    tokio::pin!(work);
    loop {
        let done = *watched.borrow_and_update();
        tell(done);
        tokio::select! {
            finished = &mut work => return finished,
            Ok(()) = watched.changed() => {}
        }
    }
}

/// Whether a node says that it serves reads.
pub(super) fn is_serving(status: &pb::StatusResponse) -> bool {
    use pb::NodeState::{Candidate, Follower, Leader, Learner};
    [Leader, Follower, Learner, Candidate]
        .map(i32::from)
        .contains(&status.state)
}
