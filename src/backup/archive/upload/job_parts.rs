//! Knows which bytes of a job's journals the archive has, and uploads the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::sync::Notify;

use super::{Shared, job_base::BaseUpload, transfer::Stop};
use crate::{
    backup::{
        Error,
        archive::{
            format::PART_BYTES,
            job::{
                JobChain, JobState,
                manifest::{Part, stored_ranges},
            },
        },
        s3::Folder,
    },
    domain::{JournalId, Offset},
    env::task,
    node::Reading,
    rules::{Journal, job::JobExport},
};

/// Smaller parts at a journal's end are merged with new bytes, which keeps manifests short.
const SMALL_BYTES: u64 = 1 << 20;
/// The limits of all uploads together bound the memory.
const PUTS_MAX: usize = 32;

#[derive(Default)]
pub(super) struct UploadedParts {
    journals: BTreeMap<JournalId, Uploaded>,
    /// In the order of the export's saved states.
    saved: Vec<Uploaded>,
    bases: BTreeMap<JournalId, BaseUpload>,
    pub(super) base_ended: Arc<Notify>,
    /// Keeps the records after the last manifest through a compaction.
    held: Vec<Reading>,
}

/// Divides a range into those of its parts.
pub(super) fn split(Range { start, end }: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    (0..end.saturating_sub(start).div_ceil(PART_BYTES))
        .map(move |nth| start + nth * PART_BYTES..end.min(start + (nth + 1) * PART_BYTES))
}

/// A journal as it reads with the base of another view.
fn with_base_of(journal: &Journal, other: &Journal) -> Journal {
    Journal {
        fold: other.fold,
        cuts: journal.end_cuts() + other.fold.map_or(0, |it| it.count),
        ..journal.clone()
    }
}

/// Where a checkpoint ends in a journal, and what tells it from another one with the same end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CheckpointEnd {
    pub(super) end: u64,
    log_index: u64,
    at_unix_ms: u64,
}

#[derive(Clone)]
pub(super) struct Uploaded {
    /// The journal whose bytes the parts have. Its base may be older than that of the servers.
    pub(super) journal: Journal,
    /// Where the records begin after the servers' base.
    pub(super) newest_from: u64,
    pub(super) checkpoints: BTreeSet<CheckpointEnd>,
    /// By offset. There may be gaps between them.
    pub(super) parts: BTreeMap<u64, Part>,
    /// Whether the parts are known from a manifest only.
    pub(super) is_inherited: bool,
}

