//! A worker that keeps files, and whose history is folded again and again: it dies, its files are restored, and it goes on with
//! them. In the end every checkpoint that the cluster keeps is restored.

use std::{
    collections::{BTreeSet, VecDeque},
    path::{Path, PathBuf},
};

use anyhow::Result;
use dos_cluster::{
    client::{
        Client, ClientError, Floor, FoldOptions, JournaledDir, JournaledDirOptions,
        restore::RestoreOptions,
    },
    domain::{CheckpointId, Rejected, RestorePoint, WorkerRef},
    internals::env::fs,
};
use tokio::time::sleep;

use super::{Load, PAUSE};
use crate::{
    Name,
    dice::Dice,
    files::{Change, FileEvent, Files},
    text::Text,
};

/// How hard a worker with files works.
#[derive(Debug, Clone, Copy)]
pub struct FileMix {
    /// Of one file, roughly.
    pub file_bytes_max: u64,
    /// The history is folded from this size on.
    pub fold_bytes_min: u64,
    /// Between two changes.
    pub think_ms_max: u64,
    /// Changes that a checkpoint follows.
    pub checkpoint_percent: u64,
    /// How many checkpoints before the last one are kept. The history is folded once none of them needs it.
    pub checkpoints_kept: u32,
}

/// One life of a worker: plain data, so that another process can live it.
#[derive(Debug)]
pub struct Life {
    /// Whose.
    pub worker: WorkerRef,
    /// Where its files are.
    pub dir: PathBuf,
    /// Decides its changes.
    pub seed: u64,
}

/// Takes the events of a life.
pub type Record<'a> = &'a mut dyn FnMut(FileEvent);

impl Life {
    /// Changes files until the worker `dies`, with whatever is on its way. Each change is recorded before it is made.
    pub async fn change_files(
        &self,
        client: &Client,
        mix: FileMix,
        record: Record<'_>,
        dies: impl Fn() -> bool,
    ) -> Result<(), ClientError> {
        let options = JournaledDirOptions::default();
        let dir = JournaledDir::open(client, &self.worker, &self.dir, options).await?;
        let mut soon = FoldOptions::default();
        (soon.times, soon.bytes_min) = (1, mix.fold_bytes_min);
        dir.fold_when(soon);
        let (job, kept) = (Some(&self.worker.job), Some(mix.checkpoints_kept));
        client.set_retention(job, kept, None).await?;
        let name = Name::from(self.worker.worker.as_str());
        let (epoch, mut dice) = (dir.epoch().0, Dice::new(self.seed, "files"));
        // The ends of changes that are not durable.
        let mut pending = VecDeque::new();
        for number in 1.. {
            let (path, change) = Change::random(&mut dice, epoch, number, mix.file_bytes_max);
            record(FileEvent::Changing {
                worker: name.clone(),
                number,
                path: path.clone(),
                change: change.clone(),
            });
            match change {
                Change::Write { at, bytes } => dir.write_at(&path, at, &bytes.0)?,
                Change::SetLength(length) => dir.set_len(&path, length)?,
                Change::Remove => dir.remove(&path)?,
            }
            pending.push_back((dir.status().local, number));
            sleep(dice.millis(0, mix.think_ms_max)).await;
            let durable = pending.iter().take_while(|(end, _)| *end <= dir.durable());
            let durable = durable.count();
            if let Some((_, number)) = pending.drain(..durable).next_back() {
                let worker = name.clone();
                record(FileEvent::Durable { worker, number });
            }
            if dice.percent(mix.checkpoint_percent) {
                let id = CheckpointId {
                    rollback_epoch: epoch,
                    number,
                };
                dir.checkpoint(id).await?;
                record(FileEvent::Checkpointed {
                    worker: name.clone(),
                    id: (epoch, number),
                    number,
                });
            }
            if dies() {
                break;
            }
        }
        Ok(())
    }
}

/// The job of a worker with files, beside the job of the load: other workers would hold back its recovery line.
pub fn job(beside: &str, worker: &str) -> String {
    format!("{beside}-{worker}")
}

