//! Finds out which parts of folded journals need not be fetched: the padding, and what was overwritten since.
//!
//! Each record is replayed all the same, in its place, for it may create a file or a directory. But data that a later record overwrites
//! may be anything until then. So zeros take its place; where all data of several records in a row was overwritten, padding does, behind
//! records that only name their files.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::future::join_all;

use super::listed::listed;
use crate::{
    client::{
        Client, ClientError, Floor, call::stub, connections::BulkChannel,
        journaled_dir::open::COMPARED_BYTES,
    },
    codec::{
        ops::{self, LongWrite, Op, OpRecord, padding_heads},
        wire::{journal_to_pb, outline_from_pb},
    },
    domain::{JournalKind, JournalName, JournalRef, Offset, OffsetRange, TakenOver, WorkerRef},
    pb,
    pb::journals_client::JournalsClient,
};

/// A request costs about as much as so many bytes, so shorter parts are fetched.
const GAP_BYTES_MIN: u64 = 128 << 10;
/// How long members may be silent before they tell what they know.
const TOLD_WITHIN: Duration = Duration::from_secs(1);

/// The padding of journals that were folded.
pub(super) type Folds = BTreeMap<JournalName, OffsetRange>;

/// What is not fetched of journals, in order.
pub(super) type Gaps = BTreeMap<JournalName, Vec<Gap>>;

/// A part of a journal that is not fetched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Gap {
    pub(super) range: OffsetRange,
    /// What is there instead. The rest has zeros, or whatever an interrupted restore has left.
    pub(super) instead: Vec<(Offset, Bytes)>,
}

/// Asks for the padding of folded journals, with the newest base that makes the files at their tails.
pub(super) async fn folds(
    client: &Client,
    worker: &WorkerRef,
    taken: &TakenOver,
) -> Result<Folds, ClientError> {
    let floor = Floor::LogIndex(taken.log_index);
    let client = client.with_beginning(foldable(taken).map_or(Offset::ZERO, |(_, tail)| tail));
    let journals = listed(client.list_journals(None, Some(worker), floor).await?);
    let folds = taken.journals.iter().filter_map(|(name, (_, _, tail))| {
        let padding = journals.get(name)?.padding?;
        (padding.to <= *tail).then(|| (name.clone(), padding))
    });
    Ok(folds.collect())
}

/// The one journal of a worker that may be folded, and its tail: the first with operations.
pub(super) fn foldable(taken: &TakenOver) -> Option<(&JournalName, Offset)> {
    let mut journals = taken.journals.iter();
    let found = journals.find(|(_, (_, kind, tail))| *kind == JournalKind::Ops && tail.0 > 0);
    found.map(|(name, (_, _, tail))| (name, *tail))
}

/// Asks the members what was overwritten. Where none knows, everything is fetched but the padding.
pub(super) async fn find(
    client: &Client,
    worker: &WorkerRef,
    members: &[String],
    taken: &TakenOver,
    folds: &Folds,
) -> Gaps {
    let floor = Floor::LogIndex(taken.log_index);
    let mut all = Gaps::new();
    for (name, padding) in folds {
        let Some((_, _, tail)) = taken.journals.get(name) else {
            continue;
        };
        // The end of the journal stays as it is, for the worker goes on there.
        let kept_from = Offset(tail.0.saturating_sub(COMPARED_BYTES));
        // Of a worker that goes on, members may know more than is restored.
        let is_there = |write: &LongWrite| {
            let OffsetRange { from, to } = write.record;
            to <= *tail && (to <= padding.from || from >= padding.to)
        };
        let journal = worker.journal(name.clone());
        let asked = members
            .iter()
            .map(|address| long_writes(client, address, (&journal, padding.to), floor));
        let told = join_all(asked).await.into_iter().flatten();
        let found = told.map(|mut writes| {
            writes.retain(is_there);
            overwritten(&writes, kept_from, GAP_BYTES_MIN)
        });
        let bytes = |gaps: &Vec<Gap>| -> u64 { gaps.iter().map(Gap::bytes).sum() };
        let mut gaps = found.max_by_key(bytes).unwrap_or_default();
        gaps.push(Gap {
            range: *padding,
            instead: Vec::new(),
        });
        gaps.sort_unstable_by_key(|gap| (gap.range.from, gap.range.to));
        all.insert(name.clone(), gaps);
    }
    all
}

