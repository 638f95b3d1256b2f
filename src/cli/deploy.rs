//! `dos-cluster deploy`.

use std::time::Duration;

use clap::Args;

use super::run::line::RunFlags;
use crate::{
    console::{Context, Exit, Failure, arguments::positive_duration},
    ssh::{
        Targets,
        deploy::{Options, user},
    },
};

/// Put a program under `run` on several hosts, through ssh
#[derive(Debug, Args)]
#[command(mut_arg("ssh", |it| it.required(true)))]
#[command(after_help = "\
Examples:
  dos-cluster deploy --ssh root@n1,root@n2 --user shop shop/web --dir /srv/shop \\
    --publish 80=3000,from=host -- /opt/shop/app
  dos-cluster deploy --ssh root@n1,root@n2 shop/web --remove

Gives each host a systemd unit with `run --standby`, the user, fuse3 and a certificate. Returns when the program serves and the standbys
have caught up. The application must be on the hosts already. In --address, --advertise and --host-name, {host} stands for each host's name.

Run it again for a new version. It makes a bookmark, changes the standbys, switches over, and changes the old holder. If the new line
does not serve, the old one is put back, and the exit code is 1. Exit code 4 means that nothing was changed.")]
pub(super) struct Deploy {
    #[command(flatten)]
    targets: Targets,
    /// User that runs the program; it is created where it is missing
    #[arg(long, value_name = "NAME", value_parser = user::name, required_unless_present = "remove")]
    user: Option<String>,
    /// How long the program may take from its start until it serves [default: --check-start if that is given, or 1m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    wait: Option<Duration>,
    /// Make no bookmark, as when the servers lack the space for one
    #[arg(long)]
    no_bookmark: bool,
    /// Take the units away from these hosts, and keep the data
    #[arg(long)]
    remove: bool,
    #[command(flatten)]
    flags: RunFlags,
}

impl Deploy {
    pub(super) async fn run(&self, context: &Context) -> Result<Exit, Failure> {
        let line = (!self.remove)
            .then(|| self.flags.line(self.targets.ssh.len()))
            .transpose()?;
        let options = Options {
            targets: &self.targets,
            worker: self.flags.worker()?,
            wait: self.wait,
            no_bookmark: self.no_bookmark,
        };
        options
            .run(context, line.as_ref().zip(self.user.as_deref()))
            .await
    }
}
