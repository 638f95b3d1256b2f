//! Removes old backups, and then the pieces that no backup has.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use futures::TryStreamExt;

use serde::Serialize;

use super::{
    bucket::{Bucket, Folder},
    catalog::{Catalog, Condition, Inventory, note},
    download,
    lock::{self, CREATE, Lock, PRUNE},
    stored::{Hash, Stored},
};
use crate::{
    backup::command,
    console::{Context, Failure},
    domain::ClusterId,
};

const DAY_MS: u64 = 86_400_000;
/// What one request can remove.
pub(in crate::backup) const REMOVED_AT_ONCE: usize = 1000;

/// Which backups stay.
#[derive(Debug, Clone, Copy, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Keep {
    /// Keep the newest N backups
    #[arg(long, value_name = "N")]
    keep_last: Option<usize>,
    /// Keep the newest backup of each of the last N days (UTC) that have one
    #[arg(long, value_name = "N")]
    keep_daily: Option<usize>,
    /// Keep the newest backup of each of the last N weeks (from Monday) that have one
    #[arg(long, value_name = "N")]
    keep_weekly: Option<usize>,
    /// Retention window of an archive: keep every state that is newer than this [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub(crate) keep_within: Option<std::time::Duration>,
}

impl Keep {
    /// The reasons to keep each backup of one cluster, given by time and condition, the newest first.
    pub(in crate::backup) fn reasons(self, backups: &[(u64, Condition)]) -> Vec<Vec<&'static str>> {
        let mut periods: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
        let mut has_good = false;
        let reasons = backups.iter().map(|&(at_unix_ms, condition)| {
            has_good |= condition >= Condition::Complete;
            if condition == Condition::Damaged || !has_good {
                return Vec::from_iter((!has_good).then_some("no newer good one"));
            }
            let day = at_unix_ms / DAY_MS;
            let one_if = |least| (condition >= least).then_some(1);
            let rules = [
                ("newest good", Some(1), 0),
                ("newest verified", one_if(Condition::Verified), 0),
                ("newest restored", one_if(Condition::Restored), 0),
                ("last", self.keep_last, at_unix_ms),
                ("daily", self.keep_daily, day),
                ("weekly", self.keep_weekly, (day + 3) / 7), // day 0 was a Thursday
            ];
            let met = rules.into_iter().filter_map(|(reason, count, period)| {
                let seen = periods.entry(reason).or_default();
                let is_due = seen.len() < count? && !seen.contains(&period);
                // An archived backup stays, but takes the place of no readable one.
                seen.extend((is_due && condition >= Condition::Complete).then_some(period));
                is_due.then_some(reason)
            });
            met.collect()
        });
        reasons.collect()
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Pruned {
    pub(crate) dry_run: bool,
    pub(crate) backups: Vec<Decision>,
    pub(crate) freed_bytes: u64,
    /// Whether unused data stays for now, because a backup is being made.
    pub(crate) deferred: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct Decision {
    pub(crate) name: String,
    pub(crate) condition: &'static str,
    pub(crate) kept: bool,
    pub(crate) reasons: Vec<&'static str>,
}

pub(crate) async fn prune(
    context: &Context,
    bucket: &Bucket,
    keep: Keep,
    dry_run: bool,
) -> Result<Pruned, Failure> {
    if dry_run {
        return run(context, bucket, keep, None).await;
    }
    let locked = async |lock: &Lock<'_>| run(context, bucket, keep, Some(lock)).await;
    Lock::around(context, bucket, PRUNE, locked).await
}

/// Changes nothing without a lock.
async fn run(
    context: &Context,
    bucket: &Bucket,
    keep: Keep,
    lock: Option<&Lock<'_>>,
) -> Result<Pruned, Failure> {
    // IMPORTANT: locks before manifests. A `create` whose lock is gone has written its manifest.
    let deferred = match lock {
        Some(lock) => lock.meets(CREATE).await?,
        None => lock::is_running(bucket, CREATE).await?,
    };
    let mut catalog = Catalog::read(bucket).await?;
    if let Some(failure) = catalog.unreadable.pop() {
        return Err(failure.after(
            "nothing was removed, because it is not known which objects that backup needs",
        ));
    }
    let clusters = catalog.backups.iter().map(|backup| backup.manifest.cluster);
    let (mut backups, mut damaged) = (Vec::new(), Vec::new());
    for cluster in clusters.collect::<BTreeSet<_>>() {
        backups.extend(decide(bucket, &mut catalog, cluster, keep, &mut damaged).await?);
    }
    backups.sort_by(|a, b| a.name.cmp(&b.name));
    let removed = backups.iter().filter(|row| !row.kept);
    let removed: BTreeSet<_> = removed.map(|row| row.name.clone()).collect();
    let mut unused = catalog.inventory.pieces;
    let kept = catalog.backups.iter();
    let kept = kept.filter(|backup| !removed.contains(&backup.name));
    let used: BTreeSet<_> = kept.flat_map(|backup| &backup.hashes).collect();
    // Pieces without any backup may be those of a listing that is wrong.
    let is_unused = |hash: &Hash| !deferred && !backups.is_empty() && !used.contains(hash);
    unused.retain(|hash, _| is_unused(hash));
    if let Some(lock) = lock {
        for hash in damaged {
            note(context, bucket, &hash.to_string(), Condition::Damaged).await;
        }
        let checks = catalog.inventory.checks.into_iter().filter(|check| {
            let (what, _) = check.rsplit_once('.').unwrap_or_default();
            removed.contains(what) || Hash::parse(what).is_some_and(|hash| is_unused(&hash))
        });
        // IMPORTANT: manifests first, so that an interruption leaves no backup without its pieces.
        let removals: [(_, Vec<_>); 3] = [
            (Folder::Backups, removed.iter().cloned().collect()),
            (Folder::Data, unused.keys().map(Hash::to_string).collect()),
            (Folder::Checks, checks.collect()),
        ];
        for (folder, names) in removals {
            if folder == Folder::Data && !names.is_empty() {
                let is_kept =
                    |name: &String| backups.iter().any(|row| row.kept && row.name == *name);
                if let Some(name) = Stored::names(bucket)
                    .await?
                    .into_iter()
                    .find(|name| !is_kept(name))
                {
                    let message = format!(
                        "no backup data was removed, because the store unexpectedly lists the \
                         backup {}, which may need that data",
                        bucket.url(Folder::Backups, &name)
                    );
                    return Err(Failure::error(message).try_next("the same command again"));
                }
            }
            for names in names.chunks(REMOVED_AT_ONCE) {
                lock.guard(bucket.remove(folder, names)).await?;
            }
        }
    }
    Ok(Pruned {
        dry_run: lock.is_none(),
        backups,
        freed_bytes: unused.values().sum(),
        deferred,
    })
}

/// Decides about the backups of one cluster, so that a new, empty cluster does not push out those of a lost one. Before any is
/// given up, the newest good one and the newest sound one are read; pieces that fail are added to `damaged`.
async fn decide(
    bucket: &Bucket,
    catalog: &mut Catalog,
    cluster: ClusterId,
    keep: Keep,
    damaged: &mut Vec<Hash>,
) -> Result<Vec<Decision>, Failure> {
    let own = catalog.backups.iter();
    let own: Vec<_> = own.filter(|of| of.manifest.cluster == cluster).collect();
    loop {
        let fact = |of: &&Stored| (of.manifest.made_at_unix_ms, catalog.inventory.condition(of));
        let facts: Vec<_> = own.iter().map(fact).collect();
        let mut reasons = keep.reasons(&facts);
        let sound = own.iter().position(|it| catalog.inventory.is_sound(it));
        keep_sound(&mut reasons, &facts, sound);

        let newest = facts.iter().position(|it| it.1 >= Condition::Complete);
        let mut damage = None;
        for kept in newest.into_iter().chain(sound).collect::<BTreeSet<_>>() {
            let is_given_up =
                |at: &usize| facts[*at].1 != Condition::Damaged && reasons[*at].is_empty();
            let removed = (0..own.len()).filter(is_given_up).map(|at| own[at]);
            damage = damage.or(find_damage(bucket, own[kept], removed).await?);
        }
        if let Some(hash) = damage {
            damaged.push(hash);
            let checks = &mut catalog.inventory.checks;
            checks.insert(Condition::Damaged.of(&hash));
            continue;
        }
        for at in
            (0..own.len()).filter(|&at| facts[at].1 == Condition::Damaged && reasons[at].is_empty())
        {
            confirm_loss(bucket, &catalog.inventory, own[at]).await?;
        }
        let decisions = reasons
            .into_iter()
            .enumerate()
            .map(|(at, reasons)| Decision {
                name: own[at].name.clone(),
                condition: facts[at].1.as_str(),
                kept: !reasons.is_empty(),
                reasons,
            });
        return Ok(decisions.collect());
    }
}

/// Keeps the newest backup that is known to be `sound`. If there is none, any backup may be the last good one.
fn keep_sound(reasons: &mut [Vec<&'static str>], facts: &[(u64, Condition)], sound: Option<usize>) {
    for (at, reasons) in reasons.iter_mut().enumerate() {
        if reasons.is_empty() && facts[at].1 != Condition::Damaged {
            match sound {
                Some(sound) => reasons.extend((at == sound).then_some("newest checked")),
                None => reasons.push("none is verified"),
            }
        }
    }
}

/// Refuses to give a backup up for a piece that can be read after all: the listing, or an earlier check, was wrong.
async fn confirm_loss(
    bucket: &Bucket,
    inventory: &Inventory,
    backup: &Stored,
) -> Result<(), Failure> {
    if inventory
        .checks
        .contains(&Condition::Damaged.of(&backup.name))
    {
        return Ok(());
    }
    let lost = backup
        .pieces()
        .filter(|piece| !inventory.has(piece.hash, piece.bytes));
    let mut reads = download::read(bucket, lost);
    while let Some((_, data)) = reads.try_next().await? {
        if data.is_none() {
            return Ok(());
        }
    }
    let message = format!(
        "nothing was removed: the backup {} seems corrupt in the store's listing, but the objects \
         that seemed lost can be read",
        backup.name
    );
    Err(Failure::error(message).try_next(format!(
        "{} --backup {}, then prune again",
        command("verify", &bucket.address),
        backup.name
    )))
}

/// Reads the pieces of `kept` that one of the `removed` backups lacks. Damage in any other piece is in those backups too.
async fn find_damage(
    bucket: &Bucket,
    kept: &Stored,
    removed: impl Iterator<Item = &Stored>,
) -> Result<Option<Hash>, Failure> {
    let mut shared: BTreeSet<_> = kept.hashes.iter().collect();
    for backup in removed {
        shared = &shared & &backup.hashes.iter().collect();
    }
    let own = kept.pieces().filter(|piece| !shared.contains(&piece.hash));
    let mut reads = download::read(bucket, own);
    while let Some((piece, data)) = reads.try_next().await? {
        if data.is_none() {
            return Ok(Some(piece.hash));
        }
    }
    Ok(None)
}
