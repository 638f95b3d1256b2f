//! Refills journals of which this node's copy is damaged, with the bytes of another member.
//!
//! Until that is done nothing of the damaged part is served here: a reader gets it from another member, too.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tonic::{Status, transport::Channel};

use crate::{
    codec::wire::{journal_from_pb, journal_to_pb, metadata},
    domain::{Journal, JournalId, JournalRef, NodeId, Offset, State},
    env::{net, task, time},
    node::{
        context::{ActiveNode, NodeContext},
        services::journal_stat,
    },
    pb::{self, journals_client::JournalsClient, read_floor::Floor, read_response::Response},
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
    loop {
        let found = {
            let state = view.read();
            state.journal_by_id(journal).and_then(|record| {
                let range = state.next_stored(record, from);
                Some((range, stat_for(&state, record, range.from)?))
            })
        };
        let Some((range, stat)) = found.filter(|(range, _)| range.from < range.to) else {
            break;
        };
        let name = journal_from_pb(stat.journal.clone()).map_err(|error| error.to_string())?;
        let tail = range.to;
        from = range.from;
        view.stored().await.map_err(|error| error.to_string())?;
        let reader = store.clone();
        let read = task::blocking(move || reader.read(journal, range, PART_BYTES)).await;
        let at = match read {
            Ok(chunks) => {
                let read = chunks.iter().map(|chunk| chunk.data.len()).sum();
                from = from.advance(read).unwrap_or(tail);
                continue;
            }
            // It may have been cut since.
            Err(StorageError::JournalDamaged { at, .. }) if at < tail => at,
            Err(error) => return Err(error.to_string()),
        };
        let data = fetch(active, &name, (at, tail), &stat).await?;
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

/// The journal as another member must read it to give these bytes of `record`, which may be one of its bases. `None` for a base that is
/// not readable yet: the first read finds the damage again.
fn stat_for(state: &State, record: &Journal, at: Offset) -> Option<pb::JournalStat> {
    let Some(whole) = record.base_of else {
        return Some(journal_stat(state, &state.view(record, at).journal));
    };
    let whole = state.journal_by_id(whole)?;
    let earlier = state.history(whole.id).into_iter();
    let folds = earlier.flat_map(|it| it.old_bases());
    let fold = folds.chain(whole.fold).find(|it| it.base == record.id)?;
    let view = state.view(whole, fold.own_from).journal;
    (view.fold == Some(fold)).then(|| journal_stat(state, &view))
}

/// Reads a part of a journal at the first other member that gives it.
async fn fetch(
    active: &ActiveNode,
    name: &JournalRef,
    (from, tail): (Offset, Offset),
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
            journal: Some(journal_to_pb(name)),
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
                if header
                    .stat
                    .as_ref()
                    .is_none_or(|now| !stat.goes_on(now, from)) =>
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
