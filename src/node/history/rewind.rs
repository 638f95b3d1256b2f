//! Refuses a rewind whose failure can be foreseen, and lets the holder fetch its files. The program is stopped only when the rewind is finished.

use super::{
    Keeper, ROUND_EVERY,
    fold::{End, Fold},
};
use crate::{
    domain::{ByteSize, JournalId, Offset},
    env::time::{self, Duration, Instant},
    pb,
    rules::{
        Journal,
        fold::{Bounds, Extract, Source, Usage},
        history::{RangeSet, StoredRange},
    },
};

/// The size of the files and the hosts' free space are reported apart, so after a removal they do not add up for a moment.
const REPORTED_WITHIN: Duration = Duration::from_secs(3);
/// What a host needs beside the files.
const BUFFER_BYTES: u64 = 8 << 20;

/// A holder hears of a rewind with its next renewal.
const FIRST_REPORT_WITHIN: Duration = Duration::from_secs(2);
const NEXT_REPORT_WITHIN: Duration = Duration::from_secs(10);
/// A holder that still reports, but gets nothing, is given up after this.
const PROGRESS_WITHIN: Duration = Duration::from_mins(2);

impl Fold {
    /// Reads the stored bytes that a rewind brings back into use. Nobody may have read them for
    /// long, so corruption must show while the program still runs.
    pub(super) async fn read_returning_bytes(&self) -> Result<(), End> {
        // A whole copy has read everything.
        let Some(choice) = &self.choice else {
            return Ok(());
        };
        let keeper = &self.keeper;
        let present = keeper
            .view()
            .read()
            .journal_by_id(self.view.id)
            .cloned()
            .ok_or(End::Left)?;
        let _reading = keeper.context.readers.enter(&present);
        let mut in_use = RangeSet::default();
        match self
            .read_difference(Offset(choice.position), &present)
            .await
        {
            // The present state may be the corrupt one, and the rewind its cure. Then all is read.
            Err(End::Unreadable(_) | End::Failed(_)) => {}
            read => {
                read?;
                in_use.add(keeper.view().read().layout(&present).base.ranges());
                in_use.add([StoredRange::new(
                    present.id,
                    present.own_from(),
                    present.tail,
                )]);
            }
        }
        self.read_pieces(&choice.kept, &in_use).await
    }

    /// Reads the ranges of the files at a position that differ from the `present` ones.
    async fn read_difference(&self, position: Offset, present: &Journal) -> Result<(), End> {
        let keeper = &self.keeper;
        let old = keeper.begin_walk(present, Vec::new());
        let old = keeper
            .walk(present, old, present.tail, || self.stored().is_ok())
            .await?;
        let new = self.walk(position, Vec::new()).await?;
        let request = pb::ReadFilesRequest::default();
        let mut extract = Box::new(Extract::new(&request, &new, Some(&old), Bounds::PATCH));
        loop {
            self.stored()?;
            let parts;
            (extract, parts) = keeper
                .read_beside(&self.view, Some(present), extract, |it, stored| {
                    it.step(stored)
                })
                .await;
            if parts?.is_none() {
                return Ok(());
            }
        }
    }

    /// Reads the `kept` pieces as a restore would, but for the bytes that are `in_use` already.
    async fn read_pieces(&self, kept: &[pb::Span], in_use: &RangeSet) -> Result<(), End> {
        let layout = self.keeper.view().read().layout(&self.view);
        for mut rest in kept.iter().map(|it| it.offsets()) {
            while rest.from < rest.to {
                self.stored()?;
                let place = layout.find(rest).ok_or(End::Left)?;
                rest.from.0 += match in_use.next(place.holder, place.from) {
                    Some(used) if used.from == place.from => used.bytes().min(place.bytes()),
                    _ => {
                        let ((), read) = self
                            .keeper
                            .read(&self.view, (), move |(), it| it.records(rest))
                            .await;
                        read?.iter().map(|it| it.len() as u64).sum()
                    }
                };
            }
        }
        Ok(())
    }

    /// Waits while a live holder fetches what a rewind changes.
    pub(super) async fn await_holder(&self, rewind: u64) -> Result<(), End> {
        let mut until = time::deadline(FIRST_REPORT_WITHIN);
        let mut last = pb::RepairStat::default();
        let mut progressed = Instant::now();
        loop {
            self.stored()?;
            self.keeper
                .check_not_full(self.view.owner)
                .map_err(End::Failed)?;
            let lease = {
                let state = self.keeper.view().read();
                let lease = state.lease(self.view.owner);
                pb::Lease::from(lease.cloned().unwrap_or_default())
            };
            let has_holder = lease.live_holder(self.keeper.context.now()).is_some();
            let report = lease
                .repairs
                .into_iter()
                .find(|it| it.rewind == Some(rewind));
            if !has_holder
                || Instant::now() >= until
                || report.as_ref().is_some_and(|it| it.left_bytes.is_none())
            {
                return Ok(());
            }
            if let Some(report) = report.filter(|it| *it != last) {
                if report.left_bytes != last.left_bytes {
                    progressed = Instant::now();
                }
                until = time::deadline(NEXT_REPORT_WITHIN).min(progressed + PROGRESS_WITHIN);
                last = report;
            }
            time::sleep(ROUND_EVERY / 10).await;
        }
    }
}

impl Keeper {
    /// Whether the program can start on these files, whose restore also writes `removed_bytes` for a while.
    pub(super) async fn check_rewind(
        &self,
        id: JournalId,
        files: &Usage,
        removed_bytes: u64,
    ) -> Result<(), String> {
        if files.is_being_imported() {
            return Err(
                "at that time, the import was not finished, so files were still missing; choose a \
                 later state"
                    .into(),
            );
        }
        let began = Instant::now();
        while let Some((host, lacking)) = self.short_host(id, files.files_bytes + removed_bytes) {
            if began.elapsed() >= REPORTED_WITHIN {
                let lacking = ByteSize(lacking.next_multiple_of(1 << 20));
                return Err(format!(
                    "host {host} has too little disk space for the rewound files: free {lacking} \
                     on its disk, or stop `run` there"
                ));
            }
            time::sleep(ROUND_EVERY).await;
        }
        let owner = self.view().read().journal_by_id(id).map(|it| it.owner);
        owner.map_or(Ok(()), |it| self.check_not_full(it))
    }

    /// A live host that cannot hold the files even without its present copy, and what it lacks.
    fn short_host(&self, id: JournalId, bytes: u64) -> Option<(String, u64)> {
        let now = self.context.now();
        let state = self.view().read();
        let (history, mut lease) = (
            state.history(id)?,
            state.lease(state.journal_by_id(id)?.owner)?.clone(),
        );
        let needed =
            bytes.checked_sub(history.size.bytes + history.size.bytes / 64)? + BUFFER_BYTES;
        lease.drop_silent(now);
        lease.standbys.extend(
            lease
                .holder
                .filter(|it| it.seen_unix_ms.saturating_add(it.lease_ms) >= now),
        );
        let mut live = history
            .timeline
            .hosts
            .iter()
            .filter(|it| lease.standbys.iter().any(|runner| runner.host == it.host));
        live.find(|it| it.free_bytes < needed)
            .map(|it| (it.host.clone(), needed - it.free_bytes))
    }
}
