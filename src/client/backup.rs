//! Fetches the image of a backup from one member.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tonic::{Request, Streaming};

use super::{
    Client, ClientError, Effect, Tried,
    call::stub,
    connections::{BulkChannel, Place},
    failure::{Failure, FailureKind},
};
use crate::{
    env::time::{self, Instant},
    pb::{self, backups_client::BackupsClient},
};

/// How long a member may take to make an image: first it writes out what is in its memory.
const MAKE_WITHIN: Duration = Duration::from_mins(5);
/// How long a member may take for the next part of a file; for the first one it may have to read the whole file.
const SILENCE_MAX: Duration = Duration::from_mins(1);
/// A member checks an image at least so fast.
const CHECKED_BYTES_PER_S: u64 = 1 << 20;
/// An image, and the member that has it.
#[derive(Debug, Clone)]
pub struct BackupSource {
    /// The address at which the member was reached.
    pub address: String,
    /// The image.
    pub image: pb::BackupImage,
}

/// A file of an image, as it arrives.
#[derive(Debug)]
pub(crate) struct BackupFileReader {
    parts: Streaming<pb::BackupPart>,
    what: String,
    address: String,
    place: Place,
}

/// What arrives next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BackupPart {
    /// The next bytes, verified.
    Data(Bytes),
    /// The caller has the same file already.
    Same,
}

impl Client {
    /// A client of the node in this process that serves an opened backup.
    pub(crate) fn over(
        address: &str,
        channel: tonic::transport::Channel,
    ) -> Result<Self, ClientError> {
        // Only the local disk can be slow, and there is no other node to try.
        let options = super::ClientOptions {
            timeout: SILENCE_MAX,
            attempt_timeout: SILENCE_MAX,
            ..super::ClientOptions::new([address])
        };
        let client = Self::with_dialer(options, crate::env::net::Dialer::default())?;
        client.connections().only.get_or_init(|| channel);
        Ok(client)
    }

    /// Has a member make an image of everything acknowledged before this call; a follower, if one answers. Goes on with an
    /// `earlier` image, given by its member's address and its id, if that is still there.
    ///
    /// # Errors
    /// As any call.
    pub async fn begin_backup(
        &self,
        earlier: Option<(String, u64)>,
    ) -> Result<BackupSource, ClientError> {
        self.status().await?;
        // By the addresses that answer here: through a forwarded port those that the members advertise do not.
        let mut nodes = self.ask_all().await;
        let (earlier_at, continue_id) = earlier.unwrap_or_default();
        nodes.sort_by_cached_key(|(address, answer)| {
            // A leader has enough to do.
            let rank = answer.as_ref().ok().map(|node| {
                (
                    !node.problem.is_empty(),
                    node.state() == pb::NodeState::Leader,
                )
            });
            (
                answer.is_err(),
                *address != earlier_at,
                rank,
                address.clone(),
            )
        });
        let began = Instant::now();
        let (mut tried, mut worst) = (Tried::default(), None::<Failure>);
        for (address, _) in nodes {
            let failure = match self.begin_at(&address, continue_id).await {
                Ok(image) => return Ok(BackupSource { address, image }),
                Err(failure) => failure,
            };
            tried.record(&address, &failure.reason);
            if worst
                .as_ref()
                .is_none_or(|worst| failure.weight() > worst.weight())
            {
                worst = Some(failure);
            }
        }
        let worst = worst
            .unwrap_or_else(|| Failure::bad_answer("this client knows no member of the cluster"));
        // A backup changes nothing.
        let what = "begin a backup".to_owned();
        Err(worst.into_error(what, tried, began.elapsed(), Effect::None))
    }

    async fn begin_at(&self, address: &str, continue_id: u64) -> Result<pb::BackupImage, Failure> {
        let channel = self.connections().for_calls(address);
        let channel = channel.map_err(|e| Failure::no_channel(&e))?;
        let mut request = Request::new(pb::BeginBackupRequest { continue_id });
        request.set_timeout(MAKE_WITHIN);
        let mut stub = stub!(BackupsClient, channel);
        match time::timeout(MAKE_WITHIN, stub.begin(request)).await {
            Ok(Ok(image)) => Ok(image.into_inner()),
            Ok(Err(status)) => Err(Failure::of(&status)),
            Err(_) => Err(Failure::timeout(MAKE_WITHIN)),
        }
    }

