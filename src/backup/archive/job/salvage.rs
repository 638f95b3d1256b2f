//! Restores what is intact of a job that has unreadable parts. A part costs only its own worker.
//!
//! Workers without checkpoints are independent, so each may have a state of another time. Workers
//! with checkpoints go back together, or else the job loses its recovery line.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};

use super::{
    ArchivedJob, JobState,
    manifest::{ManifestName, Part},
};
use crate::{
    backup::{
        Error, Unreadable,
        archive::{Fallback, READS_MAX},
        s3::Folder,
        workers::WorkerRow,
    },
    domain::WorkerRef,
};

/// The parts that were read, by their addresses, each with its flaw.
pub(super) type Checked = BTreeMap<String, Option<Unreadable>>;

/// The state of a job that answers a request.
pub(crate) struct FoundJob {
    pub(crate) state: JobState,
    /// Why the job may have had a later state.
    pub(crate) inexact: Option<String>,
    /// The workers that have their journals of an earlier time, with that time and the reason.
    earlier: BTreeMap<String, (u64, String)>,
    /// The workers whose journals the state lacks.
    pub(crate) lost: Vec<(WorkerRef, Unreadable)>,
    /// Whether the job has no recovery line because of those workers.
    pub(crate) has_lost_line: bool,
}

impl Unreadable {
    pub(super) fn with_nearest(self) -> Self {
        Self {
            advice: Some("--nearest, for an earlier state without that object".into()),
            ..self
        }
    }
}

impl FoundJob {
    pub(crate) fn new(state: JobState, inexact: Option<String>) -> Self {
        Self {
            state,
            inexact,
            earlier: BTreeMap::new(),
            lost: Vec::new(),
            has_lost_line: false,
        }
    }

    /// An earlier state in place of one that needs an unreadable object.
    fn without(object: &Unreadable, state: JobState) -> Self {
        Self::new(state, Some(object.to_string()))
    }

    pub(super) fn lose(&mut self, workers: Vec<(WorkerRef, Unreadable)>) {
        let names: Vec<_> = workers.iter().map(|it| &it.0).collect();
        let line = self.state.line();
        self.state.export.lose_workers(&names, line);
        self.has_lost_line |= line.is_some() && self.state.line().is_none();
        self.lost.extend(workers);
    }

    /// A row for each worker that is not lost.
    pub(crate) fn rows(&self) -> Vec<WorkerRow> {
        let mut rows = self.state.rows();
        rows.retain(|row| self.lost.iter().all(|it| it.0.to_string() != row.worker));
        for row in &mut rows {
            row.inexact.clone_from(&self.inexact);
            if let Some((unix_ms, why)) = self.earlier.get(&row.worker) {
                (row.at_unix_ms, row.inexact) = (Some(*unix_ms), Some(why.clone()));
            }
        }
        rows
    }
}

impl JobState {
    /// This state with the journals of one worker only. The others keep their checkpoints' ids, so
    /// that the recovery line and the savepoints mean the same.
    pub(crate) fn only(&self, worker: &WorkerRef) -> Self {
        let mut state = self.clone();
        state.export.keep_only_journals_of(worker);
        state
    }

    /// Reads the parts that are not `checked` yet. Returns the workers that have an unreadable one.
    pub(super) async fn damaged_workers(
        &self,
        checked: &mut Checked,
    ) -> Result<Vec<(WorkerRef, Unreadable)>, Error> {
        let (chain, manifest) = (&self.chain, self.name);
        let url = |part: &Part| chain.place().url(Folder::Parts, &part.name());
        let new = self.all_parts().map(|(_, it)| (url(it), it.clone()));
        let new: Vec<_> = new.filter(|it| !checked.contains_key(&it.0)).collect();
        let reads = stream::iter(new).map(|(url, part)| async move {
            Error::split(chain.part_of(manifest, &part).await).map(|read| (url, read.err()))
        });
        let mut reads = reads.buffered(READS_MAX).boxed();
        while let Some((url, flaw)) = reads.try_next().await? {
            checked.insert(url, flaw);
        }

        let mut flaws = BTreeMap::new();
        for (journal, part) in self.all_parts() {
            if let Some(object) = &checked[&url(part)] {
                flaws.entry(journal.owner).or_insert(object);
            }
        }
        let workers = self.export.workers.iter();
        let damaged =
            workers.filter_map(|it| Some((it.name.clone(), flaws.remove(&it.id)?.clone())));
        Ok(damaged.collect())
    }
}

