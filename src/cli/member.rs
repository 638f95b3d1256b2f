//! `dos-cluster member`: the members of the cluster.

use clap::{Args, Subcommand};
use serde::Serialize;

use crate::{
    client::Client,
    console::{Column, Context, Exit, Failure, Progress, nodes::or_recover, table},
    domain::NodeId,
    env::tls,
    pb,
};

/// List or remove members
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster member list
  dos-cluster member remove n3")]
pub(super) struct Member {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the members and their addresses
    #[command(after_help = "Example:\n  dos-cluster member list -o json")]
    List,
    /// Remove a member for good; its number is never used again
    #[command(after_help = "Example:\n  dos-cluster member remove n3")]
    Remove {
        /// Number of the member, such as n3
        #[arg(value_name = "ID")]
        node: NodeId,
    },
}

#[derive(Debug, Serialize)]
struct Members {
    members: Vec<MemberRow>,
}

/// A member, as shown.
#[derive(Debug, Serialize)]
pub(super) struct MemberRow {
    pub(super) node: String,
    pub(super) role: &'static str,
    pub(super) leader: bool,
    pub(super) client_address: String,
    pub(super) peer_address: String,
    pub(super) http_address: String,
}

impl MemberRow {
    /// Makes the row of a voting member.
    pub(super) fn voter(member: &pb::Member) -> Self {
        Self {
            node: NodeId(member.node_id).to_string(),
            role: "voter",
            leader: false,
            client_address: member.client_address.clone(),
            peer_address: member.peer_address.clone(),
            http_address: member.http_address.clone(),
        }
    }

    pub(super) fn of(status: &pb::MemberStatus) -> Option<Self> {
        Some(Self {
            role: if status.voter { "voter" } else { "learner" },
            leader: status.leader,
            ..Self::voter(status.member.as_ref()?)
        })
    }

    pub(super) fn table(rows: &[Self]) -> String {
        let columns: &[Column<Self>] = &[
            ("node", |row| row.node.clone()),
            ("role", |row| row.role.to_owned()),
            ("leader", |row| if row.leader { "yes" } else { "" }.into()),
            ("client address", |row| row.client_address.clone()),
            ("peer address", |row| row.peer_address.clone()),
            ("http address", |row| row.http_address.clone()),
        ];
        table(rows, columns)
    }
}

/// Refuses a waiting node, which knows no members.
fn check_formed(status: &pb::StatusResponse) -> Result<(), Failure> {
    if !status.cluster_id.is_empty() {
        return Ok(());
    }
    let address = &status.client_address;
    let message =
        format!("node {address} waits to be admitted: it is not a member of a cluster yet");
    Err(Failure::new(Exit::Unhealthy, message).try_next("dos-cluster init --nodes HOST:PORT,..."))
}

/// Refuses a number that is not a member's, before the cluster is asked to change anything.
pub(super) async fn check_member(client: &Client, node: NodeId) -> Result<pb::Member, Failure> {
    let status = client.status().await?;
    check_formed(&status)?;
    let members = status.members.iter();
    let mut members = members.filter_map(|member| member.member.as_ref());
    if let Some(member) = members.find(|member| member.node_id == node.0) {
        return Ok(member.clone());
    }
    let message = format!("node {node} is not a member");
    Err(Failure::new(Exit::Refused, message).try_next("dos-cluster member list"))
}

/// How to revoke the certificate of a removed member, whose serial number is not known if it has been silent for long.
fn revocation(member: &pb::Member, serial: &str) -> String {
    let which = match serial {
        "" => format!("--name {}", tls::host_of(&member.peer_address)),
        serial => format!("--serial {serial}"),
    };
    format!(
        "its certificate still allows everything; unless another node has it or will get it, run: dos-cluster certs revoke {which}"
    )
}

impl Member {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let client = context.client()?;
        let members = match self.verb {
            Verb::List => {
                let status = client.status().await?;
                check_formed(&status)?;
                status.members
            }
            Verb::Remove { node } => {
                let member = check_member(&client, node).await?;
                let progress = Progress::spinner(format!("removing {node}"));
                let removed = client.remove_member(node).await;
                drop(progress);
                let removed = match removed {
                    Ok(removed) => removed,
                    Err(error) => return Err(or_recover(&client, error.into()).await),
                };
                context.output.talk(&format!(
                    "removed {node}; its data directory can be deleted"
                ));
                if context.identity.is_some() {
                    context
                        .output
                        .talk(&revocation(&member, &removed.certificate_serial));
                }
                removed.members
            }
        };
        let members = Members {
            members: members.iter().filter_map(MemberRow::of).collect(),
        };
        context
            .output
            .show(&members, |shown| MemberRow::table(&shown.members))?;
        Ok(Exit::Done)
    }
}
