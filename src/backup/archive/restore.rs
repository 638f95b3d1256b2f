//! Downloads a state, into plain files or into the data directory of a new cluster.

use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt, TryStreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};

use super::{
    Archive, Fallback, JobState, READS_MAX, Search,
    chain::{COLD, Chain, DAMAGED, PRUNED_MEANWHILE},
    compaction::Compaction,
    extent::Extent,
    format::{Base, Header, Mark},
    index::Index,
};
use crate::{
    backup::{Error, Flaw, Unreadable, s3::Folder, scratch::Scratch},
    client::restore::{DryReplay, VolumeReplay},
    console::Progress,
    domain::{ClusterId, Epoch, NodeId, Offset, OffsetRange, WorkerRef},
    env::task,
    node::backup::{NewImage, OldCluster},
    rules::{
        fold,
        history::{Marks, Revived, SECOND_MS},
    },
};

/// A state that can be restored, if its objects are whole.
pub(crate) struct Found {
    pub(crate) worker: WorkerRef,
    /// Why the worker may have had later files.
    pub(crate) inexact: Option<String>,
    /// An object that the search has met, and that this state does without.
    pub(crate) avoided: Option<Unreadable>,
    pub(super) chain: Chain,
    pub(super) index: Arc<Index>,
    pub(super) mark: Mark,
    pub(super) header: Header,
}

/// Bytes of a journal, with their offset.
pub(super) type Download = BoxFuture<'static, Result<(Offset, Bytes), Error>>;

/// An extent of a state.
#[derive(Clone)]
pub(super) struct Placed {
    pub(super) chain: Arc<Chain>,
    pub(super) extent: Extent,
    /// Its offset in the journal.
    at: u64,
    /// The base that lists it. That is lost with any of its objects.
    base: Option<Base>,
}

impl Placed {
    /// One download for each object that has some of these ranges.
    pub(super) fn downloads(
        &self,
        wanted: Vec<Range<u64>>,
    ) -> impl Iterator<Item = Download> + use<> {
        let Self {
            chain,
            extent,
            at,
            base,
        } = self.clone();
        extent.sources().filter_map(move |source| {
            let overlaps =
                |it: &&Range<u64>| it.start < source.range.end && source.range.start < it.end;
            let wanted: Vec<_> = wanted.iter().filter(overlaps).cloned().collect();
            let at =
                Offset(at + (wanted.first()?.start.max(source.range.start) - extent.range.start));
            let chain = chain.clone();
            let download = async move {
                match Error::split(chain.download(&source, &wanted).await)? {
                    Ok(data) => Ok((at, data)),
                    Err(object) => Err(Error::Unreadable(Unreadable {
                        base: base.map(|it| it.to_string().into()),
                        ..object
                    })),
                }
            };
            Some(download.boxed())
        })
    }
}

/// Those of the base, and of the records up to `end`.
async fn extents(chain: &Chain, index: &Index, end: Offset) -> Result<Vec<Placed>, Error> {
    let chain = Arc::new(chain.clone());
    let base = index.base_for(end);
    let mut all = Vec::<Placed>::new();
    for extent in chain.extents(base).await? {
        let at = all.last().map_or(0, |it| it.at + it.extent.bytes());
        all.push(Placed {
            chain: chain.clone(),
            extent,
            at,
            base: Some(base),
        });
    }
    all.extend(
        index
            .records(end)
            .into_iter()
            .map(|(segment, range)| Placed {
                chain: chain.clone(),
                at: range.start.0,
                extent: Extent::of_records(segment, range),
                base: None,
            }),
    );
    Ok(all)
}

/// Their bytes, in order.
pub(super) fn journal(extents: Vec<Placed>) -> BoxStream<'static, Result<(Offset, Bytes), Error>> {
    let downloads = extents
        .into_iter()
        .flat_map(|it| it.downloads(vec![it.extent.range.clone()]));
    stream::iter(downloads).buffered(READS_MAX).boxed()
}

/// Reads all objects of the state at an offset, and keeps nothing.
pub(super) async fn check(chain: &Chain, index: &Index, offset: Offset) -> Result<(), Error> {
    let mut pieces = journal(extents(chain, index, offset).await?);
    while pieces.try_next().await?.is_some() {}
    Ok(())
}

