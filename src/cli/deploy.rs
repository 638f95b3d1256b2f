//! `dos-cluster deploy`.

use std::{path::PathBuf, time::Duration};

use clap::Args;

use super::{confirm::confirm, job::expiry, run::line::RunFlags};
use crate::{
    console::{
        Column, Context, Exit, Failure, arguments::positive_duration, fields, or_dash, table,
    },
    domain::WorkerRef,
    health::words::listed,
    quote::argument,
    run::env_file::EnvFile,
    ssh::{
        Application, Targets,
        deploy::{self, Deployed, ListedDeploy, Release, Rollback, user},
    },
};

/// Deploy a program to its hosts through ssh, or roll a deploy back
#[derive(Debug, Args)]
#[command(mut_arg("ssh", |it| it.required(true)))]
#[command(after_help = "\
Examples:
  dos-cluster deploy --ssh root@n1,root@n2 --user shop shop/web --dir /srv/shop \\
    --copy ./shop --env-file shop.env --publish 80=3000 -- {app}/serve
  dos-cluster deploy --ssh root@n1,root@n2 shop/web --rollback
  dos-cluster deploy --ssh root@n1,root@n2 shop/web --history
  dos-cluster deploy --ssh root@n1,root@n2 shop/web --rollback --to 3
  dos-cluster deploy --ssh root@n1,root@n2 shop/web --remove

Gives each host the application, a systemd unit with `run --standby`, the user, fuse3 and a certificate. Returns when the program serves and
the standbys have caught up. In --address, --advertise and --host-name, {host} stands for each host's name.

Run it again for a new version. It updates the standbys, switches over with a bookmark, and
updates the old primary. A host that is left out does not take over any more. If the new version
does not serve, the old one is put back, and the exit code is 1. Exit code 4 means that nothing
was changed.

--rollback undoes the last deploy, together with the writes of its version. If that deploy was
refused or undone, or was rolled back already, no write is discarded. To go further back, name an
entry of --history with --to.")]
pub(super) struct Deploy {
    #[command(flatten)]
    targets: Targets,
    /// User that runs the program; it is created where it is missing
    #[arg(long, value_name = "NAME", value_parser = user::name, required_unless_present_any = ["remove", "rollback", "history"])]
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
    /// Entry of --history that the rollback returns to [default: the one before the last deploy]
    #[arg(long, value_name = "ENTRY", requires = "rollback")]
    to: Option<u64>,
    /// Show the last deploys and rollbacks
    #[arg(long, conflicts_with_all = ["remove", "rollback", "copy"])]
    history: bool,
    /// Do not ask before a rollback, or before deleting files that a program of root has written
    /// into its application
    #[arg(long, conflicts_with = "history")]
    yes: bool,
    #[command(flatten)]
    flags: RunFlags,
}

impl Deploy {
    async fn roll_back(&self, context: &Context, worker: WorkerRef) -> Result<Exit, Failure> {
        let name = worker.to_string();
        let checked = Rollback::check(context, &self.targets, worker, self.to).await?;
        let Some(mut rollback) = checked else {
            return Ok(Exit::Done);
        };
        if let Some(cost) = &rollback.cost {
            context.output.warn(&format!("warning: {cost}"));
            if !self.yes {
                confirm(context, "Go back to that version and its files", &[&name]).await?;
                // The bookmark may have expired while the user was thinking.
                rollback.check_files().await?;
            }
        }

        let source = rollback.source.clone();
        let done = rollback.run(context, self.wait).await?;
        context.output.show(&done, |it| {
            let copy = |at| {
                let worker = argument(&name);
                format!("{source} && dos-cluster restore --copy --at {at} --to DIR {worker}")
            };
            let mut lines = vec![
                ("rolled back", it.worker.clone()),
                ("to entry", it.entry.to_string()),
                ("updated hosts", or_dash(listed(&it.hosts))),
            ];
            lines.extend(it.bookmark.clone().map(|it| ("to the files of", it)));
            lines.extend(
                it.discarded
                    .as_ref()
                    .map(|it| ("to read the discarded writes", copy(it))),
            );
            fields(&lines)
        })?;
        if done.discarded.is_some() {
            context.output.talk("note: the discarded writes expire with the job's --keep-for, by default after a day");
        }
        Ok(Exit::Done)
    }

    async fn show_history(&self, context: &Context, worker: WorkerRef) -> Result<Exit, Failure> {
        fn yes_or_no(is: bool) -> String {
            if is { "yes" } else { "no" }.into()
        }
        let columns: &[Column<ListedDeploy>] = &[
            ("entry", |it| it.entry.to_string()),
            ("time", |it| it.time.clone()),
            ("action", |it| {
                it.rollback_to
                    .map_or("deploy".into(), |to| format!("rollback to {to}"))
            }),
            ("version", |it| it.version.clone()),
            ("state", |it| it.state.into()),
            ("served", |it| yes_or_no(it.served)),
            ("target", |it| yes_or_no(it.is_target)),
            ("bookmark", |it| or_dash(it.bookmark.as_ref())),
        ];

        let history = deploy::history(context, &self.targets, worker).await?;
        context
            .output
            .show(&history, |it| table(&it.deploys, columns))?;
        if let Some(time) = &history.unfinished_deploy {
            context.output.talk(&format!(
                "note: the last deploy, at {time}, has not succeeded"
            ));
        }
        Ok(Exit::Done)
    }

    pub(super) async fn run(&self, context: &Context) -> Result<Exit, Failure> {
        let worker = self.flags.worker()?;
        if self.rollback {
            return Box::pin(self.roll_back(context, worker)).await;
        }
        if self.history {
            return Box::pin(self.show_history(context, worker)).await;
        }
        let name = worker.to_string();
        let consent = async |losses: Vec<String>| {
            if !self.yes && !self.targets.dry_run {
                return expiry::ask(context, &losses, &name).await;
            }
            for loss in losses {
                context
                    .output
                    .warn(&format!("warning: this deletes {loss}"));
            }
            Ok(())
        };
        let Some(user) = self.user.clone().filter(|_| !self.remove) else {
            deploy::remove(context, &self.targets, worker, consent).await?;
            return Ok(Exit::Done);
        };

        let release = match self.release(user) {
            Ok(release) => release,
            Err(it) => return Err(deploy::note_refusal(context, &self.targets, &worker, it).await),
        };
        let deployed = deploy::deploy(context, &self.targets, worker, release, consent);
        if let Some(deployed) = deployed.await? {
            show(context, &deployed)?;
        }
        Ok(Exit::Done)
    }

    fn release(&self, user: String) -> Result<Release, Failure> {
        let line = self
            .flags
            .line(self.targets.ssh.len(), self.copy.as_deref())?;
        let env_file = self.flags.env_file().map(PathBuf::as_path);
        Ok(Release {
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
        })
    }
}

fn show(context: &Context, deployed: &Deployed) -> Result<(), Failure> {
    let output = &context.output;
    output.show(deployed, |it| {
        let mut lines = vec![
            ("deployed", it.worker.clone()),
            ("state", it.state.into()),
            ("primary", or_dash(it.holder.as_ref())),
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
