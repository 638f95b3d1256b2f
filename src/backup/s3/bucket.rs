//! Requests to the store, each with a deadline and retries.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::{
    GetOptions, GetResult, ListResult, ObjectStore, ObjectStoreExt, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, Checksum},
    list::{PaginatedListOptions, PaginatedListStore},
    path::Path,
};
use tokio::sync::Semaphore;

use super::{
    Address, Hash,
    answers::Archived,
    refusal::{COLD, Refusal, unusable},
    role::Role,
    settings::Settings,
};
use crate::{
    backup::{Error, Flaw, Key, Kind, Unreadable, sealing},
    client::retry::Backoff,
    console::{Exit, Failure},
    env::{
        net, task,
        time::{self, Instant},
        tls,
    },
};

/// Removals under way at a time, where each needs a request.
const REMOVALS_MAX: usize = 16;
/// A transfer of data may take this many times as long as other requests, and then as long as bytes move.
const TRANSFER_TIMEOUTS: u32 = 6;
/// A download that has brought less counts as failed.
const RESUMED_BYTES_MIN: usize = 16 << 10;
const FAST_BYTES_PER_S: u64 = 512 << 10;
/// A server gives a slower transfer up.
const SLOW_BYTES_PER_S: u64 = 32 << 10;
/// How often a request is repeated after a refusal that may not be final.
const DOUBTFUL_RETRIES_MAX: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The folders below the prefix: see [the layout](super).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::backup) enum Folder {
    Backups,
    Data,
    Checks,
    Locks,
    /// These are the folders of an [archive](crate::backup::archive).
    Segments,
    Bases,
    Parts,
    Notes,
    Manifests,
}

impl Folder {
    pub(in crate::backup) fn name(self) -> &'static str {
        match self {
            Self::Backups => "backups",
            Self::Data => "sha256",
            Self::Checks => "checks",
            Self::Locks => "locks",
            Self::Segments => "segments",
            Self::Bases => "bases",
            Self::Parts => "parts",
            Self::Notes => "notes",
            Self::Manifests => "manifests",
        }
    }
}

/// An entry of a listing.
#[derive(Debug)]
pub(in crate::backup) struct Object {
    pub(in crate::backup) name: String,
    pub(in crate::backup) bytes: u64,
    /// By the store's clock.
    pub(in crate::backup) written_unix_s: i64,
    pub(in crate::backup) is_archived: bool,
}

impl Object {
    pub(in crate::backup) fn written_ms(&self) -> u64 {
        u64::try_from(self.written_unix_s)
            .unwrap_or(0)
            .saturating_mul(1000)
    }
}

/// The objects below a prefix. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Bucket {
    store: AmazonS3,
    /// The same without checksums and bulk removals, which some stores lack.
    plain: AmazonS3,
    lacks_checksums: Arc<AtomicBool>,
    lacks_bulk_removal: Arc<AtomicBool>,
    /// Held by a large transfer until one has been fast, and closed then.
    line: Arc<Semaphore>,
    pub(crate) address: Address,
    /// Where the folders are: the prefix, or a folder below it.
    root: Path,
    /// Seals the pieces and manifests of backups.
    pub(in crate::backup) key: Option<Key>,
    /// A command watches and paces all sockets of its process, which a server must not do to those of Raft.
    pub(in crate::backup) is_in_server: bool,
    timeout: Duration,
}