/// The long writes of a journal, as one member knows them; `None` if it does not tell.
async fn long_writes(
    client: &Client,
    address: &str,
    (journal, own_from): (&JournalRef, Offset),
    floor: Floor,
) -> Option<Vec<LongWrite>> {
    let BulkChannel { channel, place } = client.connections().for_bulk(address).ok()?;
    let request = pb::OutlineRequest {
        journal: Some(journal_to_pb(journal)),
        floor: Some(floor.into()),
    };
    let mut stub = stub!(JournalsClient, channel);
    let told = place
        .traffic
        .unless_silent(TOLD_WITHIN, stub.outline(client.request(request)))
        .await;
    let told = told?.ok()?.into_inner();
    // IMPORTANT: a member that is behind has another base at the same offsets. One of 0.2.0 does not say which it has.
    let trusted_from = match told.own_from {
        Some(named) => (named == own_from.0).then_some(Offset::ZERO)?,
        None => own_from,
    };
    let mut writes = outline_from_pb(told).ok()?;
    writes.retain(|it| it.record.from >= trusted_from);
    Some(writes)
}

/// Which parts of a journal before `kept_from` were overwritten by later ones, as far as they are long enough.
fn overwritten(writes: &[LongWrite], kept_from: Offset, bytes_min: u64) -> Vec<Gap> {
    let mut files: HashMap<&Bytes, Written> = HashMap::new();
    let mut gaps = Vec::new();
    let mut run = Run::default();
    for write in writes.iter().rev() {
        let file = files.entry(&write.path).or_default();
        let again = file.add(write.written());
        if write.record.to > kept_from {
            continue;
        }
        if again == [write.written()] {
            if run.range.from != write.record.to {
                gaps.extend(std::mem::take(&mut run).gap(bytes_min));
                run.range.to = write.record.to;
            }
            run.range.from = write.record.from;
            run.files.insert(&write.path, write.record.from);
            continue;
        }
        let in_journal = |at: u64| Offset(write.data_at.0 + (at - write.offset));
        let parts = again.into_iter().map(|part| Gap {
            range: OffsetRange {
                from: in_journal(part.start),
                to: in_journal(part.end),
            },
            instead: Vec::new(),
        });
        gaps.extend(parts.filter(|part| part.bytes() >= bytes_min));
    }
    gaps.extend(run.gap(bytes_min));
    gaps
}

impl Gap {
    fn bytes(&self) -> u64 {
        self.range.to.since(self.range.from)
    }
}

/// The parts of a file that were written: none touches another one.
#[derive(Debug, Default)]
struct Written(BTreeMap<u64, u64>);

impl Written {
    /// Adds a part; returns what of it was there already.
    fn add(&mut self, part: Range<u64>) -> Vec<Range<u64>> {
        let (mut joined, mut known) = (part.clone(), Vec::new());
        while let Some((&from, &to)) = self.0.range(..=part.end).next_back()
            && to >= part.start
        {
            self.0.remove(&from);
            joined = joined.start.min(from)..joined.end.max(to);
            known.push(from.max(part.start)..to.min(part.end));
        }
        self.0.insert(joined.start, joined.end);
        known.retain(|part| !part.is_empty());
        known
    }
}

/// Records in a row of which all data was overwritten.
#[derive(Debug)]
struct Run<'a> {
    range: OffsetRange,
    /// Their files, and where each comes first.
    files: HashMap<&'a Bytes, Offset>,
}

impl Default for Run<'_> {
    fn default() -> Self {
        let range = OffsetRange {
            from: Offset::ZERO,
            to: Offset::ZERO,
        };
        Self {
            range,
            files: HashMap::new(),
        }
    }
}

