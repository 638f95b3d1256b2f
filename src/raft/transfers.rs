//! Images on their way to members, and the end of the log that they need afterwards.
//!
//! openraft asks for the current image at each attempt to send one, and then counts the member as having the log up to that image.
//! So while an image is on its way, it is the one that openraft gets, however many newer ones are built meanwhile, and the log
//! behind it is kept. When that takes too much log, [`Transfers::purge`] ends the attempt, and the next one begins with the newest
//! image. It also ends the replication to members that would need what is purged: openraft purges nothing that it is replicating.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::watch;

use super::{snapshot::SnapshotHandle, types::SnapshotMeta};
use crate::{domain::NodeId, env::sync::Mutex};

/// An image, and what it contains.
pub type Image = (SnapshotMeta, SnapshotHandle);

/// The images on their way. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Transfers {
    receivers: Arc<Mutex<BTreeMap<NodeId, Image>>>,
    /// The last image that a member has refused as damaged.
    doubted: Arc<Mutex<Option<SnapshotHandle>>>,
    /// Up to where the log is purged, or about to be.
    purged: watch::Sender<u64>,
}

fn index_of(image: &Image) -> u64 {
    image.0.last_log_id.map_or(0, |id| id.index)
}

impl Transfers {
    /// The image to send, if one is on its way already: the oldest, whose receiver has probably the most of it.
    pub fn current(&self) -> Option<Image> {
        self.receivers
            .lock()
            .values()
            .min_by_key(|image| index_of(image))
            .cloned()
    }

    /// Records that a member is sent an image. It counts as on its way until [`settle`](Self::settle) finds that the member
    /// follows.
    ///
    /// The log behind it may have been purged since openraft took the image. It is then not recorded, or every later attempt would
    /// get the same useless image.
    pub fn begin(&self, to: NodeId, image: Image) {
        let mut receivers = self.receivers.lock();
        if index_of(&image) >= *self.purged.borrow() {
            receivers.insert(to, image);
        }
    }

    /// Last log index of the image that is on its way to a member.
    pub fn image_of(&self, member: NodeId) -> Option<u64> {
        self.receivers.lock().get(&member).map(index_of)
    }

    /// Records that a member has refused an image as damaged.
    pub fn doubt(&self, image: SnapshotHandle) {
        *self.doubted.lock() = Some(image);
    }

    /// Takes the image that a member has refused, to look whether it is damaged here.
    pub fn take_doubted(&self) -> Option<SnapshotHandle> {
        self.doubted.lock().take()
    }

    /// Forgets the image for a member that does not take it.
    pub fn end(&self, to: NodeId) {
        self.receivers.lock().remove(&to);
    }

    /// Forgets the images of members that have them, as `matched` says, or are no members any more.
    pub fn settle(&self, matched: &BTreeMap<NodeId, Option<u64>>) {
        self.receivers.lock().retain(|member, image| {
            let known = matched.get(member);
            known.is_some_and(|matched| matched.is_none_or(|matched| matched < index_of(image)))
        });
    }

    /// Records that the log is about to be purged up to `through`, and ends what needs it.
    pub fn purge(&self, through: u64) {
        let mut receivers = self.receivers.lock();
        receivers.retain(|_, image| index_of(image) >= through);
        // Under the same lock, so that `begin` cannot come between.
        self.purged.send_replace(through);
    }

    /// Forgets everything: this node does not lead.
    pub fn clear(&self) {
        self.receivers.lock().clear();
        self.purged
            .send_if_modified(|purged| std::mem::take(purged) > 0);
    }

    /// Follows up to where the log is purged, or about to be.
    pub fn watch_purged(&self) -> watch::Receiver<u64> {
        self.purged.subscribe()
    }
}

/// Resolves when log after `index` is purged, or about to be.
pub async fn purged_past(purged: &mut watch::Receiver<u64>, index: u64) {
    if purged.wait_for(|purged| *purged > index).await.is_err() {
        std::future::pending().await // this node's Raft has stopped
    }
}
