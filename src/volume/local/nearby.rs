//! Lets a standby read from the server on its own machine, which spares the leader and the network.

use crate::{
    client::{Client, ClientError, Floor, JournalReader},
    domain::{JournalRef, Offset},
    env::{
        net,
        time::{self, Duration, Instant},
    },
};

/// How often the server is looked for, and how long one is avoided that lags or fails.
const LOOK_EVERY: Duration = Duration::from_secs(10);
const ANSWER_WITHIN: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
pub(super) struct NearbyServer {
    address: Option<String>,
    looked_at: Option<Instant>,
}

impl NearbyServer {
    /// Reads to the journal's end, at a server that has applied the log up to `index`.
    pub(super) async fn read(
        &mut self,
        client: &Client,
        journal: &JournalRef,
        from: Offset,
        index: u64,
    ) -> Result<JournalReader, ClientError> {
        if self.looked_at.is_none_or(|it| it.elapsed() >= LOOK_EVERY) {
            self.looked_at = Some(Instant::now());
            // The leader comes first, and needs no preference.
            let servers = client.directory().candidates();
            let own = servers.iter().position(|it| net::is_on_this_machine(it));
            self.address = own.filter(|nth| *nth > 0).map(|nth| servers[nth].clone());
        }

        let read = |first| {
            Box::pin(client.read_preferring(first, journal, (from, None), Floor::LogIndex(index)))
        };
        if let Some(address) = self.address.take()
            && let Ok(Ok(reader)) = time::timeout(ANSWER_WITHIN, read(Some(address.clone()))).await
        {
            self.address = Some(address).filter(|it| reader.member() == Some(it));
            return Ok(reader);
        }
        read(None).await
    }
}
