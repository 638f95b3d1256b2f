//! Replays fetched ops journals into files.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use bytes::Bytes;
use tokio::sync::watch;

use crate::{
    client::{
        ClientError, identity,
        journaled_dir::open::COMPARED_BYTES,
        local_journal::{
            Beginning, RecordsError, SEGMENT_BYTES, Segments, read_records_in, replay_error,
        },
        replay::{Applied, PathMap, ReplayError, Replayer},
        restore::{
            options::tell,
            report::{REFUSED_MAX, RefusalReason, RefusedPath, Replayed, TornTail},
            staging::{Staging, around},
            volume::stream::Arriving,
        },
        volume::format::is_volume,
    },
    codec::ops::{OpRecord, OpenGroup, Record, Tail},
    domain::{JournalId, JournalKind, JournalName, Offset, OffsetRange},
    env::fs,
};

/// Most file names that are counted exactly.
const FILES_MAX: usize = 1 << 20;
/// Most paths that are known to be good.
const KNOWN_MAX: usize = 1 << 10;

type Journals = BTreeMap<JournalName, (JournalId, JournalKind, Offset)>;

/// What a replay has found.
pub(in crate::client::restore) struct Outcome {
    pub(in crate::client::restore) replayed: Replayed,
    /// Where the local copy of the folded journal begins.
    pub(in crate::client::restore) begin: Option<(JournalName, Beginning)>,
    /// The groups in which journals end.
    pub(in crate::client::restore) open_groups: Vec<(JournalName, OffsetRange)>,
}

/// Replays every ops journal, in the order of their names; raw journals need no replay. Sends the number of bytes replayed to
/// `done`. Syncs nothing. Skips the padding of the journal that was `folded`.
pub(in crate::client::restore) fn replay(
    map: PathMap,
    journals: &Journals,
    folded: Option<(JournalName, OffsetRange)>,
    (staging, arriving): (&Staging, Option<Arriving>),
    done: &watch::Sender<u64>,
) -> Result<Outcome, ClientError> {
    let mut replayed = Replayed::default();
    let mut files = BTreeSet::new();
    let mut replayer = Replayer::into_new_files(map.clone());
    let (mut begin, mut open_groups) = (None, Vec::new());
    let mut behind = 0;
    for (name, (_, kind, tail)) in journals {
        let before = behind;
        behind += tail.0;
        if *kind != JournalKind::Ops {
            continue;
        }
        let mut one = OneJournal {
            name,
            map: &map,
            reserved: journals,
            replayer: &mut replayer,
            replayed: &mut replayed,
            files: &mut files,
            known: HashSet::new(),
            begin: Beginning::default(),
            begins_by: Offset(tail.0.saturating_sub(COMPARED_BYTES)),
            group: OpenGroup::default(),
            counts: (0, 0),
            done,
            before,
        };
        let padding = folded.as_ref().filter(|(folded, _)| folded == name);
        let padding = padding.map(|(_, padding)| *padding);
        let ending = one.replay(staging, arriving.as_ref(), padding, *tail)?;
        let (counts, mut its_begin) = (one.counts, one.begin);
        if let Some(from) = one.group.0 {
            open_groups.push((name.clone(), OffsetRange { from, to: *tail }));
        }
        if padding.is_some() || is_volume(name) {
            // IMPORTANT: the padding may be longer than any disk.
            its_begin.at = its_begin
                .at
                .max(padding.map_or(Offset::ZERO, |padding| padding.to));
            begin = Some((name.clone(), its_begin));
        }
        replayed.records.insert(name.clone(), counts);
        if let Tail::Torn { offset, have, .. } = ending {
            replayed.torn.push(TornTail {
                journal: name.clone(),
                at: Offset(offset),
                bytes: have,
                cut: false,
            });
        }
    }
    replayed.files = files.len() as u64;
    let finished = replayer.finish_unsynced();
    finished.map_err(|error| replay_error(&staging.files(), error))?;
    Ok(Outcome {
        replayed,
        begin,
        open_groups,
    })
}

