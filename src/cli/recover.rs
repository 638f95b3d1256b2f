//! `dos-cluster recover`: the way back when a majority of the machines is lost for good.

use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use clap::Args;
use serde::Serialize;

use super::confirm::confirm;
use crate::{
    console::{Column, Context, Exit, Failure, Progress, cannot, fields, moment, table},
    domain::ByteSize,
    env::fs,
    node::recover::{RecoverError, StoppedNode},
    storage::StorageError,
};

/// Make a new cluster from the data of one surviving server
///
/// This is for when a majority of the machines is lost for good.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster recover --data-dir /var/lib/dos-cluster --dry-run   # on each machine that is left
  dos-cluster recover --data-dir /var/lib/dos-cluster             # on the one that has the most

While a majority of the machines can come back, start them instead: then nothing is lost.

If no majority has an intact log, a corrupt one can be used: it is read up to the corruption, and
kept in DIR/log.damaged.

The command first shows what the directory holds and what may be lost, and asks for confirmation.
The server must be stopped. Afterwards the node is the only member of a new cluster, with all
that its log and state hold. The other machines join it with empty directories.

What the lost machines had acknowledged after the newest entry here is gone from the cluster. Workers keep their epochs; one whose
own files are intact sends the missing part again when it is restarted.")]
pub(super) struct Recover {
    /// Data directory of the node, whose server is stopped
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Data directory of another survivor, or a copy of it, to compare with; may be repeated
    #[arg(long, value_name = "DIR")]
    compare: Vec<PathBuf>,
    /// Show what would be done, and change nothing; needs only read permission
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask; -o json needs this or --dry-run
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Serialize)]
struct Plan {
    #[serde(flatten)]
    survivor: Survivor,
    /// The members of the lost cluster.
    members: Vec<String>,
    workers: usize,
    journals: usize,
    /// Bytes of all journals.
    bytes: u64,
    checkpoints: usize,
    compared: Vec<Survivor>,
    /// The id of the new cluster; `null` while there is none.
    new_cluster_id: Option<String>,
}

/// What the directories are compared by.
#[derive(Debug, Serialize)]
struct Survivor {
    data_dir: String,
    cluster_id: String,
    node: String,
    /// Term, leader and index of the newest log entry: the greatest, compared part by part, has the most.
    newest_entry: String,
    /// 0 if it is not known.
    written_at_unix_ms: u64,
    /// What is damaged of the log, which ends there; `null`: nothing.
    damage: Option<String>,
}

impl Survivor {
    fn of(node: &StoppedNode) -> Self {
        Self {
            data_dir: node.path().display().to_string(),
            cluster_id: node.cluster().to_string(),
            node: node.node().to_string(),
            newest_entry: node.position().to_string(),
            written_at_unix_ms: node.written_at_unix_ms(),
            damage: node.damage().map(ToOwned::to_owned),
        }
    }
}

impl Plan {
    fn of(node: &StoppedNode, compared: Vec<Survivor>) -> Self {
        let state = node.state();
        Self {
            survivor: Survivor::of(node),
            members: state
                .members()
                .map(|member| member.node.to_string())
                .collect(),
            workers: state.workers().count(),
            journals: state.journals().count(),
            bytes: state.journals().map(|journal| journal.tail.0).sum(),
            checkpoints: state.workers().map(|worker| worker.checkpoints.len()).sum(),
            compared,
            new_cluster_id: None,
        }
    }
}

impl Recover {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let changes_nothing = self.dry_run || (context.output.is_json() && !self.yes);
        let reading = Progress::spinner(format!("reading {}", self.data_dir.display()));
        let node = if changes_nothing {
            look_at(&self.data_dir).await?
        } else {
            check_user(&self.data_dir)?;
            StoppedNode::open(&self.data_dir)
                .await
                .map_err(|error| failure(&error))?
        };
        let mut compared = Vec::new();
        for path in &self.compare {
            let other = look_at(path).await?;
            check_behind(&node, &other)?;
            compared.push(Survivor::of(&other));
        }
        drop(reading);
        let mut plan = Plan::of(&node, compared);
        if changes_nothing || !context.output.is_json() {
            context.output.show(&plan, text)?;
        }
        if self.dry_run {
            context.output.talk("note: nothing was changed");
            return Ok(Exit::Done);
        }
        if changes_nothing {
            return Err(Failure::refused("not confirmed, so nothing was changed")
                .try_next("the same with --yes, or with --dry-run to see only the plan"));
        }
        if !self.yes {
            let id = &plan.survivor.cluster_id;
            confirm(context, "Give this cluster up", &[&id[..8], id]).await?;
        }
        let path = node.path().display().to_string();
        let cluster = node.recover().await.map_err(|error| failure(&error))?;
        plan.new_cluster_id = Some(cluster.to_string());
        if context.output.is_json() {
            context.output.show(&plan, text)?;
        }
        context.output.talk(&next_steps(&path, &plan));
        Ok(Exit::Done)
    }
}

