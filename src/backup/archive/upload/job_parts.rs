//! Knows which bytes of a job's journals the archive has, and uploads the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use futures::{FutureExt, StreamExt, TryStreamExt, stream};

use super::{Shared, transfer::Stop};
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
    domain::{Journal, JournalId, job::JobExport},
    env::task,
};

/// Smaller parts at a journal's end are merged with new bytes, which keeps manifests short.
const SMALL_BYTES: u64 = 1 << 20;
/// The limits of all uploads together bound the memory.
const PUTS_MAX: usize = 32;

#[derive(Default)]
pub(super) struct UploadedParts(BTreeMap<JournalId, Uploaded>);

struct Uploaded {
    /// The journal whose bytes the parts have.
    journal: Journal,
    /// The end of each checkpoint in it, with the checkpoint's log index.
    checkpoints: BTreeSet<(u64, u64)>,
    /// By offset. There may be gaps between them.
    parts: BTreeMap<u64, Part>,
    /// Whether the parts are known from a manifest only.
    is_inherited: bool,
}

impl Uploaded {
    /// The journals of a job, without parts.
    fn all_of(export: &JobExport) -> Vec<Self> {
        let workers: BTreeMap<_, _> = export.workers.iter().map(|it| (it.id, it)).collect();
        let journals = export.journals.iter().map(|journal| {
            let checkpoints = workers[&journal.owner].checkpoints.values();
            Self {
                journal: journal.clone(),
                checkpoints: checkpoints
                    .map(|it| (it.covered(journal.id).0, it.log_index))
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
        // A truncation drops all checkpoints that cover its bytes.
        let mut covering = self.checkpoints.range((part.range().end, 0)..);
        old.end_cuts() == new.end_cuts() && old.tail <= new.tail
            || covering.any(|it| later.checkpoints.contains(it))
    }

    /// The ranges to upload. Drops the small parts that they replace.
    fn take_missing(&mut self) -> Vec<Range<u64>> {
        let [base, own] = stored_ranges(&self.journal);
        while let Some(last) = self.parts.last_entry()
            && last.get().from >= own.start
            && last.get().bytes < SMALL_BYTES.min(2 * (own.end - last.get().range().end))
        {
            last.remove();
        }

        let mut missing = Vec::new();
        for Range { mut start, end } in [base, own] {
            let present = self.parts.range(start..end).map(|(_, it)| it.range());
            for next in present.chain(std::iter::once(end..end)) {
                while start < next.start {
                    missing.push(start..next.start.min(start + PART_BYTES));
                    start += PART_BYTES;
                }
                start = next.end;
            }
        }
        missing
    }
}

impl UploadedParts {
    pub(super) fn of(state: &JobState) -> Self {
        let journals = Uploaded::all_of(&state.export)
            .into_iter()
            .zip(state.manifest.parts());
        let journals = journals.map(|(it, parts)| {
            let parts = parts.iter().map(|it| (it.from, it.clone())).collect();
            (
                it.journal.id,
                Uploaded {
                    parts,
                    is_inherited: true,
                    ..it
                },
            )
        });
        Self(journals.collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn of_journal(&self, journal: JournalId) -> Vec<Part> {
        self.0[&journal].parts.values().cloned().collect()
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
        for journal in self.0.values_mut() {
            lost = journal
                .parts
                .extract_if(.., |_, it| !readable.contains(&it.name()))
                .last()
                .or(lost);
        }
        Ok(lost.map(|(_, it)| chain.place().url(Folder::Parts, &it.name())))
    }

    /// Follows the job's journals through truncations, compactions and removals.
    pub(super) async fn keep_unchanged(
        &mut self,
        shared: &Shared,
        export: &JobExport,
    ) -> Result<(), Stop> {
        let ids: BTreeSet<_> = export.journals.iter().map(|it| it.id).collect();
        self.0.retain(|id, _| ids.contains(id));

        for mut new in Uploaded::all_of(export) {
            if let Some(old) = self.0.get(&new.journal.id) {
                let ranges = stored_ranges(&new.journal);
                // The records prove nothing if old copies of the servers' disks were put back. So
                // inherited parts are compared from the end, until one is equal.
                let mut is_trusted = !old.is_inherited;
                for part in old.parts.values().rev() {
                    let fits = ranges
                        .iter()
                        .any(|it| it.start <= part.from && part.range().end <= it.end);
                    if fits
                        && (is_trusted && old.proves(&new, part)
                            || shared.read_part(&new.journal, part.range()).await?.0 == part.hash)
                    {
                        is_trusted = true;
                        new.parts.insert(part.from, part.clone());
                    }
                }
            }
            self.0.insert(new.journal.id, new);
        }
        Ok(())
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
        for it in self.0.values_mut() {
            let journal = std::sync::Arc::new(it.journal.clone());
            missing.extend(
                it.take_missing()
                    .into_iter()
                    .map(|range| (journal.clone(), range)),
            );
        }

        let puts = stream::iter(missing).map(|(journal, range)| {
            async move {
                Ok::<_, Stop>((
                    journal.id,
                    shared.put_part(chain, &journal, range, number).await?,
                ))
            }
            .boxed()
        });
        let mut puts = puts.buffer_unordered(PUTS_MAX).boxed();
        while let Some((journal, part)) = puts.try_next().await? {
            self.0
                .entry(journal)
                .and_modify(|it| drop(it.parts.insert(part.from, part)));
        }
        Ok(())
    }
}

impl Shared {
    /// Returns the hash and the bytes of a range.
    async fn read_part(
        &self,
        journal: &Journal,
        range: Range<u64>,
    ) -> Result<(String, Vec<u8>), Stop> {
        let _core = self.limits.core.acquire().await;
        let (archive, data) = (
            self.archive.clone(),
            self.read(journal, range, Vec::new()).await?,
        );
        Ok(task::blocking(move || (archive.hash_of(&data), data)).await)
    }

    async fn put_part(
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
