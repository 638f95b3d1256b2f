//! `dos-cluster backup create s3://…`: streams a member's image into a bucket, without the pieces that are there. Needs no disk.

use std::{convert::Infallible, mem, time::Duration};

use anyhow::Context as _;

use super::{
    TRANSFERS_MAX,
    bucket::{Bucket, Folder},
    catalog::{Condition, Inventory},
    lock::{CREATE, Lock, PRUNE},
    stored::{Hash, PIECE_BYTES, Stored},
};
use crate::{
    cli::{
        Context,
        backup::create::{ATTEMPTS_MAX, PAUSE, check_image},
        exit::{Exit, Failure},
        progress::Progress,
        status,
    },
    client::{BackupPart, BackupSource, Client},
    env::{task::JoinSet, time},
    node::backup::{FileEntry, Manifest},
    pb,
};

/// A member drops an image that nobody has read for a minute.
const TOUCH_EVERY: Duration = Duration::from_secs(20);

/// Makes a backup; returns it, and the bytes that were uploaded.
pub(in crate::cli::backup) async fn create(
    context: &Context,
    bucket: &Bucket,
) -> Result<(Stored, u64), Failure> {
    let client = context.client()?;
    let cluster = client.status().await?.cluster_id;
    let mut upload = Upload {
        context,
        bucket,
        client,
        inventory: Inventory::default(),
        source: None,
        transfers: JoinSet::new(),
        hashes: Vec::new(),
        uploaded: 0,
        progress: Progress::bytes(0, format!("backup to {}", bucket.address)),
    };
    let stored = Lock::around(bucket, CREATE, async |lock| {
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
    /// With the pieces that are under way.
    inventory: Inventory,
    source: Option<BackupSource>,
    transfers: JoinSet<Result<(), Failure>>,
    /// Of the pieces that were read of the current image.
    hashes: Vec<Hash>,
    uploaded: u64,
    progress: Progress,
}

impl Upload<'_> {
    async fn run(&mut self, lock: &Lock<'_>, cluster: &str) -> Result<Stored, Failure> {
        self.take_stock(lock).await?;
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
                    if self.inventory.condition(&stored) != Condition::Damaged {
                        lock.guard(stored.write(self.bucket)).await?;
                        return Ok(stored);
                    }
                    let address = &self.bucket.address;
                    Failure::error(format!("{address} has lost data during the backup"))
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
            self.say("note: waiting for a `backup prune`; if that was killed, for up to 5 minutes");
            while lock.meets(PRUNE).await? {
                time::sleep(2 * PAUSE).await;
            }
        }
        self.inventory = Inventory::read(self.bucket).await?;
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
            let mut nodes = status::ask_all(&self.client).await.into_iter();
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
        let last = image.last.context("the member's image has no last entry")?;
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
            let message = format!("{name} has {bytes} bytes, not {}", file.bytes);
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

    /// Begins to upload a piece, unless the bucket has it, and empties the buffer.
    async fn send(&mut self, piece: &mut Vec<u8>) -> Result<(), Failure> {
        let (hash, bytes) = (Hash::of(piece), piece.len() as u64);
        self.hashes.push(hash);
        if !self.inventory.has(hash, bytes) {
            self.await_transfers(TRANSFERS_MAX - 1).await?;
            self.inventory.pieces.insert(hash, bytes);
            self.uploaded += bytes;
            let damage = self.inventory.checks.take(&Condition::Damaged.of(&hash));
            let (bucket, data) = (self.bucket.clone(), piece.clone().into());
            self.transfers.spawn(async move {
                bucket.put(Folder::Data, &hash.to_string(), data).await?;
                bucket.remove(Folder::Checks, damage.as_slice()).await
            });
        }
        piece.clear();
        Ok(())
    }

    async fn await_transfers(&mut self, left: usize) -> Result<(), Failure> {
        while self.transfers.len() > left
            && let Some(ended) = self.transfers.join_next().await
        {
            ended.context("cannot upload")??;
        }
        Ok(())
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
