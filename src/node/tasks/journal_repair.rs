//! Refills journals of which this node's copy is damaged, with the bytes of another member.
//!
//! Until that is done nothing of the damaged part is served here: a reader gets it from another member, too.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use tonic::{Status, transport::Channel};

use super::{
    journal_check::{self, Checked, Needed, PART_BYTES},
    log_check, reclaim,
};
use crate::{
    codec::wire::{journal_from_pb, metadata},
    domain::{JournalId, NodeId, Offset, OffsetRange},
    env::{net, task, time},
    node::{
        context::{ActiveNode, NodeContext},
        services::journal_stat,
    },
    pb::{
        self, journals_client::JournalsClient, read_floor::Floor, read_response::Response,
        tend_pieces::Step,
    },
    rules::{Command, State, TendPieces, history::StoredRange},
    storage::{StorageError, disk_failed},
};

const ROUND_EVERY: Duration = Duration::from_secs(1);
/// How long a journal is left alone that could not be refilled.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// How long a member may take to begin a part, and for each message of it, which may have a MiB.
const BEGINS_WITHIN: Duration = Duration::from_secs(10);
const MESSAGE_WITHIN: Duration = Duration::from_mins(1);
/// How much is fetched at a time. Less is tried if the other members have corruption nearby.
const FETCHED_BYTES: [usize; 3] = [PART_BYTES, 64 << 10, 1 << 10];
/// An attempt ends after so many parts that could not be refilled.
const FAILURES_MAX: usize = 16;
/// So much is read on both sides of a corrupt chunk. That is more than a file holds. The rest of a
/// large journal is left to the scrub.
const NEARBY_BYTES: u64 = 128 << 20;

/// Refills damaged journals as long as `active` runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let mut retry_at = BTreeMap::new();
        let mut known_reads = 0;
        while context.stays_active(&active, ROUND_EVERY).await {
            let store = active.router.group().view().store().clone();
            let damaged = store.damaged();
            retry_at.retain(|journal, _| damaged.contains(journal));
            let reads = store.corruption().reads;
            let mut renews =
                std::mem::replace(&mut known_reads, reads) != reads && retry_at.is_empty();

            for journal in damaged {
                let began = time::Instant::now();
                if retry_at.get(&journal).is_some_and(|at| began < *at) {
                    continue;
                }
                match repair(&active, journal).await {
                    Ok(()) => renews = true,
                    Err(why) => {
                        tracing::warn!(%journal, %why, "cannot repair a corrupt journal for now; other members serve it");
                        // An attempt may read the whole journal.
                        retry_at.insert(journal, time::deadline(RETRY_AFTER + 4 * began.elapsed()));
                    }
                }
            }

            // The log and the snapshot may share the corrupt file.
            if renews {
                known_reads = store.corruption().reads;
                reclaim::renew_log_and_snapshot(&active).await;
                if let Err(error) = log_check::run(&context, &active, |_, took| took).await {
                    tracing::info!(%error, "the log is not checked before the next scrub");
                }
            }
        }
    });
}

/// Reads a journal around the offsets at which it has failed, and refills what is damaged.
async fn repair(active: &ActiveNode, journal: JournalId) -> Result<(), String> {
    let view = active.router.group().view();
    let failed = || view.store().damaged_range(journal);
    let (mut checked, mut refilled) = (None::<OffsetRange>, 0);
    // Readers may meet corruption elsewhere meanwhile.
    while checked.is_none_or(|it| failed().from < it.from || failed().to > it.to) {
        let from = Offset(failed().from.0.saturating_sub(NEARBY_BYTES));
        let (to, parts) = refill_from(active, journal, from).await?;
        (checked, refilled) = (Some(OffsetRange { from, to }), refilled + parts);

        let discarded = journal_check::discard_unneeded(view, journal).await;
        discarded.map_err(|error| write_failed(active, &error))?;
        // A crash must not bring back corruption that was reported as repaired.
        let store = view.store().clone();
        let flushed = task::blocking(move || store.flush()).await;
        flushed.map_err(|error| write_failed(active, &error))?;
    }

    view.store().repaired(journal);
    tracing::info!(%journal, refilled_parts = refilled, "a corrupt journal has been repaired, and is whole again");
    Ok(())
}

