//! Admits a waiting node, and shows how far it has caught up.

use futures::StreamExt;

use crate::{
    client::{Client, Effect},
    console::{Context, Exit, Failure, Progress, nodes::or_recover},
    pb::{self, join_progress::Phase},
};

/// Returns when the waiting node at this address has its vote.
pub(crate) async fn admit(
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
                "node {}: the cluster stopped reporting progress before this node became a voter",
                address
            );
            Err(undecided(address, Failure::new(Exit::Timeout, message)))
        }
    }
}

fn undecided(address: &str, failure: Failure) -> Failure {
    failure.try_next(format!(
        "dos-cluster member list, to see whether {address} is a member"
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
