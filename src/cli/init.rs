//! `dos-cluster init`: forms a cluster, once.

use clap::Args;
use serde::Serialize;

use super::member::MemberRow;
use crate::{
    console::{Context, Exit, Failure, Progress, fields},
    ssh::{self, cluster},
};

/// Form a cluster from empty machines, or from waiting servers
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster init --ssh root@n1,root@n2,root@n3
  dos-cluster init --ssh root@n1,root@n2,root@n3 --upgrade
  dos-cluster init --ssh root@n1,root@n2,root@n3 --restore \\
    --archive s3://backups/archive --archive-key-file archive.key
  dos-cluster init --nodes n1:7420,n2:7420,n3:7420
  dos-cluster --endpoints n1:7420,n2:7420,n3:7420 init

Clusters usually have three or five nodes: three survive the loss of one node, five the loss of two.

With --ssh, all machines are checked first. Then each gets this program, a user, a certificate,
settings and a systemd unit. The CA's key stays in --ca-dir, beside the file `env` with the
environment variables that other commands need. The command can be repeated, and then continues.
It overwrites no data, no other cluster and no edited setting.

--restore needs only the archive's key and the AWS_* environment variables, and prints the time
to which each worker was restored. If it has to leave a worker out, the cluster serves the
others, and the exit code is 6.")]
pub(super) struct Init {
    /// Client addresses of all waiting nodes [default: those of --endpoints]
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,...", conflicts_with_all = ["ssh", "ca_dir", "dry_run"])]
    nodes: Vec<String>,
    #[command(flatten)]
    targets: ssh::Targets,
    /// Install this version and renew the certificates, one server at a time
    #[arg(long, requires = "ssh", conflicts_with = "nodes")]
    upgrade: bool,
    #[command(flatten)]
    archive: ssh::ArchiveFlags,
    #[command(flatten)]
    restore: ssh::RestoreFlags,
}

#[derive(Debug, Serialize)]
struct Formed {
    cluster_id: String,
    members: Vec<MemberRow>,
    /// The file that `--ssh` leaves.
    #[serde(skip_serializing_if = "Option::is_none")]
    variables: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    workers: Vec<ssh::RestoredWorker>,
}

impl Init {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let Self {
            targets, archive, ..
        } = &self;
        if self.restore.restore {
            let formed = Box::pin(cluster::restore(context, targets, archive, &self.restore));
            return show(context, formed.await?);
        }
        if targets.are_given() {
            let formed = Box::pin(cluster::init(context, targets, archive, self.upgrade));
            return show(context, formed.await?);
        }
        let nodes = if self.nodes.is_empty() {
            &context.endpoints
        } else {
            &self.nodes
        };
        let client = context.client_of(nodes)?;
        refuse_twice(&client.addresses())?;
        let progress = Progress::spinner(format!("forming a cluster of {}", nodes.len()));
        let answer = client.init(nodes).await;
        drop(progress);
        let formed = answer?;
        Formed {
            cluster_id: formed.cluster_id,
            members: formed.members.iter().map(MemberRow::voter).collect(),
            variables: None,
            workers: Vec::new(),
        }
        .show(context)?;
        Ok(Exit::Done)
    }
}

impl Formed {
    fn show(&self, context: &Context) -> Result<(), Failure> {
        let mut header = vec![("cluster", self.cluster_id.clone())];
        header.extend(self.variables.clone().map(|it| ("variables", it)));
        context.output.show(self, |it| {
            let cluster = format!("{}\n{}", fields(&header), MemberRow::table(&it.members));
            match it.workers.is_empty() {
                true => cluster,
                false => format!("{cluster}\n\n{}", ssh::RestoredWorker::table(&it.workers)),
            }
        })
    }
}

/// Shows a cluster that was set up through ssh, and the workers that were restored into it.
pub(super) fn show(context: &Context, formed: Option<cluster::Formed>) -> Result<Exit, Failure> {
    let Some(formed) = formed else {
        return Ok(Exit::Done);
    };
    let members = formed.status.members.iter().filter_map(MemberRow::of);
    Formed {
        cluster_id: formed.status.cluster_id,
        members: members.collect(),
        variables: Some(formed.variables.display().to_string()),
        workers: formed.workers,
    }
    .show(context)?;
    formed
        .warnings
        .iter()
        .for_each(|it| context.output.warn(it));
    formed.advice.iter().for_each(|it| context.output.talk(it));
    formed.failure.map_or(Ok(Exit::Done), Err)
}

/// Refuses a node that is named twice, because it cannot be two members.
fn refuse_twice(addresses: &[String]) -> Result<(), Failure> {
    let twice = addresses.iter().enumerate().find(|(index, address)| {
        let before = &addresses[..*index];
        before
            .iter()
            .any(|other| other.eq_ignore_ascii_case(address))
    });
    match twice {
        Some((_, address)) => Err(Failure::usage(format!(
            "cannot form a cluster: {address} is named twice; name each node once"
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_named_twice_is_wrong_usage() {
        let named = |nodes: &[&str]| {
            let nodes: Vec<_> = nodes.iter().map(ToString::to_string).collect();
            refuse_twice(&nodes)
        };
        named(&["a:7420", "b:7420", "a:7421"]).unwrap();
        let failure = named(&["a:7420", "b:7420", "A:7420"]).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.message.contains("A:7420 is named twice"));
    }
}
