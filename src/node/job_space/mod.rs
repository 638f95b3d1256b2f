//! Keeps jobs within their [space](crate::rules::job::space).
//!
//! Limits, and the leader's decisions to [hold a job back](hold_back), are replicated. Each server
//! enforces them on its own append streams: it weighs the jobs in every round, and adds what it
//! admits in between.

mod allowance;
mod hold_back;

use std::{collections::BTreeMap, sync::Arc};

pub(super) use allowance::Allowance;

use super::{
    context::{ActiveNode, NodeContext},
    status::NodeError,
    tasks::all_workers,
};
use crate::{
    domain::JobName,
    env::{sync::Mutex, task, time::Duration},
    pb::StoredJobLimits,
    raft::StateView,
    rules::{State, job::space::JobSpace},
};

const ROUND_EVERY: Duration = Duration::from_millis(250);
/// How much a stopped job may still grow by appends that lead to a removal or a compaction. The
/// servers must take the writer's word for that, so without a bound it could ignore its limit.
const EXEMPT_BYTES_MAX: u64 = 512 << 20;

/// Why an append may pass the limit of its job.
#[derive(Debug, Clone, Copy)]
pub(super) enum Exemption {
    /// It leads to a removal or a compaction that frees up to so many bytes.
    Frees(u64),
    /// It is a part of a new copy of all of a worker's files, which may be as large as the limit.
    ReplacesFiles,
}

type Jobs = BTreeMap<JobName, JobSpace>;

/// The jobs that have a limit or are held back, as this server knows them. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Budgets {
    jobs: Arc<Mutex<BTreeMap<JobName, Budget>>>,
    /// For all jobs together.
    pub(super) allowance: Allowance,
}

#[derive(Debug, Clone, Copy)]
struct Budget {
    /// With the appends that this server has admitted since the job was weighed.
    space: JobSpace,
    /// The job's least size since it was stopped. A limit can be set far below the job's size.
    stopped_at_bytes: Option<u64>,
}

impl Budget {
    fn new(space: JobSpace, before: Option<&Self>) -> Self {
        let before = before.and_then(|it| it.stopped_at_bytes);
        let least = space.bytes.min(before.unwrap_or(u64::MAX));
        Self {
            space,
            stopped_at_bytes: space.is_stopped().then_some(least),
        }
    }

    fn takes(&self, exemption: Exemption) -> bool {
        let allowed_bytes = match exemption {
            Exemption::Frees(0) => return false,
            Exemption::Frees(bytes) => bytes.min(EXEMPT_BYTES_MAX),
            Exemption::ReplacesFiles if self.space.is_held_back => return false,
            Exemption::ReplacesFiles => EXEMPT_BYTES_MAX.max(self.space.max_bytes.unwrap_or(0)),
        };
        let from = self.stopped_at_bytes.or(self.space.max_bytes);
        from.is_none_or(|from| self.space.bytes.saturating_sub(from) < allowed_bytes)
    }
}

impl Budgets {
    /// Weighs a job that no round has seen yet, so that a new limit applies to the next stream.
    pub(super) fn include(&self, state: &State, job: &JobName) {
        if !self.jobs.lock().contains_key(job)
            && let Some(space) = state.limited_job_space(job)
        {
            let mut all = self.jobs.lock();
            all.entry(job.clone()).or_insert(Budget::new(space, None));
        }
    }

    /// Counts an append of so many bytes.
    ///
    /// # Errors
    /// `NoRoom` while the job takes no such append.
    pub(super) fn take(
        &self,
        job: &JobName,
        bytes: u64,
        exemption: impl FnOnce() -> Exemption,
    ) -> Result<(), NodeError> {
        // The lock is not held meanwhile, because `exemption` reads the state.
        let Some(budget) = self.jobs.lock().get(job).copied() else {
            return Ok(());
        };
        if let Some(why) = budget.space.refusal(job)
            && !budget.takes(exemption())
        {
            return Err(NodeError::NoRoom { why: why.into() });
        }

        if let Some(budget) = self.jobs.lock().get_mut(job) {
            budget.space.bytes += bytes;
        }
        Ok(())
    }

    pub(super) fn is_tight(&self, job: &JobName) -> bool {
        self.jobs
            .lock()
            .get(job)
            .is_some_and(|it| it.space.is_tight())
    }

    /// The jobs whose appends wait.
    pub(super) fn stopped(&self) -> Vec<(JobName, JobSpace)> {
        let all = self.jobs.lock();
        let found = all.iter().filter(|(_, it)| it.space.is_stopped());
        found.map(|(job, it)| (job.clone(), it.space)).collect()
    }

