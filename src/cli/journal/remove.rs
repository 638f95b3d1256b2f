//! `journal rm` and `journal prune`: remove a journal, with the checkpoints that cover it.

use serde::Serialize;

use super::is_unknown;
use crate::{
    cli::confirm::confirm,
    client::{Client, ClientError, Floor},
    console::{Context, Exit, Failure, arguments::checkpoint_name},
    domain::{ByteSize, Epoch, JournalRef},
};

#[derive(Debug, Serialize)]
struct Removed {
    journal: String,
    /// The worker's checkpoints that have gone with it.
    checkpoints: Vec<String>,
}

pub(super) async fn rm(
    context: &Context,
    journal: &JournalRef,
    yes: bool,
) -> Result<Exit, Failure> {
    let (client, owner) = (context.client()?, &journal.owner);
    let checkpoints = covering(&client, journal).await?;
    if let (Some(first), Some(last)) = (checkpoints.first(), checkpoints.last()) {
        let range = match checkpoints.len() {
            1 => format!("checkpoint {first}"),
            many => format!("{many} checkpoints, {first} to {last},"),
        };
        context.output.talk(&format!(
            "note: {range} of worker {owner} cannot be restored without {journal}, and will be \
             removed with it"
        ));

        let answer = client.line(&owner.job, Floor::Linearizable).await?;
        if let Some(line) = answer
            .line
            .or(answer.removed_line)
            .map(checkpoint_name)
            .filter(|it| checkpoints.contains(it))
        {
            context.output.warn(&format!(
                "warning: job {} loses its recovery line, checkpoint {line}. To rotate journals, use \
                 `dos-cluster journal prune`, which keeps all that the line needs",
                owner.job
            ));
        }
    }
    if !yes {
        let stat = client.stat(journal, Floor::Linearizable).await?.stat;
        let size = ByteSize(stat.unwrap_or_default().tail);
        let question = format!("Remove {journal}, which has {size}, for good");
        confirm(context, &question, &[&journal.to_string()]).await?;
    }

    client.delete_journal(journal).await?;
    show(context, journal, checkpoints)
}

pub(super) async fn prune(
    context: &Context,
    journal: &JournalRef,
    epoch: Epoch,
) -> Result<Exit, Failure> {
    let (client, owner) = (context.client()?, &journal.owner);
    let checkpoints = covering(&client, journal).await?;
    let Some(needed_by) = client.prune_journal(journal, epoch).await? else {
        return show(context, journal, checkpoints);
    };

    let savepoints = client.job_details(&owner.job).await?.savepoints;
    let wanted = Some(crate::codec::wire::checkpoint_id_to_pb(needed_by));
    if let Some(it) = savepoints
        .iter()
        .find(|it| it.checkpoint == wanted && !it.is_lost)
    {
        return Err(Failure::refused(format!(
            "cannot prune journal {journal}: savepoint {} needs it",
            it.name
        ))
        .try_next(format!(
            "dos-cluster job bookmark {} --rm {}",
            owner.job, it.name
        )));
    }

    let message = format!(
        "cannot prune journal {journal}: checkpoint {needed_by} needs it, and the recovery line \
         has not passed that checkpoint"
    );
    Err(Failure::new(Exit::Refused, message)
        .try_next(format!(
            "first `dos-cluster checkpoint commit {owner} ID {}=0 --epoch {epoch}`, with a new \
             checkpoint id as ID, to make a checkpoint without this journal",
            journal.journal
        ))
        .try_next(format!(
            "then `dos-cluster checkpoint await {} ID` with the same ID, and prune again",
            owner.job
        )))
}

/// The checkpoints that cover bytes of a journal, and so go with it.
async fn covering(client: &Client, journal: &JournalRef) -> Result<Vec<String>, ClientError> {
    let owner = &journal.owner;
    let listed = client.list_checkpoints(&owner.job, Some(owner), Floor::Linearizable);
    let listed = match listed.await {
        Err(error) if error.rejected().is_some_and(is_unknown) => return Ok(Vec::new()),
        listed => listed?,
    };
    let covering = listed.checkpoints.into_iter();
    let covering = covering.filter(|stat| stat.needs(&journal.journal));
    Ok(covering
        .map(|stat| checkpoint_name(stat.id.unwrap_or_default()))
        .collect())
}

fn show(
    context: &Context,
    journal: &JournalRef,
    checkpoints: Vec<String>,
) -> Result<Exit, Failure> {
    let removed = Removed {
        journal: journal.to_string(),
        checkpoints,
    };
    context
        .output
        .show(&removed, |removed| format!("removed {}", removed.journal))?;
    Ok(Exit::Done)
}
