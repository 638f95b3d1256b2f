//! `dos-cluster job stop` and `job start`.

use clap::Args;
use futures::future::try_join_all;
use serde::Serialize;

use crate::{
    cli::worker::Control,
    client::Floor,
    codec::wire::worker_from_pb,
    console::{
        Context, Exit, Failure, arguments::positive_duration, output::whoami, signals::until_signal,
    },
    domain::{JobName, WorkerKind},
    env::time::{self, Duration},
    quote::argument,
};

#[derive(Debug, Args)]
pub(super) struct JobControl {
    /// The job
    job: JobName,
    /// How long to wait for the job's programs under `run`
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "10m")]
    wait: Duration,
}

#[derive(Debug, Serialize)]
struct Controlled {
    job: String,
    stopped: bool,
}

impl JobControl {
    pub(super) async fn run(self, context: &Context, stopped: bool) -> Result<Exit, Failure> {
        let (client, job) = (context.client()?, &self.job);
        let verb = if stopped { "stop" } else { "start" };
        let workers = client.list_workers(Some(job), Floor::Linearizable).await?;
        let by = whoami(&format!("dos-cluster job {verb}"));
        match stopped {
            true => client.stop_job(job, &by).await?,
            false => client.start_job(job, &by).await?,
        }

        let present = workers.workers.into_iter();
        let present = present.filter(|it| it.retired_at_unix_ms.is_none());
        let (programs, others): (Vec<_>, Vec<_>) = present.partition(|it| it.is_program());
        let waits = programs.into_iter().map(async |stat| {
            let Ok(worker) = worker_from_pb(stat.worker.clone()) else {
                return Ok(());
            };
            let control = Control::of(&worker);
            let was_stopped = stat.lease.as_ref().is_some_and(|it| it.stop().is_some());
            let waited = match stopped {
                true => control.await_stop(context, &client).await,
                false if was_stopped => control.await_start(&client, stat).await,
                false => Ok(()),
            };
            waited.map_err(|failure| Failure {
                message: format!(
                    "job {job} was told to {verb}, but for {worker}: {}",
                    failure.message
                ),
                ..failure
            })
        });
        let waited = time::timeout(self.wait, until_signal(Box::pin(try_join_all(waits))));
        waited.await.map_err(|_| {
            let why =
                format!("job {job} was told to {verb}, but not all its programs have done so");
            let step = format!("dos-cluster worker list {}", argument(job.as_str()));
            Failure::new(Exit::Timeout, why).try_next(step)
        })??;

        let shown = Controlled {
            job: job.to_string(),
            stopped,
        };
        context.output.show(&shown, |_| match stopped {
            true => format!(
                "job {job} is stopped, until `dos-cluster job start {}`",
                argument(job.as_str())
            ),
            false => format!("job {job} is started"),
        })?;
        if !stopped
            && others
                .iter()
                .any(|it| it.worker_kind() != WorkerKind::Mirror)
            && client.job_details(job).await?.resumes_itself != Some(true)
        {
            context
                .output
                .talk("next: restart the workers that the stop has fenced, in their own directories. A script gets its new epoch from `worker open`. Mirrors go on by themselves");
        }
        Ok(Exit::Done)
    }
}
