//! `dos-cluster job rewind`. The cluster keeps [the programs stopped](crate::rules::job) until all
//! workers are rewound, so this command may be interrupted and repeated.

use std::time::Duration;

use clap::Args;
use serde::Serialize;

use super::rollback;
use crate::{
    cli::{
        confirm::confirm,
        consent,
        when::{self, At},
        worker::Control,
    },
    client::{Client, Effect, Floor, RollbackOptions, jobs::find_savepoint},
    codec::wire::worker_from_pb,
    console::{
        Context, Exit, Failure, Progress,
        arguments::{positive_duration, worker_name},
        fields,
        output::whoami,
    },
    domain::{JobName, WorkerRef},
    env::{rng, time},
    pb::{self, RewindStep},
    quote::quoted,
    volume::history::{Located, When},
};

const BRING_BACK: &str = "bring each removed worker back with `dos-cluster worker open --revive`, then repeat this command";

/// Return all workers of a job to a savepoint, or to one earlier moment
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster job rewind orders --at before-upgrade
  dos-cluster job rewind shop --at '10m ago' --yes

With workers of `run`, all programs stop, get their earlier files, and start again. The command
prints how to undo that. If it is interrupted, the programs stay stopped until it is repeated.

With workers that make checkpoints, this is `job rollback`. That cannot be undone.")]
pub(super) struct Rewind {
    /// The job
    job: JobName,
    /// A savepoint; or a time for workers of `run`, and a checkpoint for others
    #[arg(long, value_name = "NAME|TIME|ID", value_parser = when::at)]
    at: At,
    /// If the job's state at that time is not known, take each worker's closest earlier one, and leave out removed workers
    #[arg(long)]
    nearest: bool,
    /// How long to wait until the programs have stopped, and until they serve again
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "10m")]
    wait: Duration,
    /// Do not ask
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Serialize)]
struct Rewound {
    job: String,
    workers: Vec<String>,
    /// The command that brings the replaced files back.
    undo: String,
}

/// One attempt to rewind the workers of `run`.
struct Attempt<'a> {
    flags: &'a Rewind,
    context: &'a Context,
    client: Client,
    workers: Vec<WorkerRef>,
    id: u64,
}

impl Rewind {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let (client, job) = (context.client()?, &self.job);
        let all = client.list_workers(Some(job), Floor::Linearizable).await?;
        let (programs, others): (Vec<_>, Vec<_>) =
            all.workers.into_iter().partition(|it| it.is_program());
        let has_only_programs =
            !others.iter().any(|it| it.worker_kind().is_member()) && !programs.is_empty();
        let workers: Vec<_> = programs
            .into_iter()
            .filter(|it| it.retired_at_unix_ms.is_none())
            .flat_map(|it| worker_from_pb(it.worker))
            .collect();
        if workers.is_empty() && has_only_programs {
            let message = format!("cannot rewind job {job}: all its workers are removed");
            return Err(Failure::refused(message).try_next(BRING_BACK));
        }
        if workers.is_empty() {
            return self.roll_back(context, &client).await;
        }

        let attempt = Attempt {
            flags: &self,
            context,
            client,
            workers,
            id: rng::u64(),
        };
        Box::pin(attempt.run()).await
    }

    async fn roll_back(&self, context: &Context, client: &Client) -> Result<Exit, Failure> {
        let (job, mut options) = (&self.job, rollback::options_for(self.at.clone())?);
        let dry = RollbackOptions {
            dry_run: true,
            ..options.clone()
        };
        rollback::roll_back(context, client, job, dry).await?;
        self.ask(
            context,
            &format!("Fence all workers of job {job}, and delete their later writes for good"),
        )
        .await?;
        options.consent = consent::for_rollback(self.yes);
        options.consent.discard = true;
        let done = rollback::roll_back(context, client, job, options).await?;
        rollback::show(context, job, done).await
    }

    async fn ask(&self, context: &Context, question: &str) -> Result<(), Failure> {
        match self.yes {
            true => Ok(()),
            false => confirm(context, question, &[self.job.as_str()]).await,
        }
    }

    fn command(&self, at: &str) -> String {
        let job = quoted(self.job.as_str());
        match self.job.as_str().starts_with('-') {
            true => format!("dos-cluster job rewind --at {at} -- {job}"),
            false => format!("dos-cluster job rewind {job} --at {at}"),
        }
    }
}