/// Reads on until well after the last failure. Returns how far, and how many parts were refilled.
async fn refill_from(
    active: &ActiveNode,
    journal: JournalId,
    mut from: Offset,
) -> Result<(Offset, usize), String> {
    let view = active.router.group().view();
    let end = || {
        Offset(
            view.store()
                .damaged_range(journal)
                .to
                .0
                .saturating_add(NEARBY_BYTES),
        )
    };
    let (mut refilled, mut last) = (0, None);
    let (mut failures, mut known) = (Vec::new(), Needed::default());
    while failures.len() < FAILURES_MAX && from < end() {
        let checked = journal_check::next_part(view, journal, from, &mut known).await;
        match checked.map_err(|error| error.to_string())? {
            Checked::End => from = Offset(u64::MAX),
            Checked::Intact(range) => from = range.to,
            Checked::Corrupt { at, needed } => {
                let done = match last.replace((at, needed.from)) == last {
                    true => Err(format!(
                        "offset {at} is still unreadable after it was repaired"
                    )),
                    false => refill(active, at, needed).await,
                };
                match done {
                    Ok(()) => refilled += 1,
                    Err(why) => {
                        failures.push(why);
                        from = from
                            .max(needed.from)
                            .advance(PART_BYTES)
                            .unwrap_or(needed.to);
                    }
                }
            }
        }
    }
    failures
        .into_iter()
        .next()
        .map_or(Ok((from, refilled)), Err)
}

/// Repairs the chunk or the hole that begins `at` an offset.
async fn refill(active: &ActiveNode, at: Offset, needed: StoredRange) -> Result<(), String> {
    let (view, journal) = (active.router.group().view(), needed.holder);
    let cuts = || view.read().named_journal(journal).map(|it| it.end_cuts());
    let cuts_before = cuts();
    let cure = cure(&view.read(), needed);
    let (stat, offsets) = match cure
        .ok_or("the corrupt bytes were written by a compaction that has not finished yet")?
    {
        Cure::Fetch(stat, offsets) => (stat, offsets),
        Cure::DropIndex(of) => return drop_index(active, of, needed.from).await,
    };
    let name = journal_from_pb(stat.journal.clone()).map_err(|error| error.to_string())?;

    // A chunk may begin with bytes that nothing needs, and that no other member gives.
    let unneeded = usize::try_from(needed.from.since(at)).unwrap_or(usize::MAX);
    let mut data = vec![0; unneeded.min(PART_BYTES)];
    if data.len() < PART_BYTES {
        data.extend(fetch(active, offsets, &stat).await?);
    }
    if cuts() != cuts_before {
        return Err("the journal was truncated during the repair".to_owned());
    }

    let store = view.store().clone();
    let written = task::blocking(move || store.repair(journal, at, &data)).await;
    written.map_err(|error| write_failed(active, &error))?;
    tracing::info!(journal = %name, %at, "refilled a corrupt part of a journal from another member");
    Ok(())
}

/// Stops the node if its disk has failed a write. Returns the reason.
fn write_failed(active: &ActiveNode, error: &StorageError) -> String {
    if disk_failed(error) {
        active.router.group().wal().gate().close(&error.to_string());
    }
    error.to_string()
}

/// What helps against damaged bytes.
enum Cure {
    /// Another member has them at these offsets of a journal.
    Fetch(Box<pb::JournalStat>, OffsetRange),
    /// They are an index of this journal, which the leader makes again from the records.
    DropIndex(JournalId),
}

/// The cure for the first bytes of a range. `None` for a base that is not readable yet.
fn cure(state: &State, damaged: StoredRange) -> Option<Cure> {
    let journal = state.named_journal(damaged.holder)?;
    let history = state.history(journal.id);
    if history.is_some_and(|it| it.shared.indexes == Some(damaged.holder)) {
        return Some(Cure::DropIndex(journal.id));
    }
    let view = state.view(journal, damaged.from).journal;
    if damaged.holder == journal.id && (view.own_from()..view.tail).contains(&damaged.from) {
        let offsets = OffsetRange {
            from: damaged.from,
            to: damaged.to.min(view.tail),
        };
        return Some(Cure::Fetch(Box::new(journal_stat(state, &view)), offsets));
    }
    let mut bases = journal
        .fold
        .into_iter()
        .chain(history.into_iter().flat_map(|it| it.old_bases()));
    bases.find_map(|fold| {
        let view = state.view(journal, fold.own_from).journal;
        let offsets = state.layout(&view).base.offsets_of(damaged)?;
        Some(Cure::Fetch(Box::new(journal_stat(state, &view)), offsets))
    })
}