impl ArchivedJob {
    /// The newest state from before an unreadable object was uploaded.
    pub(super) async fn before(&self, object: &Unreadable) -> Result<Option<JobState>, Error> {
        let manifest = ManifestName::parse(&object.name).map(|it| it.number);
        let first = manifest.or(Part::number_in(&object.name)).unwrap_or(0);
        let heads = self.heads.iter().skip_while(|it| !it.chain.owns(object));
        for chain in Vec::from_iter(heads.map(|it| &it.chain)) {
            let is_earlier = |it: ManifestName| !chain.owns(object) || it.number < first;
            let names = chain.manifests(is_earlier).await?;
            if let Some(name) = names.into_iter().find(|it| is_earlier(*it)) {
                return chain.state(name).await.map(Some);
            }
        }
        Ok(None)
    }

    /// The newest state before an unreadable object in which one worker, or all, can be read.
    async fn nearest(
        &self,
        object: &Unreadable,
        worker: Option<&WorkerRef>,
        checked: &mut Checked,
    ) -> Result<Option<JobState>, Error> {
        let mut object = object.clone();
        loop {
            let state = match Error::split(self.before(&object).await)? {
                Ok(Some(state)) => state,
                Ok(None) => return Ok(None),
                Err(manifest) => {
                    object = manifest;
                    continue;
                }
            };
            let state = match worker {
                Some(worker) if state.has(worker) => state.only(worker),
                None if state.has_workers() => state,
                _ => return Ok(None),
            };
            match state.damaged_workers(checked).await?.pop() {
                Some((_, part)) => object = part,
                None => return Ok(Some(state)),
            }
        }
    }

    /// The same for all workers of a job with checkpoints, unless that costs its recovery line.
    async fn nearest_checkpoints(
        &self,
        state: &JobState,
        object: &Unreadable,
        checked: &mut Checked,
    ) -> Result<Option<JobState>, Error> {
        let earlier = self.nearest(object, None, checked).await?;
        Ok(earlier.filter(|it| {
            it.export.has_checkpoints() && (it.line().is_some() || state.line().is_none())
        }))
    }

    /// The found state if a worker can be read in it, or else the nearest such state. Workers with
    /// checkpoints go back together if they can, so that separate restores agree.
    pub(crate) async fn nearest_for(
        &self,
        found: FoundJob,
        worker: &WorkerRef,
    ) -> Result<FoundJob, Error> {
        let (state, checked) = (&found.state, &mut Checked::new());
        if state.export.has_checkpoints()
            && let Some((_, object)) = state.damaged_workers(checked).await?.pop()
            && let Some(earlier) = self.nearest_checkpoints(state, &object, checked).await?
            && earlier.has(worker)
        {
            return Ok(FoundJob::without(&object, earlier));
        }

        let Some((_, object)) = state.only(worker).damaged_workers(checked).await?.pop() else {
            return Ok(found);
        };
        match self.nearest(&object, Some(worker), checked).await? {
            Some(earlier) => Ok(FoundJob::without(&object, earlier)),
            None => Err(Error::Unreadable(object)),
        }
    }

    /// What is left of a state whose download has failed on an `object`. Fails if no worker is.
    pub(crate) async fn salvage(
        &self,
        mut found: FoundJob,
        mut object: Unreadable,
        fallback: Fallback,
    ) -> Result<FoundJob, Error> {
        let takes_nearest = fallback == Fallback::TakeNearest;
        let has_checkpoints = found.state.export.has_checkpoints();
        object.advice.take_if(|_| takes_nearest);
        let checked = &mut Checked::from([(object.url.clone(), Some(object.clone()))]);
        if takes_nearest
            && has_checkpoints
            && let Some(earlier) = self
                .nearest_checkpoints(&found.state, &object, checked)
                .await?
        {
            return Ok(FoundJob::without(&object, earlier));
        }

        let damaged = found.state.damaged_workers(checked).await?;
        if damaged.is_empty() {
            return Err(Error::Unreadable(object));
        }
        let mut lost = Vec::new();
        for (worker, part) in damaged {
            let state = &mut found.state;
            if takes_nearest
                && !has_checkpoints
                && let Some(earlier) = self.nearest(&part, Some(&worker), checked).await?
                && earlier.chain.id == state.chain.id
                && state.export.take_journals_of(&worker, &earlier.export)
            {
                let own = earlier.export.journals.iter();
                state
                    .parts
                    .extend(own.map(|it| (it.view_id(), earlier.parts[&it.view_id()].clone())));
                let why = (earlier.unix_ms(), part.to_string());
                found.earlier.insert(worker.to_string(), why);
            } else {
                lost.push((
                    worker,
                    if takes_nearest {
                        part
                    } else {
                        part.with_nearest()
                    },
                ));
            }
        }
        if lost.len() < found.state.export.workers.len() {
            found.lose(lost);
            return Ok(found);
        }

        // An earlier cluster may have uploaded the job too.
        if takes_nearest && let Some(earlier) = self.nearest(&object, None, checked).await? {
            return Ok(FoundJob::without(&object, earlier));
        }
        Err(Error::Unreadable(object))
    }
}
