//! Downloads a state, into plain files or into the data directory of a new cluster.

use std::{
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};

use super::{
    Archive, Found, Head, READS_MAX,
    chain::{Chain, DAMAGED},
    format::{Base, Parts, Segment},
};
use crate::{
    backup::{Error, Flaw, s3::Folder, scratch::Scratch},
    client::restore::VolumeReplay,
    console::{Failure, Progress},
    domain::{ClusterId, Epoch, NodeId, Offset, OffsetRange, history::Revived},
    env::task,
    node::backup::{NewImage, OldCluster},
};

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

impl Found {
    /// The base, once its seal has proven its name.
    async fn base(&self) -> Result<Base, Error> {
        let base = self.index.base_for(self.mark.offset);
        if base != Base::default() {
            self.chain.read(Folder::Bases, &base.to_string(), 0).await?;
        }
        Ok(base)
    }

    /// The bytes of the base, and of the records up to `end`, in order.
    fn journal(&self, base: Base, end: u64) -> BoxStream<'static, Result<(Offset, Bytes), Error>> {
        let records = self
            .index
            .records(end)
            .into_iter()
            .flat_map(|(segment, wanted)| {
                let inline = segment
                    .parts()
                    .is_none()
                    .then(|| (Source::Segment(segment), wanted.clone()));
                parts(segment.parts(), wanted).chain(inline)
            });
        let (chain, all) = (
            self.chain.clone(),
            parts(Some(Parts::Base(base)), 0..base.bytes).chain(records),
        );
        stream::iter(all)
            .map(move |(source, wanted)| download(chain.clone(), source, wanted))
            .buffered(READS_MAX)
            .boxed()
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

impl Archive {
    /// Restores a worker's latest state into scratch space, and returns it with the number of its files. Damage is noted in the
    /// archive, so that the leader uploads the worker anew.
    pub(crate) async fn verify(
        &self,
        heads: &[Head],
        scratch: &Path,
    ) -> Result<(Found, u64), Failure> {
        let scratch = scratch.to_owned();
        let scratch = task::blocking(move || Scratch::new(&scratch, 0)).await?;
        let restore = async {
            let found = self.locate(heads, None).await?;
            let files = found
                .restore(scratch.dir.join("worker"), &[], |_| {})
                .await?;
            Ok::<_, Error>((found, files))
        };
        let restored = Box::pin(restore).await;
        task::blocking(move || drop(scratch)).await;
        match (restored, heads.last()) {
            // A newer chain, whose upload is under way, is not to blame for an older one.
            (Err(Error::Unreadable(object)), Some(head)) if head.chain.owns(&object) => {
                let failure = Failure::from(Error::Unreadable(object));
                Err(match head.chain.note(DAMAGED).await {
                    Ok(()) => failure.after("a running cluster will upload the worker anew"),
                    Err(other) => failure.after(&other.to_string()),
                })
            }
            (restored, _) => Ok(restored?),
        }
    }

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