impl Bucket {
    /// Checks the settings, and sends nothing yet.
    pub(crate) fn open(
        address: Address,
        instance_credentials: bool,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let settings = Settings::from_environment(instance_credentials)?;
        // Fails only if it is installed already.
        let _ = tls::provider().install_default();
        // object_store's own retries leave out listings that break off, and removals.
        let once = RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        };
        let timeout = timeout.min(Duration::from_hours(24));
        let builder = settings.builder(timeout)?.with_bucket_name(&address.bucket);
        let mut builder = builder.with_retry(once);
        let build = |builder: AmazonS3Builder| {
            let built = builder.build();
            built.map_err(|error| unusable(error).before(&format!("cannot use {address}")))
        };
        if !settings.has_keys() {
            let role = Role::new(build(builder.clone())?.credentials().clone());
            builder = builder.with_credentials(Arc::new(role));
        }
        // A bucket with Object Lock takes no upload without a checksum.
        let store = build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?;
        let plain = build(builder.with_disable_bulk_delete(true))?;
        Ok(Self {
            store,
            plain,
            lacks_checksums: Arc::default(),
            lacks_bulk_removal: Arc::default(),
            line: Arc::new(Semaphore::new(1)),
            root: address.prefix.clone(),
            key: None,
            is_in_server: false,
            address,
            timeout,
        })
    }

    pub(in crate::backup) fn below(&self, folder: &str) -> Self {
        Self {
            root: self.root.parts().chain([folder.into()]).collect(),
            ..self.clone()
        }
    }

    /// The backups of this prefix that have this key, or none.
    pub(crate) fn with_key(self, key: Option<Key>) -> Self {
        match &key {
            Some(it) => Self {
                key: key.clone(),
                ..self.below(&Kind::Backups.folder(Some(it)))
            },
            None => self,
        }
    }

    pub(in crate::backup) fn hash(&self, piece: &[u8]) -> Hash {
        sealing::name_of(self.key.as_ref(), piece)
    }

    pub(in crate::backup) fn url(&self, folder: Folder, name: &str) -> String {
        format!(
            "s3://{}/{}/{name}",
            self.address.bucket,
            self.path(folder, "")
        )
    }

    fn path(&self, folder: Folder, name: &str) -> Path {
        let parts = self.root.parts();
        parts.chain([folder.name().into(), name.into()]).collect()
    }

    fn time_for(&self, folder: Folder) -> Duration {
        match folder {
            Folder::Backups
            | Folder::Data
            | Folder::Segments
            | Folder::Parts
            | Folder::Manifests => self.timeout * TRANSFER_TIMEOUTS,
            Folder::Checks | Folder::Locks | Folder::Bases | Folder::Notes => self.timeout,
        }
    }

    pub(in crate::backup) async fn put(
        &self,
        folder: Folder,
        name: &str,
        data: Bytes,
    ) -> Result<(), Error> {
        let path = self.path(folder, name);
        let put = || async {
            if !self.lacks_checksums.load(Ordering::Relaxed) {
                match self
                    .store
                    .put(&path, data.clone().into())
                    .await
                    .map_err(Refusal::from)
                {
                    Err(it) if it.lacks_checksums() => {
                        self.lacks_checksums.store(true, Ordering::Relaxed)
                    }
                    put => return put,
                }
            }
            Ok(self.plain.put(&path, data.clone().into()).await?)
        };
        let what = format!("write {}", self.url(folder, name));
        self.transfer(what, folder, data.len() as u64, put)
            .await
            .map(drop)
    }

    /// Reads an object; `None` if it is missing. One that is longer than `bytes_max` is returned empty, which no checksum accepts.
    pub(in crate::backup) async fn get(
        &self,
        folder: Folder,
        name: &str,
        bytes_max: u64,
    ) -> Result<Option<Bytes>, Error> {
        let path = self.path(folder, name);
        let get = || async {
            match self.store.get(&path).await.map_err(Refusal::from) {
                Ok(found) if found.meta.size > bytes_max => Ok(Some(Bytes::new())),
                Ok(found) => self.download(&path, found).await.map(Some),
                Err(refusal) if refusal.is_missing() => Ok(None),
                Err(refusal) => Err(refusal),
            }
        };
        let what = format!("read {}", self.url(folder, name));
        match self.transfer(what, folder, bytes_max, get).await {
            Err(Error::Refused { code, .. }) if code == COLD => {
                Err(Error::Unreadable(Unreadable {
                    chain: None,
                    folder,
                    name: name.into(),
                    url: self.url(folder, name),
                    flaw: Flaw::Cold,
                    base: None,
                    advice: None,
                }))
            }
            answer => answer,
        }
    }

    /// Takes the body of an answer. If that breaks off, as some stores make it on a slow line, asks for the rest while that brings more.
    async fn download(&self, path: &Path, mut answer: GetResult) -> Result<Bytes, Refusal> {
        let (size, mut data) = (answer.meta.size, Vec::new());
        data.reserve_exact(size.try_into().unwrap_or_default());
        loop {
            let (before, version) = (data.len(), answer.meta.e_tag.clone());
            let taken = answer.into_stream().try_for_each(|part| {
                data.extend_from_slice(&part);
                std::future::ready(Ok(()))
            });
            let error = match taken.await {
                Ok(()) => return Ok(data.into()),
                Err(error) if data.len() < before + RESUMED_BYTES_MIN => return Err(error.into()),
                Err(error) => error,
            };
            let rest = GetOptions {
                range: Some((data.len() as u64..size).into()),
                if_match: version,
                ..GetOptions::default()
            };
            answer = self.store.get_opts(path, rest).await.map_err(|_| error)?;
        }
    }

    /// The object for a piece or a manifest.
    pub(in crate::backup) async fn seal(&self, folder: Folder, name: &str, data: Bytes) -> Bytes {
        let Some(key) = self.key.clone() else {
            return data;
        };
        let name = format!("{}/{name}", folder.name());
        task::blocking(move || sealing::seal(Some(&key), &name, &data)).await
    }

    /// Reads and checks a piece or a manifest; `None` if it is missing. One wrong answer proves no loss, so it is asked for again then.
    pub(in crate::backup) async fn read<T, E>(
        &self,
        folder: Folder,
        name: &str,
        bytes_max: u64,
        check: impl Fn(Bytes) -> Result<T, E>,
    ) -> Result<Option<Result<T, E>>, Error> {
        let check = |object| {
            check(match &self.key {
                Some(key) => sealing::open(
                    Some(key),
                    &format!("{}/{name}", folder.name()),
                    object,
                    bytes_max,
                )
                .unwrap_or_default(),
                None => object,
            })
        };
        let bytes_max = self
            .key
            .as_ref()
            .map_or(bytes_max, |_| sealing::sealed_max(bytes_max));
        let is_wrong = match self.get(folder, name, bytes_max).await?.map(&check) {
            Some(Ok(whole)) => return Ok(Some(Ok(whole))),
            first => first.is_some(),
        };
        time::sleep(PAUSE_MIN).await;
        if is_wrong {
            self.await_store(folder).await?;
        }
        Ok(self.get(folder, name, bytes_max).await?.map(check))
    }

    /// Waits while the endpoint has content for a name that no object has. A proxy is then answering in place of the store.
    async fn await_store(&self, folder: Folder) -> Result<(), Error> {
        let path = self.path(folder, "no-such-object");
        let probe = || async {
            match self.store.get(&path).await {
                Ok(_) => {
                    let why = "the endpoint answers with a page of its own for every object";
                    Err(Failure::new(Exit::CannotConnect, why).into())
                }
                Err(_) => Ok(()),
            }
        };
        let what = format!("read from {}", self.url(folder, ""));
        self.retry(what, self.timeout, probe).await
    }

    /// Whether a piece is there, and in no archive. A listing does not show all archives.
    pub(in crate::backup) async fn can_read(&self, piece: &str) -> Result<bool, Error> {
        let path = self.path(Folder::Data, piece);
        let probe = || async {
            match self
                .store
                .get_range(&path, 0..1)
                .await
                .map_err(Refusal::from)
            {
                Ok(_) => Ok(true),
                // A store that ignores the range has begun to send all of it.
                Err(refusal) if refusal.ignores_range => Ok(true),
                Err(refusal) if refusal.is_missing() || refusal.is_archived() => Ok(false),
                Err(refusal) => Err(refusal),
            }
        };
        let what = format!("read {}", self.url(Folder::Data, piece));
        self.retry(what, self.timeout, probe).await
    }

    /// Lists a folder without its subfolders, which may be the prefixes of others.
    pub(in crate::backup) async fn list(&self, folder: Folder) -> Result<Vec<Object>, Error> {
        self.list_until(folder, "", |_| false).await
    }

    /// The same for the names that begin with `start`, at least up to the one that `is_last`.
    pub(in crate::backup) async fn list_until(
        &self,
        folder: Folder,
        start: &str,
        mut is_last: impl FnMut(&str) -> bool,
    ) -> Result<Vec<Object>, Error> {
        let (prefix, mut objects) = (format!("{}/", self.path(folder, "")), Vec::new());
        let mut is_sorted = true;
        self.pages(format!("{prefix}{start}"), self.url(folder, ""), |page| {
            let archived = page.extensions.get::<Archived>();
            let before = objects.len();
            objects.extend(page.objects.iter().filter_map(|object| {
                Some(Object {
                    name: object.location.as_ref().strip_prefix(&prefix)?.to_owned(),
                    bytes: object.size,
                    written_unix_s: object.last_modified.timestamp(),
                    is_archived: archived.is_some_and(|it| it.0.contains(object.location.as_ref())),
                })
            }));
            // Some stores list in no order, so that any page may have the first name.
            is_sorted &= objects[before.saturating_sub(1)..].is_sorted_by_key(|it| &it.name);
            let last = objects[before..]
                .iter()
                .position(|it| is_sorted && is_last(&it.name));
            last.inspect(|it| objects.truncate(before + it + 1))
                .is_some()
        })
        .await?;
        objects.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(objects)
    }

    pub(in crate::backup) async fn folders(&self, start: &str) -> Result<Vec<String>, Error> {
        let (prefix, mut names) = (format!("{}/{start}", self.root), Vec::new());
        self.pages(
            prefix.trim_start_matches('/').into(),
            self.address.to_string(),
            |page| {
                names.extend(
                    page.common_prefixes
                        .iter()
                        .filter_map(|it| it.filename().map(String::from)),
                );
                false
            },
        )
        .await?;
        Ok(names)
    }

    /// Gives each page of a listing to `take`, until that has enough.
    async fn pages(
        &self,
        prefix: String,
        url: String,
        mut take: impl FnMut(&ListResult) -> bool,
    ) -> Result<(), Error> {
        let mut options = PaginatedListOptions {
            delimiter: Some("/".into()),
            ..PaginatedListOptions::default()
        };
        loop {
            let list = || async {
                Ok(self
                    .store
                    .list_paginated(Some(&prefix), options.clone())
                    .await?)
            };
            let page = self
                .retry(format!("list {url}"), self.timeout, list)
                .await?;
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if take(&page.result) || options.page_token.is_none() {
                return Ok(());
            }
        }
    }

    pub(in crate::backup) async fn remove(
        &self,
        folder: Folder,
        names: &[String],
    ) -> Result<(), Error> {
        let what = || format!("remove objects from {}", self.url(folder, ""));
        let paths: Vec<_> = names.iter().map(|name| self.path(folder, name)).collect();
        let all = || async {
            let all = self
                .store
                .delete_stream(stream::iter(paths.clone()).map(Ok).boxed());
            match all.try_collect::<Vec<_>>().await.map_err(Refusal::from) {
                Err(refusal) if refusal.is_unsupported() || refusal.is_missing() => Ok(false),
                removed => removed.map(|_| true),
            }
        };
        if !self.lacks_bulk_removal.load(Ordering::Relaxed)
            && self.retry(what(), self.time_for(folder), all).await?
        {
            return Ok(());
        }
        self.lacks_bulk_removal.store(true, Ordering::Relaxed);
        let each = stream::iter(paths.clone()).map(|path| async move {
            let one = || async {
                match self.plain.delete(&path).await.map_err(Refusal::from) {
                    Err(refusal) if refusal.is_missing() => Ok(()),
                    removed => removed,
                }
            };
            self.retry(what(), self.timeout, one).await
        });
        each.buffer_unordered(REMOVALS_MAX).try_collect().await
    }

    /// Ends a lock or a check. These are empty, so keys that may not delete can do it by writing into them.
    pub(in crate::backup) async fn withdraw(
        &self,
        folder: Folder,
        name: &str,
    ) -> Result<(), Error> {
        match self.remove(folder, &[name.to_owned()]).await {
            Err(Error::Refused { .. }) => self.put(folder, name, "withdrawn\n".into()).await,
            removed => removed,
        }
    }

    /// Makes a request that carries so many bytes. On a slow line the pieces go one at a time: several would crowd out the host's other
    /// connections.
    async fn transfer<T, F: Future<Output = Result<T, Refusal>>>(
        &self,
        what: String,
        folder: Folder,
        bytes: u64,
        request: impl Fn() -> F,
    ) -> Result<T, Error> {
        let turn = match matches!(folder, Folder::Data | Folder::Parts) && bytes >= FAST_BYTES_PER_S
        {
            true => self.line.acquire().await.ok(),
            false => None,
        };
        let began = Instant::now();
        let within = match self.is_in_server {
            true => self.timeout + Duration::from_secs(bytes / SLOW_BYTES_PER_S),
            false => self.time_for(folder),
        };
        let answer = self.retry(what, within, request).await;
        if turn.is_some() && began.elapsed().as_secs() < bytes / FAST_BYTES_PER_S {
            self.line.close();
        }
        answer
    }

    /// Repeats a request until it succeeds, is refused, or has been failing for the timeout. All requests here are idempotent.
    async fn retry<T, F: Future<Output = Result<T, Refusal>>>(
        &self,
        what: String,
        within: Duration,
        request: impl Fn() -> F,
    ) -> Result<T, Error> {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        let (mut failing_since, mut doubtful) = (None, 0);
        loop {
            let is_transfer = within > self.timeout && !self.is_in_server;
            let answer = tokio::select! {
                answer = request() => Some(answer),
                () = net::watch_transfer(within, self.timeout), if is_transfer => None,
                () = time::sleep(within), if !is_transfer => None,
            };
            let refusal = match answer {
                Some(Ok(answer)) => return Ok(answer),
                Some(Err(refusal)) => refusal,
                None => Failure::new(Exit::Timeout, format!("no answer within {within:?}")).into(),
            };
            let failing_for = failing_since.get_or_insert_with(Instant::now).elapsed();
            doubtful += u32::from(refusal.is_doubtful());
            let may_pass =
                refusal.may_pass() || refusal.is_doubtful() && doubtful <= DOUBTFUL_RETRIES_MAX;
            if !may_pass || failing_for >= self.timeout {
                return Err(refusal.into_error(&what));
            }
            time::sleep(backoff.pause()).await;
        }
    }
}