/// Works until the run drains, with directories below `root`. `live` has [`Life::change_files`] run until the worker dies.
pub async fn run(
    load: &Load,
    name: &str,
    root: &Path,
    mut live: impl AsyncFnMut(Life, Record<'_>) -> Result<()>,
) -> Result<()> {
    let mut files = FileWorker {
        load,
        name,
        root,
        worker: format!("{}/{name}", job(&load.job, name)).parse()?,
        dice: load.dice(name),
        restores: 0,
        has_changed: false,
        checkpoints: BTreeSet::new(),
        folds: 0,
    };
    loop {
        let life = Life {
            worker: files.worker.clone(),
            dir: files.dir(),
            seed: files.dice.number(),
        };
        live(life, &mut |event| files.record(event)).await?;
        if !files.has_changed {
            // The cluster may not know the worker yet, so there is nothing to restore.
            sleep(PAUSE).await;
            continue;
        }
        files.count_folds().await?;
        if load.drains() {
            break;
        }
        let kept = match files.dice.percent(30) {
            true => files.kept().await,
            false => Vec::new(),
        };
        let to = kept.get(files.dice.place(kept.len()));
        files.restore(to.copied()).await?;
    }
    files.restore(None).await?;
    // A restore removes later checkpoints, and leaves the earlier ones.
    for checkpoint in files.kept().await.into_iter().rev() {
        files.restore(Some(checkpoint)).await?;
    }
    Ok(fs::remove_dir_all(files.dir())?)
}

/// The worker from life to life.
struct FileWorker<'a> {
    load: &'a Load,
    name: &'a str,
    root: &'a Path,
    worker: WorkerRef,
    dice: Dice,
    restores: u64,
    has_changed: bool,
    /// The checkpoints that it was told are durable.
    checkpoints: BTreeSet<crate::CheckpointId>,
    folds: u64,
}

impl FileWorker<'_> {
    fn dir(&self) -> PathBuf {
        let name = format!("{}-{}", self.worker.job, self.restores);
        self.root.join(name)
    }

    fn record(&mut self, event: FileEvent) {
        match &event {
            FileEvent::Changing { .. } => self.has_changed = true,
            FileEvent::Checkpointed { id, .. } => drop(self.checkpoints.insert(*id)),
            _ => {}
        }
        self.load.run.push_files(event);
    }

    /// Looks how often the history was folded.
    async fn count_folds(&mut self) -> Result<()> {
        let journal = format!("{}.journal", self.name).parse()?;
        let journal = self.worker.journal(journal);
        let client = self.load.client(&mut self.dice);
        let stat = client.stat(&journal, Floor::Stale).await;
        let folded = stat.ok().and_then(|answer| answer.stat?.folded);
        let folds = folded.map_or(0, |folded| folded.count);
        if let Some(more) = folds.checked_sub(self.folds).filter(|more| *more > 0) {
            self.folds = folds;
            let worker = self.name.into();
            self.load.run.push_files(FileEvent::Folded { worker, more });
        }
        Ok(())
    }

    /// The checkpoints that the cluster keeps, as far as this worker was told that they are durable.
    async fn kept(&mut self) -> Vec<crate::CheckpointId> {
        let (job, worker) = (&self.worker.job, Some(&self.worker));
        let client = self.load.client(&mut self.dice);
        let listed = client
            .list_checkpoints(job, worker, Floor::Linearizable)
            .await;
        let listed = match listed {
            Ok(listed) => listed.checkpoints,
            Err(error) => {
                self.load.failed(self.name, "list checkpoints", &error);
                Vec::new()
            }
        };
        let ids = listed.into_iter().filter_map(|stat| stat.id);
        let ids = ids.map(|id| (id.rollback_epoch, id.number));
        ids.filter(|id| self.checkpoints.contains(id)).collect()
    }

    /// Restores the worker for its next life, however often that must be tried, and writes down what came back.
    async fn restore(&mut self, mut to: Option<crate::CheckpointId>) -> Result<()> {
        fs::remove_dir_all(self.dir())?;
        self.restores += 1;
        let dir = self.dir();
        let began = |checkpoint| FileEvent::Restoring {
            worker: self.name.into(),
            checkpoint,
        };
        self.load.run.push_files(began(to));
        loop {
            let mut options = RestoreOptions::new(self.worker.clone(), &dir, "the next life");
            options.consent.fence_primary = true;
            if let Some((rollback_epoch, number)) = to {
                options.consent.discard = true;
                options.point = RestorePoint::Checkpoint(CheckpointId {
                    rollback_epoch,
                    number,
                });
            }
            let client = self.load.client(&mut self.dice);
            let Err(error) = client.restore(options, &|_| {}).await else {
                break;
            };
            if let Some(Rejected::UnknownCheckpoint { .. }) = error.rejected() {
                // One that was on its way when the worker died has taken its place.
                to = None;
                self.load.run.push_files(began(to));
            } else {
                self.load.failed(self.name, "restore files", &error);
                sleep(PAUSE).await;
            }
        }
        let (worker, files) = (self.name.into(), files_in(&dir)?);
        self.load
            .run
            .push_files(FileEvent::Restored { worker, files });
        Ok(())
    }
}

/// The worker's files, without its own journal and identity.
pub fn files_in(dir: &Path) -> Result<Files> {
    let mut files = Files::new();
    for name in fs::list_dir(dir)? {
        let path = dir.join(&name);
        let name = name.to_string_lossy().into_owned();
        if !name.starts_with('.') && !name.ends_with(".journal") {
            files.insert(name.into(), Text(fs::read(path)?.into()));
        }
    }
    Ok(files)
}
