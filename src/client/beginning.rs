//! A fold gives a journal another base, and the earlier ones stay while they are read. A reader that needs several calls names its
//! own in each of them, so no fold throws it back.

use std::time::Duration;

use tonic::Request;

use super::{Client, ClientError, Floor, JournalReader};
use crate::{
    codec::wire::metadata,
    domain::{JournalRef, Offset},
    env::{task::JoinSet, time},
};

/// The servers keep a base for five seconds after each call.
const HOLD_EVERY: Duration = Duration::from_secs(1);

/// Keeps the servers from dropping a base, until this is dropped.
#[derive(Debug)]
pub(crate) struct Hold {
    _calling: JoinSet<()>,
}

impl Client {
    /// The same client, which sees each journal with the newest base that is not after `at`.
    pub(crate) fn with_beginning(&self, at: Offset) -> Self {
        Self {
            beginning: Some(at),
            ..self.clone()
        }
    }

    /// Reads a part of a journal with the base that ends at `own_from`. Fails if that is gone.
    pub(crate) async fn read_with_base(
        &self,
        journal: &JournalRef,
        own_from: Offset,
        (from, to): (Offset, Offset),
    ) -> Result<JournalReader, ClientError> {
        let read = Box::pin(self.with_beginning(own_from).read(
            journal,
            from,
            Some(to),
            Floor::Linearizable,
        ))
        .await?;
        match read
            .header()
            .and_then(|it| it.stat.as_ref())
            .is_none_or(|it| it.own_from() == own_from)
        {
            true => Ok(read),
            false => Err(ClientError::JournalCut {
                journal: journal.clone(),
            }),
        }
    }

    /// Wraps a message in a request that names this client's base.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        named(message, self.beginning)
    }

    /// Keeps this client's base of a journal between its reads.
    pub(crate) fn hold(&self, journal: JournalRef) -> Hold {
        let (client, mut calling) = (self.clone(), JoinSet::new());
        calling.spawn(async move {
            loop {
                time::sleep(HOLD_EVERY).await;
                // A base that is gone all the same fails the next read.
                client.stat(&journal, Floor::Stale).await.ok();
            }
        });
        Hold { _calling: calling }
    }
}

pub(super) fn named<T>(message: T, beginning: Option<Offset>) -> Request<T> {
    let mut request = Request::new(message);
    metadata::put(request.metadata_mut(), metadata::BEGINNING, beginning);
    request
}
