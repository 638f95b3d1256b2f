//! What a worker's directory remembers of its cluster, to recognise one that went back.
//!
//! It is stored in the identity file, as comments, which earlier releases skip:
//!
//! ```text
//! #: cluster ID
//! #: current-at UNIX_MS
//! #: rolled-back EPOCH CHECKPOINT
//! #: journal ID
//! #: written EPOCH
//! ```

use std::{fmt, path::Path};

use crate::{
    client::{Client, ClientError, identity},
    domain::{CheckpointId, Epoch},
    env::time,
};

/// Where and when a directory was last known to be the worker's current one. Empty for a directory of an earlier release.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Provenance {
    /// The id of the cluster.
    pub(crate) cluster: Option<String>,
    /// The last restore, open or fold, by this machine's clock. Of a volume: the last takeover, by a server's.
    pub(crate) current_at_unix_ms: Option<u64>,
    /// The epoch and the checkpoint of the restore that made the directory, if it went back to a checkpoint.
    pub(crate) rolled_back: Option<(Epoch, CheckpointId)>,
    /// Of a volume: the id of its journal, which is another one after a removal.
    pub(crate) journal: Option<u64>,
    /// Of a volume: the epoch that this host has taken last.
    pub(crate) written: Option<Epoch>,
}

impl Provenance {
    pub(crate) fn read(directory: &Path) -> Result<Self, ClientError> {
        Ok(Self::parse(&identity::text(directory)?.unwrap_or_default()))
    }

    /// Notes that the cluster has just accepted the directory's epoch.
    pub(in crate::client) async fn confirm(&mut self, client: &Client) {
        self.current_at_unix_ms = Some(time::unix_millis());
        if let Some(cluster) = cluster_id(client).await {
            self.cluster = Some(cluster);
        }
    }

    /// Gives a directory the time of the backup that it came from, so that it does not pass for newer than a live cluster.
    pub(in crate::client) fn backdate(directory: &Path, unix_ms: u64) -> Result<(), ClientError> {
        use {crate::env::fs, std::os::unix::fs::MetadataExt};
        let Some(identity) = identity::WorkerIdentity::read(directory)? else {
            return Ok(());
        };
        let mut provenance = Self::read(directory)?;
        provenance.current_at_unix_ms = Some(unix_ms);
        identity.write_with(directory, &provenance)?;
        // Root restores for the directory's owner.
        let path = directory.join(identity::IDENTITY_FILE);
        let owner = fs::metadata(directory)
            .ok()
            .filter(|_| rustix::process::geteuid().is_root());
        let given = owner.map_or(Ok(()), |of| fs::give_to(&path, of.uid(), of.gid()));
        given.map_err(|error| ClientError::local("change the owner of", path, error))
    }

    fn parse(text: &str) -> Self {
        let value = |key: &str| {
            let mut notes = text.lines().filter_map(|line| line.strip_prefix("#: "));
            notes.find_map(|note| note.strip_prefix(key)?.strip_prefix(' '))
        };
        let rolled_back = |value: &str| {
            let (epoch, checkpoint) = value.split_once(' ')?;
            Some((Epoch(epoch.parse().ok()?), checkpoint.parse().ok()?))
        };
        Self {
            cluster: value("cluster").map(str::to_owned),
            current_at_unix_ms: value("current-at").and_then(|at| at.parse().ok()),
            rolled_back: value("rolled-back").and_then(rolled_back),
            journal: value("journal").and_then(|id| id.parse().ok()),
            written: value("written")
                .and_then(|epoch| epoch.parse().ok())
                .map(Epoch),
        }
    }
}

impl fmt::Display for Provenance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(cluster) = &self.cluster {
            writeln!(f, "#: cluster {cluster}")?;
        }
        if let Some(at) = self.current_at_unix_ms {
            writeln!(f, "#: current-at {at}")?;
        }
        if let Some((epoch, checkpoint)) = self.rolled_back {
            writeln!(f, "#: rolled-back {epoch} {checkpoint}")?;
        }
        if let Some(id) = self.journal {
            writeln!(f, "#: journal {id}")?;
        }
        if let Some(epoch) = self.written {
            writeln!(f, "#: written {epoch}")?;
        }
        Ok(())
    }
}

/// The id of the cluster; `None` if no member answers.
pub(crate) async fn cluster_id(client: &Client) -> Option<String> {
    let id = client.status().await.ok()?.cluster_id;
    if !id.is_empty() {
        return Some(id);
    }
    // The node that answered waits to join.
    let answers = client.ask_all().await.into_iter();
    let mut ids = answers.filter_map(|(_, status)| Some(status.ok()?.cluster_id));
    ids.find(|id| !id.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_reads_and_is_written_again() {
        for stored in [
            "",
            "#: cluster ab12\n#: current-at 17\n#: rolled-back 3 0:5\n",
            "#: journal 7\n#: written 4\n",
        ] {
            let read = Provenance::parse(&format!("# cluster x\nepoch 3\n{stored}"));
            assert_eq!(read.to_string(), stored);
        }
    }
}