impl Run<'_> {
    fn gap(self, bytes_min: u64) -> Option<Gap> {
        let OffsetRange { from, to } = self.range;
        if to.since(from) < bytes_min.max(1) {
            return None;
        }
        let mut files: Vec<_> = self.files.into_iter().collect();
        files.sort_unstable_by_key(|(_, first)| *first);
        let mut names = BytesMut::new();
        for (path, _) in files {
            let op = Op::WriteV {
                offset: 0,
                path: path.clone(),
                data: Bytes::new(),
            };
            ops::encode(&OpRecord { tag: 0, op }, &mut names).ok()?;
        }
        let rest = OffsetRange {
            from: from.advance(names.len())?,
            to,
        };
        let names = std::iter::once((from, names.freeze()));
        Some(Gap {
            range: self.range,
            instead: names.chain(padding_heads(rest)).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{
        client::replay::{PathMap, Replayer},
        codec::ops::{OpReader, Outline, Record},
        env::fs,
    };

    /// Few files and few places, so that records meet: some paths cannot be files beside others.
    fn op() -> impl Strategy<Value = Op> {
        let path = prop::sample::select(&["a", "b", "a/c", "d/e", "d", "../out"][..]);
        let path = path.prop_map(Bytes::from);
        let page = |number: u64| number * 2500;
        prop_oneof![
            1 => (path.clone(), 0..9u64).prop_map(move |(path, length)| Op::SetLength {
                path,
                length: page(length),
            }),
            1 => path.clone().prop_map(|path| Op::Remove { path }),
            8 => (path, 0..6u64, 1..5usize, 1..255u8).prop_map(move |(path, at, pages, byte)| {
                Op::WriteV {
                    offset: page(at),
                    path,
                    data: vec![byte; pages * 2500].into(),
                }
            }),
        ]
    }

    /// Everything below a directory: files with their content, and directories.
    fn add_tree(directory: &Path, found: &mut BTreeMap<PathBuf, Option<Vec<u8>>>) {
        for name in fs::list_dir(directory).unwrap() {
            let path = directory.join(name);
            if path.is_dir() {
                add_tree(&path, found);
                found.insert(path, None);
            } else {
                let content = fs::read(&path).unwrap();
                found.insert(path, Some(content));
            }
        }
    }

    /// What a journal makes.
    fn made(journal: Vec<u8>) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
        let dir = tempfile::tempdir().unwrap();
        let mut replayer = Replayer::into_new_files(PathMap::new(dir.path().to_owned()));
        let mut reader = OpReader::new(0);
        reader.push(journal.into());
        while let Some(record) = reader.next_record().unwrap() {
            if let Record::Op { offset, record } = record {
                // A refused path refuses one record.
                let _ = replayer.apply(offset, &record);
            }
        }
        replayer.finish_unsynced().unwrap();
        let mut found = BTreeMap::new();
        add_tree(dir.path(), &mut found);
        let below = |path: PathBuf| path.strip_prefix(dir.path()).unwrap().to_owned();
        found
            .into_iter()
            .map(|(path, content)| (below(path), content))
            .collect()
    }

    proptest! {
        #[test]
        fn a_journal_without_what_was_overwritten_makes_the_same_files(
            ops in vec(op(), 1..30),
            kept in 0..40_000u64,
            bytes_min in 0..9000u64,
            left_over: u8,
        ) {
            let mut journal = BytesMut::new();
            for op in ops {
                ops::encode(&OpRecord { tag: 1, op }, &mut journal).unwrap();
            }
            let mut outline = Outline::new(Offset::ZERO);
            outline.push(Offset::ZERO, &journal);
            let writes: Vec<_> = outline.writes().cloned().collect();
            let kept_from = Offset((journal.len() as u64).saturating_sub(kept));
            let mut less = journal.to_vec();
            let place = |at: Offset| usize::try_from(at.0).unwrap();
            for gap in overwritten(&writes, kept_from, bytes_min) {
                prop_assert!(gap.bytes() >= bytes_min && gap.range.to <= kept_from);
                less[place(gap.range.from)..place(gap.range.to)].fill(left_over);
                for (at, data) in gap.instead {
                    less[place(at)..][..data.len()].copy_from_slice(&data);
                }
            }
            prop_assert_eq!(made(less), made(journal.to_vec()));
        }
    }

    #[test]
    fn what_is_written_over_and_over_is_fetched_once() {
        let mut journal = BytesMut::new();
        for nth in 0..40 {
            let op = Op::WriteV {
                offset: nth % 4 * 10_000,
                path: "f".into(),
                data: vec![1; 10_000].into(),
            };
            ops::encode(&OpRecord { tag: 1, op }, &mut journal).unwrap();
        }
        let mut outline = Outline::new(Offset::ZERO);
        outline.push(Offset::ZERO, &journal);
        let writes: Vec<_> = outline.writes().cloned().collect();
        let all = Offset(journal.len() as u64);
        let gaps = overwritten(&writes, all, 1);
        let bytes: u64 = gaps.iter().map(Gap::bytes).sum();
        assert_eq!((gaps.len(), bytes), (1, all.0 / 10 * 9));
    }
}
