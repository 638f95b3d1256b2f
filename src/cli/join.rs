//! `dos-cluster join`: admits a further node, as a learner at first, and gives it a vote when it has caught up.

use clap::Args;
use futures::StreamExt;
use serde::Serialize;

use super::{member::MemberRow, recover::or_recover, ssh};
use crate::{
    client::{Client, Effect},
    console::{Context, Exit, Failure, Progress},
    pb,
    pb::join_progress::Phase,
};

/// Add an empty machine, or a waiting server, to the cluster
///
/// It catches up as a learner, and then gets a vote.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster join --ssh root@n4
  dos-cluster serve --data-dir ./n4 --listen 0.0.0.0:7420 --advertise n4:7420 ...   # on n4
  dos-cluster --endpoints n1:7420 join n4:7420                                      # anywhere

Returns when the node has its vote; keep the node running until then. With --ssh, the machine is first set up as by `init --ssh`.")]
pub(super) struct Join {
    /// Client address of the waiting node
    #[arg(value_name = "HOST:PORT", required_unless_present = "ssh", conflicts_with_all = ["ssh", "ca_dir", "dry_run"])]
    address: Option<String>,
    #[command(flatten)]
    targets: ssh::Targets,
}

#[derive(Debug, Serialize)]
struct Joined {
    #[serde(flatten)]
    member: MemberRow,
}

impl Join {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let Some(address) = &self.address else {
            return Box::pin(ssh::cluster::join(context, &self.targets)).await;
        };
        let joined = Joined {
            member: MemberRow::voter(&admit(context, &context.client()?, address).await?),
        };
        context.output.show(&joined, |it| {
            MemberRow::table(std::slice::from_ref(&it.member))
        })?;
        Ok(Exit::Done)
    }
}

/// Returns when the waiting node at this address has its vote.
pub(super) async fn admit(
    context: &Context,
    client: &Client,
    address: &str,
) -> Result<pb::Member, Failure> {
    let mut steps = std::pin::pin!(client.join(address).await?);
    let progress = Progress::entries(0, format!("{address}: waiting"));
    let mut last: Option<pb::JoinProgress> = None;
    while let Some(step) = steps.next().await {
        let step = match step {
            Ok(step) => step,
            Err(error) if error.effect() == Effect::None => {
                return Err(or_recover(client, error.into()).await);
            }
            Err(error) => {
                return Err(undecided(address, or_recover(client, error.into()).await));
            }
        };
        let phase = step.phase();
        if last.as_ref().is_none_or(|last| last.phase() != phase) {
            drop_line(context, &progress, address, &step);
        }
        progress.set_total(step.last_index);
        progress.set(step.matched_index);
        last = Some(step);
    }
    drop(progress);
    match last {
        Some(pb::JoinProgress {
            member: Some(member),
            phase,
            ..
        }) if phase == i32::from(Phase::Voter) => Ok(member),
        _ => {
            let message = format!(
                "node {}: the cluster stopped reporting before it voted",
                address
            );
            Err(undecided(address, Failure::new(Exit::Timeout, message)))
        }
    }
}

fn undecided(address: &str, failure: Failure) -> Failure {
    failure.try_next(format!(
        "dos-cluster member list, to see whether {address} is there"
    ))
}

/// Reports a step: beside the progress bar, or as a line where there is none.
fn drop_line(context: &Context, progress: &Progress, address: &str, step: &pb::JoinProgress) {
    let node = step.member.as_ref().map_or(0, |member| member.node_id);
    let said = match step.phase() {
        Phase::Unspecified => return,
        Phase::Adopted => format!("{address} is n{node}"),
        Phase::Learner => format!("n{node} catches up"),
        Phase::Voter => format!("n{node} votes"),
    };
    if crate::console::output::stderr_is_terminal() {
        progress.say(said);
    } else {
        context.output.talk(&said);
    }
}
