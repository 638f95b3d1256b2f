//! Reads of a journal: which of its beginnings a call sees, and how a range is sent.

use bytes::BytesMut;
use tokio::sync::mpsc;
use tonic::{Status, metadata::MetadataMap};

use super::convert::view_stat;
use crate::{
    codec::{
        ops::padding,
        wire::metadata::{self, Background},
    },
    domain::{JournalRef, Offset, OffsetRange, Rejected},
    env::task,
    node::{context::ActiveNode, status::NodeError},
    pb::{self, read_floor::Floor, read_response},
    rules::{Journal, State, history::View},
    storage::{StorageError, state::Chunk},
};

/// Bytes per message of a read.
const READ_BYTES: usize = 512 * 1024;
/// Small chunks are joined up to this many bytes: a message costs more than copying that much.
const JOINED_BYTES_MAX: usize = 64 * 1024;

/// The beginning of a journal that a call asks for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wanted {
    pub(super) named: Option<Offset>,
    floor_index: Option<u64>,
    background: Option<Background>,
}

impl Wanted {
    pub(super) fn of(call: &MetadataMap, floor: Option<pb::ReadFloor>) -> Result<Self, NodeError> {
        Ok(Self {
            named: metadata::get(call, metadata::BEGINNING)?,
            background: Background::of(call),
            floor_index: match floor.and_then(|floor| floor.floor) {
                Some(Floor::LogIndex(index)) => Some(index),
                _ => None,
            },
        })
    }

    /// A standby names the end of its copy, and the log index of which it has heard.
    pub(super) fn is_of_standby(self) -> bool {
        self.named.is_some() && self.floor_index.is_some()
    }

    /// Whether a read yields to commits. A short one never does, so that standbys do not lag.
    pub(super) fn yields(
        self,
        state: &State,
        journal: &Journal,
        range: OffsetRange,
        now_unix_ms: u64,
    ) -> bool {
        let is_running = || {
            state
                .lease(journal.owner)
                .is_some_and(|it| it.is_renewed(now_unix_ms))
        };
        range.to.since(range.from) >= READ_BYTES as u64
            && self
                .background
                .is_some_and(|it| it == Background::Copy || is_running())
    }

    /// The log index of the worker's last takeover, if the call is part of the restore that follows it. A restore of an earlier release
    /// names no beginning, and takes for granted that nobody folds after its takeover.
    fn takeover(self, state: &State, journal: &Journal) -> Option<u64> {
        let taken_at = state.worker_by_id(journal.owner)?.succession.log_index;
        (self.named.is_none() && self.floor_index == Some(taken_at)).then_some(taken_at)
    }

    pub(super) fn view(self, state: &State, journal: &Journal) -> View {
        let at_takeover = self.takeover(state, journal).and_then(|taken_at| {
            let mut earlier = state.history(journal.id)?.earlier.iter();
            Some(earlier.find(|it| it.replaced_at > taken_at)?.own_from())
        });
        state.view(journal, self.named.or(at_takeover).unwrap_or(journal.tail))
    }

    /// The view and the range of a read.
    pub(super) fn range(
        self,
        state: &State,
        name: &JournalRef,
        (from, to): (u64, Option<u64>),
    ) -> Result<(View, OffsetRange), NodeError> {
        let journal = state.journal(name)?;
        check_not_freed(name, journal, Offset(from))?;
        let view = self.view(state, journal);
        let tail = view.journal.tail.0;
        let to = to.unwrap_or(tail);
        // The base has stayed as a whole state, but the records after it are gone.
        if from.max(to) > tail
            && state
                .history(journal.id)
                .is_some_and(|it| view.journal.tail < it.kept_from(journal))
        {
            return Err(cut(name));
        }
        if from > to || to > tail {
            return Err(NodeError::OutOfRange {
                journal: name.to_string(),
                from,
                to,
                tail,
            });
        }
        let (from, to) = (Offset(from), Offset(to));
        // IMPORTANT: that restore would not notice that it gets the bytes of two beginnings.
        let dropped_at = state.history(journal.id).map_or(0, |it| it.dropped_at);
        if self
            .takeover(state, journal)
            .is_some_and(|at| at < dropped_at)
            && from < view.journal.own_from()
        {
            return Err(cut(name));
        }
        Ok((view, OffsetRange { from, to }))
    }
}

fn check_not_freed(name: &JournalRef, journal: &Journal, from: Offset) -> Result<(), Rejected> {
    match from < journal.first {
        true => Err(Rejected::Released {
            journal: name.clone(),
            first: journal.confirmed_cuts.cursor(journal.first),
        }),
        false => Ok(()),
    }
}

fn cut(journal: &JournalRef) -> NodeError {
    NodeError::CutMeanwhile {
        journal: journal.to_string(),
    }
}

