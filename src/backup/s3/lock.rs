//! Keeps `prune` from removing pieces that a running `create` relies on.
//!
//! Each writes its lock and then lists the locks, so at least one sees the other. Then `create` waits, and `prune` leaves the pieces
//! alone. The lock of a killed command expires, by the store's clock.

use std::{cell::Cell, convert::Infallible, time::Duration};

use bytes::Bytes;

use super::bucket::{Bucket, Folder, Object};
use crate::{
    backup::Error,
    console::{Context, Failure, signals::until_signal},
    env::{rng, time},
};

const RENEW_EVERY: Duration = Duration::from_secs(30);
/// How long after a renewal the holder relies on its lock: well below the time for which others respect it.
const TRUSTED_MS: u64 = 120_000;
const EXPIRES_S: i64 = 300;
const RELEASE_WITHIN: Duration = Duration::from_secs(20);

pub(super) const CREATE: &str = "create";
pub(super) const PRUNE: &str = "prune";

/// The lock of this process.
pub(super) struct Lock<'a> {
    bucket: &'a Bucket,
    verb: &'a str,
    id: Cell<u64>,
    /// Its last name, if it had another.
    replaced: Cell<Option<String>>,
    /// When the last renewal was sent. The wall clock, unlike the monotonic one, counts the time that a machine was suspended.
    renewed_unix_ms: Cell<u64>,
    /// Whether it may have expired since [`Lock::meets`].
    has_lapsed: Cell<bool>,
    skew_s: Cell<u64>,
}

impl<'a> Lock<'a> {
    /// Runs `work`, which takes the lock by [`Lock::meets`]. Renews it meanwhile, and releases it afterwards or at a signal.
    pub(super) async fn around<T>(
        context: &Context,
        bucket: &'a Bucket,
        verb: &'a str,
        work: impl AsyncFnOnce(&Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let lock = Self {
            bucket,
            verb,
            id: Cell::new(rng::u64()),
            replaced: Cell::default(),
            renewed_unix_ms: Cell::new(0),
            has_lapsed: Cell::new(true),
            skew_s: Cell::new(0),
        };
        let result = tokio::select! {
            result = until_signal(Box::pin(work(&lock))) => result,
            never = lock.keep() => match never {},
        };
        if lock.renewed_unix_ms.get() > 0 {
            let release = async {
                for name in [lock.name()].into_iter().chain(lock.replaced.take()) {
                    bucket.withdraw(Folder::Locks, &name).await?;
                }
                Ok::<_, Failure>(())
            };
            let released = time::timeout(RELEASE_WITHIN, release).await;
            let why = released.map_or(Some("the store does not answer".into()), |it| {
                it.err().map(|it| it.message)
            });
            if let Some(why) = why {
                context.output.warn(&format!(
                    "warning: cannot release this command's lock, so the lock stays for five \
                     minutes: {why}"
                ));
            }
        }
        result
    }

    fn name(&self) -> String {
        name(self.verb, self.id.get())
    }

    async fn keep(&self) -> Infallible {
        loop {
            time::sleep(RENEW_EVERY).await;
            // `guard` notices when this keeps failing.
            let _ = self.renew().await;
        }
    }

    async fn renew(&self) -> Result<(), Failure> {
        let sent = time::unix_millis();
        let put = async |id| {
            self.bucket
                .put(Folder::Locks, &name(self.verb, id), Bytes::new())
                .await
        };
        match put(self.id.get()).await {
            // A bucket with a retention policy lets no object be replaced.
            Err(Error::Refused { .. }) if self.renewed_unix_ms.get() > 0 => {
                let id = rng::u64();
                put(id).await?;
                let old = name(self.verb, self.id.replace(id));
                self.replaced.set(Some(old));
            }
            written => written?,
        }
        self.has_lapsed.set(!self.is_held());
        self.renewed_unix_ms.set(sent);
        Ok(())
    }

    fn is_held(&self) -> bool {
        let age_ms = time::unix_millis().abs_diff(self.renewed_unix_ms.get());
        !self.has_lapsed.get() && age_ms < TRUSTED_MS
    }

    /// Takes the lock anew; returns whether a command with that verb is running.
    pub(super) async fn meets(&self, verb: &str) -> Result<bool, Failure> {
        self.renew().await?;
        self.has_lapsed.set(false);
        let name = self.name();
        let mut locks = self.bucket.list(Folder::Locks).await?;
        let own = locks.iter().find(|lock| lock.name == name);
        let now = own.map(|own| own.written_unix_s).ok_or_else(|| {
            let url = self.bucket.url(Folder::Locks, &self.name());
            Failure::error(format!(
                "{url} was written but is not listed: backups need a store with consistent listings"
            ))
        })?;
        let own_now = (self.renewed_unix_ms.get() / 1000).cast_signed();
        self.skew_s.set(now.abs_diff(own_now));
        locks.retain(|lock| is_of(&lock.name, verb));
        // Only after a day, when its holder is surely not about to renew it.
        let old = locks
            .iter()
            .filter(|lock| now - lock.written_unix_s > 86_400);
        let old: Vec<_> = old.map(|lock| lock.name.clone()).collect();
        if let Err(error) = self.bucket.remove(Folder::Locks, &old).await {
            tracing::debug!("expired locks stay: {error}");
        }
        Ok(locks.iter().any(|lock| is_live(lock, now)))
    }

    /// How far this machine's clock was from the store's at the last [`Lock::meets`].
    pub(super) fn skew_s(&self) -> u64 {
        self.skew_s.get()
    }

    /// Does what is safe only under the lock, and gives up if that may have expired.
    pub(super) async fn guard(
        &self,
        work: impl Future<Output = Result<(), impl Into<Failure>>>,
    ) -> Result<(), Failure> {
        let mut work = std::pin::pin!(work);
        while self.is_held() {
            tokio::select! {
                biased;
                () = time::sleep(Duration::from_secs(1)) => {}
                result = &mut work => return result.map_err(Into::into),
            }
        }
        let url = self.bucket.url(Folder::Locks, &self.name());
        Err(Failure::error(format!(
            "this command stopped because it could not renew its lock, {url}, in time"
        ))
        .try_next("the same command again"))
    }
}

fn name(verb: &str, id: u64) -> String {
    format!("{verb}-{id:016x}")
}

fn is_of(name: &str, verb: &str) -> bool {
    let parts = name.split_once('-');
    parts.is_some_and(|(of, id)| of == verb && id.len() == 16)
}

fn is_live(lock: &Object, now_unix_s: i64) -> bool {
    lock.bytes == 0 && now_unix_s - lock.written_unix_s < EXPIRES_S
}

/// Whether a command with that verb seems to be running, by this machine's clock. Writes nothing.
pub(super) async fn is_running(bucket: &Bucket, verb: &str) -> Result<bool, Failure> {
    let now = (time::unix_millis() / 1000).cast_signed();
    let mut locks = bucket.list(Folder::Locks).await?.into_iter();
    Ok(locks.any(|lock| is_of(&lock.name, verb) && is_live(&lock, now)))
}
