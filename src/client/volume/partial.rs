//! Fetches the tables of a volume, and the content of only some of its paths.

use std::{collections::BTreeMap, path::PathBuf};

use prost::Message;

use super::{
    format::{DATA_DIR, TABLE_FILES, Tree, data_path},
    resync::files::Files,
};
use crate::{
    client::{
        Client, ClientError,
        local_journal::MadeFiles,
        mirror,
        read_files::{Answer, FilesReader},
        restore::{OnProgress, RestorePhase, RestoreProgress},
    },
    domain::{JournalRef, Offset, limits::RANGES_MAX},
    env::{fs, task},
    pb,
};

/// The bytes that each member has sent, by its address.
type Received = BTreeMap<String, u64>;

/// The caller checks afterwards that the journal was not cut since it has chosen the position.
pub(in crate::client) struct PartialCopy<'a> {
    pub(in crate::client) client: &'a Client,
    pub(in crate::client) journal: &'a JournalRef,
    pub(in crate::client) position: Offset,
    /// It must be empty.
    pub(in crate::client) directory: PathBuf,
    pub(in crate::client) on_progress: OnProgress<'a>,
}

impl PartialCopy<'_> {
    /// Returns `None` if the servers refuse that, as while they index the journal.
    pub(in crate::client) async fn fetch(
        &self,
        only: &[PathBuf],
    ) -> Result<Option<Received>, ClientError> {
        let data = self.directory.join(DATA_DIR);
        fs::create_dir(&data).map_err(|error| ClientError::local("create", data, error))?;
        let mut received = Received::new();
        if !is_served(
            self.read(TABLE_FILES.map(String::from).into(), &mut received)
                .await,
        )? {
            return Ok(None);
        }
        let directory = self.directory.clone();
        let only = only.to_vec();
        let tree = task::blocking(move || Tree::load(&directory)?.only(&only)).await?;
        for some in Vec::from_iter(tree.file_inodes()).chunks(RANGES_MAX) {
            if !is_served(
                self.read(some.iter().copied().map(data_path).collect(), &mut received)
                    .await,
            )? {
                return Ok(None);
            }
        }
        Ok(Some(received))
    }

    async fn read(&self, paths: Vec<String>, received: &mut Received) -> Result<(), ClientError> {
        let whole = |path: String| pb::FileRange {
            path: path.into(),
            from: 0,
            to: u64::MAX,
        };
        let stat = mirror::stat(self.client, self.journal).await?.stat;
        let request = pb::ReadFilesRequest {
            ranges: paths.into_iter().map(whole).collect(),
            ..pb::ReadFilesRequest::at(&stat.unwrap_or_default(), self.position)
        };
        let mut reader = FilesReader::new(self.client, &self.journal.owner, request);
        let mut files = Files::new(&self.directory, Some(MadeFiles::default()));
        while let Answer::Parts(parts) = reader.next().await? {
            *received.entry(reader.member().into()).or_default() += parts.encoded_len() as u64;
            let bytes_done = received.values().sum();
            (self.on_progress)(RestoreProgress {
                phase: RestorePhase::Fetching,
                bytes_done,
                bytes_total: parts.left_bytes.saturating_add(bytes_done),
            });
            let applied = task::blocking(move || files.apply_all(parts).map(|()| files)).await;
            files =
                applied.map_err(|error| ClientError::local("write to", &self.directory, error))?;
        }
        Ok(())
    }
}

/// Returns false for an error that a whole restore may not meet.
fn is_served(read: Result<(), ClientError>) -> Result<bool, ClientError> {
    match read {
        Err(error) if !error.kind().is_outage() && !matches!(error, ClientError::Local { .. }) => {
            tracing::info!(%error, "all files are fetched, and not only those of --path");
            Ok(false)
        }
        read => read.map(|()| true),
    }
}
