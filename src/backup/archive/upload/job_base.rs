//! Uploads the base of a compacted journal in the background.
//!
//! A base may be as large as the worker's files. Until it is uploaded, the job's manifests keep the
//! previous base and all records after it, so no checkpoint waits for this upload.

use std::sync::Arc;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::sync::{Notify, oneshot};

use super::{JoinSet, Shared, job_parts::split, transfer::Stop};
use crate::{
    backup::archive::job::{JobChain, manifest::Part},
    node::Reading,
    rules::Journal,
};

/// Leaves turns for the parts that a manifest waits for.
const PUTS_MAX: usize = 2;

/// The upload ends when this is dropped.
pub(super) struct BaseUpload {
    /// The journal with that base.
    pub(super) view: Journal,
    /// The number of its parts.
    pub(super) number: u64,
    result: oneshot::Receiver<Result<Vec<Part>, Stop>>,
    _held: Reading,
    _task: JoinSet<()>,
}

impl BaseUpload {
    pub(super) fn start(
        (shared, chain): (Arc<Shared>, JobChain),
        view: Journal,
        number: u64,
        ended: Arc<Notify>,
    ) -> Self {
        let (sender, result) = oneshot::channel();
        let held = shared.volumes.hold(&view);
        let (journal, mut task) = (view.clone(), JoinSet::new());
        task.spawn(async move {
            let puts = stream::iter(split(0..journal.padding().from.0))
                .map(|range| shared.put_part(&chain, &journal, range, number).boxed());
            let parts = puts.buffered(PUTS_MAX).boxed().try_collect().await;
            if sender.send(parts).is_ok() {
                ended.notify_one();
            }
        });
        Self {
            view,
            number,
            result,
            _held: held,
            _task: task,
        }
    }

    /// `None` while the upload is under way.
    pub(super) fn take_result(&mut self) -> Option<Result<Vec<Part>, Stop>> {
        self.result.try_recv().ok()
    }
}
