//! A *chain*: the objects of one worker's journal in one cluster. Within it, equal offsets have equal bytes, so two leaders that write
//! at once need no lock.

use std::{fmt, sync::atomic::Ordering};

use bytes::Bytes;

use super::{
    Archive,
    format::{Base, HEADER_BYTES_MAX, Header, Segment},
    index::Index,
};
use crate::{
    backup::{Error, Flaw, Place, Unreadable, s3::Folder, sealing},
    domain::{ClusterId, Epoch, JournalId, WorkerRef},
    env::task,
};

/// The notes on a chain. The last is followed by the time before which its states are thinned.
pub(super) const REMOVED: &str = "removed";
pub(super) const DAMAGED: &str = "damaged";
pub(super) const COLD: &str = "cold";
pub(super) const PRUNED: &str = "pruned-";
/// This note is followed by another cluster, whose chains were there while this one ran.
pub(super) const SAW: &str = "saw-";
/// What the archive lacks after a restore has raced with `prune`.
pub(super) const PRUNED_MEANWHILE: &str =
    "such state any more: `backup prune` has removed it while it was read";
/// So many of the newest segments are tried for a header.
pub(super) const HEADS_MAX: usize = 8;

/// The name of a chain's folder.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChainId {
    /// A hash of the worker's name.
    pub(super) worker: String,
    pub(super) cluster: ClusterId,
    pub(super) journal: JournalId,
    /// How often the journal was archived anew, after damage or a cut.
    pub(super) attempt: u32,
}

impl fmt::Display for ChainId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}-{}-{}-{}",
            self.worker, self.cluster, self.journal.0, self.attempt
        )
    }
}

impl ChainId {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let [worker, cluster, journal, attempt] = name.split('-').collect::<Vec<_>>()[..] else {
            return None;
        };
        let id = Self {
            worker: worker.into(),
            cluster: cluster.parse().ok()?,
            journal: JournalId(journal.parse().ok()?),
            attempt: attempt.parse().ok()?,
        };
        (worker.len() == 32 && id.to_string() == name).then_some(id)
    }

    /// Whether both are uploads of one journal.
    pub(super) fn has_journal_of(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.journal == other.journal
    }

    pub(super) fn next(&self) -> Self {
        Self {
            attempt: self.attempt.wrapping_add(1),
            ..self.clone()
        }
    }
}

/// With another kind of id, this is the chain of a [job](super::job).
#[derive(Clone)]
pub(super) struct Chain<Id = ChainId> {
    pub(super) archive: Archive,
    pub(super) id: Id,
    pub(super) notes: Vec<String>,
}

/// A chain with the newest header that can be read.
#[derive(Clone)]
pub(crate) struct Head {
    pub(super) chain: Chain,
    pub(crate) worker: WorkerRef,
    pub(super) segment: Segment,
    pub(super) header: Header,
    /// By the store's clock.
    pub(super) written_ms: u64,
    /// Why a newer one cannot be read.
    pub(super) damage: Option<Unreadable>,
}

impl Head {
    pub(super) fn order(&self) -> (u64, u64, u32) {
        (self.header.since_ms, self.era(), self.chain.id.attempt)
    }

    pub(super) fn era(&self) -> u64 {
        Epoch(self.header.first_epoch).era()
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.chain.id.cluster
    }

    pub(crate) fn folder(&self) -> String {
        self.chain.id.to_string()
    }

    /// Whether its worker was removed from that cluster.
    pub(crate) fn is_removed(&self) -> bool {
        self.chain.has_note(REMOVED)
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.damage.as_ref().is_some_and(|it| !it.is_cold()) || self.chain.has_note(DAMAGED)
    }

    pub(crate) async fn reach(&self) -> Result<Reach, Error> {
        let index = self.chain.index(|_| false).await?;
        let bookmarks = self
            .header
            .bookmarks
            .iter()
            .filter(|it| index.has(it.mark.position()));
        Ok(Reach {
            periods: index.periods(),
            bookmarks: bookmarks.map(|it| it.name.clone()).collect(),
            is_cold: index.has_cold || self.damage.as_ref().is_some_and(Unreadable::is_cold),
        })
    }
}

/// What the listing of a chain offers.
pub(crate) struct Reach {
    /// In each, every state can be restored.
    pub(crate) periods: Vec<(u64, u64)>,
    pub(crate) bookmarks: Vec<String>,
    /// Whether some of its segments are in a cold storage class.
    pub(crate) is_cold: bool,
}

impl<Id: fmt::Display> Chain<Id> {
    pub(super) fn new(archive: &Archive, id: Id) -> Self {
        Self {
            archive: archive.clone(),
            id,
            notes: Vec::new(),
        }
    }

    pub(super) fn place(&self) -> Place {
        self.archive.0.folder.below(&self.id.to_string())
    }

    pub(super) fn has_note(&self, note: &str) -> bool {
        self.notes.iter().any(|it| it == note)
    }

    /// Whether a check has found its latest state unreadable, so that the worker must be uploaded anew.
    pub(super) fn is_given_up(&self) -> bool {
        self.has_note(DAMAGED) || self.has_note(COLD)
    }

    pub(super) fn pruned_ms(&self) -> u64 {
        self.notes
            .iter()
            .filter_map(|it| it.strip_prefix(PRUNED)?.parse().ok())
            .max()
            .unwrap_or(0)
    }

    pub(super) async fn note(&self, note: &str) -> Result<(), Error> {
        self.archive
            .0
            .folder
            .put(Folder::Notes, &format!("{}.{note}", self.id), Bytes::new())
            .await
    }

