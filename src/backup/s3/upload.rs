//! Makes a backup in a bucket: streams a member's image into a bucket, without the pieces that are there. Needs no disk.

use std::{collections::BTreeSet, convert::Infallible, mem, time::Duration};

use anyhow::Context as _;
use bytes::Bytes;

use super::{
    ARCHIVE_ADVICE, TRANSFERS_MAX,
    bucket::{Bucket, Folder},
    catalog::{Condition, Inventory, sound},
    lock::{CREATE, Lock, PRUNE},
    stored::{Hash, PIECE_BYTES, Stored},
};
use crate::{
    backup::directory::{ATTEMPTS_MAX, PAUSE, check_image},
    client::{BackupPart, BackupSource, Client},
    console::{Context, Exit, Failure, Progress, nodes::ask_all},
    env::{task::JoinSet, time},
    node::backup::{FileEntry, Manifest},
    pb,
};

/// A member drops an image that nobody has read for a minute.
const TOUCH_EVERY: Duration = Duration::from_secs(20);

/// How far this machine's clock may be from the store's. Amazon's S3 allows the same.
const SKEW_S_MAX: u64 = 15 * 60;

/// Makes a backup; returns it, and the bytes that were uploaded.
pub(crate) async fn create(context: &Context, bucket: &Bucket) -> Result<(Stored, u64), Failure> {
    let client = context.client()?;
    let cluster = client.status().await?.cluster_id;
    let mut upload = Upload {
        context,
        bucket,
        client,
        inventory: Inventory::default(),
        source: None,
        transfers: JoinSet::new(),
        begun: BTreeSet::new(),
        has_met_archive: false,
        hashes: Vec::new(),
        uploaded: 0,
        progress: Progress::bytes(0, format!("backup to {}", bucket.address)),
    };
    let stored = Lock::around(context, bucket, CREATE, async |lock| {
        upload.run(lock, &cluster).await
    })
    .await;
    upload.end().await;
    Ok((stored?, upload.uploaded))
}

struct Upload<'a> {
    context: &'a Context,
    bucket: &'a Bucket,
    client: Client,
    inventory: Inventory,
    /// The pieces whose transfer has begun since the inventory was read.
    begun: BTreeSet<Hash>,
    has_met_archive: bool,
    source: Option<BackupSource>,
    /// Each returns the bytes that it has uploaded, and whether the piece was listed but could not be read.
    transfers: JoinSet<Result<(u64, bool), Failure>>,
    /// Of the pieces that were read of the current image.
    hashes: Vec<Hash>,
    uploaded: u64,
    progress: Progress,
}

