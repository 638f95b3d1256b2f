//! Finds and checks the bytes of some journals in the segments of an image, which may lack those of all others.

use std::{ops::Range, path::Path};

use super::database::Database;
use super::errors::rocks;
use super::segments::{file_name, segment_of};
use crate::domain::{JournalId, Offset};
use crate::rules::State;
use crate::storage::StorageError;

/// Whether a file of an image is a segment. All other files are needed to open the image.
pub(crate) fn is_segment(name: &str) -> bool {
    segment_of(name.as_ref()).is_some()
}

/// Calls `each` with the file and the range of every chunk that the chosen journals have in a segment. The segments of the image in
/// `dir` must exist, but may be empty.
///
/// # Errors
/// `StateDamaged` or `Io`.
pub(crate) fn locate(
    dir: &Path,
    choose: impl FnOnce(&State) -> Vec<JournalId>,
    mut each: impl FnMut(String, Range<u64>),
) -> Result<(), StorageError> {
    let image = Database::open_image(dir)?;
    for journal in choose(&image.load()?) {
        let range = ((journal, Offset::ZERO), (journal, Offset(u64::MAX)));
        let mut entries = image.first_of(image.places()?, range);
        while let Some((_, raw)) = entries.item() {
            let place = image.place(raw)?;
            each(file_name(place.segment), place.offset.into()..place.end());
            entries.next();
        }
        entries.status().map_err(rocks("read", dir))?;
    }
    Ok(())
}

/// Compares those chunks with their checksums.
///
/// # Errors
/// `JournalDamaged`, `StateDamaged` or `Io`.
pub(crate) fn check_located(
    dir: &Path,
    choose: impl FnOnce(&State) -> Vec<JournalId>,
) -> Result<(), StorageError> {
    let image = Database::open_image(dir)?;
    for journal in choose(&image.load()?) {
        let mut next = Some((journal, Offset::ZERO));
        while let Some(from) = next {
            let range = (from, (journal, Offset(u64::MAX)));
            let part = image.walk_segments(range, |_, _| Ok(true))?;
            part.corrupt.into_iter().try_for_each(Err)?;
            next = part.next;
        }
    }
    Ok(())
}
