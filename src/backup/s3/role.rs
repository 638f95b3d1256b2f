//! The temporary credentials of a machine's or a container's role, which a token service gives out.

use std::{fmt, sync::Arc, time::Duration};

use object_store::{
    CredentialProvider,
    aws::{AwsCredential, AwsCredentialProvider},
};

use crate::env::{
    sync::Mutex,
    time::{self, Instant},
};

/// object_store renews credentials when they have this much time left.
const RENEWED_AHEAD: Duration = Duration::from_mins(5);
/// How long a renewal may take while the old credentials are still good.
const RENEW_WITHIN: Duration = Duration::from_secs(2);

/// The token service has failed, and the store was not asked.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NoToken(#[source] object_store::Error);

/// Goes on with the old credentials while their renewal fails. object_store would fail the request.
pub(super) struct Role {
    service: AwsCredentialProvider,
    /// The credentials that the service or its cache gave last, and when.
    last: Mutex<Option<(Arc<AwsCredential>, Instant)>>,
}

impl Role {
    pub(super) fn new(service: AwsCredentialProvider) -> Self {
        Self {
            service,
            last: Mutex::default(),
        }
    }
}

impl fmt::Debug for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Role")
    }
}

#[tonic::async_trait]
impl CredentialProvider for Role {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let last = self.last.lock().clone();
        let renewal = self.service.get_credential();
        let renewed = match last.filter(|(_, at)| at.elapsed() < RENEWED_AHEAD) {
            Some((old, _)) => match time::timeout(RENEW_WITHIN, renewal).await {
                Ok(Ok(renewed)) => renewed,
                _ => return Ok(old),
            },
            None => renewal
                .await
                .map_err(|error| object_store::Error::Generic {
                    store: "S3",
                    source: NoToken(error).into(),
                })?,
        };
        *self.last.lock() = Some((renewed.clone(), Instant::now()));
        Ok(renewed)
    }
}
