//! The continuous archive. `src/README.md` has its layout.
//!
//! ```text
//! format    names and headers                     chain     the objects of one journal
//! index     which states a listing allows         dates     which segment a time means
//! survey    the workers of one history            choice    which clusters and chains answer
//! reader    one chain during a restore            locate    the state that an `--at` means there
//! search    that state, from any chain            restore   files, or a new cluster
//! upload    the leader's work                     prune     removes what no kept state needs
//! listing   which objects a state lacks           extent    the lists that bases are
//! map       which files some records change       partial   restores only some paths
//! compaction   shortens a state for a small disk  revocations   the revoked certificates
//! job       settings, checkpoints and cuts; all other files are about the workers of `run`
//! ```

mod chain;
mod choice;
mod compaction;
mod dates;
mod extent;
mod format;
mod index;
mod job;
mod listing;
mod locate;
mod map;
mod partial;
pub(crate) mod prune;
mod reader;
mod restore;
mod revocations;
mod search;
mod survey;
pub(crate) mod upload;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use futures::{StreamExt, TryStreamExt, stream};

use super::{Error, Key, Kind, Place, Unreadable, s3::Folder, sealing};
use crate::domain::{Offset, WorkerRef};
pub(crate) use chain::Head;
use chain::{Chain, ChainId};
pub(crate) use job::{ArchivedJob, Cuts, FoundJob, JobState, second_before};
use job::{JobChain, JobChainId};
pub(crate) use restore::Found;
pub(crate) use search::{Fallback, Search};
pub(crate) use survey::Survey;

/// Requests of a command that are under way at a time. With the size of a part this bounds its memory.
const READS_MAX: usize = 8;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Archive(Arc<Opened>);

struct Opened {
    place: Place,
    /// The archive's own folder there.
    folder: Place,
    key: Option<Key>,
    uploaded_bytes: AtomicU64,
    downloaded_bytes: AtomicU64,
}

impl std::fmt::Display for Archive {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.place.fmt(f)
    }
}

impl Archive {
    /// Makes no request.
    pub(crate) fn at(place: Place, key: Option<Key>) -> Self {
        let folder = place.below(&Kind::Archive.folder(key.as_ref()));
        Self(Arc::new(Opened {
            place,
            folder,
            key,
            uploaded_bytes: 0.into(),
            downloaded_bytes: 0.into(),
        }))
    }

    /// Of objects, without listings.
    pub(crate) fn downloaded_bytes(&self) -> u64 {
        self.0.downloaded_bytes.load(Ordering::Relaxed)
    }

    /// Makes release 0.3.0 refuse the archive. It would take a base that is a list for a lost one.
    async fn note_lists(&self) -> Result<(), Error> {
        let folder = self
            .0
            .place
            .below(&super::place::lists_folder(self.0.key.as_ref()));
        folder
            .put(Folder::Notes, "lists", bytes::Bytes::new())
            .await
    }

    fn hash_of(&self, data: &[u8]) -> String {
        sealing::name_of(self.0.key.as_ref(), data).to_string()[..32].into()
    }

    /// Of a worker or a job.
    fn id_of(&self, name: &impl ToString) -> String {
        self.hash_of(name.to_string().as_bytes())
    }

    /// The chains of all workers, or of one.
    async fn chains(&self, worker: Option<&WorkerRef>) -> Result<Vec<Chain>, Error> {
        let start = worker.map(|it| self.id_of(it)).unwrap_or_default();
        Ok(self.all_chains(&start).await?.0)
    }

    /// The chains of workers and of jobs whose folders' names begin with `start`.
    async fn all_chains(&self, start: &str) -> Result<(Vec<Chain>, Vec<JobChain>), Error> {
        let folders = self.0.folder.folders(start).await?;
        let mut folders: BTreeMap<_, _> = folders.into_iter().map(|it| (it, Vec::new())).collect();
        for object in self.0.folder.list(Folder::Notes, start, |_| false).await? {
            if let Some((name, note)) = object.name.split_once('.')
                && let Some(notes) = folders.get_mut(name)
            {
                notes.push(note.into());
            }
        }

        let (mut workers, mut jobs) = (Vec::new(), Vec::new());
        for (name, notes) in folders {
            if let Some(id) = ChainId::parse(&name) {
                workers.push(Chain {
                    notes,
                    ..Chain::new(self, id)
                });
            } else if let Some(id) = JobChainId::parse(&name) {
                jobs.push(Chain {
                    notes,
                    ..Chain::new(self, id)
                });
            }
        }
        Ok((workers, jobs))
    }

    /// The chains that can be read, by worker and age, after the object that hides each of the others.
    pub(crate) async fn heads(&self) -> Result<Vec<Result<Head, Unreadable>>, Error> {
        let reads =
            stream::iter(self.chains(None).await?).map(async |it| Error::split(it.head().await));
        let heads: Vec<_> = reads.buffered(READS_MAX).try_collect().await?;
        let mut heads: Vec<_> = heads.into_iter().filter_map(Result::transpose).collect();
        heads.sort_by_key(|it| {
            it.as_ref()
                .ok()
                .map(|head| (head.worker.clone(), head.order()))
        });
        Ok(heads)
    }

    /// The newest chain of the `nth` worker of a cluster, counted in a circle, unless its base is still on its way. `None` if the
    /// cluster has no workers.
    pub(crate) async fn any_worker(
        &self,
        cluster: &str,
        nth: u64,
    ) -> Result<Option<Vec<Head>>, Error> {
        let mut chains = self.chains(None).await?;
        chains.retain(|it| it.id.cluster.to_string() == cluster && !it.has_note(chain::REMOVED));
        let workers: Vec<_> = chains.chunk_by(|a, b| a.id.worker == b.id.worker).collect();
        let Some(chains) = nth
            .checked_rem(workers.len() as u64)
            .and_then(|it| workers.get(usize::try_from(it).ok()?))
        else {
            return Ok(None);
        };
        let newest = match chains.iter().max_by_key(|it| &it.id) {
            Some(chain) => chain.head().await?,
            None => None,
        };
        Ok(Some(Vec::from_iter(
            newest.filter(|it| it.header.based_since.is_some()),
        )))
    }
}
