//! The scrub for servers that send no hashes, such as those of 0.3.0. The host downloads the
//! journal, and [folds](crate::codec::ops::fold) it to get the files.

use std::collections::HashMap;

use bytes::Bytes;
use tokio::runtime::Handle;

use super::{Comparison, Ranges, Scrub, Stop};
use crate::{
    client::{ClientError, Floor},
    codec::ops::{
        Op, OpReader, Record,
        fold::{Bounds, Compactor, Progress, Unfoldable},
    },
    domain::{Offset, OffsetRange, limits::SCRUB_BYTES_PER_SECOND},
    env::{
        task,
        time::{self, Duration},
    },
    pb::{self, file_part::Content},
};

const READ_BYTES: u64 = 1 << 20;

pub(super) async fn compare(
    scrub: Scrub,
    seen: pb::JournalStat,
    comparison: Comparison,
) -> Result<(), Stop> {
    let padding = OffsetRange {
        from: Offset(seen.folded.unwrap_or_default().base_end),
        to: seen.own_from(),
    };
    let mut compactor = Compactor::new(padding, scrub.end, Bounds::DEFAULT);
    let mut folded = Folded::new(comparison);
    let runtime = Handle::current();

    task::blocking(move || {
        loop {
            folded.comparison.check_wanted()?;
            let next = &mut |range| Ok(runtime.block_on(read(&scrub, &seen, range))?);
            match compactor.step::<Stop>(next)? {
                Progress::Scanned => {}
                Progress::Records(records) => folded.compare(records)?,
                Progress::Done(at) => return scrub.check_end(at).and_then(|()| folded.finish()),
            }
        }
    })
    .await
}

/// Reads the first bytes of a range, unless the journal has changed since it was `seen`.
async fn read(
    Scrub {
        client,
        journal,
        end,
    }: &Scrub,
    seen: &pb::JournalStat,
    range: OffsetRange,
) -> Result<Vec<Bytes>, ClientError> {
    let to = range.to.min(Offset(range.from.0 + READ_BYTES));
    let mut read = client
        .read(journal, range.from, Some(to), Floor::Linearizable)
        .await?;
    let now = read.header().and_then(|header| header.stat.as_ref());
    if !now.is_some_and(|now| {
        seen.is_uncut(now)
            && now.own_from() == seen.own_from()
            && now.own_from() <= *end
            && now.tail >= end.0
    }) {
        return Err(ClientError::JournalCut {
            journal: journal.clone(),
        });
    }

    let mut parts = Vec::new();
    while let Some((_, bytes)) = read.next().await? {
        parts.push(bytes);
    }
    let micros = to.since(range.from) * 1_000_000 / SCRUB_BYTES_PER_SECOND;
    time::sleep(Duration::from_micros(micros)).await;
    Ok(parts)
}

/// Turns the records of a fold into the parts that a server would send.
struct Folded {
    comparison: Comparison,
    lengths: HashMap<Bytes, u64>,
    /// What the records have written. The rest of each file is holes.
    written: Ranges,
}

impl Folded {
    fn new(comparison: Comparison) -> Self {
        Self {
            comparison,
            lengths: HashMap::new(),
            written: Ranges::default(),
        }
    }

    fn compare(&mut self, records: Bytes) -> Result<(), Stop> {
        let mut reader = OpReader::new(0);
        reader.push(records);
        while let Some(Record::Op { record, .. }) =
            reader.next_record().map_err(Unfoldable::from)?
        {
            match record.op {
                Op::SetLength { path, length } => {
                    self.lengths.insert(Bytes::copy_from_slice(&path), length);
                }
                Op::WriteV { path, offset, data } => {
                    self.written.add(&path, offset..offset + data.len() as u64);
                    self.pass(&path, offset, Content::Data(data))?;
                }
                Op::Remove { .. } => {}
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), Stop> {
        for (path, length) in std::mem::take(&mut self.lengths) {
            self.pass(&path, 0, Content::Length(length))?;
            for hole in self.written.gaps(&path, 0..length) {
                self.pass(&path, hole.start, Content::Zeros(hole.end - hole.start))?;
            }
        }
        self.comparison.finish()
    }

    fn pass(&mut self, path: &Bytes, offset: u64, content: Content) -> Result<(), Stop> {
        self.comparison.compare(&pb::FilePart {
            path: path.clone(),
            offset,
            content: Some(content),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::comparison::tests::{check_all_cases, cluster_ops},
        *,
    };
    use crate::codec::ops::{OpRecord, encode};

    #[test]
    fn records_show_every_difference_unless_the_copy_has_made_it_since() {
        check_all_cases(|comparison| {
            let mut records = bytes::BytesMut::new();
            for op in cluster_ops() {
                encode(&OpRecord { tag: 0, op }, &mut records).unwrap();
            }
            let mut folded = Folded::new(comparison);
            folded.compare(records.freeze())?;
            folded.finish()
        });
    }
}
