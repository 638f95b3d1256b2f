//! The raw journals that a worker has opened, and what its next checkpoint says about them.

use std::collections::BTreeMap;

use crate::{
    client::{AppendStream, ClientError, append::KeptStream},
    domain::{JournalName, Offset},
    env::sync::Mutex,
};

type Offsets = BTreeMap<JournalName, Offset>;

#[derive(Debug, Default)]
pub(super) struct RawJournals(Mutex<BTreeMap<JournalName, Opened>>);

#[derive(Debug)]
struct Opened {
    stream: KeptStream,
    released: Offset,
}

impl RawJournals {
    /// Has the checkpoints cover a stream, instead of an earlier one of the same journal.
    pub(super) fn add(&self, stream: &mut AppendStream) {
        let (mut all, name) = (self.0.lock(), stream.journal().journal.clone());
        let released = all.get(&name).map_or(Offset::ZERO, |it| it.released);
        let stream = KeptStream::of(stream);
        all.insert(name, Opened { stream, released });
    }

    /// Ends a journal's stream, and returns its end if it was open.
    pub(super) fn remove(&self, name: &JournalName) -> Option<Offset> {
        self.0.lock().remove(name).map(|it| it.stream.end())
    }

    /// Returns how many bytes are newly released.
    pub(super) fn release(&self, name: &JournalName, before: Offset) -> Result<u64, ClientError> {
        let why = match self.0.lock().get_mut(name) {
            None => "the worker has not opened it".into(),
            Some(it) if before > it.stream.end() => format!("it ends at {}", it.stream.end()),
            Some(it) => {
                let bytes = before.0.saturating_sub(it.released.0);
                it.released = it.released.max(before);
                return Ok(bytes);
            }
        };
        let what = format!("release journal {name} up to offset {before}");
        Err(ClientError::BadRequest { what, why })
    }

    /// Waits until all appends so far are durable, or `only` those of one journal. Returns their
    /// ends, and up to where the journals are released.
    pub(super) async fn sync(
        &self,
        only: Option<&JournalName>,
    ) -> Result<(Offsets, Offsets), ClientError> {
        let (mut ends, mut released, mut waits) = (Offsets::new(), Offsets::new(), Vec::new());
        for (name, it) in &*self.0.lock() {
            if only.is_none_or(|only| only == name) {
                let end = it.stream.end();
                ends.insert(name.clone(), end);
                released.extend((it.released.0 > 0).then(|| (name.clone(), it.released)));
                waits.push((it.stream.watch.clone(), end));
            }
        }
        for (watch, end) in waits {
            watch
                .reporting_stalls(watch.clone().wait_durable(end))
                .await?;
        }
        Ok((ends, released))
    }
}
