//! Moves a program to a standby.
//!
//! The cluster carries the messages: the operator asks, the standby accepts, and only then does the holder stop its program.

use crate::{
    client::{Client, Effect},
    console::{Exit, Failure, Progress, output::whoami},
    domain::{WorkerRef, runner::host_of},
    env::{
        rng,
        time::{self, Duration, Instant},
    },
    pb::{self, SwitchoverStage, report_copy::Report},
    quote::quoted,
};

const POLL_EVERY: Duration = Duration::from_millis(20);
/// How long the two hosts get to agree. The holder hears of it with its next renewal.
const AGREE_WITHIN: Duration = Duration::from_secs(5);

pub(crate) struct Switchover<'a> {
    pub(crate) client: &'a Client,
    pub(crate) worker: &'a WorkerRef,
}

impl Switchover<'_> {
    /// Returns once the holder is stopping; with it and its successor.
    pub(crate) async fn begin(
        &self,
        lease: Option<pb::Lease>,
        wanted: Option<&str>,
    ) -> Result<(pb::Switchover, pb::Runner, pb::Runner), Failure> {
        let (from, to) = choose(lease, wanted).map_err(|why| self.refusal(&why))?;
        let _progress = Progress::spinner(format!("asking {} and {}", from.host, to.host));
        let step = pb::Switchover {
            id: rng::u64(),
            from: from.id,
            to: to.id,
            ..Default::default()
        };
        self.agree(step, (&from.host, &to.host)).await?;
        Ok((step, from, to))
    }

    /// Asks for the switchover, and returns once the holder is stopping. Otherwise cancels it.
    async fn agree(
        &self,
        mut step: pb::Switchover,
        (from, to): (&str, &str),
    ) -> Result<(), Failure> {
        let by = whoami("dos-cluster worker switchover");
        self.client
            .report_copy(self.worker, &by, Report::Switchover(step))
            .await?;
        let (deadline, mut silent) = (time::deadline(AGREE_WITHIN), to);
        loop {
            let lease = self.lease().await?;
            let own = lease.switchover().filter(|it| it.id == step.id);
            match own.map(|it| it.stage()) {
                Some(SwitchoverStage::Stopping) => return Ok(()),
                None if lease.holder.as_ref().is_some_and(|it| it.id == step.to) => return Ok(()),
                None => {
                    return Err(
                        self.refusal("another switchover is under way, or the primary has changed")
                    );
                }
                Some(SwitchoverStage::Cancelled) => {
                    return Err(self.refusal(&format!(
                        "host {silent} did not confirm the switchover in time, so nothing was \
                         stopped. That host is unreachable, or is not ready"
                    )));
                }
                Some(SwitchoverStage::Accepted) => silent = from,
                Some(SwitchoverStage::Asked) => {}
            }
            if Instant::now() >= deadline {
                if lease.holder.is_none_or(|it| it.id != step.from) {
                    return Err(self.refusal(&format!(
                        "{from} stopped being the primary before the switchover began"
                    )));
                }
                step.set_stage(SwitchoverStage::Cancelled);
                self.client
                    .report_copy(self.worker, &by, Report::Switchover(step))
                    .await?;
            }
            time::sleep(POLL_EVERY).await;
        }
    }

    pub(crate) async fn await_serving(
        &self,
        step: pb::Switchover,
        to: &str,
    ) -> Result<(), Failure> {
        let mut has_arrived = false;
        loop {
            let lease = match self.lease().await {
                Err(failure) if failure.is_outage => continue,
                lease => lease?,
            };
            match &lease.holder {
                Some(holder) if holder.id == step.to && lease.serves() => return Ok(()),
                Some(holder) if holder.id == step.to => has_arrived = true,
                Some(holder) if holder.id != step.from => {
                    let message = format!(
                        "the program was stopped, but does not run on {to}: {} has taken it over \
                         instead",
                        holder.host
                    );
                    return Err(self.unfinished(Exit::Error, message));
                }
                None if has_arrived => {
                    return Err(self.unfinished(
                        Exit::Error,
                        format!("the program ended on {to} before it was ready to serve"),
                    ));
                }
                _ => {}
            }
            time::sleep(POLL_EVERY).await;
        }
    }

    async fn lease(&self) -> Result<pb::Lease, Failure> {
        let stat = self.client.stat_worker(self.worker).await?;
        stat.and_then(|it| it.lease)
            .ok_or_else(|| self.unfinished(Exit::Refused, "the worker was removed".into()))
    }

    fn refusal(&self, why: &str) -> Failure {
        Failure::refused(format!("cannot switch worker {} over: {why}", self.worker))
            .try_next(self.show())
    }

    pub(crate) fn unfinished(&self, exit: Exit, message: String) -> Failure {
        let failure = Failure::new(exit, message)
            .try_next(self.show())
            .try_next("read the output of `run` on that host");
        Failure {
            effect: Some(Effect::Unknown),
            ..failure
        }
    }

    fn show(&self) -> String {
        format!(
            "dos-cluster worker show {}",
            quoted(&self.worker.to_string())
        )
    }
}

/// The holder and the standby, or why there is no such pair. Of several standbys it takes the one that has reported last.
fn choose(
    lease: Option<pb::Lease>,
    wanted: Option<&str>,
) -> Result<(pb::Runner, pb::Runner), String> {
    let lease = lease.ok_or("it is not a worker of `dos-cluster run`")?;
    if lease.stop().is_some() {
        return Err("it is stopped".into());
    }
    let holder = lease.holder.clone().ok_or("no host runs its program")?;
    let is_wanted = |it: &pb::Runner| {
        wanted.is_none_or(|wanted| it.host == wanted || host_of(&it.host) == wanted)
    };
    let standbys = lease.standbys.iter().filter(|it| is_wanted(it)).cloned();
    match (
        standbys.max_by_key(|it| (it.caught_up, it.seen_unix_ms)),
        wanted,
    ) {
        (None, Some(_)) if is_wanted(&holder) => {
            Err(format!("{} is already the primary", holder.host))
        }
        (None, Some(wanted)) => Err(format!("it has no standby on {wanted:?}")),
        (None, None) => Err("it has no standby".into()),
        (Some(standby), _) if lease.is_outdated(&standby) => Err(format!(
            "the standby on {} has missed a deploy; repeat the deploy with that host in --ssh",
            standby.host
        )),
        (Some(standby), _) if !standby.caught_up => {
            Err(format!("the standby on {} has not caught up", standby.host))
        }
        _ if !holder.guarded => Err(format!(
            "the primary, {}, runs without --standby, so it cannot become a standby; to move the \
             program, stop `run` on that host",
            holder.host
        )),
        (Some(standby), _) => Ok((holder, standby)),
    }
}