impl Found {
    /// The time of its last change.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.mark.unix_ms
    }

    /// The step to which the servers may have thinned the times around `at`, before they uploaded the change that follows this state.
    pub(super) fn thinned_to_ms(&self, at: u64) -> Option<u64> {
        let mut uploads = self.index.changes();
        let next = uploads.find(|it| it.segment.to > self.mark.position())?;
        let step = Marks::step_ms(next.written.0.saturating_sub(at));
        let may_hide_changes = step > SECOND_MS
            && at != self.unix_ms()
            && !at.is_multiple_of(step)
            && next.segment.first_date.0 <= at.next_multiple_of(step);
        may_hide_changes.then_some(step)
    }

    /// Forgets a removal of the worker after this time, or a new cluster would let it expire.
    pub(crate) fn forget_removal_after(&mut self, unix_ms: u64) {
        self.header.retired_ms.take_if(|at| *at >= unix_ms);
    }

    /// Of its base and its records.
    pub(crate) fn bytes(&self) -> u64 {
        let base = self.base();
        base.bytes + self.mark.offset - base.at.0
    }

    /// The offsets between its base and its records.
    pub(super) fn padding(&self) -> OffsetRange {
        let base = self.base();
        OffsetRange {
            from: Offset(base.bytes),
            to: base.at,
        }
    }

    /// Stores it in a new cluster, `compacted` if it was [measured](Compaction::measure).
    async fn add_to(
        &self,
        image: &mut NewImage,
        compacted: Option<OffsetRange>,
        mut on_bytes: impl FnMut(usize),
    ) -> Result<(), Error> {
        let header = &self.header;
        let compacted_to = compacted.map_or(Offset::ZERO, |it| it.to);
        let revived = image
            .add(Revived {
                name: self.worker.clone(),
                epoch: Epoch(header.epoch),
                first_epoch: Epoch(header.first_epoch),
                padding: compacted.unwrap_or(self.padding()),
                cut_min: self.base().valid_from.max(compacted_to),
                tail: self.mark.position(),
                unix_ms: self.mark.unix_ms,
                stopped_by: header.stopped_by.clone(),
                retired_at_unix_ms: header.retired_ms,
            })
            .await?;

        if let Some(padding) = compacted {
            let (mut compaction, mut progress) = (
                Compaction::begin(self, padding.to).await?,
                fold::Progress::Scanned,
            );
            let mut end = Offset::ZERO;
            while !matches!(progress, fold::Progress::Done(_)) {
                (compaction, progress) = compaction.step().await?;
                if let fold::Progress::Records(records) = &progress {
                    on_bytes(records.len());
                    image.append(&revived, end, records.clone()).await?;
                    end.0 += records.len() as u64;
                }
            }
            assert!(
                end <= padding.from && progress == fold::Progress::Done(padding.to),
                "a compaction is as it was measured"
            );
            image.end_base(revived.id, end).await?;
        }

        let mut extents = self.extents(self.mark.position()).await?;
        extents.retain_mut(|it| {
            let skipped = compacted_to.0.saturating_sub(it.at).min(it.extent.bytes());
            it.at += skipped;
            it.extent.range.start += skipped;
            it.extent.bytes() > 0
        });
        let mut pieces = journal(extents);
        while let Some((at, data)) = pieces.try_next().await? {
            on_bytes(data.len());
            image.append(&revived, at, data).await?;
        }
        Ok(())
    }

    pub(super) fn base(&self) -> Base {
        self.index.base_for(self.mark.position())
    }

    pub(super) async fn extents(&self, end: Offset) -> Result<Vec<Placed>, Error> {
        extents(&self.chain, &self.index, end).await
    }

    /// Checks the state without writing the content of its files, and returns their number.
    async fn replay_dry(&self, dir: PathBuf) -> Result<u64, Error> {
        let mut replay = DryReplay::begin(self.worker.clone(), dir).await?;
        let mut journal = journal(self.extents(self.mark.position()).await?);
        while let Some((at, data)) = journal.try_next().await? {
            replay = replay.push(at, data).await?;
        }
        Ok(replay.finish().await?.unwrap_or(0))
    }

    /// Makes the files in a directory that is empty or missing, and returns their number. `progress` gets the bytes so far.
    pub(crate) async fn restore(
        &self,
        to: PathBuf,
        only: &[PathBuf],
        progress: impl Fn(u64) + Sync,
    ) -> Result<u64, Error> {
        let (base, mut end) = (self.base(), self.mark.position());
        let replay = VolumeReplay::begin(self.worker.clone(), to).await?;
        if !only.is_empty() && Box::pin(self.replay_only(replay.directory(), only)).await? {
            return Ok(replay.finish(only.to_vec()).await?);
        }
        loop {
            let (pieces, replayed) = replay.replay(self.padding(), end);
            let feed = async {
                let (pieces, mut journal, mut done) =
                    (pieces, journal(self.extents(end).await?), 0);
                while let Some(piece) = journal.try_next().await? {
                    done += piece.1.len() as u64;
                    progress(done);
                    if pieces.send(piece).await.is_err() {
                        break; // the replay says why it has ended
                    }
                }
                Ok::<_, Error>(())
            };
            let (fed, replayed) = futures::join!(feed, replayed);
            fed?;
            match replayed? {
                Some(group) if group >= base.valid_from => end = group,
                Some(_) => {
                    return Err(self.chain.damage(
                        Folder::Bases,
                        &base.to_string(),
                        Flaw::Malformed,
                    ));
                }
                None => return Ok(replay.finish(only.to_vec()).await?),
            }
        }
    }
}