    /// When a note was written, by the store's clock.
    pub(super) async fn noted_ms(&self, note: &str) -> Result<Option<u64>, Error> {
        let name = format!("{}.{note}", self.id);
        let listed = self.archive.0.folder.list(Folder::Notes, &name, |_| false);
        Ok(listed.await?.first().map(|it| it.written_ms()))
    }

    pub(super) fn unreadable(&self, folder: Folder, name: &str, flaw: Flaw) -> Unreadable {
        Unreadable {
            chain: Some(self.id.to_string()),
            folder,
            name: name.into(),
            url: self.place().url(folder, name),
            flaw,
            base: None,
            advice: None,
        }
    }

    pub(super) fn damage(&self, folder: Folder, name: &str, flaw: Flaw) -> Error {
        Error::Unreadable(self.unreadable(folder, name, flaw))
    }

    pub(super) fn owns(&self, object: &Unreadable) -> bool {
        object.chain == Some(self.id.to_string())
    }

    /// The name that an object is sealed with. It leaves the prefix out, so that an archive can be copied.
    fn sealed_name(&self, folder: Folder, name: &str) -> String {
        format!("{}/{}/{name}", self.id, folder.name())
    }

    pub(super) async fn seal(&self, folder: Folder, name: &str, content: Vec<u8>) -> Bytes {
        let (archive, name) = (self.archive.clone(), self.sealed_name(folder, name));
        task::blocking(move || sealing::seal(archive.0.key.as_ref(), &name, &content)).await
    }

    pub(super) async fn put(&self, folder: Folder, name: &str, sealed: Bytes) -> Result<(), Error> {
        let bytes = sealed.len() as u64;
        self.place().put(folder, name, sealed).await?;
        self.archive
            .0
            .uploaded_bytes
            .fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// One wrong answer proves no damage, so an object is asked for twice.
    pub(super) async fn read(
        &self,
        folder: Folder,
        name: &str,
        bytes_max: u64,
    ) -> Result<Bytes, Error> {
        let mut flaw = Flaw::Missing;
        for _ in 0..2 {
            let object = match self
                .place()
                .get(folder, name, sealing::sealed_max(bytes_max))
                .await
            {
                Ok(Some(object)) => object,
                Ok(None) => continue,
                Err(Error::Unreadable(object)) => {
                    return Err(self.damage(folder, name, object.flaw));
                }
                Err(error) => return Err(error),
            };
            self.archive
                .0
                .downloaded_bytes
                .fetch_add(object.len() as u64, Ordering::Relaxed);
            let (archive, name) = (self.archive.clone(), self.sealed_name(folder, name));
            match task::blocking(move || {
                sealing::open(archive.0.key.as_ref(), &name, object, bytes_max)
            })
            .await
            {
                Some(content) => return Ok(content),
                None => flaw = Flaw::Changed,
            }
        }
        Err(self.damage(folder, name, flaw))
    }
}

impl Chain {
    pub(super) async fn segment(&self, segment: Segment) -> Result<(Header, Bytes), Error> {
        let name = segment.to_string();
        let content = self
            .read(
                Folder::Segments,
                &name,
                segment.inline_bytes() + HEADER_BYTES_MAX,
            )
            .await?;
        Header::parse(segment, content)
            .ok_or_else(|| self.damage(Folder::Segments, &name, Flaw::Malformed))
    }

    /// The newest segments, each with the time of its upload.
    pub(super) async fn newest(&self) -> Result<Vec<(Segment, u64)>, Error> {
        let mut seen = 0;
        let is_last = |name: &str| {
            seen += usize::from(Segment::parse(name).is_some());
            seen == HEADS_MAX
        };
        let objects = self.place().list(Folder::Segments, "", is_last).await?;
        Ok(objects
            .iter()
            .filter_map(|it| Some((Segment::parse(&it.name)?, it.written_ms())))
            .take(HEADS_MAX)
            .collect())
    }

    /// `None` if it has no segment.
    pub(super) async fn head(&self) -> Result<Option<Head>, Error> {
        let mut damage = None;
        for (segment, written_ms) in self.newest().await? {
            match self.segment(segment).await {
                Ok((header, _)) => {
                    let worker = header.worker.parse().map_err(|_| {
                        self.damage(Folder::Segments, &segment.to_string(), Flaw::Malformed)
                    })?;
                    return Ok(Some(Head {
                        chain: self.clone(),
                        worker,
                        segment,
                        header,
                        written_ms,
                        damage,
                    }));
                }
                Err(Error::Unreadable(object)) => damage = damage.or(Some(object)),
                Err(error) => return Err(error),
            }
        }
        damage.map(Error::Unreadable).map_or(Ok(None), Err)
    }

    pub(super) async fn bases(&self) -> Result<Vec<Base>, Error> {
        let objects = self.place().list(Folder::Bases, "", |_| false).await?;
        Ok(objects
            .iter()
            .filter_map(|it| Base::parse(&it.name))
            .collect())
    }

    /// Lists from the newest segment back, as far as the first that `is_wanted` needs.
    pub(super) async fn index(
        &self,
        is_wanted: impl Fn(&Segment) -> bool + Sync,
    ) -> Result<Index, Error> {
        let (known, mut needed) = (Index::new(Vec::new(), self.bases().await?), None);
        let is_last = |name: &str| {
            let Some(segment) = Segment::parse(name) else {
                return false;
            };
            needed = needed.or(is_wanted(&segment).then(|| known.base_for(segment.from).at));
            Some(segment.to) < needed
        };
        let objects = self.place().list(Folder::Segments, "", is_last).await?;
        // IMPORTANT: the bases are listed again, or one that was finished meanwhile would seem to be missing.
        Ok(Index::of(&objects, self.bases().await?))
    }
}