impl Upload<'_> {
    async fn run(&mut self, lock: &Lock<'_>, cluster: &str) -> Result<Stored, Failure> {
        self.take_stock(lock).await?;
        require_right_clock(lock)?;
        let mut member = self.preferred_member(cluster).await?;
        let mut attempts = 0;
        loop {
            let made_at_unix_ms = time::unix_millis();
            let earlier = member.clone().map(|address| (address, 0));
            let source = self.client.begin_backup(earlier).await?;
            member = Some(source.address.clone());
            self.source = Some(source.clone());
            let client = self.client.clone();
            let sent = tokio::select! {
                sent = self.image(&source, made_at_unix_ms) => sent,
                never = keep_image(&client, &source) => match never {},
            };
            self.end().await;
            let failure = match sent {
                Ok(stored) => {
                    // IMPORTANT: if this process was paused, its lock has expired, and pieces may have been pruned.
                    self.take_stock(lock).await?;
                    let condition = self.inventory.condition(&stored);
                    if condition != Condition::Damaged {
                        self.refuse_archived(&stored, condition).await?;
                        lock.guard(stored.write(self.bucket)).await?;
                        self.note_check(&stored).await?;
                        return Ok(stored);
                    }
                    let address = &self.bucket.address;
                    Failure::error(format!(
                        "some of the backup's data disappeared from {address} while the backup \
                         was being made"
                    ))
                }
                // Only the cluster's failures have an effect. Requests to the store were retried already.
                Err(failure) if failure.effect.is_some() => failure,
                Err(failure) => return Err(failure),
            };
            attempts += 1;
            if attempts == ATTEMPTS_MAX {
                return Err(failure.try_next("the same command, which uploads what is missing"));
            }
            self.say(&format!("note: trying again: {}", failure.message));
            time::sleep(PAUSE).await;
        }
    }

    /// Has the member look for corruption in the image that was uploaded.
    async fn check(&self, source: &BackupSource) -> Result<(), Failure> {
        let Some(what) = self.client.check_backup(source).await? else {
            return Ok(());
        };
        let address = &source.address;
        let message =
            format!("no backup was made: the data of server {address} is corrupt: {what}");
        Err(Failure::new(Exit::Verification, message)
            .try_next("dos-cluster status, which shows what is corrupt in the cluster")
            .try_next("the same command, once the server has repaired its data"))
    }

    /// Tells `prune` that it may give up older backups for this one.
    async fn note_check(&self, stored: &Stored) -> Result<(), Failure> {
        let name = sound(stored);
        Ok(self.bucket.put(Folder::Checks, &name, Bytes::new()).await?)
    }

    /// Fails if even the pieces that were just written are in an archive.
    async fn refuse_archived(&self, stored: &Stored, condition: Condition) -> Result<(), Failure> {
        let is_readable = match stored.hashes.first() {
            Some(hash) => self.bucket.can_read(&hash.to_string()).await?,
            None => true,
        };
        if is_readable && condition != Condition::Archived {
            return Ok(());
        }
        let message = format!(
            "no backup was made: {} keeps the backup's data in an archive class (cold storage), \
             where it cannot be read",
            self.bucket.address
        );
        Err(Failure::new(Exit::Verification, message).try_next(ARCHIVE_ADVICE))
    }

    fn say(&self, line: &str) {
        self.progress.aside(|| self.context.output.talk(line));
    }

    async fn end(&mut self) {
        if let Some(source) = self.source.take() {
            // Otherwise the member drops the image by itself.
            let _ = self.client.end_backup(&source).await;
        }
    }

    /// Finds out which pieces the bucket has, and will keep.
    async fn take_stock(&mut self, lock: &Lock<'_>) -> Result<(), Failure> {
        if lock.meets(PRUNE).await? {
            self.say("note: waiting for a `backup prune`; if that command was killed, the wait takes up to 5 minutes");
            while lock.meets(PRUNE).await? {
                time::sleep(2 * PAUSE).await;
            }
        }
        self.inventory = Inventory::read(self.bucket).await?;
        self.begun.clear();
        Ok(())
    }

    /// The address of the member that the last backup came from, because each member has different files. If its image was found
    /// damaged, that of another one.
    async fn preferred_member(&self, cluster: &str) -> Result<Option<String>, Failure> {
        for name in Stored::names(self.bucket).await? {
            let last = match Stored::read(self.bucket, &name).await {
                Ok(Some(last)) if last.manifest.cluster.to_string() == cluster => last,
                Err(failure) if failure.exit != Exit::Verification => return Err(failure),
                _ => continue,
            };
            let was_damaged = self
                .inventory
                .checks
                .contains(&Condition::Damaged.of(&name));
            let mut nodes = ask_all(&self.client).await.into_iter();
            return Ok(nodes.find_map(|(address, node)| {
                let node = node.ok().filter(|node| node.problem.is_empty())?;
                ((node.node_id == last.member) != was_damaged).then_some(address)
            }));
        }
        Ok(None)
    }

    async fn image(&mut self, source: &BackupSource, at_unix_ms: u64) -> Result<Stored, Failure> {
        let cluster = check_image(source)?;
        let member = self.client.status_of(&source.address).await?.node_id;
        let image = &source.image;
        let total = image.files.iter().map(|file| file.bytes).sum();
        self.progress.set_total(total);
        self.hashes.clear();
        let (mut files, mut done) = (Vec::new(), 0);
        for file in &image.files {
            files.push(self.file(source, file, done).await?);
            done += file.bytes;
        }
        self.await_transfers(0).await?;
        // This comes last, so that it also finds what was corrupted during the upload.
        self.check(source).await?;
        let last = image.last.context(
            "the server did not report the last Raft log entry that the backup includes",
        )?;
        let last = crate::storage::wal::LogId {
            term: last.term,
            node_id: last.node_id,
            index: last.index,
        };
        let manifest = Manifest::new(cluster, last, at_unix_ms, files);
        Ok(Stored::new(manifest, member, mem::take(&mut self.hashes)))
    }

    async fn file(
        &mut self,
        source: &BackupSource,
        file: &pb::BackupFile,
        done: u64,
    ) -> Result<FileEntry, Failure> {
        let name = file.name.clone();
        let mut parts = self.client.read_backup(source, &name, None).await?;
        let (mut piece, mut bytes, mut crc32c) = (Vec::with_capacity(PIECE_BYTES), 0, 0);
        while let Some(BackupPart::Data(mut data)) = parts.next().await? {
            crc32c = crc32c::crc32c_append(crc32c, &data);
            bytes += data.len() as u64;
            self.progress.set(done + bytes);
            while !data.is_empty() {
                piece.extend_from_slice(&data.split_to(data.len().min(PIECE_BYTES - piece.len())));
                if piece.len() == PIECE_BYTES {
                    self.send(&mut piece).await?;
                }
            }
        }
        if bytes != file.bytes {
            let message = format!(
                "the server sent {bytes} bytes of {name}, but had announced {}",
                file.bytes
            );
            return Err(Failure::new(Exit::Verification, message));
        }
        if !piece.is_empty() {
            self.send(&mut piece).await?;
        }
        Ok(FileEntry {
            name,
            bytes,
            crc32c,
        })
    }

    /// Begins to upload a piece, unless it can be read in the bucket, and empties the buffer.
    async fn send(&mut self, piece: &mut Vec<u8>) -> Result<(), Failure> {
        let (hash, bytes) = (self.bucket.hash(piece), piece.len() as u64);
        self.hashes.push(hash);
        if self.begun.insert(hash) {
            self.await_transfers(TRANSFERS_MAX - 1).await?;
            let (is_listed, is_archived) = (
                self.inventory.has(hash, bytes),
                self.inventory.archived.contains(&hash),
            );
            let damage = self.inventory.checks.take(&Condition::Damaged.of(&hash));
            let (bucket, name, data) =
                (self.bucket.clone(), hash.to_string(), piece.clone().into());
            let listed_bytes = self.inventory.pieces.get(&hash).copied();
            self.transfers.spawn(async move {
                // Only its compression tells how long a whole piece is.
                let object = bucket.seal(Folder::Data, &name, data).await;
                let bytes = object.len() as u64;
                let is_listed = is_listed && listed_bytes == Some(bytes);
                if is_listed && !is_archived && bucket.can_read(&name).await? {
                    return Ok((0, false));
                }
                bucket.put(Folder::Data, &name, object).await?;
                if let Some(damage) = damage {
                    bucket.withdraw(Folder::Checks, &damage).await?;
                }
                Ok((bytes, is_listed))
            });
        }
        piece.clear();
        Ok(())
    }

    async fn await_transfers(&mut self, left: usize) -> Result<(), Failure> {
        while self.transfers.len() > left
            && let Some(ended) = self.transfers.join_next().await
        {
            let (bytes, was_unreadable) = ended.context("cannot upload the backup")??;
            self.uploaded += bytes;
            if was_unreadable && !mem::replace(&mut self.has_met_archive, true) {
                self.say("note: some pieces are listed but cannot be read, as in an archive class; they are uploaded again");
            }
        }
        Ok(())
    }
}

/// This machine's clock dates the backup. With a wrong date, restores and `prune` would take an older backup for the newest.
fn require_right_clock(lock: &Lock<'_>) -> Result<(), Failure> {
    match lock.skew_s() {
        ..=SKEW_S_MAX => Ok(()),
        skew_s => Err(Failure::refused(format!(
            "no backup was made: the clocks of this machine and of the store differ by {}",
            humantime::format_duration(Duration::from_secs(skew_s))
        ))
        .try_next("set the clock that is wrong")),
    }
}

/// Has the member keep its image while the store is slow, by reading the smallest file now and then.
async fn keep_image(client: &Client, source: &BackupSource) -> Infallible {
    loop {
        time::sleep(TOUCH_EVERY).await;
        if let Some(file) = source.image.files.iter().min_by_key(|file| file.bytes) {
            let _ = client.read_backup(source, &file.name, None).await;
        }
    }
}