/// Sends the range in parts. A slow reader delays only itself. Unless the range `is_cached`, the
/// store must have it already.
pub(super) async fn send_range(
    active: &ActiveNode,
    (journal, stat): (&JournalRef, &pb::JournalStat),
    (seen, installs): (&Journal, u64),
    (range, mut is_cached, yields): (OffsetRange, bool, bool),
    output: &mpsc::Sender<Result<pb::ReadResponse, Status>>,
) -> Result<(), NodeError> {
    let view = active.router.group().view();
    let layout = view.read().layout(seen);
    let mut from = range.from;
    while from < range.to {
        // Wait for room first, so that no bytes are kept in memory for a reader that is slow.
        let Ok(_) = output.reserve().await else {
            return Ok(());
        };
        let rest = OffsetRange { from, to: range.to };
        let cached = if is_cached {
            view.recent().read(seen.id, rest, READ_BYTES)
        } else {
            Vec::new()
        };
        if cached.is_empty() && std::mem::take(&mut is_cached) {
            view.stored().await?;
        }
        let chunks = match layout.find(rest) {
            _ if is_cached => Ok(vec![Chunk {
                at: from,
                data: cached.concat().into(),
            }]),
            Some(part) => {
                let store = view.store().clone();
                let read = move || store.read(part.holder, part.offsets(), READ_BYTES);
                match yields {
                    true => active.router.group().wal().read_in_background(read).await,
                    false => task::blocking(read).await,
                }
            }
            None => Ok(vec![pad(seen.padding(), rest)]),
        };
        // These bytes belong to the journal as it was announced only if it was not cut since, its beginning is still there or not
        // needed any more, and no snapshot has replaced the state.
        let is_the_same = {
            let state = view.read();
            let now = state.journal_by_id(seen.id);
            now.map_or(Ok(()), |now| check_not_freed(journal, now, from))?;
            now.map(|now| state.view(now, seen.own_from()))
                .is_some_and(|now| {
                    (now.journal.fold == seen.fold || from >= seen.own_from())
                        && stat.goes_on(&view_stat(&state, &now), from.0)
                        && now.journal.tail >= range.to
                })
        };
        if !is_the_same || view.installs() != installs || !installs.is_multiple_of(2) {
            return Err(cut(journal));
        }
        let chunks = chunks.map_err(|source| failed(active, journal, source))?;
        for chunk in join_small(chunks) {
            let crc32c = crc32c::crc32c(&chunk.data);
            let at = from;
            from = at.advance(chunk.data.len()).unwrap_or(range.to);
            let data = pb::ReadData {
                at: at.0,
                data: chunk.data,
                crc32c,
            };
            let message = pb::ReadResponse {
                response: Some(read_response::Response::Data(data)),
            };
            if output.send(Ok(message)).await.is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Starts the repair if a read has failed because of corruption.
fn failed(active: &ActiveNode, journal: &JournalRef, source: StorageError) -> NodeError {
    let StorageError::JournalDamaged { journal: id, .. } = source else {
        return source.into();
    };
    active.router.group().view().store().found_damaged(id);
    NodeError::DamagedJournal {
        journal: journal.to_string(),
        source,
    }
}

/// The first part of a range in the padding of a folded journal.
fn pad(gap: OffsetRange, mut part: OffsetRange) -> Chunk {
    part.to = part
        .to
        .min(gap.to)
        .min(part.from.advance(READ_BYTES).unwrap_or(part.to));
    Chunk {
        at: part.from,
        data: padding(gap, part),
    }
}

/// Joins small chunks; each chunk begins where the one before it ends.
fn join_small(chunks: Vec<Chunk>) -> impl Iterator<Item = Chunk> {
    let mut rest = chunks.into_iter().peekable();
    std::iter::from_fn(move || {
        let first = rest.next()?;
        let fits = |bytes: usize, next: &Chunk| bytes + next.data.len() <= JOINED_BYTES_MAX;
        if !rest.peek().is_some_and(|next| fits(first.data.len(), next)) {
            return Some(first);
        }
        let mut data = BytesMut::with_capacity(JOINED_BYTES_MAX);
        data.extend_from_slice(&first.data);
        while let Some(next) = rest.next_if(|next| fits(data.len(), next)) {
            data.extend_from_slice(&next.data);
        }
        let data = data.freeze();
        Some(Chunk { at: first.at, data })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_chunks_are_sent_together_and_large_ones_as_they_are() {
        let lengths = [10, 20, 65_000, 600, 70_000, 5, 65_531, 1];
        let (mut chunks, mut at) = (Vec::new(), Offset(7));
        for (nth, bytes) in lengths.into_iter().enumerate() {
            let data = vec![u8::try_from(nth).unwrap(); bytes].into();
            chunks.push(Chunk { at, data });
            at = at.advance(bytes).unwrap();
        }
        let whole: Vec<_> = chunks
            .iter()
            .flat_map(|chunk| chunk.data.to_vec())
            .collect();
        let joined: Vec<_> = join_small(chunks).collect();
        let found: Vec<_> = joined.iter().map(|chunk| chunk.data.len()).collect();
        assert_eq!(found, [65_030, 600, 70_000, 65_536, 1]);
        let mut next = Offset(7);
        for chunk in &joined {
            assert_eq!(chunk.at, next);
            next = next.advance(chunk.data.len()).unwrap();
        }
        let bytes: Vec<_> = joined
            .iter()
            .flat_map(|chunk| chunk.data.to_vec())
            .collect();
        assert!(bytes == whole);
    }
}
