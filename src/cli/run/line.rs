//! The flags of `run` as `deploy` takes them: checked here, and passed on as they were written.

use std::{
    ffi::OsString,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use clap::{
    Arg, ArgMatches, Args, Command, FromArgMatches, builder::Resettable::Reset, parser::ValueSource,
};

use super::Run;
use crate::{
    cli::worker_name::Named,
    console::Failure,
    domain::WorkerRef,
    run::{APP, Publish, Variables, engine},
    ssh::deploy::{HOST, RunCommand},
};

#[derive(Debug)]
pub(in crate::cli) struct RunFlags(ArgMatches);

impl Args for RunFlags {
    fn augment_args(command: Command) -> Command {
        let unless_removed = |it: Arg| {
            it.required(false)
                .required_unless_present_any(["remove", "rollback", "history"])
        };
        let advertise = |text: &str| super::clients::host(&text.replace(HOST, "host"));
        let run =
            Run::augment_args(Command::new("run")).mut_args(|it| match it.get_id().as_str() {
                "dir" | "command" => unless_removed(it),
                "standby" | "take_over" => it.hide(true),
                "freeze_for" => it.help("How long the program stays frozen without a lease before it is killed; with 0 or --kill-command it is killed at once [default: 5m]"),
                "advertise" => it.value_parser(advertise),
                "workdir" => it.help("Working directory of the program [default: --dir]"),
                "env_file" => it.help("File on this machine with environment variables for the program, its check and `exec`, in dotenv's syntax; on the hosts only --user may read it"),
                "host_name" => it.help(
                    "Name under which `worker show` and messages list a host [default: {host}]",
                ),
                _ => it.env(Reset),
            });
        let listed = run.get_arguments().cloned().map(|it| {
            if it.is_positional() || it.get_help_heading().is_some() {
                it
            } else {
                it.help_heading("Options of `run`")
            }
        });
        command.args(listed)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for RunFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0 = matches.clone();
        Ok(())
    }
}

impl RunFlags {
    fn parsed<T: FromArgMatches>(&self) -> Result<T, Failure> {
        T::from_arg_matches(&self.0).map_err(|it| Failure::usage(it.to_string()))
    }

    fn is_given(&self, id: &str) -> bool {
        self.0.value_source(id) == Some(ValueSource::CommandLine)
    }

    pub(in crate::cli) fn worker(&self) -> Result<WorkerRef, Failure> {
        Ok(self.parsed::<Named>()?.worker())
    }

    /// The file on this machine. The hosts' flag names their copies of it.
    pub(in crate::cli) fn env_file(&self) -> Option<&PathBuf> {
        self.0.get_one("env_file")
    }

    fn check(&self, run: &Run, hosts: usize) -> Result<(), Failure> {
        if run.deploy.is_some() {
            return Err(Failure::usage(
                "--deploy is an internal flag that this command sets by itself: leave it out",
            ));
        }
        if run.take_over {
            return Err(Failure::usage(
                "--take-over cannot be deployed: each start of `run` on any host would kill the \
                 running program",
            ));
        }
        // systemd would start such a unit, but could not tell its state.
        let mut words = self
            .0
            .ids()
            .filter_map(|id| self.0.get_raw(id.as_str()))
            .flatten();
        if let Some(word) = words.find(|it| it.to_str().is_none()) {
            return Err(Failure::usage(format!(
                "the argument `{}` is not UTF-8, which systemd requires; put the command into a \
                 script, and deploy that",
                word.to_string_lossy()
            )));
        }
        for id in ["advertise", "host_name"] {
            if hosts > 1
                && self
                    .0
                    .get_raw(id)
                    .into_iter()
                    .flatten()
                    .any(|it| !it.to_string_lossy().contains(HOST))
            {
                return Err(Failure::usage(format!(
                    "--{} must differ between the hosts: put {HOST} in its value, which is \
                     replaced with each host's name",
                    id.replace('_', "-")
                )));
            }
        }
        run.clients.check_ports()
    }

    pub(in crate::cli) fn line(
        &self,
        hosts: usize,
        copy: Option<&Path>,
    ) -> Result<RunCommand, Failure> {
        let run: Run = self.parsed()?;
        self.check(&run, hosts)?;
        check_engine(&run, copy)?;
        let dir: PathBuf = run.dir.components().collect();
        let workdir = run.workdir.clone().unwrap_or(dir.clone());
        let Some(dir) = dir.to_str().filter(|_| {
            dir.is_absolute()
                && (workdir.is_absolute() || copy.is_some() && workdir.starts_with(APP))
        }) else {
            return Err(Failure::usage(
                "--dir and --workdir must be absolute paths on the hosts",
            ));
        };
        let published: Vec<_> = run.clients.publish.iter().map(|it| it.public).collect();
        let other_ports: Vec<_> = run
            .clients
            .publish
            .iter()
            .map(|it| it.local)
            .chain(run.clients.http_listen)
            .collect();
        let announced = run
            .addresses
            .iter()
            .filter_map(|(_, it)| it.rsplit_once(':')?.1.parse().ok());
        Ok(RunCommand {
            flags: self.flags(&run.named.worker(), dir),
            has_low_port: published
                .iter()
                .chain(&other_ports)
                .map(SocketAddr::port)
                .chain(announced)
                .any(|it| it < 1024),
            dir: dir.into(),
            workdir,
            imports: run.import,
            needs_ipv4: run.clients.publish.iter().any(Publish::needs_ipv4),
            published,
            other_ports,
            stops_within: run.stop_timeout.saturating_add(run.kill.kill_timeout),
            starts_within: run
                .clients
                .check(&Variables::default())
                .filter(|_| self.is_given("check_start"))
                .map(|it| it.start_within),
            kill_command: run.kill.kill_command,
            command: run.command,
        })
    }

    /// Each is one word, so that a value may begin with a dash.
    fn flags(&self, worker: &WorkerRef, dir: &str) -> Vec<OsString> {
        let defaults = [
            ("job", format!("--job={}", worker.job)),
            ("worker", format!("--worker={}", worker.worker)),
            ("standby", "--standby".into()),
            ("host_name", format!("--host-name={HOST}")),
            ("workdir", format!("--workdir={dir}")),
            // With this flag, --stop-timeout also holds when systemd stops the unit.
            ("stop_signal", "--stop-signal=TERM".into()),
        ];
        let mut flags: Vec<_> = defaults
            .into_iter()
            .filter(|(id, _)| !self.is_given(id))
            .map(|(_, it)| it.into())
            .collect();
        for argument in Run::augment_args(Command::new("run")).get_arguments() {
            let id = argument.get_id().as_str();
            let Some(name) = argument
                .get_long()
                .filter(|_| self.is_given(id) && id != "env_file")
            else {
                continue;
            };
            for value in self.0.get_raw(id).into_iter().flatten() {
                let mut flag = OsString::from(format!("--{name}"));
                if argument.get_action().takes_values() {
                    flag.extend(["=".as_ref(), value]);
                }
                flags.push(flag);
            }
        }
        flags
    }
}

/// Reads the scripts in the `copy` of the application. Each host's `run` reads the others.
fn check_engine(run: &Run, copy: Option<&Path>) -> Result<(), Failure> {
    let workdir = run.workdir.clone().unwrap_or_default();
    let locate = |name: &str| {
        let paths = [PathBuf::from(name), workdir.join(name)];
        let copied = |it: &PathBuf| Some(copy?.join(it.strip_prefix(APP).ok()?));
        paths.iter().filter_map(copied).collect()
    };
    let objection = engine::objection(&run.command, run.kill.kill_command.is_some(), &locate);
    objection.map_or(Ok(()), |why| Err(Failure::usage(why)))
}
