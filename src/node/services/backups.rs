//! `dos.v1.Backups`: images of the state, read file by file.

use std::{io, path::Path, sync::Arc};

use bytes::Bytes;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use super::{deadline, propose::decide, reads};
use crate::{
    codec::{CodecError, wire::metadata},
    env::{fs, task},
    node::{backup_images::HeldImage, context::NodeContext, status::NodeError},
    pb::{self, outcome::Outcome},
    raft::checksum,
    rules::Command,
    storage::{StorageError, is_corrupt_read},
};

/// Bytes per message.
const PART_BYTES: u64 = 512 * 1024;

/// The service.
#[derive(Debug)]
pub(super) struct Backups {
    context: Arc<NodeContext>,
}

impl Backups {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Self { context }
    }

    fn image(&self, id: u64) -> Result<Arc<HeldImage>, NodeError> {
        let image = self.context.backups.get(id);
        image.ok_or_else(|| {
            NodeError::Refused(
                "this node no longer has the Raft snapshot that the backup was copying: start the \
                 backup again"
                    .into(),
            )
        })
    }
}

#[tonic::async_trait]
impl pb::backups_server::Backups for Backups {
    type ReadStream = BoxStream<'static, Result<pb::BackupPart, Status>>;

    async fn begin(
        &self,
        request: Request<pb::BeginBackupRequest>,
    ) -> Result<Response<pb::BackupImage>, Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let active = self.context.active()?;
        let known = self.context.backups.get(request.into_inner().continue_id);
        let image = if let Some(image) = known {
            image
        } else {
            reads::reach(&active, None, until).await?;
            let snapshots = self.context.snapshots_dir();
            let (images, group) = (self.context.backups.clone(), active.router.group().clone());
            // Continues when the caller is gone: it may ask for the image again.
            let made = task::spawn(async move { images.make(&group, &snapshots).await });
            made.await.map_err(|e| Status::internal(e.to_string()))??
        };
        Ok(Response::new(pb::BackupImage {
            id: image.id,
            cluster_id: active.identity.cluster.to_string(),
            last: Some(pb::LogId {
                term: image.last.term,
                node_id: image.last.node_id,
                index: image.last.index,
            }),
            files: image.files.clone(),
            can_check: true,
        }))
    }

    async fn read(
        &self,
        request: Request<pb::ReadBackupRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let request = request.into_inner();
        let image = self.image(request.id)?;
        let path = image.file(&request.name).ok_or_else(|| {
            let why = format!("the backup's Raft snapshot has no file {:?}", request.name);
            NodeError::from(CodecError::field("name", why))
        })?;
        let (context, id) = (self.context.clone(), request.id);
        let store = context.active()?.router.group().view().store().clone();
        // Blocks: the store may look for the journals that have bytes in the file.
        let failed = move |path: &Path, error: io::Error| {
            // A missing file means that the image was removed to make room.
            if is_corrupt_read(&error) && error.kind() != io::ErrorKind::NotFound {
                store.found_corrupt_file(path, &error.to_string());
                context.backups.end(id); // the next attempt gets a new image
            }
            Status::from(NodeError::from(StorageError::io("read", path)(error)))
        };
        if let Some(have) = request.have_crc32c {
            let (whole, failed) = (path.clone(), failed.clone());
            let found =
                task::blocking(move || checksum(&whole).map_err(|it| failed(&whole, it))).await;
            if found?.1 == have {
                let same = pb::BackupPart {
                    same: true,
                    ..Default::default()
                };
                let parts = futures::stream::once(std::future::ready(Ok(same)));
                return Ok(Response::new(Box::pin(parts)));
            }
        }
        let wal = self.context.active()?.router.group().wal().clone();
        let parts = async_stream::try_stream! {
            let mut at = 0;
            loop {
                let (from, failed) = (path.clone(), failed.clone());
                let data = wal.read_in_background(move || read_part(&from, at).map_err(|it| failed(&from, it))).await?;
                if data.is_empty() {
                    return;
                }
                at += data.len() as u64;
                image.touch();
                yield pb::BackupPart { crc32c: crc32c::crc32c(&data), data, same: false };
            }
        };
        Ok(Response::new(Box::pin(parts)))
    }

    async fn check(
        &self,
        request: Request<pb::CheckBackupRequest>,
    ) -> Result<Response<pb::CheckBackupResponse>, Status> {
        let image = self.image(request.into_inner().id)?;
        let found = task::blocking(move || image.find_corruption()).await;
        let corruption = found.map_err(NodeError::from)?;
        if corruption.is_some() {
            self.context.scrubs.request();
        }
        Ok(Response::new(pb::CheckBackupResponse { corruption }))
    }

    async fn record(
        &self,
        request: Request<pb::RecordBackup>,
    ) -> Result<Response<pb::RecordBackupResponse>, Status> {
        decide(
            &self.context,
            request,
            Command::RecordBackup,
            Outcome::into_recorded,
        )
        .await?;
        Ok(Response::new(pb::RecordBackupResponse {}))
    }

    async fn end(
        &self,
        request: Request<pb::EndBackupRequest>,
    ) -> Result<Response<pb::EndBackupResponse>, Status> {
        if request.metadata().contains_key(metadata::FOUND_CORRUPTION) {
            self.context.scrubs.request();
        }
        self.context.backups.end(request.into_inner().id);
        Ok(Response::new(pb::EndBackupResponse {}))
    }
}

/// Reads the part of a file that begins at `at`; empty at the end.
fn read_part(path: &Path, at: u64) -> io::Result<Bytes> {
    let file = fs::open(path)?;
    let left = file.metadata()?.len().saturating_sub(at).min(PART_BYTES);
    let mut data = vec![0; usize::try_from(left).unwrap_or_default()];
    fs::read_exact_at(&file, &mut data, at)?;
    Ok(data.into())
}