impl Attempt<'_> {
    async fn run(&self) -> Result<Exit, Failure> {
        let job = &self.flags.job;
        let when = self.choose().await?;
        let question =
            format!("Stop all programs of job {job}, and start them on their files of {when}");
        self.flags.ask(self.context, &question).await?;
        self.check(&when).await?;

        let nearest = if self.flags.nearest { " --nearest" } else { "" };
        let again = format!(
            "{}, to finish the rewind",
            self.flags.command(&format!("{when}{nearest}"))
        );
        let stopping = self
            .step(RewindStep::Stop)
            .await
            .map_err(|it| match it.effect {
                Some(Effect::Unknown) => it.try_next(again.clone()),
                _ => it,
            })?;
        let undo = self.flags.command(stopping.rewind_undo());
        let note =
            "note: the programs are being stopped; if this command is interrupted, repeat it";
        self.context.output.talk(note);

        let rewound = self.rewind_all(&when).await;
        let stopped = match (rewound, self.step(RewindStep::Start).await) {
            (Ok(stopped), Ok(_)) => stopped,
            (Err(failure), Ok(_)) => {
                return Err(failure.after(
                    "the job's programs, which were being stopped for the rewind, were told to \
                     start again",
                ));
            }
            (Err(failure), Err(_)) | (Ok(_), Err(failure)) => {
                let failure = Failure {
                    effect: Some(Effect::Unknown),
                    ..failure
                };
                let failure = failure
                    .after("the programs may still be stopped")
                    .try_next(again);
                return Err(failure.try_next(format!("{undo}, to undo the rewind")));
            }
        };

        let rewound = Rewound {
            job: job.to_string(),
            workers: self.workers.iter().map(ToString::to_string).collect(),
            undo,
        };
        self.context.output.show(&rewound, |it| {
            fields(&[
                ("rewound", it.workers.join(" ")),
                ("to undo it", it.undo.clone()),
            ])
        })?;
        for (worker, stat) in self.workers.iter().zip(stopped) {
            let control = Control::of(worker);
            let serves = self
                .within(worker, "serve", control.await_start(&self.client, stat))
                .await;
            serves.map_err(|failure| Failure {
                message: format!(
                    "job {job} is rewound, but may not be serving: {}",
                    failure.message
                ),
                effect: Some(Effect::Unknown),
                ..failure.try_next(rewound.undo.clone())
            })?;
        }
        Ok(Exit::Done)
    }

    /// Checks that all workers have the state, and returns it in a form that means the same later.
    async fn choose(&self) -> Result<When, Failure> {
        let when = match &self.flags.at {
            At::Point(_) | At::Time(When::Position(_)) => {
                return Err(Failure::usage(
                    "for a job with workers of `run`, --at must be a savepoint or a time",
                )
                .try_next(
                    "for its workers with checkpoints: dos-cluster job rollback JOB --at ID",
                ));
            }
            At::Time(when) | At::Either(_, when) => when,
        };
        let job = &self.flags.job;
        let what = format!("rewind job {job}");
        let savepoint = match when {
            When::Bookmark(name) => Some(find_savepoint(
                self.client.job_details(job).await?,
                name,
                &what,
            )?),
            _ => None,
        };
        let located = async {
            let when = self
                .client
                .locate(&self.workers[0], when, None)
                .await?
                .asked;
            self.locate_all(&when).await.map(|all| (when, all))
        };
        let (when, located) = located.await.map_err(|it| {
            it.try_next(
                "dos-cluster worker rm JOB/WORKER, if that worker was added \
                after the time of --at",
            )
        })?;

        for (worker, located) in self.workers.iter().zip(located) {
            if let Some(warning) = located.warning() {
                self.context.output.warn(&format!("{warning} ({worker})"));
            }
        }
        if savepoint.is_some_and(|it| it.is_lost || it.workers != self.workers.len() as u64) {
            return Err(Failure::refused(format!(
                "cannot {what}: the job no longer has all workers of savepoint {when}"
            ))
            .try_next(BRING_BACK)
            .try_next(format!(
                "dos-cluster worker rewind JOB/WORKER --at {when}, for each remaining worker instead"
            )));
        }

        if let When::At(unix_ms) = when {
            self.refuse_removed_since(unix_ms).await?;
        }
        Ok(when)
    }

    /// Refuses to leave out a worker that was removed after this time, unless `--nearest` allows that.
    async fn refuse_removed_since(&self, unix_ms: u64) -> Result<(), Failure> {
        let job = &self.flags.job;
        let listed = self.client.list_workers(Some(job), Floor::Linearizable);
        for stat in listed.await?.workers {
            if !stat.is_program() || stat.retired_at_unix_ms <= Some(unix_ms) {
                continue;
            }
            let fact = format!(
                "{} was removed since then",
                worker_name(stat.worker.as_ref())
            );
            if !self.flags.nearest {
                return Err(Failure::refused(format!("cannot rewind job {job}: {fact}"))
                    .try_next(BRING_BACK)
                    .try_next("the same with --nearest, to rewind only the remaining workers"));
            }
            let warning = format!("warning: {fact}, and is not rewound");
            self.context.output.warn(&warning);
        }
        Ok(())
    }

    /// Finds corruption and short disks while the programs still run.
    async fn check(&self, when: &When) -> Result<(), Failure> {
        // An interrupted rewind has stopped the programs, and may still be changing the journals.
        if self
            .client
            .job_details(&self.flags.job)
            .await?
            .rewind_undo
            .is_some()
        {
            return Ok(());
        }
        for (worker, to) in self.workers.iter().zip(self.locate_all(when).await?) {
            self.client.check_rewind(worker, &to).await?;
        }
        Ok(())
    }

    async fn locate_all(&self, when: &When) -> Result<Vec<Located>, Failure> {
        let mut all = Vec::new();
        for worker in &self.workers {
            let located = self.client.locate(worker, when, None).await?;
            if !self.flags.nearest {
                located.require_exact(format!("rewind worker {worker}"))?;
            }
            all.push(located);
        }
        Ok(all)
    }

    /// Returns the workers as they are just before their programs start again.
    async fn rewind_all(&self, when: &When) -> Result<Vec<pb::WorkerStat>, Failure> {
        for worker in &self.workers {
            let control = Control::of(worker);
            self.within(
                worker,
                "stop",
                control.await_stop(self.context, &self.client),
            )
            .await?;
        }

        // The second step checks that no other rewind has begun while the states were looked up.
        self.step(RewindStep::Save).await?;
        let located = self.locate_all(when).await?;
        self.step(RewindStep::Save).await?;
        for (worker, to) in self.workers.iter().zip(&located) {
            self.client
                .begin_rewind_as(self.id, worker, to, by())
                .await?;
        }

        for worker in &self.workers {
            let progress = Progress::byte_counter(format!("rewind {worker}"));
            self.client
                .await_rewind(worker, self.id, |bytes| progress.set(bytes))
                .await?;
        }
        let mut stopped = Vec::new();
        for worker in &self.workers {
            stopped.push(self.client.stat_worker(worker).await?.unwrap_or_default());
        }
        Ok(stopped)
    }

    async fn step(&self, step: RewindStep) -> Result<pb::JobDetailsResponse, Failure> {
        Ok(self
            .client
            .step_rewind(&self.flags.job, self.id, step, by())
            .await?)
    }

    async fn within(
        &self,
        worker: &WorkerRef,
        verb: &str,
        work: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let wait = humantime::format_duration(self.flags.wait);
        let late = |_| {
            Err(Failure::new(
                Exit::Timeout,
                format!("the program did not {verb} within {wait}"),
            ))
        };
        let done = time::timeout(self.flags.wait, Box::pin(work))
            .await
            .unwrap_or_else(late);
        done.map_err(|failure| failure.before(&format!("worker {worker}")))
    }
}

fn by() -> String {
    whoami("dos-cluster job rewind")
}
