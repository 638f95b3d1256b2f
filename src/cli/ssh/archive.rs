//! The archive of servers that are set up through ssh. The user's machine keeps its variables and its key, so that later servers get the same.

use std::path::{Path, PathBuf};

use clap::Args;

use super::{
    checks::Problems,
    helper::{self, Step},
    machine::Machine,
    server::USER,
    site::Site,
    unit,
};
use crate::{
    backup::{Key, Kind, Location, Place},
    cli::replace::replace_secret,
    console::{Context, Exit, Failure, cannot},
};

const VARIABLES: &str = "/etc/dos-cluster/archive.env";
const KEY: &str = "/etc/dos-cluster/archive.key";
const DROP_IN: &str = "/etc/systemd/system/dos-cluster.service.d/archive.conf";
/// The variables of this shell that the servers get.
const PASSED: [&str; 9] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT",
    "AWS_CA_BUNDLE",
];

#[derive(Debug, Default, Args)]
pub(in crate::cli) struct ArchiveFlags {
    /// Archive all workers of `run` there, encrypted: s3://BUCKET/PREFIX with the AWS_* variables of this shell, or a directory that all servers share
    #[arg(
        long,
        value_name = "TARGET",
        requires = "ssh",
        conflicts_with = "nodes"
    )]
    archive: Option<String>,
    /// The archive's key [default: archive.key in --ca-dir, which is created]
    #[arg(long, value_name = "FILE", requires = "archive")]
    archive_key_file: Option<PathBuf>,
}

impl ArchiveFlags {
    /// The key that was given, or the one that is `kept`, or a new one.
    fn key(&self, kept: &Path) -> Result<Key, Failure> {
        let key = match (
            self.archive_key_file
                .as_deref()
                .map(Key::read)
                .transpose()?,
            kept.exists().then(|| Key::read(kept)).transpose()?,
        ) {
            (Some(given), Some(old)) if given.id() != old.id() => {
                return Err(Failure::refused(format!(
                    "{} has another key, which an archive may need",
                    kept.display()
                ))
                .try_next("move that file to a safe place"));
            }
            (given, old) => given.or(old).unwrap_or_else(Key::random),
        };
        Ok(key)
    }
}

pub(super) struct Archive {
    /// An environment file of systemd.
    variables: String,
    key: Key,
    /// Whether this command has asked for it.
    is_given: bool,
}

impl Archive {
    pub(super) async fn find(
        context: &Context,
        site: &Site,
        flags: &ArchiveFlags,
    ) -> Result<Option<Self>, Failure> {
        let [variables, kept] = files(site);
        let Some(target) = &flags.archive else {
            let variables =
                helper::read(&variables).map_err(|error| cannot("read", &variables, &error))?;
            return (!variables.is_empty())
                .then(|| {
                    Ok(Self {
                        variables,
                        key: Key::read(&kept)?,
                        is_given: false,
                    })
                })
                .transpose();
        };
        let key = flags.key(&kept)?;
        let mut variables = vec![
            ("DOS_CLUSTER_ARCHIVE", target.clone()),
            ("DOS_CLUSTER_ARCHIVE_KEY_FILE", KEY.into()),
        ];
        match Location::try_from(PathBuf::from(target)).map_err(Failure::usage)? {
            Location::Directory(dir) if dir.is_relative() => {
                return Err(Failure::usage(
                    "--archive must be s3://BUCKET/PREFIX, or an absolute path of the servers",
                ));
            }
            Location::Directory(_) => {}
            bucket => {
                let place = Place::open(bucket, false, context.timeout)
                    .map_err(Failure::from)
                    .map_err(|it| Failure::new(it.exit, it.message))?;
                match place
                    .kind(Some(&key), Some(Kind::Archive))
                    .await
                    .map_err(Failure::from)
                {
                    Err(failure) if failure.exit == Exit::Refused => return Err(failure),
                    Err(failure) => context.output.warn(&format!(
                        "warning: {}; `dos-cluster status` will show whether the servers reach it",
                        failure.message
                    )),
                    Ok(_) => {}
                }
                variables.extend(
                    PASSED
                        .into_iter()
                        .filter_map(|name| Some((name, std::env::var(name).ok()?.trim().into()))),
                );
            }
        }
        if let Some((name, _)) = variables
            .iter()
            .find(|(_, it)| it.contains(|c: char| c == '\'' || c.is_control()))
        {
            return Err(Failure::usage(format!(
                "{name} cannot have an apostrophe or a control character"
            )));
        }
        let variables: String = variables
            .iter()
            .map(|(name, value)| format!("{name}='{value}'\n"))
            .collect();
        Ok(Some(Self {
            variables,
            key,
            is_given: true,
        }))
    }

