//! `dos-cluster restore --all`.

use std::cell::Cell;

use serde::Serialize;

use super::{Drawn, Restore, Summary, needs_copy, plan, text, utf8_rule, verdict};
use crate::{
    cli::{
        consent,
        job::rollback::{explain, warn_of_rollback},
        when::{At, saved_checkpoint},
    },
    client::{Client, Floor, restore::JobRestoreOptions},
    codec::wire::worker_to_pb,
    console::{Context, Exit, Failure, arguments::worker_name},
    domain::{JobName, WorkerRef},
    volume::history::When,
};

#[derive(Debug, Serialize)]
struct JobSummary {
    job: String,
    /// For the ids of the next checkpoints; `null` if the workers were taken over one by one.
    rollback_epoch: Option<u64>,
    workers: Vec<Summary>,
}

impl Restore {
    pub(super) async fn whole_job(
        self,
        context: &Context,
        client: &Client,
        by: String,
    ) -> Result<Exit, Failure> {
        let (is_dry, job) = (self.dry_run, self.named.job());
        let options = self.job_options(client, by).await?;
        if is_dry {
            let (planned, rollback) = match Box::pin(client.plan_with_rollback(options)).await {
                Ok(planned) => planned,
                Err(error) => return Err(explain(client, error).await),
            };
            let names: Vec<_> = planned.iter().map(|it| it.0.clone()).collect();
            say_left_out(context, client, &job, &names).await;
            rollback.inspect(|it| warn_of_rollback(context, it));
            return plan::show_job(context, planned);
        }

        let rollback = Cell::new(None);
        let request = async |consent| {
            let (drawn, mut done) = (Drawn::new(&job), None);
            let draw = |progress| drawn.draw(progress);
            let mut options = options.clone();
            options.consent = consent;
            let restored = client
                .roll_back_and_restore(options, &draw, &mut done)
                .await;
            rollback.set(done);
            restored
        };
        let restored = consent::ask_if_needed(context, options.consent, request).await?;
        let rollback = rollback.into_inner();
        if let Some(rollback) = &rollback {
            warn_of_rollback(context, rollback);
        }
        let restored = match restored {
            Ok(restored) => restored,
            Err(error) => return Err(explain(client, error).await),
        };

        let names = Vec::from_iter(restored.iter().map(|it| it.0.clone()));
        say_left_out(context, client, &job, &names).await;
        let workers = restored
            .into_iter()
            .map(|(worker, report)| Summary::of(&worker, report));
        let summary = JobSummary {
            job: job.to_string(),
            rollback_epoch: rollback.map(|it| it.rollback_epoch),
            workers: workers.collect::<Result<_, _>>()?,
        };
        context.output.show(&summary, |summary| {
            let next = summary
                .rollback_epoch
                .map(|it| format!("the next checkpoints have rollback epoch {it}"));
            let parts: Vec<_> = summary.workers.iter().map(text).chain(next).collect();
            parts.join("\n\n")
        })?;
        verdict(context, &summary.workers)
    }

    async fn job_options(self, client: &Client, by: String) -> Result<JobRestoreOptions, Failure> {
        let mut options = JobRestoreOptions::new(self.named.job(), self.to, by);
        if let Some(At::Time(When::Bookmark(name))) = &self.at {
            options.savepoint = Some(name.clone());
        }
        options.point = match self.at {
            Some(At::Point(point) | At::Either(point, _)) => point,
            Some(At::Time(when)) => saved_checkpoint(client, &options.job, None, &when)
                .await?
                .ok_or_else(needs_copy)?,
            None => options.point,
        };
        options.from = self.from;
        options.force = self.force;
        options.map = self.map.iter().map(utf8_rule).collect::<Result<_, _>>()?;
        options.prefix = self.prefix;
        options.native = self.native;
        options.nearest = self.nearest;
        options.allow_empty = self.allow_empty;
        options.skip_run_workers = self.skip_run_workers;
        options.consent = consent::for_rollback(self.yes);
        options.consent.fence_primary = self.yes;
        Ok(options)
    }
}

/// Names the workers that a restore of their whole job leaves out: those that are no members, and the removed ones.
async fn say_left_out(context: &Context, client: &Client, job: &JobName, restored: &[WorkerRef]) {
    let listed = client.list_workers(Some(job), Floor::Linearizable).await;
    let Ok(listed) = listed else {
        return; // the restore is done, and these are only notes
    };
    let mut left_out = listed.workers;
    left_out.retain(|it| {
        !restored
            .iter()
            .any(|name| it.worker == Some(worker_to_pb(name)))
    });
    let (retired, present): (Vec<_>, Vec<_>) = left_out
        .into_iter()
        .partition(|it| !it.is_program() && it.retired_at_unix_ms.is_some());
    for stat in present.iter().filter(|it| !it.worker_kind().is_member()) {
        let (worker, kind) = (worker_name(stat.worker.as_ref()), stat.worker_kind());
        context.output.talk(&format!(
            "note: {worker} is left out, because it is {kind}; `restore {worker} --copy` gives its files"
        ));
    }
    if let Some(first) = retired.first() {
        context.output.talk(&format!(
            "note: {} left out, such as {}; `restore --worker` brings one back",
            match retired.len() {
                1 => "1 retired worker is".to_owned(),
                many => format!("{many} retired workers are"),
            },
            worker_name(first.worker.as_ref())
        ));
    }
}