impl Search {
    /// Restores a worker's latest state into scratch space, and returns it with the number of its files. Damage is noted in the
    /// archive, so that the leader uploads the worker anew.
    pub(crate) async fn verify(&mut self, scratch: &Path) -> Result<(Found, u64), Error> {
        self.verify_within(scratch, |_| std::future::ready(true))
            .await
    }

    /// The same, but the content of the files is written only if the scratch space `has_room` for so many bytes.
    pub(crate) async fn verify_within<F: Future<Output = bool>>(
        &mut self,
        scratch: &Path,
        has_room: impl FnOnce(u64) -> F,
    ) -> Result<(Found, u64), Error> {
        let scratch = scratch.to_owned();
        let scratch = task::blocking(move || Scratch::new(&scratch, 0)).await?;
        let restore = async {
            let found = self.find(None, Fallback::Fail).await?;
            if let Some(object) = found.avoided {
                return Err(Error::Unreadable(object));
            }
            let to = scratch.dir.join("worker");
            let files = match has_room(found.bytes()).await {
                true => found.restore(to, &[], |_| {}).await?,
                false => found.replay_dry(to).await?,
            };
            Ok::<_, Error>((found, files))
        };
        let restored = Box::pin(restore).await;
        task::blocking(move || drop(scratch)).await;
        match restored {
            Err(Error::Unreadable(object)) if self.was_pruned(&object).await? => {
                Err(self.newest().archive.lacks(PRUNED_MEANWHILE))
            }
            // A newer chain, whose upload is under way, is not to blame for an older one.
            Err(Error::Unreadable(mut object)) if self.newest().owns(&object) => {
                let note = if object.is_cold() { COLD } else { DAMAGED };
                object.advice = Some(match self.newest().note(note).await {
                    Ok(()) => {
                        "again in an hour: a running cluster will upload the worker again".into()
                    }
                    Err(error) => format!(
                        "again with write access to the archive, so that a running cluster learns \
                         of the unreadable object ({error})"
                    ),
                });
                Err(Error::Unreadable(object))
            }
            restored => restored,
        }
    }
}

impl Archive {
    /// Makes the data directory of a new cluster's first node, which has these states and follows the cluster `from`. If the states
    /// `are_earlier` than the latest on purpose, that cluster takes no later changes from surviving workers.
    pub(crate) async fn restore_cluster(
        &self,
        (states, jobs): (&[&Found], &[&JobState]),
        data_dir: &Path,
        from: ClusterId,
        old: OldCluster,
        are_earlier: bool,
    ) -> Result<(ClusterId, NodeId), Error> {
        let sizes = states
            .iter()
            .map(|it| it.bytes())
            .chain(jobs.iter().map(|it| it.bytes()));
        let (mut total, mut done) = (sizes.sum::<u64>(), 0);

        // The records may be three times as long as the files, and the new server needs room to work.
        let room = NewImage::free_bytes(data_dir)? / 4 * 3;
        let mut compacted = vec![None; states.len()];
        for (found, compacted) in states.iter().zip(&mut compacted) {
            if total > room {
                let _measuring = Progress::spinner(format!(
                    "the disk is small, so {} is compacted",
                    found.worker
                ));
                match Box::pin(Compaction::measure(found)).await {
                    Err(Error::BadRecords(why)) => {
                        tracing::warn!(worker = %found.worker, "{}", why.message)
                    }
                    measured => *compacted = measured?,
                }
                total -= compacted.map_or(0, |it| it.bytes() - found.padding().bytes());
            }
        }

        let mut image = NewImage::begin(from, data_dir, total).await?;
        if are_earlier {
            image.abandon_later_changes();
        }
        let progress = Progress::bytes(total, format!("reading {self}"));
        for (found, compacted) in states.iter().zip(compacted) {
            let on_bytes = |bytes| {
                done += bytes as u64;
                progress.set(done);
            };
            Box::pin(found.add_to(&mut image, compacted, on_bytes)).await?;
        }

        // The newest manifest has the cluster's defaults, and so comes last.
        let mut jobs = jobs.to_vec();
        jobs.sort_by_key(|it| (it.cluster() == from, it.name.number));
        for job in jobs {
            let journals = image.add_job(job.export.clone()).await?;
            let mut parts = job.download();
            while let Some((id, at, data)) = parts.try_next().await? {
                done += data.len() as u64;
                if let Some(journal) = journals.get(&id) {
                    image.append(journal, at, data).await?;
                }
                progress.set(done);
            }
        }
        image.revoke(self.revocations().await?).await?;
        Ok(image.finish(old).await?)
    }
}
