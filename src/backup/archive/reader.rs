//! One chain during a restore. It reads nothing until that is needed, and remembers which objects have failed.

use std::sync::Arc;

use prost::Message;

use super::{
    Head,
    chain::{Chain, PRUNED_MEANWHILE, REMOVED},
    choice::ChainFacts,
    dates::Upload,
    format::{Header, Segment, UnixMs},
    index::Index,
};
use crate::{
    backup::{Error, Flaw, Unreadable, s3::Folder},
    pb,
};

pub(super) struct Reader {
    pub(super) chain: Chain,
    /// `None` if all segments are lost.
    pub(super) newest: Option<Upload>,
    head: Option<Result<Head, Unreadable>>,
    index: Option<Arc<Index>>,
    /// Whether the index goes back further than the latest state needs.
    is_index_whole: bool,
    pub(super) unreadable: Vec<Unreadable>,
}

impl From<&Head> for Reader {
    fn from(head: &Head) -> Self {
        let newest = Upload {
            segment: head.segment,
            written: UnixMs(head.written_ms),
        };
        Self {
            head: Some(Ok(head.clone())),
            ..Self::new(head.chain.clone(), Some(newest))
        }
    }
}

impl Header {
    pub(super) fn dating(&self) -> pb::Dating {
        // The segment's seal has proven these bytes.
        pb::Dating::decode(&*self.dating).unwrap_or_default()
    }
}

impl Reader {
    fn new(chain: Chain, newest: Option<Upload>) -> Self {
        Self {
            chain,
            newest,
            head: None,
            index: None,
            is_index_whole: false,
            unreadable: Vec::new(),
        }
    }

    /// `None` if the chain's first segment is still on its way.
    pub(super) async fn open(chain: Chain) -> Result<Option<Self>, Error> {
        let newest = chain
            .newest()
            .await?
            .first()
            .map(|&(segment, written_ms)| Upload {
                segment,
                written: UnixMs(written_ms),
            });
        let has_begun = newest.is_some() || !chain.bases().await?.is_empty();
        Ok(has_begun.then(|| Self::new(chain, newest)))
    }

    pub(super) fn facts(&self) -> ChainFacts {
        // A chain counts from after the last date of its predecessor, even if that lies in the future.
        let since_ms = |head: &Head| match head.header.since_ms {
            since_ms if self.believed(since_ms) == since_ms => since_ms,
            _ => self.believed(head.header.span.unix_ms),
        };
        ChainFacts {
            id: self.chain.id.clone(),
            is_removed: self.chain.has_note(REMOVED),
            last_ms: self
                .newest
                .map_or(0, |it| it.believed(it.segment.last_date).0),
            since_ms: self.known_head().map(since_ms),
        }
    }

    pub(super) fn believed(&self, date: u64) -> u64 {
        self.newest.map_or(date, |it| it.believed(UnixMs(date)).0)
    }

    pub(super) fn known_head(&self) -> Option<&Head> {
        self.head.as_ref()?.as_ref().ok()
    }

    pub(super) async fn head(&mut self) -> Result<&Result<Head, Unreadable>, Error> {
        let head = match self.head.take() {
            Some(known) => known,
            None => Error::split(self.chain.head().await)?
                .and_then(|it| it.ok_or_else(|| self.missing(Folder::Segments, "*"))),
        };
        Ok(self.head.insert(head))
    }

    pub(super) fn missing(&self, folder: Folder, name: &str) -> Unreadable {
        self.chain.unreadable(folder, name, Flaw::Missing)
    }

    /// Returns whether this is news.
    pub(super) fn avoid(&mut self, object: &Unreadable) -> bool {
        let is_new = self.chain.owns(object) && !self.unreadable.contains(object);
        self.unreadable.extend(is_new.then(|| object.clone()));
        is_new
    }

    /// Lists the chain again after an object was missing. Returns whether `prune` has removed
    /// states since the last listing; the missing objects then no longer count as damage.
    pub(super) async fn follow_prune(&mut self) -> Result<bool, Error> {
        let is_missing = |it: &Unreadable| it.flaw == Flaw::Missing;
        let Some(old) = self
            .index
            .clone()
            .filter(|_| self.unreadable.iter().any(is_missing))
        else {
            return Ok(false);
        };
        let new = self.chain.index(|_| false).await?;
        let is_shorter = old
            .segments
            .iter()
            .any(|it| new.segments.binary_search(it).is_err())
            || old
                .bases
                .iter()
                .any(|it| new.bases.binary_search(it).is_err());
        if !is_shorter {
            return Ok(false);
        }

        let (listed, _) = self.chain.archive.all_chains(&self.chain.id.worker).await?;
        let Some(chain) = listed.into_iter().find(|it| it.id == self.chain.id) else {
            return Err(self.chain.archive.lacks(PRUNED_MEANWHILE));
        };
        if chain.pruned_ms() == 0 {
            return Ok(false);
        }
        self.chain = chain;
        self.index = Some(Arc::new(new));
        self.is_index_whole = true;
        self.unreadable.retain(|it| !is_missing(it));
        Ok(true)
    }

    pub(super) async fn header(
        &mut self,
        segment: Segment,
    ) -> Result<Result<Header, Unreadable>, Error> {
        if let Some(head) = self.known_head().filter(|it| it.segment == segment) {
            return Ok(Ok(head.header.clone()));
        }
        let read = Error::split(self.chain.segment(segment).await)?;
        if let Err(object) = &read {
            self.avoid(object);
        }
        Ok(read.map(|(header, _)| header))
    }

    /// The listing: all of it, or at least what the latest state needs.
    pub(super) async fn index(&mut self, is_whole: bool) -> Result<Arc<Index>, Error> {
        if let Some(index) = self
            .index
            .as_ref()
            .filter(|_| self.is_index_whole || !is_whole)
        {
            return Ok(index.clone());
        }
        let index = Arc::new(self.chain.index(|_| !is_whole).await?);
        self.is_index_whole = is_whole;
        Ok(self.index.insert(index).clone())
    }

    /// The listing without the objects that have failed.
    pub(super) async fn usable(&mut self, is_whole: bool) -> Result<Arc<Index>, Error> {
        match self.unreadable.is_empty() {
            true => self.index(is_whole).await,
            false => Ok(Arc::new(self.index(true).await?.without(&self.unreadable))),
        }
    }
}
