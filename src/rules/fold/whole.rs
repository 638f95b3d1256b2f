//! Makes the shortest journal that has the same files as another one, without indexes. Hosts compare their copies with it, and it is
//! each base of a cluster that has members of earlier releases.
//!
//! ```text
//! scan   read all records, and note which of their bytes are still in a file at the end
//! copy   read those bytes in the journal's order, a window at a time, and write each window in the order of the files
//! ```
//!
//! If the notes outgrow their bound, both steps are repeated for one part of the files after the other. The same journal always gives
//! the same bytes, so one member can continue what another has begun.

use super::{
    Bounds, Progress, Read, Unfoldable,
    edit::edit_of,
    live::{Key, Live},
    window::{Fill, Plan},
};
use crate::{
    codec::ops::{Op, OpReader, OpenGroup},
    domain::{Offset, OffsetRange},
};

/// One fold.
#[derive(Debug)]
pub(crate) struct Compactor {
    padding: OffsetRange,
    to: Offset,
    bounds: Bounds,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    Scan(Box<Scan>),
    /// With the key at which the next pass begins.
    Copy(Plan, Option<Key>),
}

impl Compactor {
    /// Folds a journal with this `padding` up to `to`, or to the last offset before it that is neither within a record nor within a group.
    pub(crate) fn new(padding: OffsetRange, to: Offset, bounds: Bounds) -> Self {
        let live = Live::new(Key::default(), bounds.ranges);
        Self {
            padding,
            to,
            bounds,
            phase: Phase::Scan(Box::new(Scan::new(padding, live))),
        }
    }

    /// Drops what is planned to be copied next, and returns an upper bound of its records' bytes.
    pub(crate) fn skip_copying(&mut self) -> u64 {
        match &mut self.phase {
            Phase::Scan(_) => 0,
            Phase::Copy(plan, _) => std::mem::take(plan).bytes_max(),
        }
    }

    /// Does a bounded part of the work. After an error of `read` it may be called again.
    pub(crate) fn step<E: From<Unfoldable>>(&mut self, read: Read<'_, E>) -> Result<Progress, E> {
        let from = match &mut self.phase {
            Phase::Scan(scan) if scan.at() < self.to => {
                return scan.step(self.to, read).map(|()| Progress::Scanned);
            }
            Phase::Scan(scan) => {
                self.to = scan.settled();
                let live = scan.take_live();
                if !scan.is_in_a_group() {
                    self.phase = Phase::Copy(plan_of(&live), live.to);
                    return Ok(Progress::Scanned);
                }
                Key::default() // what the group has changed must be forgotten
            }
            Phase::Copy(plan, rest) => match plan.next_window(self.bounds.window_bytes, read)? {
                Some(records) => return Ok(Progress::Records(records)),
                None => match rest.take() {
                    Some(rest) => rest,
                    None => return Ok(Progress::Done(self.to)),
                },
            },
        };
        let live = Live::new(from, self.bounds.ranges);
        self.phase = Phase::Scan(Box::new(Scan::new(self.padding, live)));
        Ok(Progress::Scanned)
    }
}

fn plan_of(live: &Live) -> Plan {
    let mut plan = Plan::default();
    for (path, file) in &live.files {
        plan.add_head(Op::SetLength {
            path: path.clone(),
            length: file.length,
        });
        for (range, source) in live.extents_of(file) {
            plan.add(
                path,
                range,
                Fill::Data {
                    source,
                    hides: false,
                },
            );
        }
    }
    plan.sort();
    plan
}

/// Reads a journal's records in order, and applies them to a [`Live`].
#[derive(Debug)]
struct Scan {
    padding: OffsetRange,
    at: Offset,
    reader: OpReader,
    group: OpenGroup,
    live: Live,
}

impl Scan {
    fn new(padding: OffsetRange, live: Live) -> Self {
        let mut scan = Self {
            padding,
            at: Offset::ZERO,
            reader: OpReader::new(0),
            group: OpenGroup::default(),
            live,
        };
        scan.skip_padding();
        scan
    }

    /// Everything before this offset was read.
    fn at(&self) -> Offset {
        self.at
    }

    /// The end of the last whole record that is in no open group.
    fn settled(&self) -> Offset {
        self.group.0.unwrap_or(Offset(self.reader.offset()))
    }

    fn is_in_a_group(&self) -> bool {
        self.group.0.is_some()
    }

    fn take_live(&mut self) -> Live {
        std::mem::replace(&mut self.live, Live::new(Key::default(), 0))
    }

    /// Reads once, up to `to` at most.
    fn step<E: From<Unfoldable>>(&mut self, to: Offset, read: Read<'_, E>) -> Result<(), E> {
        let to = match self.at < self.padding.from {
            true => self.padding.from,
            false => to,
        };
        for data in read(OffsetRange { from: self.at, to })? {
            self.at = Offset(self.at.0 + data.len() as u64);
            self.reader.push(data);
            while let Some(raw) = self.reader.next_raw().map_err(Unfoldable::from)? {
                if let Some((path, edit)) = edit_of(raw, self.reader.offset(), &mut self.group)? {
                    self.live.apply(&path, &edit);
                }
            }
        }
        self.skip_padding();
        Ok(())
    }

    fn skip_padding(&mut self) {
        if self.at == self.padding.from {
            self.at = self.padding.to;
            self.reader = OpReader::new(self.at.0);
        }
    }
}
