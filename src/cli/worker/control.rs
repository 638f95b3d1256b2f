//! `dos-cluster worker stop`, `start` and `restart`.

use clap::Args;
use serde::Serialize;

use super::serving::{self, POLL_EVERY};
use crate::{
    client::{Client, Effect, Silences, lease::HolderSilence},
    console::{
        Context, Exit, Failure, Progress, arguments::positive_duration, fields, or_dash,
        output::whoami, signals::until_signal,
    },
    domain::WorkerRef,
    env::time::{self, Duration, Instant},
    health::program::ProgramState,
    pb,
    quote::argument,
    rules::ControlProgram,
};

/// A holder of this release stops serving sooner, and a host that waits takes the lease sooner.
const REACTS_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(in crate::cli) struct Control {
    /// The worker
    #[arg(value_name = "JOB/WORKER")]
    worker: WorkerRef,
    /// How long to wait for the program
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "10m")]
    wait: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Stop,
    Start,
    Restart,
}

#[derive(Debug, Serialize)]
struct Controlled {
    worker: String,
    state: &'static str,
    holder: Option<String>,
}

impl Control {
    /// For a caller that limits its waits by itself.
    pub(in crate::cli) fn of(worker: &WorkerRef) -> Self {
        Self {
            worker: worker.clone(),
            wait: Duration::MAX,
        }
    }

    /// Waits until a program serves that was `stopped`, unless it stays so or no host waits for it.
    pub(in crate::cli) async fn await_start(
        &self,
        client: &Client,
        stopped: pb::WorkerStat,
    ) -> Result<(), Failure> {
        let before = stopped.lease.unwrap_or_default();
        serving::await_restart(client, &self.worker, stopped.epoch, before.revision).await
    }

    pub(super) async fn run(self, context: &Context, action: Action) -> Result<Exit, Failure> {
        let (client, worker) = (context.client()?, &self.worker);
        let verb = match action {
            Action::Stop => "stop",
            Action::Start => "start",
            Action::Restart => "restart",
        };
        let stat = super::find(&client, worker, verb).await?;
        super::require_program(&client, worker, verb).await?;
        let before = stat.lease.unwrap_or_default();
        // A holder may or may not have heard of the stop that this start takes back.
        let restarts =
            action == Action::Restart || action == Action::Start && before.stop().is_some();
        let control = ControlProgram {
            worker: worker.clone(),
            stopped: action == Action::Stop,
            restart_epoch: if restarts { stat.epoch } else { 0 },
            by: whoami(&format!("dos-cluster worker {verb}")),
            at_unix_ms: 0,
        };
        client.control_program(worker, control.into(), verb).await?;
        let followed = async {
            if action == Action::Stop {
                return self.await_stop(context, &client).await;
            }
            self.await_host(&client, &before).await?;
            let goes_on = !restarts && before.holder.is_some();
            serving::await_restart(
                &client,
                worker,
                stat.epoch - u64::from(goes_on),
                before.revision,
            )
            .await
        };
        let followed = time::timeout(self.wait, until_signal(Box::pin(followed)))
            .await
            .unwrap_or_else(|_| {
                Err(Failure::new(
                    Exit::Timeout,
                    format!(
                        "has not done so within {}",
                        humantime::format_duration(self.wait)
                    ),
                ))
            });
        followed.map_err(|failure| Failure {
            message: match failure.exit {
                Exit::Interrupted => {
                    format!("stopped waiting, but worker {worker} was already told to {verb}")
                }
                _ => format!(
                    "worker {worker} was told to {verb}, but {}",
                    failure.message
                ),
            },
            effect: Some(Effect::Unknown),
            ..failure
                .try_next(format!(
                    "dos-cluster worker show {}",
                    argument(&worker.to_string())
                ))
                .try_next("read the output of `run` on its hosts")
        })?;
        self.show(context, &client).await
    }

    /// Makes the cluster forget which deploy is current, until a host has acquired the lease.
    pub(super) async fn allow_outdated(&self, context: &Context) -> Result<(), Failure> {
        let client = context.client()?;
        super::find(&client, &self.worker, "start").await?;
        Ok(client.note_deploy(&self.worker, None, None).await?)
    }

    async fn show(&self, context: &Context, client: &Client) -> Result<Exit, Failure> {
        let lease = self.lease(client).await?;
        let controlled = Controlled {
            worker: self.worker.to_string(),
            state: ProgramState::of(&lease, client.status().await?.now_unix_ms).as_str(),
            holder: lease.holder.map(|it| it.host),
        };
        context.output.show(&controlled, |it| {
            fields(&[
                ("worker", it.worker.clone()),
                ("state", it.state.into()),
                ("primary", or_dash(it.holder.as_ref())),
            ])
        })?;
        Ok(Exit::Done)
    }

    /// Waits through outages.
    async fn lease(&self, client: &Client) -> Result<pb::Lease, Failure> {
        loop {
            time::sleep(POLL_EVERY).await;
            match client.stat_worker(&self.worker).await {
                Err(error) if error.kind().is_outage() => {}
                stat => {
                    return stat?
                        .and_then(|it| it.lease)
                        .ok_or_else(|| Failure::error("it was removed"));
                }
            }
        }
    }

    /// Waits for a sign that some host has a `run` of the worker.
    async fn await_host(&self, client: &Client, before: &pb::Lease) -> Result<(), Failure> {
        let (_progress, deadline) = (
            Progress::spinner("waiting for a host"),
            time::deadline(REACTS_WITHIN),
        );
        loop {
            let lease = self.lease(client).await?;
            if lease.revision != before.revision {
                return Ok(());
            }
            if Instant::now() < deadline {
                continue;
            }
            if let Ok(Some(stat)) = client.stat_worker(&self.worker).await
                && stat.retired_at_unix_ms.is_some()
            {
                return Err(Failure::error(
                    "it was removed; `dos-cluster worker open --revive` brings the worker back",
                ));
            }
            if lease.standbys.is_empty() {
                return Err(Failure::error(
                    "no host is running `dos-cluster run` for it; the next `run` will start the \
                     program",
                ));
            }
            if lease.standbys.iter().all(|it| lease.is_outdated(it)) {
                return Err(Failure::error(
                    "all its standbys have missed a deploy, so none of them takes over",
                )
                .try_next(
                    "repeat that deploy, or allow the old version with \
                     `dos-cluster worker start --outdated`",
                ));
            }
        }
    }

    /// Waits until the holder has released its lease. Frees that of a lost one.
    pub(in crate::cli) async fn await_stop(
        &self,
        context: &Context,
        client: &Client,
    ) -> Result<(), Failure> {
        let progress = Progress::spinner("stopping the program");
        let (mut silence, mut doubt_from) = (
            HolderSilence::default(),
            Some(time::deadline(REACTS_WITHIN)),
        );
        let warn = |text: String| progress.aside(|| context.output.warn(&text));
        loop {
            let lease = self.lease(client).await?;
            if lease.stop().is_none() {
                return Err(Failure::error(
                    "somebody has started it again in the meantime",
                ));
            }
            let Some(holder) = &lease.holder else {
                return Ok(());
            };
            let host = &holder.host;
            silence.hear(lease.revision);
            if silence.so_far() >= Silences::lost_after(Duration::from_millis(holder.lease_ms)) {
                client
                    .free_lease(&self.worker, lease.revision, "dos-cluster worker stop")
                    .await?;
            } else if lease.serves() && doubt_from.take_if(|it| Instant::now() >= *it).is_some() {
                warn(format!("note: {host} has not reacted yet"));
            }
        }
    }
}
