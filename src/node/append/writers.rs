//! The append streams that are open at this node. The leader asks every member for them, to find writers whose stream is lost.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::{
    domain::{FencingToken, JournalId},
    env::{net::Traffic, sync::Mutex},
};

/// The open streams. Cheap to clone; bounded by admission.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct OpenWriters {
    /// Each with the traffic of its client's connection.
    open: Arc<Mutex<BTreeMap<(JournalId, FencingToken), Traffic>>>,
}

/// Keeps one stream listed as open until it is dropped.
#[derive(Debug)]
pub(in crate::node) struct OpenWriter {
    writers: OpenWriters,
    /// Each token is given out once, so no two streams share it.
    stream: (JournalId, FencingToken),
}

impl OpenWriters {
    /// Lists a stream as open.
    pub(in crate::node) fn enter(
        &self,
        journal: JournalId,
        token: FencingToken,
        traffic: Traffic,
    ) -> OpenWriter {
        let stream = (journal, token);
        self.open.lock().insert(stream, traffic);
        OpenWriter {
            writers: self.clone(),
            stream,
        }
    }

    /// Keeps the writers whose stream is not open here.
    pub(in crate::node) fn retain_lacking(&self, writers: &mut Vec<(JournalId, FencingToken)>) {
        let open = self.open.lock();
        writers.retain(|writer| !open.contains_key(writer));
    }

    /// The open streams, including any that was fenced and has not noticed yet. Each with how long its client has been silent.
    pub(in crate::node) fn all(&self) -> BTreeMap<(JournalId, FencingToken), Duration> {
        let open = self.open.lock();
        open.iter()
            .map(|(it, traffic)| (*it, traffic.silent_for()))
            .collect()
    }
}

impl Drop for OpenWriter {
    fn drop(&mut self) {
        self.writers.open.lock().remove(&self.stream);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::{Epoch, Writer};

    #[test]
    fn a_stream_counts_until_it_is_dropped() {
        let token = |writer| FencingToken {
            epoch: Epoch(1),
            writer: Writer(writer),
        };
        let writers = OpenWriters::default();
        let first = writers.enter(JournalId(7), token(1), Traffic::default());
        let second = writers.enter(JournalId(7), token(2), Traffic::default());
        let open = || writers.all().into_keys().collect::<Vec<_>>();
        let at_seven = |writer| (JournalId(7), token(writer));
        assert_eq!(open(), [at_seven(1), at_seven(2)]);
        let mut lacking = vec![at_seven(1), at_seven(3)];
        writers.retain_lacking(&mut lacking);
        assert_eq!(lacking, [at_seven(3)]);
        drop(first);
        assert_eq!(open(), [at_seven(2)]);
        drop(second);
        assert_eq!(open(), []);
    }
}
