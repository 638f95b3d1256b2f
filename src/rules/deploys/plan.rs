//! Derives from the record what a rollback does, and which versions the hosts keep for it.

use crate::pb::{DeployEntry, DeployRecord, DeployTurn as Turn};

/// What a rollback does. Each has the entry whose version the hosts get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RollbackPlan {
    /// Stops the program, and rewinds the files to a bookmark.
    Rewind(DeployEntry, String),
    /// Continues an interrupted rollback, which has rewound the files already.
    Finish(DeployEntry),
    /// Leaves the files alone, because they belong to that version. Only some hosts may lack it.
    UpdateHosts(DeployEntry),
}

impl RollbackPlan {
    pub(crate) fn target(&self) -> &DeployEntry {
        match self {
            Self::Rewind(it, _) | Self::Finish(it) | Self::UpdateHosts(it) => it,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoRollback {
    #[error("no version before the current one is known to have run successfully")]
    NoEarlier,
    #[error(
        "the version was last changed by something other than a recorded deploy, so the version \
         to return to must be named with --to"
    )]
    NeedsName,
    #[error(
        "the last deploy did not change the version, so the version to return to must be named \
         with --to"
    )]
    SameVersion,
    #[error("the deploy history has no entry {0}")]
    Unknown(u64),
    #[error("entry {0} of the deploy history has failed, or its version never ran successfully")]
    NeverServed(u64),
    #[error(
        "the files cannot be returned to entry {0} of the deploy history: no bookmark of them was \
         made when that version was replaced"
    )]
    NoBookmark(u64),
}

impl crate::pb::Lease {
    /// The digest of the version that serves.
    pub(crate) fn serving_digest(&self) -> Option<u64> {
        let holder = self.holder.as_ref().filter(|_| self.serves())?;
        Some(self.deploys.as_ref()?.of(holder.id).digest)
    }
}

impl DeployRecord {
    /// Plans a rollback to the entry with the number `to`, or else one that undoes the last deploy.
    /// `serving` is the digest of the version that serves right now.
    pub(crate) fn plan_rollback(
        &self,
        to: Option<u64>,
        serving: Option<u64>,
    ) -> Result<RollbackPlan, NoRollback> {
        let Some(number) = to else {
            return self.plan_return(self.ordinary_target()?, serving);
        };

        // A repeated rollback discards nothing, also if it names its target.
        if let Some(last) = self.entry(self.running)
            && last.rollback.as_ref().is_some_and(|it| it.to == number)
            && let Ok(plan @ (RollbackPlan::Finish(_) | RollbackPlan::UpdateHosts(_))) =
                self.plan_return(last, serving)
        {
            return Ok(plan);
        }
        match self.entry(number) {
            Some(entry) if entry.is_good() => self.plan_return(entry, serving),
            Some(_) => Err(NoRollback::NeverServed(number)),
            None => Err(NoRollback::Unknown(number)),
        }
    }

    fn plan_return(
        &self,
        target: &DeployEntry,
        serving: Option<u64>,
    ) -> Result<RollbackPlan, NoRollback> {
        let has_served = self.turn() == Turn::Serving || serving == Some(target.digest());
        let is_running = target.number == self.running;
        match target.files.clone().filter(|_| !(is_running && has_served)) {
            Some(bookmark) if bookmark.is_empty() => Err(NoRollback::NoBookmark(target.number)),
            Some(bookmark) => Ok(RollbackPlan::Rewind(target.clone(), bookmark)),
            None if !is_running => Err(NoRollback::NoBookmark(target.number)),
            None if target.rollback.is_some() && !target.is_finished => {
                Ok(RollbackPlan::Finish(target.clone()))
            }
            None => Ok(RollbackPlan::UpdateHosts(target.clone())),
        }
    }

    /// The entry that was good when `deploy` was last called, or the rollback that has followed.
    fn ordinary_target(&self) -> Result<&DeployEntry, NoRollback> {
        let last = self.entries.iter().rfind(|it| !it.awaits_rewind());
        let first_undone = match (self.attempt, last) {
            (Some(attempt), _) => attempt.first_number,
            (None, Some(last)) if last.rollback.is_some() => return Ok(last),
            (None, last) => last.map_or(0, |it| it.number),
        };
        let target = self.good().find(|it| it.number < first_undone);
        let target = target.ok_or(NoRollback::NoEarlier)?;

        let later = || self.good().take_while(|it| it.number > target.number);
        if later().count() > 1 || later().any(|it| it.is_unplanned) {
            return Err(NoRollback::NeedsName);
        }
        // That version may have served for weeks before the call that is to be undone.
        if later().any(|it| it.is_repeated) {
            return Err(NoRollback::SameVersion);
        }
        Ok(target)
    }

    /// The digests of the versions that hosts must keep, beside the `current` one.
    pub(crate) fn earlier_versions(&self, current: u64) -> Vec<u64> {
        let kept = self.kept().into_iter().map(DeployEntry::digest);
        kept.filter(|it| *it != current)
            .take(super::VERSIONS_KEPT - 1)
            .collect()
    }
}
