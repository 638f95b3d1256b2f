//! Compacts a state while it is downloaded, for a new server whose disk is too small for all its
//! records. That needs no scratch space, but reads the objects several times.

use bytes::Bytes;
use futures::{TryStreamExt, stream::BoxStream};
use tokio::runtime::Handle;

use super::{
    Found,
    restore::{Placed, journal},
};
use crate::{
    backup::Error,
    console::Failure,
    domain::{Offset, OffsetRange, limits::PADDING_BYTES_MIN},
    env::task,
    rules::fold::{Bounds, Compactor, Progress, Unfoldable},
};

/// The last records stay as they are, because surviving hosts compare their journals with them.
const KEPT_BYTES: u64 = 8 << 20;
/// Half a GiB of memory at most. Each further such number of ranges costs more downloads.
const BOUNDS: Bounds = Bounds {
    ranges: 1 << 23,
    ..Bounds::DEFAULT
};

impl From<Unfoldable> for Error {
    fn from(why: Unfoldable) -> Self {
        Self::BadRecords(Failure::error(format!(
            "the worker's archived journal cannot be compacted: {why}"
        )))
    }
}

pub(super) struct Compaction {
    compactor: Compactor,
    download: Download,
}

/// Reads forward, and begins again when an earlier offset is asked for.
struct Download {
    extents: Vec<Placed>,
    rest: BoxStream<'static, Result<(Offset, Bytes), Error>>,
    last: (Offset, Bytes),
}

impl Download {
    async fn read(&mut self, range: OffsetRange) -> Result<Vec<Bytes>, Error> {
        if range.from < self.last.0 {
            self.rest = journal(self.extents.clone());
            self.last = (Offset::ZERO, Bytes::new());
        }
        while range.from.since(self.last.0) >= self.last.1.len() as u64 {
            let next = self.rest.try_next().await?;
            self.last = next
                .filter(|it| it.0 <= range.from)
                .ok_or(Unfoldable::Torn(range.from.0))?;
        }

        let (at, data) = &self.last;
        let place = |offset: Offset| {
            usize::try_from(offset.since(*at)).map_or(data.len(), |it| it.min(data.len()))
        };
        Ok(vec![data.slice(place(range.from)..place(range.to))])
    }
}

impl Compaction {
    /// Begins to compact the records of a state up to an offset.
    pub(super) async fn begin(found: &Found, to: Offset) -> Result<Box<Self>, Error> {
        let extents = found.extents(found.mark.position()).await?;
        Ok(Box::new(Self {
            compactor: Compactor::new(found.padding(), to, BOUNDS),
            download: Download {
                rest: journal(extents.clone()),
                extents,
                last: (Offset::ZERO, Bytes::new()),
            },
        }))
    }

    pub(super) async fn step(mut self: Box<Self>) -> Result<(Box<Self>, Progress), Error> {
        let runtime = Handle::current();
        task::blocking(move || {
            let Self {
                compactor,
                download,
            } = &mut *self;
            let progress = compactor.step(&mut |range| runtime.block_on(download.read(range)))?;
            Ok((self, progress))
        })
        .await
    }

    /// The padding that a state has at least after a compaction; `None` if that saves nothing.
    pub(super) async fn measure(found: &Found) -> Result<Option<OffsetRange>, Error> {
        let to = Offset(found.mark.offset.saturating_sub(KEPT_BYTES));
        if to <= found.base().valid_from {
            return Ok(None);
        }

        let mut compaction = Self::begin(found, to).await?;
        let mut bytes = 0;
        loop {
            let progress;
            (compaction, progress) = compaction.step().await?;
            bytes += compaction.compactor.skip_copying();
            if let Progress::Done(to) = progress {
                let saves =
                    to.0.saturating_sub(bytes) >= found.padding().bytes() + PADDING_BYTES_MIN;
                return Ok(saves.then_some(OffsetRange {
                    from: Offset(bytes),
                    to,
                }));
            }
        }
    }
}
