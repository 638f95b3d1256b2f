//! Fetches a part of a volume: only some of its paths, or only what differs from the files that are there.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    path::{Path, PathBuf},
};

use prost::Message;

use super::{
    format::{DATA_DIR, Name, Slot, TABLE_FILES, Tree, data_path},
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
    domain::{ByteSize, JournalRef, Offset, limits::RANGES_MAX},
    env::{fs, task},
    pb,
};

/// The bytes that each member has sent, by its address.
type Received = BTreeMap<String, u64>;
type Apply = fn(&mut Files, pb::FileParts) -> io::Result<()>;

/// The caller checks afterwards that the journal was not cut since it has chosen the position.
pub(in crate::client) struct PartialCopy<'a> {
    pub(in crate::client) client: &'a Client,
    pub(in crate::client) journal: &'a JournalRef,
    pub(in crate::client) position: Offset,
    pub(in crate::client) directory: PathBuf,
    /// What the journal has before the names of the volume's files.
    pub(in crate::client) prefix: String,
    pub(in crate::client) on_progress: OnProgress<'a>,
}

impl PartialCopy<'_> {
    /// Fetches some paths into the empty directory. Returns `None` if the servers refuse that, as while they index the journal.
    pub(in crate::client) async fn fetch(
        &self,
        only: &[PathBuf],
    ) -> Result<Option<Received>, ClientError> {
        let data = self.directory.join(DATA_DIR);
        fs::create_dir(&data).map_err(|error| ClientError::local("create", data, error))?;
        let whole = |path: String| pb::FileRange {
            path: path.into(),
            from: 0,
            to: u64::MAX,
        };
        let mut received = Received::new();
        let tables = TABLE_FILES.map(|it| whole(it.into())).into();
        if !is_served(self.read_ranges(tables, Files::fill, &mut received).await)? {
            return Ok(None);
        }

        let directory = self.directory.clone();
        let only = only.to_vec();
        let inodes = task::blocking(move || keep_only(&directory, &only)).await?;
        let files = inodes.into_iter().map(data_path).map(whole).collect();
        let read = self.read_ranges(files, Files::fill, &mut received).await;
        Ok(is_served(read)?.then_some(received))
    }

    /// Compares the files in the directory with the cluster's hashes, and fetches the blocks that
    /// differ. Returns false if the servers refuse that.
    pub(in crate::client) async fn resync(&self) -> Result<bool, ClientError> {
        let resynced = async {
            let mut received = Received::new();
            let request = pb::ReadFilesRequest {
                all: true,
                hashes: true,
                ..self.request().await?
            };
            let mut files = self.read(request, Files::apply_all, &mut received).await?;
            let differing = task::blocking(move || files.remove_others().map(|()| files.differing));
            let differing = differing.await.map_err(|error| self.failed(error))?;
            self.read_ranges(differing.into_list(), Files::apply_all, &mut received)
                .await?;

            let received = ByteSize(received.values().sum());
            tracing::info!(worker = %self.journal.owner, %received, "the local files were compared with the cluster's hashes, and resynced");
            Ok(())
        };
        is_served(resynced.await)
    }

    async fn request(&self) -> Result<pb::ReadFilesRequest, ClientError> {
        let stat = mirror::stat(self.client, self.journal).await?.stat;
        Ok(pb::ReadFilesRequest::at(
            &stat.unwrap_or_default(),
            self.position,
        ))
    }

    async fn read_ranges(
        &self,
        mut ranges: Vec<pb::FileRange>,
        apply: Apply,
        received: &mut Received,
    ) -> Result<(), ClientError> {
        for range in &mut ranges {
            range.path = [self.prefix.as_bytes(), &range.path].concat().into();
        }
        for some in ranges.chunks(RANGES_MAX) {
            let request = pb::ReadFilesRequest {
                ranges: some.into(),
                ..self.request().await?
            };
            self.read(request, apply, received).await?;
        }
        Ok(())
    }

    async fn read(
        &self,
        request: pb::ReadFilesRequest,
        apply: Apply,
        received: &mut Received,
    ) -> Result<Files, ClientError> {
        let mut reader = FilesReader::new(self.client, &self.journal.owner, request);
        let mut files = Files::new(&self.directory, Some(MadeFiles::default()));
        while let Answer::Parts(mut parts) = reader.next().await? {
            *received.entry(reader.member().into()).or_default() += parts.encoded_len() as u64;
            let bytes_done = received.values().sum();
            (self.on_progress)(RestoreProgress {
                phase: RestorePhase::Fetching,
                bytes_done,
                bytes_total: parts.left_bytes.saturating_add(bytes_done),
            });

            parts
                .parts
                .retain(|it| it.path.starts_with(self.prefix.as_bytes()));
            for part in &mut parts.parts {
                part.path = part.path.slice(self.prefix.len()..);
            }
            let applied = task::blocking(move || apply(&mut files, parts).map(|()| files)).await;
            files = applied.map_err(|error| self.failed(error))?;
        }
        Ok(files)
    }

    fn failed(&self, error: io::Error) -> ClientError {
        ClientError::local("write to", &self.directory, error)
    }
}

/// Leaves only the names of some paths in a volume's table, so that the later steps need not load all names again. Returns the inodes
/// whose content they need.
fn keep_only(volume: &Path, only: &[PathBuf]) -> Result<BTreeSet<usize>, ClientError> {
    let tree = Tree::load(volume)?.only(only)?;
    let path = volume.join(Name::FILE);
    let rewrite = || {
        fs::unless_missing(fs::remove_unsynced(&path))?;
        let mut table = io::BufWriter::new(fs::open_or_create_private(&path)?);
        for slot in tree.entries() {
            let mut bytes = Name::encode(Some(tree.name(slot)));
            bytes.resize(Name::BYTES, 0);
            table.write_all(&bytes)?;
        }
        table.flush()
    };
    rewrite().map_err(|error| ClientError::local("write", &path, error))?;
    Ok(tree.file_inodes())
}

/// Returns false for an error that a whole restore may not meet.
fn is_served(read: Result<(), ClientError>) -> Result<bool, ClientError> {
    match read {
        Err(error) if !error.kind().is_outage() && !matches!(error, ClientError::Local { .. }) => {
            tracing::info!(%error, "all files are fetched, and not only a part");
            Ok(false)
        }
        read => read.map(|()| true),
    }
}
