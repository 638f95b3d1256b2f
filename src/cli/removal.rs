//! What `job rm` and `worker rm` share: flags, the confirmation, and the removal of one worker.

use anyhow::Context as _;
use clap::Args;

use super::confirm::confirm;
use crate::{
    client::{Client, RemoveOptions},
    codec::wire::worker_from_pb,
    console::{Context, Failure, moment, output::whoami},
    domain::{Epoch, WorkerRef},
    pb,
};

/// How something is removed.
#[derive(Debug, Args)]
pub(super) struct RemovalArguments {
    /// Remove the bytes at once, and not when the job's --keep-for is over
    #[arg(long)]
    pub(super) now: bool,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
}

/// Says what a removal takes, and asks for it.
pub(super) async fn ask(
    context: &Context,
    what: &str,
    name: &str,
    lost: &str,
    removal: &RemovalArguments,
) -> Result<(), Failure> {
    if removal.yes {
        return Ok(());
    }
    let then = if removal.now {
        "It is gone for good at once."
    } else {
        "It can be restored until the job's --keep-for is over."
    };
    let told = format!("This removes {what}, which has {lost}. {then}");
    context.output.talk(&told);
    confirm(context, &format!("Remove {what}"), &[name]).await
}

/// Removes a worker, if it is still in the epoch in which it was listed. Also returns until when its bytes stay; `None`: they are gone.
pub(super) async fn remove(
    client: &Client,
    stat: &pb::WorkerStat,
    removal: &RemovalArguments,
) -> Result<(WorkerRef, Option<u64>), Failure> {
    let worker = worker_from_pb(stat.worker.clone())
        .context("the server's response does not name the worker")?;
    let options = RemoveOptions {
        expected_epoch: Some(Epoch(stat.epoch)),
        at_once: removal.now,
        by: whoami("dos-cluster worker rm"),
    };
    let kept_until = client.remove_worker(&worker, options).await?;
    Ok((worker, kept_until))
}

/// How long the bytes of something that was removed stay, as [`remove`] tells.
pub(super) fn kept_in_words(kept_until: Option<u64>) -> String {
    match kept_until {
        None => "its bytes are gone".to_owned(),
        Some(u64::MAX) => "its bytes stay until it is removed with --now".to_owned(),
        Some(until) => format!("its bytes stay until {}", moment(until)),
    }
}
