//! Reads the pieces of a backup, and compares them with their hashes.

use std::path::Path;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};

use super::{
    TRANSFERS_MAX,
    bucket::{Bucket, Folder},
    catalog::{Condition, Inventory, note},
    stored::{Piece, Stored},
};
use crate::{
    backup::command,
    console::{Context, Exit, Failure, Progress, cannot, counted},
    env::{fs, task},
};

/// Each piece with its content; `None` if that is missing or changed.
pub(super) fn read<'a>(
    bucket: &Bucket,
    pieces: impl Iterator<Item = Piece<'a>>,
) -> impl Stream<Item = Result<(Piece<'a>, Option<Bytes>), Failure>> {
    let reads = stream::iter(pieces).map(move |piece| async move {
        let name = piece.hash.to_string();
        let check = |data: Bytes| (bucket.hash(&data) == piece.hash).then_some(data).ok_or(());
        let data = bucket.read(Folder::Data, &name, piece.bytes, check).await?;
        Ok((piece, data.and_then(Result::ok)))
    });
    reads.buffer_unordered(TRANSFERS_MAX)
}

/// Writes the files of the image into an empty directory. Their content is durable on return.
pub(crate) async fn download(
    context: &Context,
    bucket: &Bucket,
    backup: &Stored,
    dir: &Path,
) -> Result<(), Failure> {
    let progress = Progress::bytes(backup.manifest.bytes(), format!("reading {}", backup.name));
    let mut noted = Inventory::checks(bucket).await?;
    let mut reads = read(bucket, backup.pieces());
    let (mut done, mut damaged) = (0, Vec::new());
    while let Some((piece, data)) = reads.try_next().await? {
        done += piece.bytes;
        progress.set(done);
        let Some(data) = data else {
            // All damage is noted, so that the next backup uploads those pieces again.
            note(context, bucket, &piece.hash.to_string(), Condition::Damaged).await;
            damaged.push(piece);
            continue;
        };
        if let Some(wrong) = noted.take(&Condition::Damaged.of(&piece.hash))
            && let Err(error) = bucket.withdraw(Folder::Checks, &wrong).await
        {
            context.output.talk(&format!(
                "note: an intact piece is still marked as corrupt: {error}"
            ));
        }
        let path = dir.join(&piece.file.name);
        fs::open_or_create(&path)
            .and_then(|file| fs::write_all_at(&file, &data, piece.at))
            .map_err(|error| cannot("write", &path, &error))?;
    }
    if let Some(first) = damaged.first() {
        let message = format!(
            "the backup {} is corrupt: {} missing or changed, such as the object {}, which is \
             part of the file {}",
            backup.name,
            counted(damaged.len() as u64, "piece"),
            bucket.url(Folder::Data, &first.hash.to_string()),
            first.file.name
        );
        let address = &bucket.address;
        return Err(Failure::new(Exit::Verification, message)
            .try_next(format!(
                "{}, then choose another backup with --backup",
                command("list", address)
            ))
            .try_next(format!(
                "{}, for a new backup, if the cluster is still running",
                command("create", address)
            )));
    }
    for file in &backup.manifest.files {
        let path = dir.join(&file.name);
        // Creates the empty files, which have no piece.
        let synced = task::blocking(move || {
            let synced = fs::open_or_create(&path).and_then(|file| file.sync_all());
            synced.map_err(|error| cannot("sync", &path, &error))
        });
        synced.await?;
    }
    Ok(())
}
