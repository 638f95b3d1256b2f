//! Refills journals of which this node's copy is damaged, with the bytes of another member.
//!
//! Until that is done nothing of the damaged part is served here: a reader gets it from another member, too.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tonic::{Status, transport::Channel};

use crate::{
    codec::wire::{journal_from_pb, metadata},
    domain::{
        Command, JournalId, NodeId, Offset, OffsetRange, State, TendPieces, history::StoredRange,
    },
    env::{net, task, time},
    node::{
        context::{ActiveNode, NodeContext},
        services::journal_stat,
    },
    pb::{
        self, journals_client::JournalsClient, read_floor::Floor, read_response::Response,
        tend_pieces::Step,
    },
    storage::{StorageError, state::StateStore},
};

const ROUND_EVERY: Duration = Duration::from_secs(1);
/// How long a journal is left alone that could not be refilled.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// How long a member may take to begin a part, and for each message of it, which may have a MiB.
const BEGINS_WITHIN: Duration = Duration::from_secs(10);
const MESSAGE_WITHIN: Duration = Duration::from_mins(1);
/// Most bytes that are read or fetched at a time.
const PART_BYTES: usize = 4 << 20;

/// Refills damaged journals as long as `active` runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let mut failed = BTreeMap::new();
        while context.stays_active(&active, ROUND_EVERY).await {
            failed.retain(|_, at: &mut time::Instant| at.elapsed() < RETRY_AFTER);
            let store = active.router.group().view().store().clone();
            for journal in store.damaged() {
                if failed.contains_key(&journal) {
                    continue;
                }
                if let Err(why) = repair(&active, &store, journal).await {
                    tracing::warn!(%journal, %why, "cannot refill a damaged journal for now; other members serve it");
                    failed.insert(journal, time::Instant::now());
                }
            }
        }
    });
}

/// Reads a whole journal, and refills what is damaged of it.
async fn repair(
    active: &ActiveNode,
    store: &Arc<dyn StateStore>,
    journal: JournalId,
) -> Result<(), String> {
    let view = active.router.group().view();
    let (mut from, mut refilled) = (Offset::ZERO, 0);
    let next_needed = |at| {
        let state = view.read();
        state
            .needs(state.named_journal(journal)?)
            .bytes
            .next(journal, at)
    };
    while let Some(range) = next_needed(from) {
        from = range.from;
        view.stored().await.map_err(|error| error.to_string())?;
        let reader = store.clone();
        let read = task::blocking(move || reader.read(journal, range.offsets(), PART_BYTES)).await;
        let at = match read {
            Ok(chunks) => {
                let read = chunks.iter().map(|chunk| chunk.data.len()).sum();
                from = from.advance(read).unwrap_or(range.to);
                continue;
            }
            // It may have been cut since.
            Err(StorageError::JournalDamaged { at, .. }) if at < range.to => at,
            Err(error) => return Err(error.to_string()),
        };
        // A chunk may begin with bytes that nothing needs, and that no other member gives.
        let Some(needed) = next_needed(at).filter(|it| it.from <= from.max(at)) else {
            continue;
        };
        let cure = cure(&view.read(), needed);
        let (stat, offsets) = match cure {
            Some(Cure::Fetch(stat, offsets)) => (stat, offsets),
            Some(Cure::DropIndex(of)) => {
                drop_index(active, of, needed.from).await?;
                continue;
            }
            None => {
                from = range.to;
                continue;
            }
        };
        let name = journal_from_pb(stat.journal.clone()).map_err(|error| error.to_string())?;
        let mut data = vec![
            0;
            usize::try_from(needed.from.since(at))
                .map_or(PART_BYTES, |it| it.min(PART_BYTES))
        ];
        if data.len() < PART_BYTES {
            data.extend(fetch(active, offsets, &stat).await?);
        }
        refilled += data.len();
        let writer = store.clone();
        let written = task::blocking(move || writer.repair(journal, at, &data));
        written.await.map_err(|error| error.to_string())?;
        tracing::info!(journal = %name, %at, "refilled a damaged part of a journal from another member");
    }
    store.repaired(journal);
    tracing::info!(%journal, refilled, "a journal that was damaged is whole again");
    Ok(())
}

/// What helps against damaged bytes.
enum Cure {
    /// Another member has them at these offsets of a journal.
    Fetch(Box<pb::JournalStat>, OffsetRange),
    /// They are an index of this journal, which the leader makes again from the records.
    DropIndex(JournalId),
}

/// The cure for the first bytes of a range. `None` for a base that is not readable yet: the first read finds the damage again.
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
        false => Err("this member is behind".to_owned()),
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
        return Err("the other members may have another history".to_owned());
    }
    let me = active.router.me();
    let others: Vec<NodeId> = {
        let state = group.view().read();
        let nodes = state.members().map(|member| member.node);
        nodes.filter(|node| *node != me).collect()
    };
    let to = tail.min(from.advance(PART_BYTES).unwrap_or(tail));
    let mut why = "there is no other member".to_owned();
    for node in others {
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
            Ok(_) => why = format!("{node} has not all of it"),
            Err(status) => why = format!("{node}: {}", net::reason(&status)),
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
                return Err(Status::aborted("the journal was cut meanwhile"));
            }
            Some(Response::Data(part)) if crc32c::crc32c(&part.data) != part.crc32c => {
                return Err(Status::data_loss("a part was damaged on the way"));
            }
            Some(Response::Data(part)) => data.extend_from_slice(&part.data),
            _ => {}
        }
    }
    Ok(data)
}
