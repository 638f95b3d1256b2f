//! Moves bytes of a journal into a chain, within a bound on memory.

use std::{collections::BTreeSet, ops::Range};

use futures::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use prost::Message;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::Shared;
use crate::{
    backup::{
        Error,
        archive::{
            chain::Chain,
            extent::Unit,
            format::{PART_BYTES, Parts},
            map::Mapper,
        },
        s3::Folder,
    },
    codec::ops::OpenGroup,
    console::Failure,
    domain::Offset,
    rules::Journal,
};

/// A backlog and a base are cut into units of about this length.
const UNIT_BYTES: u64 = 32 << 20;
const SCAN_BYTES: u64 = 1 << 20;
/// The bytes under way. A request counts as [`REQUEST_BYTES`] at least, which bounds their number.
const BYTES_MAX: u32 = 24 << 20;
const REQUEST_BYTES: u32 = 512 << 10;
/// Parts under way. They leave memory for the segments of other workers.
const PARTS_MAX: usize = 4;
/// Checks under way. Each holds the listing of a chain.
const CHECKS_MAX: usize = 8;

pub(super) struct Limits {
    bytes: Semaphore,
    pub(super) parts: Semaphore,
    pub(super) checks: Semaphore,
    /// Reading and compressing take one core at most.
    pub(super) core: Semaphore,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            bytes: Semaphore::new(BYTES_MAX as usize),
            parts: Semaphore::new(PARTS_MAX),
            checks: Semaphore::new(CHECKS_MAX),
            core: Semaphore::new(1),
        }
    }
}

impl Limits {
    pub(super) async fn request(&self, bytes: u64) -> Option<SemaphorePermit<'_>> {
        let bytes = u32::try_from(bytes.min(PART_BYTES))
            .unwrap_or(BYTES_MAX)
            .max(REQUEST_BYTES);
        self.bytes.acquire_many(bytes).await.ok()
    }
}

/// Why an uploader begins again.
pub(super) enum Stop {
    /// The journal was cut or trimmed meanwhile, or its chain is lost.
    Changed,
    /// This server cannot read bytes of the journal.
    Unreadable(Failure),
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error.for_server())
    }
}

impl Shared {
    /// Appends a range of a journal to `content`.
    pub(super) async fn read(
        &self,
        view: &Journal,
        range: Range<u64>,
        content: Vec<u8>,
    ) -> Result<Vec<u8>, Stop> {
        self.volumes
            .read(view, range, content)
            .await
            .map_err(|why| Stop::Unreadable(Failure::error(why)))?
            .ok_or(Stop::Changed)
    }

    /// Writes an object that has a `header`, and then a range of a journal.
    pub(super) async fn put(
        &self,
        chain: &Chain,
        (folder, name): (Folder, &str),
        header: Vec<u8>,
        view: &Journal,
        range: Range<u64>,
    ) -> Result<(), Stop> {
        let _memory = self.limits.request(range.end - range.start).await;
        let core = self.limits.core.acquire().await;
        let sealed = chain
            .seal(folder, name, self.read(view, range, header).await?)
            .await;
        drop(core);
        Ok(chain.put(folder, name, sealed).await?)
    }

    /// Writes the parts that no earlier attempt or leader has written. The view has their bytes from `at` on.
    pub(super) async fn put_parts(
        &self,
        chain: &Chain,
        view: &Journal,
        parts: Parts,
        at: u64,
    ) -> Result<(), Stop> {
        let turn = self.limits.request(0).await;
        let listed = chain
            .place()
            .list(Folder::Parts, &format!("{parts}."), |_| false)
            .await?;
        drop(turn);
        self.put_missing(
            chain,
            view,
            parts,
            at,
            listed.into_iter().map(|it| it.name).collect(),
        )
        .await
    }

    fn put_missing<'a>(
        &'a self,
        chain: &'a Chain,
        view: &'a Journal,
        parts: Parts,
        at: u64,
        there: BTreeSet<String>,
    ) -> BoxFuture<'a, Result<(), Stop>> {
        let puts = parts
            .each()
            .filter(move |(name, _)| !there.contains(name))
            .map(move |(name, range)| async move {
                let _turn = self.limits.parts.acquire().await;
                let in_view = |offset| at + (offset - parts.range().start);
                let range = in_view(range.start)..in_view(range.end);
                self.put(chain, (Folder::Parts, &name), Vec::new(), view, range)
                    .await
            });
        Box::pin(stream::iter(puts).buffer_unordered(PARTS_MAX).try_collect())
    }

    /// Gives a mapper the records in a range, until they are enough for a unit or end. Uploads their map under the name of the `unit`
    /// that ends at an offset of the mapper.
    pub(super) async fn scan(
        &self,
        chain: &Chain,
        view: &Journal,
        mut unread: Range<u64>,
        mut mapper: Mapper,
        unit: impl Fn(Offset) -> Parts,
    ) -> Result<Scanned, Stop> {
        let _memory = self
            .limits
            .request((unread.end - unread.start).min(2 * SCAN_BYTES))
            .await;
        let settled = |it: &Mapper| it.group.0.map_or(it.end(), |group| group.0);
        let from = settled(&mapper);
        while !unread.is_empty()
            && settled(&mapper) - from < if mapper.is_full() { 1 } else { UNIT_BYTES }
        {
            let _core = self.limits.core.acquire().await;
            let to = unread.end.min(unread.start + SCAN_BYTES);
            let data = self.read(view, unread.start..to, Vec::new()).await?;
            mapper
                .push(data.into())
                .map_err(|error| Failure::error(error.to_string()))?;
            unread.start = to;
        }
        let scanned = Scanned {
            settled: Offset(settled(&mapper)),
            end: mapper.end(),
            group: mapper.group,
            tag: mapper.tag,
            has_more: !unread.is_empty(),
        };
        if let Some((name, map)) = Unit::Parts(unit(scanned.settled))
            .map_name()
            .zip(mapper.finish())
        {
            let sealed = chain.seal(Folder::Parts, &name, map.encode_to_vec()).await;
            chain.put(Folder::Parts, &name, sealed).await?;
        }
        Ok(scanned)
    }
}

/// The records of a unit.
pub(super) struct Scanned {
    /// The end of the last whole record, and of the last one that is in no unfinished `group`.
    pub(super) end: u64,
    pub(super) settled: Offset,
    pub(super) group: OpenGroup,
    /// The highest of their tags.
    pub(super) tag: u64,
    pub(super) has_more: bool,
}