    /// The jobs that may have to lose old history. Even records that only a bookmark needs can go,
    /// because a whole state takes their place.
    pub(super) fn with_excess(&self) -> Vec<JobName> {
        let all = self.jobs.lock();
        let found = all.iter().filter(|(_, it)| it.space.excess_bytes() > 0);
        found.map(|(job, _)| job.clone()).collect()
    }

    /// Those, and the jobs that are held back.
    pub(super) fn that_must_shrink(&self) -> Vec<JobName> {
        let all = self.jobs.lock();
        let found = all
            .iter()
            .filter(|(_, it)| it.space.excess_bytes() > 0 || it.space.is_held_back);
        found.map(|(job, _)| job.clone()).collect()
    }

    fn replace(&self, jobs: Jobs) {
        let mut all = self.jobs.lock();
        let budgets = jobs.into_iter().map(|(job, space)| {
            let budget = Budget::new(space, all.get(&job));
            (job, budget)
        });
        *all = budgets.collect();
    }
}

/// Keeps the budgets up to date, and holds jobs back while this server leads.
pub(super) fn start(context: &Arc<NodeContext>, active: &Arc<ActiveNode>) {
    task::spawn(hold_back::run(context.clone(), active.clone()));

    let (context, active) = (context.clone(), active.clone());
    task::spawn(async move {
        while context.stays_active(&active, ROUND_EVERY).await {
            refresh(&active).await;
        }
    });
}

async fn refresh(active: &ActiveNode) {
    let view = active.router.group().view();
    let has_limits = *view.read().job_limits() != StoredJobLimits::default();
    let jobs = match has_limits {
        true => weigh(view, |it| it.max_bytes.is_some() || it.is_held_back).await,
        false => Jobs::new(),
    };
    active.budgets.replace(jobs);
}

/// The space of the jobs that are chosen by their limits.
async fn weigh(view: &StateView, is_chosen: fn(&JobSpace) -> bool) -> Jobs {
    let mut jobs = Jobs::new();
    all_workers::for_each(view, |state, worker| {
        let job = &worker.name.job;
        let empty = state.empty_job_space(job);
        if is_chosen(&empty) {
            jobs.entry(job.clone()).or_insert(empty).add(state, worker);
        }
    })
    .await;
    jobs
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn weighed(budgets: &Budgets, mib: u64) -> JobName {
        let job: JobName = "shop".parse().unwrap();
        let space = JobSpace {
            bytes: mib * MIB,
            max_bytes: Some(100 * MIB),
            ..JobSpace::default()
        };
        budgets.replace([(job.clone(), space)].into());
        job
    }

    /// How many appends of 1 MiB are taken before the next round.
    fn taken(budgets: &Budgets, job: &JobName, exemption: Exemption) -> usize {
        let takes = |_: &u32| budgets.take(job, MIB, || exemption).is_ok();
        (0..1000).take_while(takes).count()
    }

    #[test]
    fn a_fast_writer_is_stopped_at_the_limit_between_two_rounds() {
        let budgets = Budgets::default();
        let job = weighed(&budgets, 90);
        assert_eq!(taken(&budgets, &job, Exemption::Frees(0)), 10);
        assert_eq!(
            taken(&budgets, &"other".parse().unwrap(), Exemption::Frees(0)),
            1000
        );
        weighed(&budgets, 95);
        assert_eq!(taken(&budgets, &job, Exemption::Frees(0)), 5);
    }

    #[test]
    fn a_job_far_above_its_limit_can_make_room_but_cannot_grow_for_ever_on_that_promise() {
        let budgets = Budgets::default();
        let job = weighed(&budgets, 5000);
        assert_eq!(taken(&budgets, &job, Exemption::Frees(0)), 0);
        assert_eq!(taken(&budgets, &job, Exemption::Frees(u64::MAX)), 512);
        weighed(&budgets, 5000);
        assert_eq!(taken(&budgets, &job, Exemption::Frees(3 * MIB)), 3);
        weighed(&budgets, 5512);
        assert_eq!(taken(&budgets, &job, Exemption::Frees(u64::MAX)), 0);
    }

    #[test]
    fn a_new_copy_of_the_files_may_be_as_large_as_the_limit() {
        let (budgets, job) = (Budgets::default(), "shop".parse::<JobName>().unwrap());
        for (is_held_back, expected) in [(false, 800), (true, 0)] {
            let space = JobSpace {
                bytes: 800 * MIB,
                old_bytes: 0,
                max_bytes: Some(800 * MIB),
                is_held_back,
            };
            budgets.replace([(job.clone(), space)].into());
            assert_eq!(taken(&budgets, &job, Exemption::ReplacesFiles), expected);
        }
    }
}
