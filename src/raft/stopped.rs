//! The group of a node that does not run: what its disk holds, and how that becomes the beginning of a new cluster.
//!
//! Nobody else votes here, so this is the one place that changes the membership without a majority. It is safe only because the
//! directory gets a new cluster id first: a member of the old cluster that comes back is refused, and cannot elect a second leader.

use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc};

use openraft::{EntryPayload, Membership};
use tokio::sync::oneshot;

use super::{
    promises::Promises,
    state_machine::apply_entry,
    types::{
        AppliedMark, Entry, LeaderId, LogId, Proposal, entry_from_wal, entry_to_wal, log_id_to_wal,
    },
};
use crate::{
    domain::{ClusterVersion, NodeId},
    env::time,
    rules::{
        Command, FencePast, Member, NoteRestore, RaiseVersion, State, decode_command,
        encode_command,
    },
    storage::{StorageError, state::StateStore, wal},
};

/// How many of the last entries are looked at for the time of the newest.
const RECENT_ENTRIES: u64 = 64;
/// Bytes of entries that are read at a time.
const READ_BYTES: usize = 4 << 20;

/// The state of a stopped node, with its whole log applied: also the end of which the node does not know whether a majority has it.
#[derive(Debug)]
pub struct StoppedGroup {
    /// The last log entry; `None` if the node never had one.
    pub last: Option<wal::LogId>,
    /// The records.
    pub state: State,
    /// When the newest entries were written, by their proposer's clock in milliseconds since 1970; 0 if none of them says.
    pub written_at_unix_ms: u64,
}

/// Does the same as [`Group::prepare_refill`](super::Group::prepare_refill) for a group that cannot start, because the state is
/// damaged. Returns `None` when the node has never voted, or knows of no other member: then nobody has what it had.
///
/// # Errors
/// When that cannot be noted: then log and state must stay.
pub async fn prepare_refill(
    promises_path: PathBuf,
    node: NodeId,
    wal: &wal::Wal,
) -> Result<Option<wal::Vote>, StorageError> {
    let promises = Promises::open(promises_path, node, wal.clone());
    if promises.knows_others() {
        promises.lose_all().await
    } else {
        Ok(None)
    }
}

impl StoppedGroup {
    /// Reads a node's log and store, and changes neither.
    ///
    /// # Errors
    /// When a record or an entry is damaged, or the log does not go on where the store ends.
    pub async fn read(wal: &wal::Wal, store: &Arc<dyn StateStore>) -> io::Result<Self> {
        let mark = AppliedMark::decode(store.applied()?).map_err(io::Error::other)?;
        let mut this = Self {
            last: mark.log_id.as_ref().map(log_id_to_wal),
            state: store.load()?,
            written_at_unix_ms: 0,
        };
        let next = mark.log_id.map_or(0, |id| id.index + 1);
        let end = wal.last_log_id().map_or(0, |id| id.index + 1);
        let first = wal.first_log_id().map_or(end, |id| id.index);
        // What is applied already still tells the time.
        let mut at = next.saturating_sub(RECENT_ENTRIES).max(first.min(next));
        let (mut membership, mut changes) = (mark.membership, Vec::new());
        while at < end {
            for entry in wal.entries(at..end, READ_BYTES).await? {
                let entry = entry_from_wal(entry).map_err(io::Error::other)?;
                at += 1;
                this.note_time(&entry);
                if entry.log_id.index >= next {
                    this.last = Some(log_id_to_wal(&entry.log_id));
                    apply_entry(&mut this.state, entry, &mut membership, &mut changes)?;
                    changes.clear(); // they hold the journals' bytes
                }
            }
        }
        if this.written_at_unix_ms == 0 {
            this.written_at_unix_ms = newest_record(&this.state);
        }
        Ok(this)
    }

    fn note_time(&mut self, entry: &Entry) {
        let EntryPayload::Normal(proposal) = &entry.payload else {
            return;
        };
        let command = decode_command(proposal.0.clone().into_bytes()).ok();
        let at = command.and_then(|mut command| command.date_mut().copied());
        self.written_at_unix_ms = self.written_at_unix_ms.max(at.unwrap_or(0));
    }
}

/// The newest time that a record names: all there is when the log was just purged.
fn newest_record(state: &State) -> u64 {
    let of_worker = |worker: &crate::rules::Worker| {
        let checkpoints = worker.checkpoints.values();
        let checkpoints = checkpoints.map(|checkpoint| checkpoint.at_unix_ms);
        checkpoints
            .max()
            .unwrap_or(0)
            .max(worker.succession.at_unix_ms)
    };
    state.workers().map(of_worker).max().unwrap_or(0)
}

/// Goes on behind `last`, the end of a log or of an image, with `member` as the only voter; closes the log. Durable on return. The
/// first start of the node commits everything before it.
///
/// The data are known to have all changes up to `complete_unix_ms`. [`FencePast`] explains `abandons_later`.
pub(crate) async fn begin_restored(
    wal: &wal::Wal,
    last: wal::LogId,
    member: Member,
    complete_unix_ms: u64,
    abandons_later: bool,
) -> io::Result<()> {
    let node = member.node.0;
    let term = wal.vote().map_or(0, |vote| vote.term).max(last.term) + 1;
    // As a leader that was elected by itself leaves it. openraft wants no entry from a term without a vote.
    let vote = wal::Vote {
        term,
        node_id: node,
        committed: true,
    };
    wal.save_vote(vote).await?;
    if wal.last_log_id().is_none_or(|end| end.index < last.index) {
        wal.purge(last)?;
    }
    let membership = Membership::new(vec![[node].into()], BTreeMap::from([(node, member.into())]))
        .map_err(io::Error::other)?;
    let at_unix_ms = time::unix_millis();
    let raise = Command::RaiseVersion(RaiseVersion {
        to: ClusterVersion::NEWEST,
        members: vec![NodeId(node)],
        skip_epochs: 0,
    });
    let fence = Command::FencePast(FencePast {
        at_unix_ms,
        abandons_later,
    });
    let note = Command::NoteRestore(NoteRestore {
        complete_unix_ms,
        at_unix_ms,
    });
    let payloads = [
        EntryPayload::Membership(membership),
        EntryPayload::Normal(Proposal(encode_command(raise).into())),
        EntryPayload::Normal(Proposal(encode_command(fence).into())),
        EntryPayload::Normal(Proposal(encode_command(note).into())),
    ];
    let entries = (last.index + 1..).zip(payloads).map(|(index, payload)| {
        entry_to_wal(Entry {
            log_id: LogId {
                leader_id: LeaderId {
                    term,
                    node_id: node,
                },
                index,
            },
            payload,
        })
    });
    let (synced, durable) = oneshot::channel::<io::Result<()>>();
    let on_durable = Box::new(move |result| drop(synced.send(result)));
    wal.append(entries.collect(), on_durable)?;
    durable
        .await
        .map_err(|_| io::Error::other("the thread that writes the Raft log has stopped"))??;
    Ok(wal.close().await?)
}