async fn drop_index(active: &ActiveNode, journal: JournalId, at: Offset) -> Result<(), String> {
    let command = Command::TendPieces(TendPieces {
        journal,
        step: Step::DropIndex(at.0),
    });
    let proposed = Box::pin(
        active
            .router
            .propose(command, time::deadline(BEGINS_WITHIN)),
    )
    .await;
    let proposed = proposed.map_err(|error| error.to_string())?;
    proposed.answer.map_err(|error| error.to_string())?;
    match active
        .router
        .group()
        .wait_applied(proposed.log_index, BEGINS_WITHIN)
        .await
    {
        true => Ok(()),
        false => Err("this node did not apply the repair's log entry in time".to_owned()),
    }
}

/// Reads a part of a journal at the first other member that gives it.
async fn fetch(
    active: &ActiveNode,
    OffsetRange { from, to: tail }: OffsetRange,
    stat: &pb::JournalStat,
) -> Result<Vec<u8>, String> {
    let group = active.router.group();
    if !group.is_matched() {
        return Err(
            "this node has not yet confirmed that its Raft log matches the leader's".to_owned(),
        );
    }
    let me = active.router.me();
    let others: Vec<NodeId> = {
        let state = group.view().read();
        let nodes = state.members().map(|member| member.node);
        nodes.filter(|node| *node != me).collect()
    };
    let mut why = "there is no other member".to_owned();
    let mut attempts: VecDeque<_> = others.into_iter().map(|node| (node, 0)).collect();
    while let Some((node, nth)) = attempts.pop_front() {
        let to = tail.min(from.advance(FETCHED_BYTES[nth]).unwrap_or(tail));
        let request = pb::ReadRequest {
            journal: stat.journal.clone(),
            from: from.0,
            to: Some(to.0),
            floor: Some(pb::ReadFloor {
                floor: Some(Floor::LogIndex(group.view().applied_index())),
            }),
        };
        let Some(client) = active.router.links().journals(group, node) else {
            continue;
        };
        match read(client, request, stat).await {
            Ok(data) if data.len() as u64 == to.since(from) => return Ok(data),
            Ok(_) => why = format!("{node} sent only a part of the requested bytes"),
            Err(status) => {
                if status.code() == tonic::Code::DataLoss && nth + 1 < FETCHED_BYTES.len() {
                    attempts.push_back((node, nth + 1));
                }
                why = format!("{node}: {}", net::reason(&status));
            }
        }
    }
    Err(why)
}

async fn read(
    mut client: JournalsClient<Channel>,
    request: pb::ReadRequest,
    stat: &pb::JournalStat,
) -> Result<Vec<u8>, Status> {
    let from = request.from;
    let mut request = tonic::Request::new(request);
    let own_from = stat.own_from();
    metadata::put(request.metadata_mut(), metadata::BEGINNING, Some(own_from));
    let silent = |_| Status::deadline_exceeded("it does not answer");
    let mut answers = time::timeout(BEGINS_WITHIN, client.read(request))
        .await
        .map_err(silent)??
        .into_inner();
    let mut data = Vec::new();
    while let Some(answer) = time::timeout(MESSAGE_WITHIN, answers.message())
        .await
        .map_err(silent)??
    {
        match answer.response {
            // IMPORTANT: after another cut the same offsets may hold other bytes.
            Some(Response::Header(header))
                if header.stat.as_ref().is_none_or(|now| {
                    !stat.goes_on(now, from) || from < own_from.0 && now.folded != stat.folded
                }) =>
            {
                return Err(Status::aborted(
                    "the journal was truncated during the repair",
                ));
            }
            Some(Response::Data(part)) if crc32c::crc32c(&part.data) != part.crc32c => {
                return Err(Status::data_loss(
                    "the fetched bytes were corrupted in transit",
                ));
            }
            Some(Response::Data(part)) => data.extend_from_slice(&part.data),
            _ => {}
        }
    }
    Ok(data)
}
