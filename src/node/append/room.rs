//! Whether the disks of the cluster, and the job, have room for what a stream appends.

use tokio::sync::watch;

use crate::{
    domain::{JobName, JournalRef, Offset, journal},
    env::time::Duration,
    node::{
        job_space::{Allowance, Budgets, Exemption},
        status::NodeError,
    },
    raft::{Disks, NoNewData},
    rules::State,
};

/// Most bytes that a stream may append to a full cluster on its way to a removal: the longest backlog of `run`, and a little more.
const MAKES_ROOM_BYTES_MAX: u64 = 260 << 20;

/// A full cluster takes no checkpoint for the sake of less space.
const AWAITING_BYTES_MIN: u64 = 1 << 20;

/// How fast a worker of `run` may append when it begins to outrun its folds.
const SLOWED_BYTES_PER_SECOND: u64 = 20 << 20;
/// The history has a bound as long as folds free space faster than the speed after so many halvings. Otherwise `status` says that they do
/// not keep up.
const HALVINGS_MAX: u64 = 3;
/// Shorter appends are commits, which are never slowed.
const SLOWED_BYTES_MIN: usize = 32 << 10;

/// Follows what the leader decides for one stream. A full cluster still takes what makes room in the end.
pub(in crate::node) struct Room {
    decided: watch::Receiver<Option<NoNewData>>,
    /// The [space](bytes_awaiting) that waits for the stream.
    awaiting: Box<dyn Fn() -> u64 + Send>,
    /// The [`slowdown`] of its journal.
    slowdown: Box<dyn Fn() -> Option<u64> + Send>,
    /// Appends that begin before this lead to the removal of files.
    makes_room_until: Offset,
    /// Appends that begin before this replace all of the worker's files.
    pub(in crate::node) replaces_files_until: Offset,
    /// The job that pays for the appends.
    job: Option<(Budgets, JobName)>,
}

/// How much space may be freed once a journal's appends have been taken: because it is a worker's own copy for a fold, or because
/// the job waits for the worker's next checkpoint.
pub(in crate::node) fn bytes_awaiting(state: &State, name: &JournalRef) -> u64 {
    let copy = journal::fold_copy(&name.journal).map(|copy| name.owner.journal(copy));
    if journal::is_fold_copy(name.journal.as_str().as_bytes())
        || copy.is_some_and(|copy| state.journal(&copy).is_ok())
    {
        return u64::MAX;
    }
    state
        .worker(&name.owner)
        .map_or(0, |it| state.bytes_awaiting(it))
}

/// Set if the journal of a worker of `run` has become too long while it is folded: how often its speed is halved.
pub(in crate::node) fn slowdown(state: &State, name: &JournalRef) -> Option<u64> {
    let journal = state.journal(name).ok()?;
    state.history(journal.id)?.slowdown(journal)
}

impl Room {
    pub(in crate::node) fn new(disks: &Disks, awaiting: impl Fn() -> u64 + Send + 'static) -> Self {
        Self {
            decided: disks.watch(),
            awaiting: Box::new(awaiting),
            slowdown: Box::new(|| None),
            makes_room_until: Offset::ZERO,
            replaces_files_until: Offset::ZERO,
            job: None,
        }
    }

    pub(in crate::node) fn charge_to(&mut self, budgets: Budgets, job: JobName) {
        self.job = Some((budgets, job));
    }

    /// Charges an append at `at` to the job.
    ///
    /// # Errors
    /// `NoRoom` while the job is stopped. As in a full cluster, what makes room is still taken.
    pub(in crate::node) fn charge(&self, at: Offset, bytes: usize) -> Result<(), NodeError> {
        let exemption = || {
            if at < self.makes_room_until {
                Exemption::Frees(u64::MAX)
            } else if at < self.replaces_files_until {
                Exemption::ReplacesFiles
            } else {
                Exemption::Frees((self.awaiting)())
            }
        };
        match &self.job {
            Some((budgets, job)) => budgets.take(job, bytes as u64, exemption),
            None => Ok(()),
        }
    }

