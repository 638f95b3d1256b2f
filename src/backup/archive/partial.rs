//! Restores only some paths of a state: first the tables, and then the content of those paths. [Maps](super::map) spare reading the rest.

use std::{collections::BTreeSet, path::PathBuf};

use futures::{FutureExt, StreamExt, TryStreamExt, future, stream};

use super::{
    Found, READS_MAX,
    map::Map,
    restore::{Download, Placed},
};
use crate::{backup::Error, client::restore::DryReplay, domain::Offset};

impl Found {
    /// Makes a volume that has these paths. Returns false if the state ends within a group, which only a whole restore can leave out.
    pub(super) async fn replay_only(&self, dir: PathBuf, only: &[PathBuf]) -> Result<bool, Error> {
        let extents = self.extents(self.mark.position()).await?;
        let tables = DryReplay::begin(self.worker.clone(), dir).await?;
        let tables = self.feed(tables, extents.clone()).await?;
        let Some(content) = tables.go_on_with(only.to_vec()).await? else {
            return Ok(false);
        };
        self.feed(content, extents).await?.finish().await?;
        Ok(true)
    }

    /// Gives a replay at least the records that it writes.
    async fn feed(
        &self,
        mut replay: Box<DryReplay>,
        extents: Vec<Placed>,
    ) -> Result<Box<DryReplay>, Error> {
        let inodes = replay.inodes().cloned();
        let inodes = inodes.as_ref();
        let with_map = move |placed: Placed| async move {
            let map = placed.chain.map(placed.extent.unit).await?;
            Ok::<_, Error>(
                stream::iter(downloads(&placed, map, inodes))
                    .map(Ok::<_, Error>)
                    .boxed(),
            )
        };
        let mut records = stream::iter(extents)
            .map(with_map)
            .buffered(READS_MAX)
            .try_flatten()
            .try_buffered(READS_MAX)
            .boxed();
        let mut at = Offset::ZERO;
        while let Some((_, data)) = records.try_next().await? {
            let bytes = data.len() as u64;
            replay = replay.push(at, data).await?;
            at.0 += bytes;
        }
        Ok(replay)
    }
}

/// The records of an extent that change these inodes, or else the tables.
fn downloads(placed: &Placed, map: Option<Map>, inodes: Option<&BTreeSet<usize>>) -> Vec<Download> {
    let range = &placed.extent.range;
    match (map, inodes) {
        (None, _) => placed.downloads(vec![range.clone()]).collect(),
        (Some(map), Some(inodes)) => placed.downloads(map.content(inodes, range)).collect(),
        (Some(map), None) => vec![future::ok((Offset::ZERO, map.tables(range))).boxed()],
    }
}
