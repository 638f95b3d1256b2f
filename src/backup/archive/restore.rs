//! Downloads a state, into plain files or into the data directory of a new cluster.

use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};

use super::{
    Archive, Fallback, READS_MAX, Search,
    chain::{COLD, Chain, DAMAGED},
    format::{Base, Header, Mark, Parts, Segment},
    index::Index,
};
use crate::{
    backup::{Error, Flaw, Unreadable, s3::Folder, scratch::Scratch},
    client::restore::{DryReplay, VolumeReplay},
    console::Progress,
    domain::{ClusterId, Epoch, NodeId, Offset, OffsetRange, WorkerRef, history::Revived},
    env::task,
    node::backup::{NewImage, OldCluster},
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

/// An object with bytes of a journal.
enum Source {
    Part(String, Range<u64>),
    Segment(Segment),
}

async fn download(
    chain: Chain,
    source: Source,
    wanted: Range<u64>,
) -> Result<(Offset, Bytes), Error> {
    let (from, data) = match source {
        Source::Segment(segment) => (segment.from, chain.segment(segment).await?.1),
        Source::Part(name, range) => match chain
            .read(Folder::Parts, &name, range.end - range.start)
            .await?
        {
            data if data.len() as u64 == range.end - range.start => (range.start, data),
            _ => return Err(chain.damage(Folder::Parts, &name, Flaw::Malformed)),
        },
    };
    let within = |at: u64| {
        usize::try_from(at.saturating_sub(from)).map_or(data.len(), |it| it.min(data.len()))
    };
    Ok((
        Offset(wanted.start.max(from)),
        data.slice(within(wanted.start)..within(wanted.end)),
    ))
}

fn parts(
    of: Option<Parts>,
    wanted: Range<u64>,
) -> impl Iterator<Item = (Source, Range<u64>)> + Send {
    of.into_iter()
        .flat_map(Parts::each)
        .filter_map(move |(name, range)| {
            (range.start < wanted.end && wanted.start < range.end)
                .then(|| (Source::Part(name, range), wanted.clone()))
        })
}

/// The base for an offset, once its seal has proven its name.
async fn base(chain: &Chain, index: &Index, offset: u64) -> Result<Base, Error> {
    let base = index.base_for(offset);
    if base != Base::default() {
        chain.read(Folder::Bases, &base.to_string(), 0).await?;
    }
    Ok(base)
}

/// The bytes of the base, and of the records up to `end`, in order.
fn journal(
    chain: &Chain,
    index: &Index,
    base: Base,
    end: u64,
) -> BoxStream<'static, Result<(Offset, Bytes), Error>> {
    let records = index
        .records(end)
        .into_iter()
        .flat_map(|(segment, wanted)| {
            let inline = segment
                .parts()
                .is_none()
                .then(|| (Source::Segment(segment), wanted.clone()));
            parts(segment.parts(), wanted).chain(inline)
        });
    let chain = chain.clone();
    stream::iter(parts(Some(Parts::Base(base)), 0..base.bytes).chain(records))
        .map(move |(source, wanted)| download(chain.clone(), source, wanted))
        .buffered(READS_MAX)
        .boxed()
}

/// Reads all objects of the state at an offset, and keeps nothing.
pub(super) async fn check(chain: &Chain, index: &Index, offset: u64) -> Result<(), Error> {
    let mut pieces = journal(chain, index, base(chain, index, offset).await?, offset);
    while pieces.try_next().await?.is_some() {}
    Ok(())
}

impl Found {
    /// The time of its last change.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.mark.unix_ms
    }

    /// Of its base and its records.
    pub(crate) fn bytes(&self) -> u64 {
        let base = self.index.base_for(self.mark.offset);
        base.bytes + self.mark.offset - base.at
    }

    async fn base(&self) -> Result<Base, Error> {
        base(&self.chain, &self.index, self.mark.offset).await
    }

    fn journal(&self, base: Base, end: u64) -> BoxStream<'static, Result<(Offset, Bytes), Error>> {
        journal(&self.chain, &self.index, base, end)
    }

    /// Checks the state without writing the content of its files, and returns their number.
    async fn replay_dry(&self, dir: PathBuf) -> Result<u64, Error> {
        let mut replay = DryReplay::begin(self.worker.clone(), dir).await?;
        let mut journal = self.journal(self.base().await?, self.mark.offset);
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
        let (base, mut end) = (self.base().await?, self.mark.offset);
        let replay = VolumeReplay::begin(self.worker.clone(), to).await?;
        let padding = OffsetRange {
            from: Offset(base.bytes),
            to: Offset(base.at),
        };
        loop {
            let (pieces, replayed) = replay.replay(padding, Offset(end));
            let feed = async {
                let (pieces, mut journal, mut done) = (pieces, self.journal(base, end), 0);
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
                Some(group) if group.0 >= base.valid_from => end = group.0,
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
            // A newer chain, whose upload is under way, is not to blame for an older one.
            Err(Error::Unreadable(mut object)) if self.newest().owns(&object) => {
                let note = if object.is_cold() { COLD } else { DAMAGED };
                object.advice = Some(match self.newest().note(note).await {
                    Ok(()) => {
                        "again in an hour: a running cluster will upload the worker anew".into()
                    }
                    Err(error) => format!(
                        "again with the right to write, so that a running cluster learns of it ({error})"
                    ),
                });
                Err(Error::Unreadable(object))
            }
            restored => restored,
        }
    }
}

impl Archive {
    /// Makes the data directory of a new cluster's first node, which has these states and follows the cluster `from`.
    pub(crate) async fn restore_cluster(
        &self,
        states: &[Found],
        data_dir: &Path,
        from: ClusterId,
        old: OldCluster,
    ) -> Result<(ClusterId, NodeId), Error> {
        let (total, mut done) = (states.iter().map(Found::bytes).sum(), 0);
        let mut image = NewImage::begin(from, data_dir, total).await?;
        let progress = Progress::bytes(total, format!("reading {self}"));
        for found in states {
            let (base, header) = (found.base().await?, &found.header);
            let journal = image
                .add(Revived {
                    name: found.worker.clone(),
                    epoch: Epoch(header.epoch),
                    first_epoch: Epoch(header.first_epoch),
                    padding: OffsetRange {
                        from: Offset(base.bytes),
                        to: Offset(base.at),
                    },
                    cut_min: Offset(base.valid_from),
                    tail: Offset(found.mark.offset),
                    unix_ms: found.mark.unix_ms,
                    stopped_by: header.stopped_by.clone(),
                    retired_at_unix_ms: header.retired_ms,
                })
                .await?;
            let mut pieces = found.journal(base, found.mark.offset);
            while let Some((at, data)) = pieces.try_next().await? {
                done += data.len() as u64;
                image.append(&journal, at, data).await?;
                progress.set(done);
            }
        }
        Ok(image.finish(old).await?)
    }
}
