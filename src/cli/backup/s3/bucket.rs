//! Requests to the store, each with a deadline and retries.

use std::{error::Error as _, time::Duration};

use anyhow::Context as _;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::{
    Error, ObjectStore, ObjectStoreExt, RetryConfig,
    aws::AmazonS3,
    list::{PaginatedListOptions, PaginatedListStore},
    path::Path,
};

use super::{Address, settings::Settings};
use crate::{
    cli::exit::{Exit, Failure},
    env::{
        time::{self, Instant},
        tls,
    },
};

/// A transfer of data may take this many times as long as other requests.
const TRANSFER_TIMEOUTS: u32 = 6;
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The folders below the prefix: see [the layout](super).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Folder {
    Backups,
    Data,
    Checks,
    Locks,
}

impl Folder {
    fn name(self) -> &'static str {
        match self {
            Self::Backups => "backups",
            Self::Data => "sha256",
            Self::Checks => "checks",
            Self::Locks => "locks",
        }
    }
}

/// An entry of a listing.
#[derive(Debug)]
pub(super) struct Object {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// By the store's clock.
    pub(super) written_unix_s: i64,
}

/// The objects below a prefix. Cheap to clone.
#[derive(Clone)]
pub(in crate::cli::backup) struct Bucket {
    store: AmazonS3,
    pub(in crate::cli::backup) address: Address,
    timeout: Duration,
}

impl Bucket {
    /// Checks the settings, and sends nothing yet.
    pub(in crate::cli::backup) fn open(
        address: Address,
        instance_credentials: bool,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let settings = Settings::from_environment(instance_credentials)?;
        // Fails only if it is installed already.
        let _ = tls::provider().install_default();
        // object_store's own retries leave out listings that break off, and removals.
        let once = RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        };
        let builder = settings.builder()?.with_bucket_name(&address.bucket);
        let store = builder.with_retry(once).build();
        Ok(Self {
            store: store.with_context(|| format!("cannot use {address}"))?,
            address,
            timeout: timeout.min(Duration::from_hours(24)),
        })
    }

    pub(super) fn url(&self, folder: Folder, name: &str) -> String {
        format!("{}/{}/{name}", self.address, folder.name())
    }

    fn path(&self, folder: Folder, name: &str) -> Path {
        let parts = self.address.prefix.parts();
        parts.chain([folder.name().into(), name.into()]).collect()
    }

    fn time_for(&self, folder: Folder) -> Duration {
        match folder {
            Folder::Backups | Folder::Data => self.timeout * TRANSFER_TIMEOUTS,
            Folder::Checks | Folder::Locks => self.timeout,
        }
    }

    pub(super) async fn put(&self, folder: Folder, name: &str, data: Bytes) -> Result<(), Failure> {
        let path = self.path(folder, name);
        let put = || self.store.put(&path, data.clone().into());
        let what = format!("write {}", self.url(folder, name));
        self.retry(what, self.time_for(folder), put).await.map(drop)
    }

    /// Reads an object; `None` if it is missing. One that is longer than `bytes_max` is returned empty, which no checksum accepts.
    pub(super) async fn get(
        &self,
        folder: Folder,
        name: &str,
        bytes_max: u64,
    ) -> Result<Option<Bytes>, Failure> {
        let path = self.path(folder, name);
        let get = || async {
            match self.store.get(&path).await {
                Ok(found) if found.meta.size > bytes_max => Ok(Some(Bytes::new())),
                Ok(found) => found.bytes().await.map(Some),
                Err(Error::NotFound { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        };
        let what = format!("read {}", self.url(folder, name));
        self.retry(what, self.time_for(folder), get).await
    }

    /// Lists a folder without its subfolders, which may be the prefixes of others.
    pub(super) async fn list(&self, folder: Folder) -> Result<Vec<Object>, Failure> {
        let prefix = format!("{}/", self.path(folder, ""));
        let mut options = PaginatedListOptions {
            delimiter: Some("/".into()),
            ..PaginatedListOptions::default()
        };
        let mut objects = Vec::new();
        loop {
            let list = || self.store.list_paginated(Some(&prefix), options.clone());
            let what = format!("list {}", self.url(folder, ""));
            let page = self.retry(what, self.timeout, list).await?;
            objects.extend(page.result.objects.iter().filter_map(|object| {
                Some(Object {
                    name: object.location.as_ref().strip_prefix(&prefix)?.to_owned(),
                    bytes: object.size,
                    written_unix_s: object.last_modified.timestamp(),
                })
            }));
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                return Ok(objects);
            }
        }
    }

    pub(super) async fn remove(&self, folder: Folder, names: &[String]) -> Result<(), Failure> {
        let remove = || {
            let paths = names.iter().map(|name| Ok(self.path(folder, name)));
            let paths = stream::iter(paths.collect::<Vec<_>>()).boxed();
            self.store.delete_stream(paths).try_collect::<Vec<_>>()
        };
        let what = format!("remove objects from {}", self.url(folder, ""));
        let removed = self.retry(what, self.time_for(folder), remove);
        removed.await.map(drop)
    }

    /// Repeats a request until it succeeds, is refused, or has been failing for the timeout. All requests here are idempotent.
    async fn retry<T, F: Future<Output = Result<T, Error>>>(
        &self,
        what: String,
        within: Duration,
        request: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let (mut pause, mut failing_since) = (PAUSE_MIN, None);
        loop {
            let failure = match time::timeout(within, request()).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => failure(&error),
                Err(_) => Failure::new(Exit::Timeout, format!("no answer within {within:?}"))
                    .try_next("a longer --timeout"),
            };
            let failing_for = failing_since.get_or_insert_with(Instant::now).elapsed();
            if failure.exit == Exit::Refused || failing_for >= self.timeout {
                return Err(failure.before(&format!("cannot {what}")));
            }
            time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
}

/// Reduces an error to its cause and cure. object_store gives the status of an answer only as text.
fn failure(error: &Error) -> Failure {
    let text = error.to_string();
    let between = |from: &str, to: &str| Some(text.split_once(from)?.1.split_once(to)?.0);
    let Some(status) = between("status code: ", ":") else {
        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        let cause = causes.last().map_or(text.clone(), ToString::to_string);
        let (exit, cure) = match &cause {
            cause if cause.contains("redirect") => (Exit::Refused, "the bucket's AWS_REGION"),
            cause if cause.contains("AccessDenied") => (Exit::Refused, "keys that may do that"),
            cause if cause.contains("certificate") => {
                (Exit::Refused, "AWS_CA_BUNDLE, for a private CA")
            }
            _ => (
                Exit::CannotConnect,
                "check AWS_ENDPOINT_URL and the network",
            ),
        };
        return Failure::new(exit, cause).try_next(cure);
    };
    let code = between("<Code>", "<").unwrap_or_default();
    let message = match between("<Message>", "<") {
        Some(said) => format!("the store answers {status} ({code}): {said}"),
        None => format!("the store answers {status}"),
    };
    let is_busy = ["5", "408", "429"].iter().any(|s| status.starts_with(s));
    if is_busy || code == "RequestTimeout" {
        return Failure::new(Exit::Unhealthy, message).try_next("again, with a longer --timeout");
    }
    Failure::new(Exit::Refused, message).try_next(match code {
        "NoSuchBucket" => "create the bucket first",
        "RequestTimeTooSkewed" => "set this machine's clock",
        _ => "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, and what the keys may do",
    })
}
