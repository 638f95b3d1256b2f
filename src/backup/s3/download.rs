//! Reads the pieces of a backup, and compares them with their hashes.

use std::{io, ops::Range, path::Path};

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
    node::backup::Portion,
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

/// Writes a portion of the image into a directory, and creates every file. A whole image is durable on return.
pub(crate) async fn download(
    context: &Context,
    bucket: &Bucket,
    backup: &Stored,
    portion: &Portion,
    dir: &Path,
) -> Result<(), Failure> {
    let ranges = |piece: &Piece<'_>| portion.ranges(piece.file, piece.at..piece.at + piece.bytes);
    let pieces = backup.pieces().filter(|it| !ranges(it).is_empty());
    let pieces: Vec<_> = pieces.collect();
    let total = pieces.iter().map(|it| it.bytes).sum();
    let progress = Progress::bytes(total, format!("reading {}", backup.name));
    let mut noted = Inventory::checks(bucket).await?;
    let mut reads = read(bucket, pieces.into_iter());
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
        write(&path, (piece.at, &data), ranges(&piece))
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
        let (path, syncs) = (dir.join(&file.name), portion.is_all());
        // Creates the files of which no piece was read.
        let synced = task::blocking(move || {
            let synced = fs::open_or_create(&path)
                .and_then(|file| if syncs { file.sync_all() } else { Ok(()) });
            synced.map_err(|error| cannot("sync", &path, &error))
        });
        synced.await?;
    }
    Ok(())
}

/// Writes some ranges of a file from the piece that begins `at`.
fn write(path: &Path, (at, data): (u64, &[u8]), ranges: Vec<Range<u64>>) -> io::Result<()> {
    let file = fs::open_or_create(path)?;
    let within = |offset: u64| usize::try_from(offset - at).expect("a piece is in memory");
    ranges.into_iter().try_for_each(|range| {
        let part = &data[within(range.start)..within(range.end)];
        fs::write_all_at(&file, part, range.start)
    })
}