    /// Keeps it on this machine, before any server gets it.
    pub(super) fn remember(&self, context: &Context, site: &Site) -> Result<(), Failure> {
        let [variables, key] = files(site);
        if !key.exists() {
            self.key.save(&key)?;
            context.output.warn(&format!(
                "note: keep a copy of {} elsewhere; without it the archive cannot be restored",
                key.display()
            ));
        }
        replace_secret(&variables, self.variables.as_bytes())
    }

    fn variable(&self, name: &str) -> Option<&str> {
        self.variables.lines().find_map(|it| {
            it.strip_prefix(name)?
                .strip_prefix("='")?
                .strip_suffix('\'')
        })
    }

    /// What a server lacks of it.
    pub(super) async fn steps(
        &self,
        machine: &Machine,
        problems: &mut Problems,
    ) -> Result<Vec<Step>, Failure> {
        let (mut steps, mut drop_in) = (
            Vec::new(),
            format!("[Service]\nEnvironmentFile={VARIABLES}\n"),
        );
        let dir = self
            .variable("DOS_CLUSTER_ARCHIVE")
            .filter(|it| it.starts_with('/'));
        for path in dir.into_iter().chain(self.variable("AWS_CA_BUNDLE")) {
            if !machine.has(path).await? {
                problems.add(
                    &machine.name,
                    format!("it lacks {path}, which the archive needs"),
                );
            }
        }
        if let Some(dir) = dir {
            drop_in += &format!(
                "ReadWritePaths=\"-{}\"\n",
                dir.replace('\\', "\\\\")
                    .replace('"', "\\\"")
                    .replace('%', "%%")
            );
        }
        for (path, text, owner) in [
            (KEY, self.key.text(), Some(USER)),
            (VARIABLES, unit::stamped(&self.variables), Some("root")),
            (DROP_IN, unit::stamped(&drop_in), None),
        ] {
            match machine.read(path).await? {
                Some(old) if old == text => {}
                Some(old) if !unit::is_unedited(&old) && self.is_given => problems.add(
                    &machine.name,
                    format!("{path} was edited, or is another key; move it to a safe place"),
                ),
                Some(old) if !unit::is_unedited(&old) => {
                    machine.say(&format!("{path} differs, and stays as it is"))
                }
                _ => steps.push(Step::write(path, &text, owner)),
            }
        }
        Ok(steps)
    }

    /// Whether a running server was started with other variables than its file has.
    pub(super) async fn is_pending(machine: &Machine, pid: u32) -> Result<bool, Failure> {
        let script = r#"tr '\0' '\n' <"/proc/$1/environ" | { sed -n "s/^\([A-Z_0-9]*=\)'\(.*\)'$/\1\2/p" "$0" | grep -qvxFf /dev/fd/3; } 3<&0"#;
        machine
            .succeeds(&["sh", "-c", script, VARIABLES, &pid.to_string()])
            .await
    }
}

fn files(site: &Site) -> [PathBuf; 2] {
    ["archive.env", "archive.key"].map(|name| site.keyring.dir.join(name))
}