impl Uploaded {
    /// Some journals of a job, without parts.
    fn all_of<'a>(export: &JobExport, journals: impl Iterator<Item = &'a Journal>) -> Vec<Self> {
        let workers: BTreeMap<_, _> = export.workers.iter().map(|it| (it.id, it)).collect();
        let journals = journals.map(|journal| {
            let checkpoints = workers[&journal.owner].checkpoints.values();
            Self {
                journal: journal.clone(),
                newest_from: journal.own_from().0,
                checkpoints: checkpoints
                    .map(|it| CheckpointEnd {
                        end: it.covered(journal.id).0,
                        log_index: it.log_index,
                        at_unix_ms: it.at_unix_ms,
                    })
                    .collect(),
                parts: BTreeMap::new(),
                is_inherited: false,
            }
        });
        journals.collect()
    }

    /// Whether the records prove that a part of this journal has the same bytes in a `later` one.
    fn proves(&self, later: &Self, part: &Part) -> bool {
        let (old, new) = (&self.journal, &later.journal);
        if part.from < old.own_from().max(new.own_from()).0 {
            return old.fold == new.fold;
        }
        self.is_uncut(later, part.range().end)
    }

    /// Whether no truncation has removed any of the bytes before `end` since.
    fn is_uncut(&self, later: &Self, end: u64) -> bool {
        let (old, new) = (&self.journal, &later.journal);
        // A truncation drops all checkpoints that cover its bytes.
        let checkpoints = self.checkpoints.iter().rev();
        let mut covering = checkpoints.take_while(|it| it.end >= end);
        old.end_cuts() == new.end_cuts() && old.tail <= new.tail
            || covering.any(|it| later.checkpoints.contains(it))
    }

    /// Takes over the parts of an `old` state of the journal whose bytes are still the same.
    pub(super) async fn inherit(&mut self, shared: &Shared, old: &Self) -> Result<(), Stop> {
        let ranges = stored_ranges(&self.journal);
        // The records prove nothing if old copies of the servers' disks were put back. So inherited
        // parts are compared from the end, until one is equal.
        let mut is_trusted = !old.is_inherited;
        for part in old.parts.values().rev() {
            let fits = ranges
                .iter()
                .any(|it| it.start <= part.from && part.range().end <= it.end)
                // The last part of a saved state may have bytes that were cut off since.
                && part.range().end <= old.journal.tail.0;
            if fits
                && (is_trusted && old.proves(self, part)
                    || shared.source(&self.journal, &part.range()).is_some()
                        && shared.read_part(&self.journal, part.range()).await?.0 == part.hash)
            {
                is_trusted = true;
                self.parts.insert(part.from, part.clone());
            }
        }
        Ok(())
    }

    /// This compacted journal with its `old` base, if that is possible and needs a shorter upload.
    async fn on_old_base(&self, shared: &Shared, old: &Self) -> Result<Option<Self>, Stop> {
        if old.journal.own_from() >= self.journal.own_from()
            || self.journal.padding().from.0 <= PART_BYTES
            || !old.is_uncut(self, old.journal.own_from().0)
        {
            return Ok(None);
        }

        let mut longer = Self {
            journal: with_base_of(&self.journal, &old.journal),
            ..self.clone()
        };
        longer.inherit(shared, old).await?;
        let missing = longer.missing();
        let is_stored = missing
            .iter()
            .all(|it| shared.source(&longer.journal, it).is_some());
        let bytes: u64 = missing.iter().map(|it| it.end - it.start).sum();
        Ok((is_stored && bytes < self.journal.stored_bytes()).then_some(longer))
    }

    /// Replaces the base, and the records that the new one includes.
    fn rebase(&mut self, view: &Journal, base: Vec<Part>) {
        self.journal = with_base_of(&self.journal, view);
        self.parts = self.parts.split_off(&view.own_from().0);
        self.parts.extend(base.into_iter().map(|it| (it.from, it)));
    }

    /// Drops the small parts at the end, so that they are uploaded together with the new bytes.
    fn drop_small_parts(&mut self) {
        let own = self.newest_from..self.journal.tail.0;
        while let Some(last) = self.parts.last_entry()
            && last.get().from >= own.start
            && last.get().bytes < SMALL_BYTES.min(2 * (own.end - last.get().range().end))
        {
            last.remove();
        }
    }

    /// The ranges to upload.
    pub(super) fn missing(&self) -> Vec<Range<u64>> {
        let mut missing = Vec::new();
        for Range { mut start, end } in stored_ranges(&self.journal) {
            let present = self.parts.range(start..end).map(|(_, it)| it.range());
            for next in present.chain(std::iter::once(end..end)) {
                missing.extend(split(start..next.start));
                start = next.end;
            }
        }
        missing
    }
}

impl UploadedParts {
    pub(super) fn of(state: &JobState) -> Self {
        let journals = Uploaded::all_of(&state.export, state.export.stored())
            .into_iter()
            .zip(state.manifest.parts());
        let journals = journals.map(|(it, parts)| {
            let parts = parts.iter().map(|it| (it.from, it.clone())).collect();
            Uploaded {
                parts,
                is_inherited: true,
                ..it
            }
        });
        let mut journals: Vec<_> = journals.collect();
        let saved = journals.split_off(state.export.journals.len());
        Self {
            journals: journals.into_iter().map(|it| (it.journal.id, it)).collect(),
            saved,
            ..Self::default()
        }
    }

    /// Lets the servers drop what was kept for this upload, because the bucket has failed.
    pub(super) fn release(&mut self) {
        self.bases.clear();
        self.held.clear();
    }

    /// The lowest number of the parts that a later manifest will list for the first time.
    pub(super) fn pending_from(&self) -> Option<u64> {
        self.bases.values().map(|it| it.number).min()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.journals.is_empty()
    }