/// Refuses root where the directory is another user's: the server could not open the files that are written here.
fn check_user(dir: &Path) -> Result<(), Failure> {
    let Ok(found) = fs::metadata(dir) else {
        return Ok(()); // opening it says what is wrong
    };
    let owner = found.uid();
    if !rustix::process::geteuid().is_root() || owner == 0 {
        return Ok(());
    }
    let dir = dir.display();
    let message = format!(
        "{dir} belongs to user {owner}, whose server could not open what root writes there"
    );
    let step = format!("sudo -u '#{owner}' dos-cluster recover --data-dir {dir}");
    Err(Failure::refused(message).try_next(step))
}

async fn look_at(path: &Path) -> Result<StoppedNode, Failure> {
    StoppedNode::look_at(path)
        .await
        .map_err(|error| failure(&error))
}

/// Refuses to recover a directory when another one has more, or is of another cluster.
fn check_behind(node: &StoppedNode, other: &StoppedNode) -> Result<(), Failure> {
    let (here, there) = (node.path().display(), other.path().display());
    if node.cluster() != other.cluster() {
        let message = format!(
            "{there} belongs to another cluster, {}, so it cannot be compared",
            other.cluster()
        );
        return Err(Failure::refused(message));
    }
    if other.position() > node.position() {
        let message = format!(
            "{there} has more of the log: its newest entry is {}, while that of {here} is {}",
            other.position(),
            node.position()
        );
        let step = format!("dos-cluster recover --data-dir {there} --compare {here}");
        return Err(Failure::refused(message).try_next(step));
    }
    Ok(())
}

fn failure(error: &RecoverError) -> Failure {
    match error {
        RecoverError::NoNode(_) | RecoverError::Untrusted(_) | RecoverError::NotAMember { .. } => {
            Failure::refused(error.to_string())
        }
        RecoverError::Storage(StorageError::InUse { .. }) => Failure::refused(error.to_string())
            .try_next("stop the server first, with `systemctl stop dos-cluster` or SIGTERM"),
        RecoverError::Storage(StorageError::Io {
            operation,
            path,
            source,
        }) => cannot(operation, path, source),
        _ => Failure::error(error.to_string()),
    }
}

fn text(plan: &Plan) -> String {
    let survivor = &plan.survivor;
    let header = fields(&[
        ("cluster", survivor.cluster_id.clone()),
        (
            "node",
            format!("{} of {}", survivor.node, plan.members.join(", ")),
        ),
        ("newest entry", survivor.newest_entry.clone()),
        ("written", moment(survivor.written_at_unix_ms)),
        ("workers", plan.workers.to_string()),
        ("journals", plan.journals.to_string()),
        ("size", ByteSize(plan.bytes).to_string()),
        ("checkpoints", plan.checkpoints.to_string()),
    ]);
    let compared = match plan.compared.as_slice() {
        [] => "Compare the newest entry with the other survivors', part by part like a version: recover the one\n\
               with the greatest.\n"
            .to_owned(),
        others => {
            let columns: &[Column<Survivor>] = &[
                ("compared with", |other| other.data_dir.clone()),
                ("node", |other| other.node.clone()),
                ("newest entry", |other| other.newest_entry.clone()),
                ("written", |other| moment(other.written_at_unix_ms)),
            ];
            let others = table(others, columns);
            format!("{others}\n\nNone of these has more.\n")
        }
    };
    let damage = match &survivor.damage {
        None => String::new(),
        Some(damage) => {
            format!(
                "- Its log is corrupt, and the entries after the corruption are missing: {damage}.\n"
            )
        }
    };
    format!(
        "{header}\n{compared}
This becomes a new cluster, with a new id and {} as its only member.
- Whatever the lost machines acknowledged after the newest entry is missing.
- Restart workers in their own directories, do not restore them: a JournaledDir sends what was lost, also if
  it was created or restored since. Restore only workers whose directory is gone. Other kinds of workers that
  were restored after the newest entry are refused, and need a takeover.
{damage}- The other members must not come back with their data, or there are two clusters.\n",
        survivor.node
    )
}

fn next_steps(path: &str, plan: &Plan) -> String {
    let (node, cluster) = (
        &plan.survivor.node,
        plan.new_cluster_id.as_deref().unwrap_or_default(),
    );
    format!(
        "{path} is now {node}, the only member of cluster {cluster}
next:
  start its server
  on each other machine, set the old data directory aside, start the server with an empty one, then: dos-cluster join HOST:PORT
  restart the workers; `dos-cluster mirror` needs --adopt once, because the cluster is another one"
    )
}
