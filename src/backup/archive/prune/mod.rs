//! Removes the objects of an archive that no kept state needs. [`plan`] decides which those are.

mod jobs;
mod plan;
mod replacements;

use std::{collections::HashSet, time::Duration};

use futures::{StreamExt, stream};
use serde::Serialize;

use super::{
    Archive, Head, READS_MAX,
    chain::{Chain, PRUNED, REMOVED, SAW},
    listing::Listing,
    reader::Reader,
};
use crate::{
    backup::{
        Error, Flaw, Unreadable,
        s3::{Folder, Keep, Object},
    },
    console::Failure,
    domain::Offset,
    env::time,
};
pub(crate) use plan::Fate;
use plan::{Facts, Life};

/// The note of the last run, which is followed by its time. It belongs to no chain.
const LAST_PRUNE: &str = "last-prune.";

#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    pub(crate) keep: Keep,
    pub(crate) within: Duration,
    pub(crate) discards_removed: bool,
    pub(crate) dry_run: bool,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Pruned {
    pub(crate) dry_run: bool,
    pub(crate) chains: Vec<PrunedChain>,
    pub(crate) removed_workers: Vec<RemovedWorker>,
    pub(crate) freed_bytes: u64,
    #[serde(skip)]
    pub(crate) failures: Vec<Failure>,
    #[serde(skip)]
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct PrunedChain {
    pub(crate) worker: String,
    pub(crate) cluster_id: String,
    /// Every state from this time on stays.
    pub(crate) all_from_unix_ms: u64,
    /// The times of the earlier states that the rules keep.
    pub(crate) kept_unix_ms: Vec<u64>,
    pub(crate) removed_objects: u64,
    pub(crate) freed_bytes: u64,
}

/// A chain whose worker was removed.
#[derive(Debug, Serialize)]
pub(crate) struct RemovedWorker {
    /// `None` if no header can be read.
    pub(crate) worker: Option<String>,
    pub(crate) folder: String,
    pub(crate) fate: Fate,
}

struct Opened {
    chain: Chain,
    head: Result<Option<Head>, Error>,
}

impl Opened {
    fn head(&self) -> Option<&Head> {
        self.head.as_ref().ok()?.as_ref()
    }

    fn life(&self, notes: &[Object]) -> Life {
        let name = format!("{}.{REMOVED}", self.chain.id);
        let note = notes.iter().find(|it| it.name == name);
        let written_ms = self.head().map_or(0, |it| it.written_ms);
        Life {
            cluster: self.chain.id.cluster,
            removed_ms: note.map(|it| it.written_ms().max(written_ms)),
            is_readable: self.head().is_some(),
        }
    }
}

/// One run of `prune`.
struct Run {
    rules: Rules,
    /// By this machine's clock.
    now_ms: u64,
    /// Every state from this time on stays.
    since_ms: u64,
    chains: Vec<Chain>,
    notes: Vec<Object>,
    pruned: Pruned,
}

impl Archive {
    /// Prunes each chain by itself, so that a new, empty cluster does not push out the states of a lost one.
    pub(crate) async fn prune(&self, rules: Rules) -> Result<Pruned, Error> {
        let (chains, jobs) = self.all_chains("").await?;
        let workers = chains.chunk_by(|a, b| a.id.worker == b.id.worker).map(open);
        let workers: Vec<_> = stream::iter(workers).buffered(READS_MAX).collect().await;
        let now_ms = time::unix_millis();
        // A clock that is ahead, here or at the store, removes nothing early.
        let newest_ms = workers
            .iter()
            .flatten()
            .filter_map(|it| Some(it.head()?.written_ms))
            .max();
        let mut run = Run {
            rules,
            now_ms,
            since_ms: newest_ms
                .unwrap_or(0)
                .min(now_ms)
                .saturating_sub(time::millis(rules.within)),
            chains,
            notes: self.0.folder.list(Folder::Notes, "", |_| false).await?,
            pruned: Pruned {
                dry_run: rules.dry_run,
                ..Pruned::default()
            },
        };
        for worker in workers {
            run.prune_worker(worker).await;
        }
        for job in jobs {
            if let Err(error) = Box::pin(run.prune_job(&job)).await {
                run.pruned
                    .failures
                    .push(Failure::from(error).after("this chain of a job was not pruned in full"));
            }
        }
        if !rules.dry_run
            && run.pruned.failures.is_empty()
            && let Err(error) = self.renew_note(LAST_PRUNE, now_ms).await
        {
            run.pruned.failures.push(error.into());
        }
        Ok(run.pruned)
    }

    /// When `prune` has run, by its own clock and by the store's. Release 0.3.0 left only the notes of chains.
    pub(super) async fn prune_times(&self) -> Result<Vec<u64>, Error> {
        let notes = self.0.folder.list(Folder::Notes, "", |_| false).await?;
        let named = notes
            .iter()
            .filter_map(|it| it.name.strip_prefix(LAST_PRUNE)?.parse().ok());
        let written = notes
            .iter()
            .filter(|it| it.name.starts_with(LAST_PRUNE) || it.name.contains(PRUNED));
        Ok(written.map(Object::written_ms).chain(named).collect())
    }

    /// Writes a note whose name ends with a time, and removes those with earlier times.
    async fn renew_note(&self, start: &str, unix_ms: u64) -> Result<(), Error> {
        let folder = &self.0.folder;
        let mut old = folder.list(Folder::Notes, start, |_| false).await?;
        old.retain(|it| {
            it.name[start.len()..]
                .parse()
                .is_ok_and(|at: u64| at < unix_ms)
        });
        folder
            .put(
                Folder::Notes,
                &format!("{start}{unix_ms}"),
                bytes::Bytes::new(),
            )
            .await?;
        folder.remove(Folder::Notes, &names(&old)).await
    }
}

/// Opens the chains of one worker. Those without a header come first, and then the oldest.
async fn open(chains: &[Chain]) -> Vec<Opened> {
    let mut opened = Vec::new();
    for chain in chains {
        let head = head_of(chain).await;
        if chain.has_note(REMOVED) || !matches!(head, Ok(None)) {
            opened.push(Opened {
                chain: chain.clone(),
                head,
            });
        }
    }
    opened.sort_by_key(|it| it.head().map(Head::order));
    opened
}

/// `None` if the chain's first segment is still on its way. Fails if all its segments are lost.
async fn head_of(chain: &Chain) -> Result<Option<Head>, Error> {
    let head = chain.head().await?;
    if head.is_some()
        || chain.has_note(REMOVED)
        || chain.pruned_ms() == 0 && chain.bases().await?.is_empty()
    {
        return Ok(head);
    }

    // A base follows the first segment, which may have arrived meanwhile.
    let lost = || with_advice(chain.unreadable(Folder::Segments, "*", Flaw::Missing));
    chain.head().await?.ok_or_else(lost).map(Some)
}

impl Run {
    async fn prune_worker(&mut self, chains: Vec<Opened>) {
        let lives: Vec<_> = chains.iter().map(|it| it.life(&self.notes)).collect();
        let removed_by_ms = self.now_ms.saturating_sub(time::millis(self.rules.within));
        let fates = plan::fates(&lives, self.rules.discards_removed, removed_by_ms);
        let worker = chains
            .iter()
            .find_map(|it| Some(it.head()?.worker.to_string()));
        let heads = chains.iter().filter_map(Opened::head);
        let whole = heads.filter(|it| it.header.based_since.is_some());
        let whole: Vec<_> = whole.map(|it| it.chain.id.clone()).collect();
        for (nth, (Opened { chain, head }, fate)) in chains.into_iter().zip(fates).enumerate() {
            let is_replaced = whole
                .iter()
                .any(|it| it.has_journal_of(&chain.id) && it.attempt > chain.id.attempt);
            let is_live = fate.is_none() && nth + 1 == lives.len();
            let done = match head {
                Err(error) if !error.is_unreadable() => Err(error),
                _ if fate == Some(Fate::Discarded) => self.discard(&chain).await,
                Ok(Some(head)) => self.thin(&head, is_live, is_replaced).await,
                other => other.map(drop),
            };
            let folder = chain.id.to_string();
            // The leader has reported what a replaced chain lacks, and has uploaded the worker anew.
            if let Some(error) = done.err().filter(|it| !(is_replaced && it.is_unreadable())) {
                let name = worker.as_deref().unwrap_or("an unknown worker");
                self.pruned.failures.push(
                    Failure::from(error)
                        .after(&format!("this chain of {name} was not pruned in full")),
                );
                // The fates of the later chains assume that this one is gone.
                if fate == Some(Fate::Discarded) {
                    return;
                }
            }
            self.pruned
                .removed_workers
                .extend(fate.map(|fate| RemovedWorker {
                    worker: worker.clone(),
                    folder,
                    fate,
                }));
        }
    }

    /// A state that cannot be read replaces no other. It is reported after the rest is pruned.
    async fn thin(&mut self, head: &Head, is_live: bool, is_replaced: bool) -> Result<(), Error> {
        let chain = &head.chain;
        // No server ends the bookmarks of a chain that is not written any more.
        let bookmarks = head
            .header
            .bookmarks
            .iter()
            .filter(|it| is_live || !it.expires);
        let facts = Facts {
            keep: self.rules.keep,
            now_ms: self.now_ms,
            since_ms: self.since_ms,
            end: head.segment.to,
            bookmarks: bookmarks.map(|it| it.mark.position()).collect(),
        };

        let mut listing = Listing::of(chain, Offset::ZERO).await?;
        let (mut unreadable, mut read) = (Vec::from_iter(head.damage.clone()), HashSet::new());
        let plan = loop {
            unreadable.iter().for_each(|it| listing.note_unreadable(it));
            // The lists are read one at a time, and the kept ones again, because together they may not fit into memory.
            for base in listing.index().bases.into_iter().filter(|it| it.is_list) {
                listing.note_list(base, Error::split(chain.extents(base).await)?.as_deref());
            }
            let mut plan = plan::thin(&listing, &facts);
            for base in std::mem::take(&mut plan.lists) {
                plan.spare(
                    base,
                    Error::split(chain.extents(base).await)?.as_deref().ok(),
                );
            }

            let found = Box::pin(replacements::find_unreadable(
                chain, &listing, &plan, &mut read,
            ))
            .await?;
            if found.is_empty() {
                break plan;
            }
            unreadable.extend(found);
        };

        let freed_bytes = self.remove(chain, self.since_ms, &plan.removals).await?;
        self.pruned.chains.push(PrunedChain {
            worker: head.worker.to_string(),
            cluster_id: head.cluster().to_string(),
            all_from_unix_ms: self.since_ms,
            kept_unix_ms: plan.kept_ms,
            removed_objects: plan.removals.iter().map(|it| it.objects.len() as u64).sum(),
            freed_bytes,
        });

        unreadable.extend(
            plan.missing
                .map(|it| chain.unreadable(it.folder, &it.name, Flaw::Missing)),
        );
        if is_replaced {
            return Ok(());
        }

        // A base or a segment that is missing is in no listing. A restore finds the hole.
        let first = match unreadable.into_iter().next() {
            None => Box::pin(Reader::from(head).latest()).await?.obstacle,
            known => known,
        };
        first.map_or(Ok(()), |it| Err(with_advice(it)))
    }

    /// Removes a whole chain. Its notes go last, so that the worker stays removed after an interruption.
    async fn discard(&mut self, chain: &Chain) -> Result<(), Error> {
        let listing = Listing::of(chain, Offset::ZERO).await?;
        if !self.rules.dry_run {
            self.hand_on_notes(chain).await?;
        }
        self.remove(chain, self.now_ms, &plan::all(&listing))
            .await?;
        if self.rules.dry_run {
            return Ok(());
        }
        chain.place().remove_empty().await?;
        let folder = &chain.archive.0.folder;
        let notes = folder
            .list(Folder::Notes, &format!("{}.", chain.id), |_| false)
            .await?;
        folder.remove(Folder::Notes, &names(&notes)).await
    }

    /// Copies the notes about a chain's whole cluster to a chain that stays.
    async fn hand_on_notes(&self, chain: &Chain) -> Result<(), Error> {
        let heir = self
            .chains
            .iter()
            .find(|it| it.id.cluster == chain.id.cluster && !it.has_note(REMOVED));
        for note in chain.notes.iter().filter(|it| it.starts_with(SAW)) {
            if let Some(heir) = heir.filter(|it| !it.has_note(note)) {
                heir.note(note).await?;
            }
        }
        Ok(())
    }

    /// Removes objects of the states before a time, and returns their bytes.
    async fn remove(
        &mut self,
        chain: &Chain,
        before_ms: u64,
        removals: &[plan::Removal<'_>],
    ) -> Result<u64, Error> {
        let objects = || removals.iter().flat_map(|it| &it.objects);
        if !self.rules.dry_run && objects().next().is_some() {
            // The note comes first: without it, a restore takes the holes for damage.
            if before_ms > chain.pruned_ms() {
                chain
                    .archive
                    .renew_note(&format!("{}.{PRUNED}", chain.id), before_ms)
                    .await?;
            }
            for removal in removals {
                chain
                    .place()
                    .remove(removal.folder, &names(removal.objects.iter().copied()))
                    .await?;
            }
        }
        let bytes = objects().map(|it| it.bytes).sum();
        self.pruned.freed_bytes += bytes;
        Ok(bytes)
    }
}

fn with_advice(mut object: Unreadable) -> Error {
    let advice = "dos-cluster backup verify, so that a running cluster uploads the latest state again if it is corrupt";
    object.advice = Some(advice.into());
    Error::Unreadable(object)
}

fn names<'a>(objects: impl IntoIterator<Item = &'a Object>) -> Vec<String> {
    objects.into_iter().map(|it| it.name.clone()).collect()
}