    pub(in crate::node) fn slow_down_by(
        &mut self,
        slowdown: impl Fn() -> Option<u64> + Send + 'static,
    ) {
        self.slowdown = Box::new(slowdown);
    }

    /// How long an append of so many bytes must wait.
    pub(super) fn delay(&self, bytes: usize) -> Option<Duration> {
        let halvings = (bytes >= SLOWED_BYTES_MIN).then(&self.slowdown)??;
        let bytes_per_second = SLOWED_BYTES_PER_SECOND >> halvings.min(HALVINGS_MAX);
        Some(Duration::from_micros(
            bytes as u64 * 1_000_000 / bytes_per_second,
        ))
    }

    /// What an append of so many bytes is counted against. Commits never wait for it.
    pub(super) fn allowance(&self, bytes: usize) -> Option<Allowance> {
        let (budgets, _) = self.job.as_ref().filter(|_| bytes >= SLOWED_BYTES_MIN)?;
        Some(budgets.allowance.clone())
    }

    /// Takes the word of a worker, whose journal ends at `tail`, that it makes room up to an offset.
    pub(in crate::node) fn makes_room(&mut self, tail: Offset, until: Offset) {
        self.makes_room_until = until.min(Offset(tail.0.saturating_add(MAKES_ROOM_BYTES_MAX)));
    }

    /// # Errors
    /// `NoRoom` while the cluster takes no append at `next` from this stream.
    pub(in crate::node) fn check(&mut self, next: Offset) -> Result<(), NodeError> {
        match &*self.decided.borrow_and_update() {
            Some(_) if next < self.makes_room_until => Ok(()),
            Some(decided) if decided.no_folding || (self.awaiting)() < AWAITING_BYTES_MIN => {
                Err(NodeError::NoRoom {
                    why: decided.why.clone(),
                })
            }
            _ => Ok(()),
        }
    }

    /// Resolves once the cluster takes no append at `next` from this stream, with the reason.
    pub(super) async fn runs_out(&mut self, next: Offset) -> NodeError {
        loop {
            if let Err(error) = self.check(next) {
                return error;
            }
            if self.decided.changed().await.is_err() {
                std::future::pending::<()>().await; // the group has ended, and the stream ends with it
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full(disks: &Disks, no_folding: bool) {
        let why = "n1 is full".into();
        disks.decide(Some(NoNewData { why, no_folding }));
    }

    #[tokio::test]
    async fn journals_are_folded_as_long_as_there_is_any_room() {
        let (disks, at) = (Disks::default(), Offset::ZERO);
        let (mut data, mut fold) = (Room::new(&disks, || 0), Room::new(&disks, || u64::MAX));
        data.check(at).unwrap();
        full(&disks, false);
        assert_eq!(data.check(at).unwrap_err().to_string(), "n1 is full");
        data.runs_out(at).await;
        fold.check(at).unwrap();
        full(&disks, true);
        for room in [&mut data, &mut fold] {
            room.check(at).unwrap_err();
            room.runs_out(at).await;
        }
        disks.decide(None);
        data.check(at).unwrap();
        fold.check(at).unwrap();
    }

    #[test]
    fn a_writer_that_outruns_its_fold_is_slowed_but_for_its_commits() {
        let mut room = Room::new(&Disks::default(), || 0);
        assert_eq!(room.delay(1 << 20), None);
        for (halvings, millis) in [(0, 50), (1, 100), (3, 400), (90, 400)] {
            room.slow_down_by(move || Some(halvings));
            assert_eq!(
                [1 << 20, 8192].map(|bytes| room.delay(bytes)),
                [Some(Duration::from_millis(millis)), None]
            );
        }
    }

    #[test]
    fn what_leads_to_a_removal_is_taken_up_to_a_bound() {
        let disks = Disks::default();
        full(&disks, true);
        let mut room = Room::new(&disks, || 0);
        room.makes_room(Offset(10), Offset(20));
        room.check(Offset(19)).unwrap();
        room.check(Offset(20)).unwrap_err();
        room.makes_room(Offset(10), Offset(u64::MAX));
        room.check(Offset(10 + MAKES_ROOM_BYTES_MAX)).unwrap_err();
    }
}
