//! Limits how many payload bytes are under way at once, per stream and on the node. What does not fit waits in the socket.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::pacer::{Paced, Pacer, StreamId};
use crate::{
    domain::{Rejected, limits::APPEND_STREAMS_MAX, rejected::what},
    node::status::NodeError,
};

/// Most bytes of one stream that are under way, if the node has memory for as much.
const STREAM_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A stream with more bytes under way writes in bulk, and is [paced](Pacer).
const SMALL_BYTES_MAX: usize = 32 << 10;
/// After so many small appends in a row, a stream is not just a bulk writer that begins again.
const SMALL_IN_A_ROW: usize = 2;

/// The node's budget. Cheap to clone.
#[derive(Debug, Clone)]
pub(in crate::node) struct Admission {
    node: Arc<Semaphore>,
    /// Most bytes of one stream.
    stream_bytes_max: u32,
    streams: Arc<Semaphore>,
    pacer: Arc<Pacer>,
}

/// One stream's budget within the node's.
#[derive(Debug, Clone)]
pub(in crate::node) struct StreamAdmission {
    stream: Arc<Semaphore>,
    /// More than this is never asked for.
    stream_bytes_max: u32,
    node: Arc<Semaphore>,
    pacer: Arc<Pacer>,
    id: StreamId,
    /// How many of its last appends were small, with nothing else under way.
    small_in_a_row: Arc<AtomicUsize>,
    _place: Arc<OwnedSemaphorePermit>,
}

/// Admits that many bytes until it is dropped.
#[derive(Debug)]
pub(in crate::node) struct Permit {
    _stream: OwnedSemaphorePermit,
    _node: OwnedSemaphorePermit,
    _paced: Option<Paced>,
}

impl Admission {
    /// A budget of so many bytes for the whole node.
    pub(in crate::node) fn new(bytes_max: usize) -> Self {
        let stream_bytes_max = STREAM_BYTES_MAX.min(bytes_max / 2);
        Self {
            node: Arc::new(Semaphore::new(bytes_max)),
            stream_bytes_max: u32::try_from(stream_bytes_max).unwrap_or(u32::MAX),
            pacer: Arc::default(),
            streams: Arc::new(Semaphore::new(APPEND_STREAMS_MAX)),
        }
    }

    /// Whether somebody has lately made small appends one after the other, to which background work yields.
    pub(in crate::node) fn expects_small_appends(&self) -> bool {
        self.pacer.expects_small()
    }

    /// A budget for a new stream.
    ///
    /// # Errors
    /// `TooMany`.
    pub(in crate::node) fn stream(&self) -> Result<StreamAdmission, NodeError> {
        let full = Rejected::TooMany {
            what: what::APPEND_STREAMS,
            count_max: APPEND_STREAMS_MAX as u64,
        };
        let place = self.streams.clone().try_acquire_owned().map_err(|_| full)?;
        Ok(StreamAdmission {
            stream: Arc::new(Semaphore::new(self.stream_bytes_max as usize)),
            stream_bytes_max: self.stream_bytes_max,
            node: self.node.clone(),
            pacer: self.pacer.clone(),
            id: self.pacer.new_stream(),
            small_in_a_row: Arc::default(),
            _place: Arc::new(place),
        })
    }
}

impl StreamAdmission {
    /// Waits until `bytes`, at most one append, fit into both budgets.
    pub(in crate::node) async fn admit(self, bytes: usize) -> Permit {
        // Small appends also cost memory beside their payload.
        let bytes = u32::try_from(bytes)
            .unwrap_or(u32::MAX)
            .saturating_add(128)
            .min(self.stream_bytes_max);
        let closed = "the budget is never closed";
        let ahead = self.stream_bytes_max as usize - self.stream.available_permits();
        let stream = self.stream.acquire_many_owned(bytes).await.expect(closed);
        let mut paced = None;
        if ahead + bytes as usize > SMALL_BYTES_MAX {
            self.small_in_a_row.store(0, Ordering::Relaxed);
            paced = Some(self.pacer.admit(self.id, bytes as usize).await);
        } else if ahead == 0
            && self.small_in_a_row.fetch_add(1, Ordering::Relaxed) >= SMALL_IN_A_ROW
        {
            self.pacer.note_small(self.id);
        }
        let node = self.node.acquire_many_owned(bytes).await.expect(closed);
        Permit {
            _stream: stream,
            _node: node,
            _paced: paced,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::limits::WORKERS_MAX;

    #[test]
    fn each_worker_has_room_for_several_streams_and_one_too_many_is_refused_by_name() {
        let admission = Admission::new(64 << 20);
        let open = || admission.stream();
        let streams: Vec<_> = (0..APPEND_STREAMS_MAX).map_while(|_| open().ok()).collect();
        assert_eq!(streams.len(), 4 * WORKERS_MAX);
        let said = open().unwrap_err().to_string();
        assert!(
            said.contains("too many append streams at this server: there are 262144"),
            "{said}"
        );
        drop(streams);
        assert!(open().is_ok());
    }
}
