//! Notes where a copy was before it is sent to a cluster that went back. Sending changes its epoch and may remove its journal, but the
//! other hosts must learn that position, also if this one is killed meanwhile. If the note is lost, they keep their copies.

use std::path::Path;

use super::{LocalVolume, remove, write};
use crate::{
    client::{ClientError, small_file},
    pb::CopyPosition,
};

const FILE: &str = "sent-from";

impl LocalVolume {
    pub(crate) fn note_sent(directory: &Path, from: CopyPosition) -> Result<(), ClientError> {
        write(
            directory,
            FILE,
            &format!("{} {} {}\n", from.epoch, from.end, from.is_complete),
        )
    }

    /// The position that was noted, until the cluster has been told of it.
    pub(crate) fn sent_from(directory: &Path) -> Option<CopyPosition> {
        let text = small_file::read(&directory.join(FILE), 64, "").ok()??;
        let mut words = text.split_whitespace();
        Some(CopyPosition {
            epoch: words.next()?.parse().ok()?,
            end: words.next()?.parse().ok()?,
            is_complete: words.next()?.parse().ok()?,
        })
    }

    pub(crate) fn forget_sent(directory: &Path) -> Result<(), ClientError> {
        remove(directory, FILE)
    }
}
