//! A worker that a fault writes for itself. Its journals repeat one random tag, so that its bytes
//! can be found in a node's files among those of the workloads.

use std::{os::unix::fs::FileExt, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use dos_cluster::{
    client::{AppendOptions, AppendStream, RemoveOptions},
    domain::{JournalKind, JournalRef, Rejected},
    pb,
};
use dos_jepsen::{dice::Dice, nodes::read_whole};
use tokio::task::JoinSet;

use super::{Site, members, progress::patient_client};
use crate::{
    cluster::Cluster,
    hosts::{Host, node::await_some, stored::Stored},
};

const JOB: &str = "tagged";
const TAG_BYTES: usize = 8;
/// A file is searched for the tag at this distance.
pub(super) const SAMPLE_BYTES: usize = 16 << 10;
pub(super) const LARGE_COMMIT_BYTES: usize = 128 << 10;
const READ_WITHIN: Duration = Duration::from_secs(60);

pub(super) struct Tagged {
    tag: u64,
    journals: usize,
    journal_bytes: usize,
}

impl Tagged {
    pub(super) fn new(dice: &mut Dice, journals: usize) -> Self {
        Self {
            tag: dice.number(),
            journals,
            journal_bytes: 0,
        }
    }

    fn name(&self) -> String {
        format!("w{:x}", self.tag)
    }

    fn content(&self, bytes: usize) -> Vec<u8> {
        self.tag.to_le_bytes().repeat(bytes / TAG_BYTES)
    }

    /// Appends about `bytes` more, to all journals side by side.
    pub(super) async fn write(
        &mut self,
        cluster: &Cluster,
        bytes: usize,
        commit_bytes: usize,
    ) -> Result<()> {
        let (client, worker) = (patient_client(cluster)?, format!("{JOB}/{}", self.name()));
        let (epoch, _) = client.open_worker(&worker.parse()?, None).await?;

        let commit = Bytes::from(self.content(commit_bytes));
        let commits = bytes.div_ceil(self.journals * commit.len());
        let mut writers = JoinSet::new();
        for number in 0..self.journals {
            let journal: JournalRef = format!("{worker}/j{number}").parse()?;
            let (client, commit) = (client.clone(), commit.clone());
            writers.spawn(async move {
                let options = AppendOptions::of(&client);
                let mut stream =
                    AppendStream::open(&client, &journal, JournalKind::Raw, epoch, None, options)
                        .await?;
                for _ in 0..commits {
                    let end = stream.append(commit.clone()).await?;
                    stream.wait_durable(end).await?;
                }
                stream.close().await
            });
        }
        while let Some(written) = writers.join_next().await {
            written??;
        }
        self.journal_bytes += commits * commit.len();
        Ok(())
    }

    /// Reads one node's own copy of a journal.
    pub(super) fn read(&self, cluster: &Cluster, host: &Host, number: usize) -> Result<Vec<u8>> {
        let journal = pb::JournalRef {
            job: JOB.into(),
            worker: self.name(),
            journal: format!("j{number}"),
        };
        cluster.wait(read_whole(&host.address(), journal, READ_WITHIN / 2))
    }

    /// Waits until a node serves each journal, and checks the bytes.
    pub(super) fn verify(&self, cluster: &Cluster, host: &Host) -> Result<()> {
        for number in 0..self.journals {
            let what = format!("{} serves {}/j{number}", host.name, self.name());
            let mut last = None;
            let read = await_some(&what, READ_WITHIN, || {
                let read = self.read(cluster, host, number);
                Ok(read.map_err(|error| last = Some(error)).ok())
            });
            let read = read.with_context(|| format!("the last answer: {last:?}"))?;
            ensure!(
                read == self.content(self.journal_bytes),
                "{what} with wrong bytes"
            );
        }
        Ok(())
    }

    /// The sampled offsets at which a file has this worker's bytes.
    pub(super) fn offsets_in(&self, stored: &Stored) -> Result<Vec<u64>> {
        let (twice, mut found) = (self.content(2 * TAG_BYTES), Vec::new());
        for offset in (0..stored.bytes).step_by(SAMPLE_BYTES) {
            let mut sample = [0; TAG_BYTES];
            let read = stored.file.read_at(&mut sample, offset)?;
            if twice.windows(TAG_BYTES).any(|it| it == &sample[..read]) {
                found.push(offset);
            }
        }
        Ok(found)
    }

    /// Removes the worker with its bytes, if it exists.
    pub(super) fn remove(&self, site: &Site) -> Result<()> {
        let worker = format!("{JOB}/{}", self.name()).parse()?;
        members::insist("a worker is removed", site, |first| {
            let mut options = RemoveOptions::new("dos-jepsen");
            options.at_once = true;
            match site
                .cluster
                .wait(site.cluster.client(first)?.remove_worker(&worker, options))
            {
                Ok(_) => Ok(true),
                Err(error)
                    if matches!(
                        error.rejected(),
                        Some(Rejected::UnknownJob { .. } | Rejected::UnknownWorker { .. })
                    ) =>
                {
                    Ok(true)
                }
                Err(error) => Err(error.into()),
            }
        })
    }
}