/// The replay of one journal.
struct OneJournal<'a> {
    name: &'a JournalName,
    map: &'a PathMap,
    reserved: &'a Journals,
    replayer: &'a mut Replayer,
    replayed: &'a mut Replayed,
    files: &'a mut BTreeSet<Vec<u8>>,
    /// Paths of files that are checked and counted, for most records change one of a few.
    known: HashSet<Bytes>,
    /// The last record that begins before the bytes that are compared when the directory is opened, and all files.
    begin: Beginning,
    begins_by: Offset,
    group: OpenGroup,
    /// Records replayed, and records of an unknown kind.
    counts: (u64, u64),
    done: &'a watch::Sender<u64>,
    /// Bytes of the journals replayed before this one.
    before: u64,
}

impl OneJournal<'_> {
    fn replay(
        &mut self,
        staging: &Staging,
        arriving: Option<&Arriving>,
        padding: Option<OffsetRange>,
        tail: Offset,
    ) -> Result<Tail, ClientError> {
        let path = &staging.journal(self.name);
        let file = Segments::open(&staging.journals(), self.name);
        let file = file.map_err(|e| ClientError::local("open", path, e))?;
        let journal = self.name.clone();
        let failed = |error| match error {
            RecordsError::Read(e) => ClientError::local("read", path, e),
            RecordsError::Malformed(source) => ClientError::MalformedJournal {
                journal: journal.clone(),
                source,
            },
        };
        let (from, to) = (Offset::ZERO, Offset::ZERO);
        let mut ending = Tail::Clean;

        // A volume keeps only the end of its journal, so its files take the space of the rest.
        let frees = is_volume(self.name) && arriving.is_none();
        let step = if fs::punches_without_writing(&staging.journals()) {
            SEGMENT_BYTES / 8
        } else {
            SEGMENT_BYTES
        };
        let mut freed_to = 0;
        for part in around(padding.unwrap_or(OffsetRange { from, to }), tail) {
            let each = |record| {
                self.record(record)?;
                let to = self.begin.at.0 - self.begin.at.0 % step;
                if frees && std::mem::replace(&mut freed_to, to) < to {
                    file.release(Offset(to)).map_err(|e| {
                        ClientError::local("free the disk space of old records in", path, e)
                    })?;
                }
                Ok(())
            };
            (ending, _) = match arriving {
                Some(arriving) => read_records_in(arriving, part, each, failed)?,
                None => read_records_in(&file, part, each, failed)?,
            };
        }
        Ok(ending)
    }

    fn record(&mut self, record: Record) -> Result<(), ClientError> {
        self.group.note(&record);
        if matches!(&record, Record::Unknown(raw) if raw.is_padding()) {
            return Ok(());
        }
        self.counts.0 += 1;
        match record {
            Record::Unknown(_) => {
                self.counts.1 += 1;
                Ok(())
            }
            Record::Op { offset, record } => {
                tell(self.done, self.before + offset);
                if offset <= self.begins_by.0 {
                    self.begin.at = Offset(offset);
                }
                self.apply(offset, &record)
            }
        }
    }

    fn apply(&mut self, offset: u64, record: &OpRecord) -> Result<(), ClientError> {
        let path = record.op.path();
        let is_known = self.known.contains(path);
        let reserved = self
            .reserved
            .iter()
            .filter(|(_, it)| super::claims_its_name(it));
        if !is_known && identity::is_reserved(self.map, path, reserved.map(|(name, _)| name)) {
            self.refuse(path, offset, RefusalReason::Reserved);
            return Ok(());
        }
        match self.replayer.apply(offset, record) {
            Ok(Applied::SetLength | Applied::Written) if is_known => {
                self.begin.made.note(&record.op);
                Ok(())
            }
            Ok(applied) => {
                self.begin.made.note(&record.op);
                self.count_file(path, applied);
                self.learn(path, applied);
                Ok(())
            }
            Err(ReplayError::RefusedPath { path, rule, .. }) => {
                self.refuse(&path, offset, RefusalReason::Path(rule));
                Ok(())
            }
            Err(error @ ReplayError::RefusedRange { .. }) => {
                self.refuse(path, offset, RefusalReason::Range(error.to_string()));
                Ok(())
            }
            Err(error) => Err(replay_error(&self.map.root, error)),
        }
    }

    fn learn(&mut self, path: &Bytes, applied: Applied) {
        match applied {
            Applied::Removed | Applied::NothingToRemove => self.known.clear(), // it may have other names
            Applied::SetLength | Applied::Written => {
                if self.known.len() >= KNOWN_MAX {
                    self.known.clear();
                }
                self.known.insert(Bytes::copy_from_slice(path)); // not with the journal around it
            }
        }
    }

    fn count_file(&mut self, path: &[u8], applied: Applied) {
        let Ok(components) = self.map.resolve(path) else {
            return;
        };
        let key = components.join(&b'/');
        match applied {
            Applied::SetLength | Applied::Written if self.files.len() < FILES_MAX => {
                self.files.insert(key);
            }
            Applied::Removed => {
                self.files.remove(&key);
            }
            _ => {}
        }
    }

    fn refuse(&mut self, path: &Bytes, offset: u64, why: RefusalReason) {
        let path = String::from_utf8_lossy(path).into_owned();
        let refused = &mut self.replayed.refused;
        let known = refused
            .iter()
            .position(|known| known.path == path && known.journal == *self.name);
        match known {
            Some(known) => refused[known].records += 1,
            None if refused.len() < REFUSED_MAX => refused.push(RefusedPath {
                journal: self.name.clone(),
                path,
                offset: Offset(offset),
                why,
                records: 1,
            }),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::{
        client::restore::staging::Numbered,
        codec::ops::{self, Op},
        domain::Epoch,
    };

    /// Where the local copy may begin of a journal with one record, a gap, and `more` records of 64 KiB behind it.
    fn begin(gap: OffsetRange, more: usize) -> Option<Offset> {
        let dir = tempfile::tempdir().unwrap();
        let (staging, _) = Staging::make(&Numbered::new(dir.path(), "w"), Epoch(1)).unwrap();
        let name: JournalName = "w.journal".parse().unwrap();
        let file = Segments::open(&staging.journals(), &name).unwrap();
        let record = |bytes: usize| {
            let op = Op::WriteV {
                offset: 0,
                path: "f".into(),
                data: vec![1; bytes].into(),
            };
            let mut record = BytesMut::new();
            ops::encode(&OpRecord { tag: 0, op }, &mut record).unwrap();
            record
        };
        let first = record(usize::try_from(gap.from.0).unwrap() - record(0).len());
        file.write_all_at(&first, Offset::ZERO).unwrap();
        let mut tail = gap.to;
        for _ in 0..more {
            let next = record(64 << 10);
            file.write_all_at(&next, tail).unwrap();
            tail = tail.advance(next.len()).unwrap();
        }
        let journals = [(name.clone(), (JournalId(1), JournalKind::Ops, tail))].into();
        let (done, _) = watch::channel(0);
        let map = PathMap::new(staging.files());
        let folded = Some((name, gap));
        let Outcome {
            replayed, begin, ..
        } = replay(map, &journals, folded, (&staging, None), &done).unwrap();
        assert_eq!(replayed.files, 1);
        begin.map(|(_, begin)| begin.at)
    }

    #[test]
    fn a_local_copy_begins_behind_the_padding_of_a_folded_journal() {
        let gap = OffsetRange {
            from: Offset(1000),
            to: Offset(1 << 50),
        };
        assert_eq!(begin(gap, 0), Some(gap.to));
        assert_eq!(begin(gap, 3), Some(gap.to));
        assert!(begin(gap, 20).unwrap() > gap.to);
    }
}
