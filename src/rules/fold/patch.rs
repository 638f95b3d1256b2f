//! Makes the records that turn what the kept pieces make into the true files: lengths, removals, the live data of the other pieces,
//! and zeros where one of those had hidden older data.
//!
//! The bytes depend only on the journal and on what is kept, and not on how it is divided into pieces. So one member can continue
//! what another has begun.

use std::ops::Range;

use super::{
    Bounds, Progress, Source,
    index::Indexed,
    sweep::{File, Found, Part, STEP_COUNT, Sweep},
    window::{Fill, Plan},
};
use crate::{codec::ops::Op, domain::Offset, pb::BaseChoice};

/// After an error it must be begun anew.
#[derive(Debug)]
pub(crate) struct Patch {
    /// `None` once it has ended.
    sweep: Option<Sweep>,
    position: Offset,
    bounds: Bounds,
    file: Option<File>,
    /// The last part of that file to be written, which the next one may continue.
    run: Option<(Range<u64>, Fill)>,
    plan: Plan,
    is_copying: bool,
}

impl Patch {
    /// Each of the pieces must be kept as a whole, or not at all.
    pub(crate) fn new(pieces: &[Indexed], choice: &BaseChoice, bounds: Bounds) -> Self {
        let is_kept = |piece: &Indexed| {
            let next = choice
                .kept
                .partition_point(|it| it.to <= piece.range.from.0);
            choice
                .kept
                .get(next)
                .is_some_and(|it| it.from <= piece.range.from.0)
        };
        Self {
            sweep: (!pieces.iter().all(is_kept)).then(|| Sweep::new(pieces, is_kept)),
            position: Offset(choice.position),
            bounds,
            file: None,
            run: None,
            plan: Plan::default(),
            is_copying: false,
        }
    }

    /// Does a bounded part of the work.
    pub(crate) fn step<S: Source>(&mut self, source: &mut S) -> Result<Progress, S::Error> {
        if self.is_copying {
            if let Some(records) = self
                .plan
                .next_window(self.bounds.window_bytes, &mut |range| source.records(range))?
            {
                return Ok(Progress::Records(records));
            }
            self.plan = Plan::default();
            self.is_copying = false;
        }
        for _ in 0..STEP_COUNT {
            let Some(sweep) = &mut self.sweep else {
                return Ok(Progress::Done(self.position));
            };
            match sweep.next(source)? {
                Some(Found::File(file)) => self.add_file(file),
                Some(Found::Part(part)) => self.add_part(&part),
                None => {
                    self.end_run();
                    self.sweep = None;
                }
            }
            if self.sweep.is_none() || self.plan.weight() >= self.bounds.ranges {
                self.plan.sort();
                self.is_copying = true;
                break;
            }
        }
        Ok(Progress::Scanned)
    }

    fn add_file(&mut self, file: File) {
        self.end_run();
        if file.length != file.kept_length {
            let path = file.path.clone();
            self.plan.add_head(match file.length {
                Some(length) => Op::SetLength { path, length },
                None => Op::Remove { path },
            });
        }
        self.file = Some(file);
    }

    fn add_part(&mut self, part: &Part) {
        let length = self.file.as_ref().and_then(|it| it.length).unwrap_or(0);
        let range = part.range.start..part.range.end.min(length);
        let fill = match part.source {
            Some(source) if !part.is_kept => Fill::Data {
                source,
                hides: part.has_kept_data,
            },
            None if part.has_kept_data && !range.is_empty() => Fill::Zeros,
            _ => return,
        };
        match &mut self.run {
            Some((run, first))
                if run.end == range.start && first.after(run.end - run.start) == fill =>
            {
                run.end = range.end
            }
            _ => {
                self.end_run();
                self.run = Some((range, fill));
            }
        }
    }

    fn end_run(&mut self) {
        if let Some(((range, fill), file)) = self.run.take().zip(self.file.as_ref()) {
            self.plan.add(&file.path, range, fill);
        }
    }
}
