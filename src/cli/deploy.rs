//! `dos-cluster deploy`.

use std::{path::PathBuf, time::Duration};

use clap::Args;

use super::{confirm::confirm, run::line::RunFlags};
use crate::{
    console::{Context, Exit, Failure, arguments::positive_duration, fields, or_dash},
    domain::WorkerRef,
    health::words::listed,
    quote::argument,
    run::env_file::EnvFile,
    ssh::{
        Application, Targets,
        deploy::{self, Deployed, Release, Rollback, user},
    },
};

/// Deploy a program to a primary and its standbys, through ssh
#[derive(Debug, Args)]
#[command(mut_arg("ssh", |it| it.required(true)))]
#[command(after_help = "\
Examples:
  dos-cluster deploy --ssh root@n1,root@n2 --user shop shop/web --dir /srv/shop \\
    --copy ./shop --env-file shop.env --publish 80=3000,from=host -- {app}/serve
  dos-cluster deploy --ssh root@n1,root@n2 shop/web --rollback
  dos-cluster deploy --ssh root@n1,root@n2 shop/web --remove

Gives each host the application, a systemd unit with `run --standby`, the user, fuse3 and a certificate. Returns when the program serves and
the standbys have caught up. In --address, --advertise and --host-name, {host} stands for each host's name.

Run it again for a new version. It updates the standbys, switches over with a bookmark, and
updates the old primary. A host that is left out does not take over any more. If the new version
does not serve, the old one is put back, and the exit code is 1. Exit code 4 means that nothing
was changed.")]
pub(super) struct Deploy {
    #[command(flatten)]
    targets: Targets,
    /// User that runs the program; it is created where it is missing
    #[arg(long, value_name = "NAME", value_parser = user::name, required_unless_present_any = ["remove", "rollback"])]
    user: Option<String>,
    /// Folder with the application, which each host gets beside its earlier versions; {app} in an argument and $DOS_APP name the copy
    #[arg(long, value_name = "DIR", conflicts_with = "remove")]
    copy: Option<PathBuf>,
    /// How long the program may take from its start until it serves [default: --check-start if that is given, or 1m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    wait: Option<Duration>,
    /// Do not create a bookmark, for example when the servers lack the space for one
    #[arg(long)]
    no_bookmark: bool,
    /// Remove the systemd units from these hosts, and keep the data
    #[arg(long)]
    remove: bool,
    /// Roll back to the previous version together with its files; this discards the writes of the
    /// current version
    #[arg(long, conflicts_with = "remove")]
    rollback: bool,
    /// Do not ask before a rollback
    #[arg(long, requires = "rollback")]
    yes: bool,
    #[command(flatten)]
    flags: RunFlags,
}

impl Deploy {
    async fn roll_back(&self, context: &Context, worker: WorkerRef) -> Result<Exit, Failure> {
        let name = worker.to_string();
        let Some(rollback) = Rollback::check(context, &self.targets, worker).await? else {
            return Ok(Exit::Done);
        };
        context.output.warn(&format!("warning: {}", rollback.cost));
        if !self.yes {
            confirm(
                context,
                "Go back to the previous version and its files",
                &[&name],
            )
            .await?;
        }

        let source = rollback.source.clone();
        let done = rollback.run(context, self.wait).await?;
        context.output.show(&done, |it| {
            let copy = format!(
                "{source} && dos-cluster restore --copy --at {} --to DIR {}",
                it.discarded,
                argument(&name)
            );
            fields(&[
                ("rolled back", it.worker.clone()),
                ("to the files of", it.bookmark.clone()),
                ("to read the discarded writes", copy),
            ])
        })?;
        Ok(Exit::Done)
    }

    pub(super) async fn run(&self, context: &Context) -> Result<Exit, Failure> {
        let worker = self.flags.worker()?;
        if self.rollback {
            return Box::pin(self.roll_back(context, worker)).await;
        }
        let Some(user) = self.user.clone().filter(|_| !self.remove) else {
            deploy::remove(context, &self.targets, worker).await?;
            return Ok(Exit::Done);
        };
        let line = self
            .flags
            .line(self.targets.ssh.len(), self.copy.is_some())?;
        let env_file = self.flags.env_file().map(PathBuf::as_path);
        let release = Release {
            line,
            user,
            variables: env_file
                .map(EnvFile::read)
                .transpose()
                .map_err(Failure::usage)?,
            application: self
                .copy
                .as_ref()
                .map(|it| Application::read(it, env_file))
                .transpose()?,
            wait: self.wait,
            no_bookmark: self.no_bookmark,
        };
        if let Some(deployed) = deploy::deploy(context, &self.targets, worker, release).await? {
            show(context, &deployed)?;
        }
        Ok(Exit::Done)
    }
}

fn show(context: &Context, deployed: &Deployed) -> Result<(), Failure> {
    let output = &context.output;
    output.show(deployed, |it| {
        let mut lines = vec![
            ("deployed", it.worker.clone()),
            ("state", it.state.into()),
            ("holder", or_dash(it.holder.as_ref())),
            ("standbys", or_dash(listed(&it.standbys))),
            (
                "its output",
                format!("dos-cluster logs {}", argument(&it.worker)),
            ),
            ("bookmark", or_dash(it.bookmark.as_ref())),
        ];
        lines.extend(listed(&it.unreachable).map(|it| ("not reached from here", it)));
        lines.extend(listed(&it.addresses).map(|it| ("answers at", it)));
        fields(&lines)
    })?;
    if deployed.is_stopped {
        output.talk("note: the worker stays stopped, so the new version was not tried; `dos-cluster worker start` starts it");
    } else if deployed.standbys.is_empty() {
        output.talk("note: with one host, the files survive its loss, but nothing starts the program elsewhere");
    }
    Ok(())
}