    /// Reads a file of an image. `have_crc32c` is the checksum of the whole file that the caller has from an earlier attempt.
    ///
    /// # Errors
    /// As any call at one node.
    pub(crate) async fn read_backup(
        &self,
        source: &BackupSource,
        name: &str,
        have_crc32c: Option<u32>,
    ) -> Result<BackupFileReader, ClientError> {
        let what = format!("read {name} of a backup");
        let request = pb::ReadBackupRequest {
            id: source.image.id,
            name: name.to_owned(),
            have_crc32c,
        };
        let BulkChannel { channel, place } = self.connections().for_bulk(&source.address)?;
        let mut stub = stub!(BackupsClient, channel);
        let answer = match time::timeout(SILENCE_MAX, stub.read(request)).await {
            Ok(Ok(parts)) => Ok(parts.into_inner()),
            Ok(Err(status)) => Err(Failure::of(&status)),
            Err(_) => Err(Failure::timeout(SILENCE_MAX)),
        };
        match answer {
            Ok(parts) => Ok(BackupFileReader {
                parts,
                what,
                address: source.address.clone(),
                place,
            }),
            Err(failure) => Err(failure.into_error_at(&what, &source.address, SILENCE_MAX)),
        }
    }

    /// Has the member look for corruption in its image. Returns what is corrupt, if anything.
    pub(crate) async fn check_backup(
        &self,
        source: &BackupSource,
    ) -> Result<Option<String>, ClientError> {
        let bytes: u64 = source.image.files.iter().map(|file| file.bytes).sum();
        let limit = MAKE_WITHIN + Duration::from_secs(bytes / CHECKED_BYTES_PER_S);
        let mut request = Request::new(pb::CheckBackupRequest {
            id: source.image.id,
        });
        request.set_timeout(limit);
        let channel = self.connections().for_calls(&source.address)?;
        let mut stub = stub!(BackupsClient, channel);
        let failure = match time::timeout(limit, stub.check(request)).await {
            Ok(Ok(checked)) => return Ok(checked.into_inner().corruption),
            Ok(Err(status)) => Failure::of(&status),
            Err(_) => Failure::timeout(limit),
        };
        Err(failure.into_error_at("check a backup", &source.address, limit))
    }

    /// Tells the member that the image is no longer needed.
    ///
    /// # Errors
    /// As any call at one node. Then the member removes the image after a minute.
    pub(crate) async fn end_backup(&self, source: &BackupSource) -> Result<(), ClientError> {
        self.end_backup_with(source, false).await
    }

    /// The same. If the image `is_corrupt`, the member looks for the corruption and repairs it.
    pub(crate) async fn end_backup_with(
        &self,
        source: &BackupSource,
        is_corrupt: bool,
    ) -> Result<(), ClientError> {
        let limit = self.options().attempt_timeout;
        let mut request = Request::new(pb::EndBackupRequest {
            id: source.image.id,
        });
        if is_corrupt {
            request
                .metadata_mut()
                .insert(crate::codec::wire::metadata::FOUND_CORRUPTION, 1.into());
        }
        let channel = self.connections().for_calls(&source.address)?;
        let mut stub = stub!(BackupsClient, channel);
        let failure = match time::timeout(limit, stub.end(request)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(status)) => Failure::of(&status),
            Err(_) => Failure::timeout(limit),
        };
        Err(failure.into_error_at("end a backup", &source.address, limit))
    }
}

impl BackupFileReader {
    /// Returns the next part; `None` at the end of the file.
    ///
    /// # Errors
    /// As any call at one node; `Verification` for a part that was damaged on the way.
    pub(crate) async fn next(&mut self) -> Result<Option<BackupPart>, ClientError> {
        let part = match self
            .place
            .traffic
            .unless_silent(SILENCE_MAX, self.parts.next())
            .await
        {
            Some(None) => return Ok(None),
            Some(Some(Ok(part))) if part.same => return Ok(Some(BackupPart::Same)),
            Some(Some(Ok(part))) if crc32c::crc32c(&part.data) == part.crc32c => {
                return Ok(Some(BackupPart::Data(part.data)));
            }
            Some(Some(Ok(_))) => {
                let why = "part of the file was corrupted in transit";
                Failure::new(FailureKind::Damaged, Effect::None, why)
            }
            Some(Some(Err(status))) => Failure::of(&status),
            None => Failure::timeout(SILENCE_MAX),
        };
        Err(part.into_error_at(&self.what, &self.address, SILENCE_MAX))
    }
}