    /// The parts of one of the export's journals or saved states.
    pub(super) fn of_journal(&self, journal: &Journal) -> Vec<Part> {
        let saved = self
            .saved
            .iter()
            .find(|it| it.journal.view_id() == journal.view_id());
        let found = saved.unwrap_or(&self.journals[&journal.id]);
        found.parts.values().cloned().collect()
    }

    /// Forgets the parts that are missing, cold or noted as damaged. Returns the address of one.
    pub(super) async fn forget_lost(&mut self, chain: &JobChain) -> Result<Option<String>, Error> {
        if self.is_empty() {
            return Ok(None);
        }
        let listed = chain.place().list(Folder::Parts, "", |_| false).await?;
        let readable = listed
            .into_iter()
            .filter(|it| !it.is_archived && !chain.is_damaged(&it.name));
        let readable: BTreeSet<_> = readable.map(|it| it.name).collect();

        let mut lost = None;
        for journal in self.journals.values_mut().chain(&mut self.saved) {
            lost = journal
                .parts
                .extract_if(.., |_, it| !readable.contains(&it.name()))
                .last()
                .or(lost);
        }
        Ok(lost.map(|(_, it)| chain.place().url(Folder::Parts, &it.name())))
    }

    /// Follows the job's journals through truncations, compactions and removals. A journal whose
    /// base is not uploaded yet gets its previous one in the export.
    pub(super) async fn follow(
        &mut self,
        (shared, chain): (&Arc<Shared>, &JobChain),
        export: &mut JobExport,
        number: u64,
    ) -> Result<(), Stop> {
        let hold = |it| shared.volumes.hold(it);
        let _before = std::mem::replace(&mut self.held, export.journals.iter().map(hold).collect());
        let ids: BTreeSet<_> = export.journals.iter().map(|it| it.id).collect();
        self.journals.retain(|id, _| ids.contains(id));
        self.bases.retain(|id, _| ids.contains(id));

        // The loop drops the parts of replaced bases, which a saved state may go on using.
        let has_saved = |id: &JournalId| export.saved.iter().any(|it| it.id == *id);
        let unchanged = self.journals.iter().filter(|(id, _)| has_saved(id));
        let mut before = self.saved.clone();
        before.extend(unchanged.map(|(_, it)| it.clone()));

        for (mut new, journal) in Uploaded::all_of(export, export.journals.iter())
            .into_iter()
            .zip(&mut export.journals)
        {
            let id = journal.id;
            let upload = self.finish_base(journal)?;
            if let Some(old) = self.journals.get(&id) {
                match new.on_old_base(shared, old).await? {
                    Some(longer) => new = longer,
                    None => new.inherit(shared, old).await?,
                }
            }
            // A rollback makes a saved state the present one.
            let is_same =
                |it: &&Uploaded| (it.journal.id, it.journal.fold) == (id, new.journal.fold);
            if let Some(old) = self.saved.iter().find(is_same)
                && new.parts.is_empty()
            {
                new.inherit(shared, old).await?;
            }

            let newest = std::mem::replace(journal, new.journal.clone());
            if newest.fold != journal.fold {
                let (target, ended) = ((shared.clone(), chain.clone()), self.base_ended.clone());
                let start = || BaseUpload::start(target, newest, number, ended);
                self.bases.insert(id, upload.unwrap_or_else(start));
            }
            self.journals.insert(id, new);
        }
        self.follow_saved(shared, export, &before).await
    }

    /// Gives the export the saved states that its journals need, in the forms that are archived.
    async fn follow_saved(
        &mut self,
        shared: &Shared,
        export: &mut JobExport,
        before: &[Uploaded],
    ) -> Result<(), Stop> {
        let mut saved = Vec::new();
        let ids: BTreeSet<_> = export.saved.iter().map(|it| it.id).collect();
        for id in ids {
            let views: Vec<_> = export.saved.iter().filter(|it| it.id == id).collect();
            let before: Vec<_> = before.iter().filter(|it| it.journal.id == id).collect();
            let states = self.journals[&id].saved_states(shared, &views, &before);
            saved.extend(states.await?);
        }

        export.saved = saved.iter().map(|it| it.journal.clone()).collect();
        self.saved = saved;
        Ok(())
    }

