//! `dos-cluster leader`: hands leadership over.

use clap::{Args, Subcommand};
use serde::Serialize;

use super::member::check_member;
use crate::{
    console::{Context, Exit, Failure, Progress},
    domain::NodeId,
};

/// Hand leadership over to another node
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster leader transfer
  dos-cluster leader transfer n2")]
pub(super) struct Leader {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Make another voter the leader, for instance before maintenance of the current one
    ///
    /// For the next hour, leadership does not move to the host with the most commits (see `serve
    /// --leader-follows`).
    #[command(after_help = "Example:\n  dos-cluster leader transfer n2")]
    Transfer {
        /// The new leader, such as n2 [default: the most caught-up voter]
        #[arg(value_name = "ID")]
        node: Option<NodeId>,
    },
}

#[derive(Debug, Serialize)]
struct Leads {
    leader: String,
}

impl Leader {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let Verb::Transfer { node } = self.verb;
        let client = context.client()?;
        if let Some(node) = node {
            check_member(&client, node).await?;
        }
        let progress = Progress::spinner("handing leadership over");
        let leader = client.transfer_leader(node).await;
        drop(progress);
        let leader = leader?;
        let leads = Leads {
            leader: leader.to_string(),
        };
        context
            .output
            .show(&leads, |leads| format!("{} leads", leads.leader))?;
        Ok(Exit::Done)
    }
}
