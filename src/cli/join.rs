//! `dos-cluster join`: admits a further node, as a learner at first, and gives it a vote when it has caught up.

use clap::Args;
use serde::Serialize;

use super::{init, member::MemberRow};
use crate::{
    console::{Context, Exit, Failure},
    operations::admit,
    ssh,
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
            let formed = Box::pin(ssh::cluster::join(context, &self.targets)).await?;
            return init::show(context, formed);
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