    /// Takes the parts of a journal's base if they are uploaded. Returns an upload that goes on.
    fn finish_base(&mut self, journal: &Journal) -> Result<Option<BaseUpload>, Stop> {
        let upload = self.bases.remove(&journal.id);
        let Some(mut upload) = upload.filter(|it| it.view.end_cuts() == journal.end_cuts()) else {
            return Ok(None);
        };
        let Some(parts) = upload.take_result().transpose()? else {
            return Ok(Some(upload));
        };
        self.journals
            .entry(journal.id)
            .and_modify(|it| it.rebase(&upload.view, parts));
        Ok(None)
    }

    /// Uploads the missing bytes for the manifest with this number. After an error, the parts that
    /// were finished stay.
    pub(super) async fn upload_rest(
        &mut self,
        shared: &Shared,
        chain: &JobChain,
        number: u64,
    ) -> Result<(), Stop> {
        let mut missing = Vec::new();
        self.journals
            .values_mut()
            .for_each(Uploaded::drop_small_parts);
        let mut all: Vec<_> = self.journals.values_mut().chain(&mut self.saved).collect();
        for (nth, it) in all.iter().enumerate() {
            let journal = Arc::new(it.journal.clone());
            missing.extend(
                it.missing()
                    .into_iter()
                    .map(|range| (nth, journal.clone(), range)),
            );
        }
        let _held: Vec<_> = missing
            .iter()
            .filter_map(|(_, it, range)| Some(shared.volumes.hold(&shared.source(it, range)?)))
            .collect();

        let puts = stream::iter(missing).map(|(nth, journal, range)| {
            async move {
                    Ok::<_, Stop>((nth, shared.put_part(chain, &journal, range, number).await?))
                }
                .boxed()
        });
        let mut puts = puts.buffer_unordered(PUTS_MAX).boxed();
        while let Some((nth, part)) = puts.try_next().await? {
            all[nth].parts.insert(part.from, part);
        }
        Ok(())
    }
}

impl Shared {
    /// The view by which the servers read a range of a journal, if they have it.
    fn source(&self, journal: &Journal, range: &Range<u64>) -> Option<Journal> {
        let from = range.start;
        let at = Offset(from).max(journal.own_from());
        let view = self
            .volumes
            .look(|state| Some(state.view(state.journal_by_id(journal.id)?, at).journal))?;
        let has_bytes = match from < journal.own_from().0 {
            true => view.fold == journal.fold,
            false => view.own_from() <= at && range.end <= view.tail.0,
        };
        (has_bytes && view.end_cuts() == journal.end_cuts()).then_some(view)
    }

    /// Returns the hash and the bytes of a range.
    async fn read_part(
        &self,
        journal: &Journal,
        range: Range<u64>,
    ) -> Result<(String, Vec<u8>), Stop> {
        let _core = self.limits.core.acquire().await;
        let view = self.source(journal, &range).ok_or(Stop::Changed)?;
        let (archive, data) = (
            self.archive.clone(),
            self.read(&view, range, Vec::new()).await?,
        );
        Ok(task::blocking(move || (archive.hash_of(&data), data)).await)
    }

    pub(super) async fn put_part(
        &self,
        chain: &JobChain,
        journal: &Journal,
        range: Range<u64>,
        number: u64,
    ) -> Result<Part, Stop> {
        let (from, bytes) = (range.start, range.end - range.start);
        // A backlog leaves memory for the new bytes of other workers.
        let _turn = match bytes > SMALL_BYTES {
            true => self.limits.parts.acquire().await.ok(),
            false => None,
        };
        let _memory = self.limits.request(bytes).await;
        let (hash, data) = self.read_part(journal, range).await?;
        let part = Part {
            number,
            from,
            bytes,
            hash,
        };

        let core = self.limits.core.acquire().await;
        let sealed = chain.seal(Folder::Parts, &part.name(), data).await;
        drop(core);
        chain.put(Folder::Parts, &part.name(), sealed).await?;
        Ok(part)
    }
}
