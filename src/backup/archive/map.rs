//! The *map* of a [unit](super::extent::Unit): a copy of its records that change the tables, and where those of each file are.
//! Maps only spare reading, so no state needs one.

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use prost::Message;

use super::{chain::Chain, extent::Unit};
use crate::{
    backup::{Error, Flaw, s3::Folder},
    client::volume::format::inode_of,
    codec::ops::{OpError, OpReader, OpenGroup, Record},
};

/// A unit ends when its map has half of this. One that cannot end gets no map.
const BYTES_MAX: u64 = 8 << 20;

/// Stored: never renumber.
#[derive(Message)]
pub(super) struct Map {
    #[prost(message, repeated, tag = "1")]
    runs: Vec<Run>,
}

/// Records that follow each other.
#[derive(Message)]
struct Run {
    #[prost(uint64, tag = "1")]
    from: u64,
    #[prost(uint64, tag = "2")]
    bytes: u64,
    /// The inode whose content they change, if any.
    #[prost(uint64, optional, tag = "3")]
    inode: Option<u64>,
    /// The record itself, if it changes anything else, or begins or ends a group.
    #[prost(bytes = "bytes", tag = "4")]
    record: Bytes,
}

impl Run {
    fn end(&self) -> u64 {
        self.from.saturating_add(self.bytes)
    }
}

impl Map {
    /// The copied records within a range, joined.
    pub(super) fn tables(&self, within: &Range<u64>) -> Bytes {
        let runs = self
            .runs
            .iter()
            .filter(|it| within.start <= it.from && it.end() <= within.end);
        runs.map(|it| &it.record[..])
            .collect::<Vec<_>>()
            .concat()
            .into()
    }

    /// Where a range changes the content of these inodes.
    pub(super) fn content(&self, inodes: &BTreeSet<usize>, within: &Range<u64>) -> Vec<Range<u64>> {
        let is_wanted = |inode| usize::try_from(inode).is_ok_and(|it| inodes.contains(&it));
        let runs = self
            .runs
            .iter()
            .filter(|it| it.inode.is_some_and(is_wanted));
        runs.map(|it| it.from.max(within.start)..it.end().min(within.end))
            .filter(|it| !it.is_empty())
            .collect()
    }
}

/// Reads records, and makes their map.
pub(super) struct Mapper {
    reader: OpReader,
    pub(super) group: OpenGroup,
    /// The highest tag so far.
    pub(super) tag: u64,
    /// `None` if it is too long, or lacks the beginning of a group.
    map: Option<Map>,
    /// Of its memory, which is more than its object has.
    bytes: u64,
}

impl Mapper {
    pub(super) fn new(at: u64, group: OpenGroup) -> Self {
        Self {
            reader: OpReader::new(at),
            group,
            tag: 0,
            map: group.0.is_none().then(Map::default),
            bytes: 0,
        }
    }

    /// The end of the last whole record.
    pub(super) fn end(&self) -> u64 {
        self.reader.offset()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX / 2
    }

    pub(super) fn push(&mut self, data: Bytes) -> Result<(), OpError> {
        let inode_in = |path: &Bytes| Some(inode_of(str::from_utf8(path).ok()?)? as u64);
        self.reader.push(data);
        let mut from = self.end();
        while let Some(record) = self.reader.next_record()? {
            let mut run = Run {
                from,
                bytes: self.end() - from,
                inode: None,
                record: self
                    .group
                    .excerpt(&record, |path| inode_in(path).is_none())
                    .unwrap_or_default(),
            };
            if let Record::Op { record, .. } = record {
                self.tag = self.tag.max(record.tag);
                run.inode = inode_in(record.op.path());
            }
            from = self.end();
            self.add(run);
        }
        Ok(())
    }

    fn add(&mut self, run: Run) {
        let Some(map) = &mut self.map else { return };
        match map.runs.last_mut() {
            Some(last)
                if last.inode == run.inode && last.record.is_empty() && run.record.is_empty() =>
            {
                last.bytes += run.bytes
            }
            _ => {
                self.bytes += (size_of::<Run>() + run.record.len()) as u64;
                map.runs.push(run);
                self.map.take_if(|_| self.bytes > BYTES_MAX);
            }
        }
    }

    pub(super) fn finish(self) -> Option<Map> {
        self.map
    }
}

impl Chain {
    pub(super) async fn map(&self, unit: Unit) -> Result<Option<Map>, Error> {
        let Some(name) = unit.map_name() else {
            return Ok(None);
        };
        let read = Error::split(self.read(Folder::Parts, &name, BYTES_MAX).await)?;
        let malformed = |_| self.unreadable(Folder::Parts, &name, Flaw::Malformed);
        let map = read.and_then(|it| Map::decode(it).map_err(malformed));
        // Release 0.3.0 wrote no maps.
        if let Some(object) = map.as_ref().err().filter(|it| it.flaw != Flaw::Missing) {
            tracing::warn!("{object}, so more of the archive is read");
        }
        Ok(map.ok())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::Index};

    use super::*;
    use crate::{
        codec::ops::Op,
        rules::fold::tests::{any_op, encoded},
    };

    proptest! {
        #[test]
        fn a_map_finds_exactly_the_records_of_the_tables_and_of_a_file(
            changes in prop::collection::vec((any_op(), prop::sample::select(&["names", "data/2", "data/3"][..])), 1..30),
            ends in any::<[Index; 2]>(),
            chunk_bytes in 1..9000_usize,
        ) {
            let ops: Vec<_> = changes.into_iter().map(|(mut op, name)| {
                let (Op::SetLength { path, .. } | Op::WriteV { path, .. } | Op::Remove { path }) = &mut op;
                *path = name.into();
                op
            }).collect();
            let journal = encoded(ops.clone());
            let mut mapper = Mapper::new(0, OpenGroup::default());
            for chunk in journal.chunks(chunk_bytes) {
                mapper.push(Bytes::copy_from_slice(chunk)).unwrap();
            }
            let map = Map::decode(&*mapper.finish().unwrap().encode_to_vec()).unwrap();
            let to = ends[0].index(ops.len() + 1);
            let from = ends[1].index(to + 1);
            let offset = |nth| encoded(ops[..nth].to_vec()).len() as u64;
            let within = offset(from)..offset(to);
            let of = |path: &str| encoded(ops[from..to].iter().filter(|it| it.path() == path).cloned().collect::<Vec<_>>());
            prop_assert_eq!(map.tables(&within), of("names"));
            let content = map.content(&[2].into(), &within).into_iter().flatten();
            prop_assert!(content.map(|at| journal[usize::try_from(at).unwrap()]).eq(of("data/2")));
        }
    }
}
