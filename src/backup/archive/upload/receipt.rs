//! Remembers on each member's disk which journals have reached the archive. By that a new leader tells an emptied archive from a new one.

use std::path::PathBuf;

use tokio::sync::Mutex;

use crate::{
    domain::{ClusterId, JournalId},
    env::task,
    storage::crashsafe,
};

/// A file with the line `JOURNAL CLUSTER LOCATION`: all journals of `run` up to this number were archived there.
pub(super) struct Receipt {
    path: PathBuf,
    location: String,
    line: Mutex<String>,
}

impl Receipt {
    pub(super) fn open(path: PathBuf, location: String) -> Self {
        let found = crashsafe::read(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the record of which workers were archived before");
            None
        });
        let line = String::from_utf8_lossy(&found.unwrap_or_default()).into_owned();
        Self {
            path,
            location,
            line: line.into(),
        }
    }

    fn suffix(&self, cluster: ClusterId) -> String {
        format!(" {cluster} {}\n", self.location)
    }

    /// Whether this member knows of any upload to this location.
    pub(super) async fn is_for_location(&self) -> bool {
        self.line
            .lock()
            .await
            .ends_with(&format!(" {}\n", self.location))
    }

    pub(super) async fn covers(&self, cluster: ClusterId, journal: JournalId) -> bool {
        let line = self.line.lock().await;
        let last = line
            .strip_suffix(&self.suffix(cluster))
            .and_then(|it| it.parse().ok());
        journal.0 <= last.unwrap_or(0)
    }

    pub(super) async fn raise(&self, cluster: ClusterId, journal: JournalId) {
        if self.covers(cluster, journal).await {
            return;
        }
        let mut line = self.line.lock().await;
        *line = format!("{}{}", journal.0, self.suffix(cluster));
        let path = self.path.clone();
        let content = line.clone();
        if let Err(error) =
            task::blocking(move || crashsafe::replace(&path, content.as_bytes())).await
        {
            tracing::warn!(%error, "cannot save the record of which workers were archived, so a restart will lose it");
        }
    }
}
