//! The archive of servers that are set up through ssh. The user's machine keeps its variables and its key, so that later servers get the same.

use std::path::{Path, PathBuf};

use clap::Args;

use super::{
    checks::Problems,
    helper::{self, Step},
    machine::Machine,
    server::{Purpose, SETTINGS, USER},
    site::Site,
    unit::{self, Unit},
};
use crate::{
    backup::{Key, Kind, Location, Place},
    console::{Context, Exit, Failure, cannot, replace::replace_secret},
    env::fs,
};

const VARIABLES: &str = "/etc/dos-cluster/archive.env";
const KEY: &str = "/etc/dos-cluster/archive.key";
const DROP_IN: &str = "/etc/systemd/system/dos-cluster.service.d/archive.conf";
const TARGET: &str = "DOS_CLUSTER_ARCHIVE";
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

#[derive(Debug, Args)]
pub(crate) struct ArchiveFlags {
    /// Archive all workers there, encrypted: s3://BUCKET/PREFIX with the AWS_* environment
    /// variables of this shell, or a directory that all servers share
    #[arg(
        long,
        value_name = "TARGET",
        requires = "ssh",
        conflicts_with = "nodes"
    )]
    archive: Option<String>,
    /// The archive's key; another key needs a new prefix [default: archive.key in --ca-dir, which is created]
    #[arg(long, value_name = "FILE", requires = "archive")]
    archive_key_file: Option<PathBuf>,
}

impl ArchiveFlags {
    /// The key that was given, or else the one that is `kept`. Only an archive that `moves` to another prefix can change its key.
    fn key(&self, kept: &Path, moves: bool) -> Result<Option<Key>, Failure> {
        let given = self
            .archive_key_file
            .as_deref()
            .map(Key::read)
            .transpose()?;
        match (given, read_key(kept)?) {
            (Some(given), Some(old)) if given.id() != old.id() && !moves => {
                Err(Failure::refused(format!(
                    "--archive-key-file differs from the key in {}, which is not replaced \
                     because an existing archive may still need it",
                    kept.display()
                ))
                .try_next("to change the key, give --archive a new prefix")
                .try_next("move the old key's file to a safe place, and repeat this command"))
            }
            (given, old) => Ok(given.or(old)),
        }
    }
}

pub(super) struct Archive {
    /// An environment file of systemd.
    pub(super) variables: String,
    pub(super) key: Key,
    /// Where this machine has the key.
    pub(super) key_file: PathBuf,
    /// The texts of the keys that this machine keeps. Only these may be replaced on a server.
    kept_keys: Vec<String>,
    /// Whether this command has asked for it.
    is_given: bool,
}

impl Archive {
    /// The archive that an earlier command has given to the servers.
    pub(super) fn remembered(site: &Site) -> Result<Option<Self>, Failure> {
        let [_, key] = files(site);
        let variables = read_variables(site)?;
        if variables.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self {
            variables,
            key: Key::read(&key)?,
            key_file: key,
            kept_keys: kept_keys(site)?,
            is_given: false,
        }))
    }

    pub(super) fn find(
        site: &Site,
        flags: &ArchiveFlags,
        purpose: Purpose,
    ) -> Result<Option<Self>, Failure> {
        let Some(target) = &flags.archive else {
            return Self::remembered(site);
        };
        let [_, kept] = files(site);
        let moves = variable(&read_variables(site)?, TARGET)
            .is_some_and(|old| Path::new(old) != Path::new(target));
        let key = match flags.key(&kept, moves)? {
            Some(key) => key,
            None if purpose == Purpose::Restore => {
                return Err(Failure::usage(format!(
                    "--restore needs the archive's key, and {} is missing",
                    kept.display()
                ))
                .try_next("--archive-key-file FILE, with your copy of the key")
                .try_next(
                    "dos-cluster backup restore --data-dir, for an archive that is not encrypted",
                ));
            }
            None => Key::random(),
        };
        let mut variables = vec![
            (TARGET, target.clone()),
            ("DOS_CLUSTER_ARCHIVE_KEY_FILE", KEY.into()),
        ];
        match Location::try_from(PathBuf::from(target)).map_err(Failure::usage)? {
            Location::Directory(dir) if dir.is_relative() => {
                return Err(Failure::usage(
                    "--archive must be s3://BUCKET/PREFIX, or an absolute path on the servers",
                ));
            }
            Location::Directory(_) => {}
            Location::Bucket(_) => {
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
                "the value of {name} must not contain an apostrophe or a control character"
            )));
        }
        let variables: String = variables
            .iter()
            .map(|(name, value)| format!("{name}='{value}'\n"))
            .collect();
        Ok(Some(Self {
            variables,
            key,
            key_file: flags.archive_key_file.clone().unwrap_or(kept),
            kept_keys: kept_keys(site)?,
            is_given: true,
        }))
    }

    /// Refuses a bucket that this command names, if its content does not fit. Only the servers can look into a directory.
    pub(super) async fn check_bucket(
        &self,
        context: &Context,
        purpose: Purpose,
    ) -> Result<(), Failure> {
        if !self.is_given || self.directory().is_some() {
            return Ok(());
        }
        let bucket = Location::try_from(PathBuf::from(self.target())).map_err(Failure::usage)?;
        let place = Place::open(bucket, false, context.timeout)
            .map_err(Failure::from)
            .map_err(|it| Failure::new(it.exit, it.message))?;
        match place
            .kind(Some(&self.key), Some(Kind::Archive))
            .await
            .map_err(Failure::from)
        {
            Err(failure) if failure.exit == Exit::Refused => return Err(failure),
            Err(failure) => context.output.warn(&format!(
                "warning: {}; `dos-cluster status` will show whether the servers reach the archive",
                failure.message
            )),
            Ok(None) if purpose == Purpose::Restore => {
                return Err(
                    Failure::refused(format!("{place} holds no archive")).try_next(
                        "give --archive the same bucket and prefix that the lost servers used",
                    ),
                );
            }
            Ok(_) => {}
        }
        Ok(())
    }

    /// Keeps it on this machine, before any server gets it.
    pub(super) fn remember(&self, context: &Context, site: &Site) -> Result<(), Failure> {
        let [variables, key] = files(site);
        let old = read_key(&key)?;
        if old.as_ref().is_none_or(|it| it.id() != self.key.id()) {
            if let Some(old) = old {
                let copy = key.with_extension(format!("key.{}", old.id()));
                replace_secret(&copy, old.text().as_bytes())?;
                context.output.warn(&format!(
                    "note: the previous prefix needs its own key, which is now {}",
                    copy.display()
                ));
            }
            replace_secret(&key, self.key.text().as_bytes())?;
            context.output.warn(&format!(
                "note: keep a copy of {} elsewhere; without it the archive cannot be restored",
                key.display()
            ));
        }
        replace_secret(&variables, self.variables.as_bytes())
    }

    pub(super) fn target(&self) -> &str {
        variable(&self.variables, TARGET)
            .unwrap_or_default()
            .trim_end_matches('/')
    }

    fn directory(&self) -> Option<&str> {
        variable(&self.variables, TARGET).filter(|it| it.starts_with('/'))
    }

    pub(super) fn warn_of_expiry(&self, context: &Context) {
        if variable(&self.variables, "AWS_SESSION_TOKEN").is_some_and(|it| !it.is_empty()) {
            context.output.warn(&format!(
                "warning: the servers' credentials have an AWS_SESSION_TOKEN, so they expire, and then nothing is archived any more; \
                 set permanent keys, unset the token, and run `dos-cluster init --ssh ... --upgrade --archive {}`",
                self.target()
            ));
        }
    }

    async fn check_paths(&self, machine: &Machine, problems: &mut Problems) -> Result<(), Failure> {
        for path in self
            .directory()
            .into_iter()
            .chain(variable(&self.variables, "AWS_CA_BUNDLE"))
        {
            if !machine.has(path).await? {
                problems.add(
                    &machine.name,
                    format!("this machine lacks {path}, which the archive needs"),
                );
            }
        }
        Ok(())
    }

    /// A machine for a drill must have no archive in its settings, as a clone of a real server would.
    pub(super) async fn check_drill(
        &self,
        machine: &Machine,
        problems: &mut Problems,
    ) -> Result<(), Failure> {
        let script = r#"{ systemctl cat "$0"; cat "$1" $(systemctl cat "$0" | sed -n 's/^EnvironmentFile=-\?//p'); } |
            grep -qE '^[^#]*(DOS_CLUSTER_ARCHIVE=|--archive[ =]|\<archive\W*=)'"#;
        if machine.has(DROP_IN).await?
            || machine
                .succeeds(&["sh", "-c", script, &Unit::server().0, SETTINGS])
                .await?
        {
            problems.add(
                &machine.name,
                format!(
                    "this machine's systemd unit or {SETTINGS} names \
                 an archive, into which a drill would write; use a new machine"
                ),
            );
        }
        self.check_paths(machine, problems).await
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
        self.check_paths(machine, problems).await?;
        if let Some(dir) = self.directory() {
            drop_in += &format!("ReadWritePaths={}\n", unit::path_word(&format!("-{dir}")));
        }
        for (path, text, owner) in [
            (KEY, self.key.text(), Some(USER)),
            (VARIABLES, unit::stamped(&self.variables), Some("root")),
            (DROP_IN, unit::stamped(&drop_in), None),
        ] {
            match machine.read(path).await? {
                Some(old) if old == text => {}
                Some(old) if self.kept_keys.contains(&old) => {
                    steps.push(Step::write(path, &text, owner))
                }
                Some(old) if !unit::is_unedited(&old) && self.is_given => problems.add(
                    &machine.name,
                    format!("{path} was edited, or holds another key; move it to a safe place"),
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

fn variable<'a>(variables: &'a str, name: &str) -> Option<&'a str> {
    variables.lines().find_map(|it| {
        it.strip_prefix(name)?
            .strip_prefix("='")?
            .strip_suffix('\'')
    })
}

fn read_variables(site: &Site) -> Result<String, Failure> {
    let [path, _] = files(site);
    helper::read(&path).map_err(|error| cannot("read", &path, &error))
}

fn read_key(path: &Path) -> Result<Option<Key>, Failure> {
    path.exists().then(|| Key::read(path)).transpose()
}

/// The current key, and those of previous prefixes, whose names end with their ids.
fn kept_keys(site: &Site) -> Result<Vec<String>, Failure> {
    let [_, current] = files(site);
    let Some(key) = read_key(&current)? else {
        return Ok(Vec::new());
    };
    let dir = &site.keyring.dir;
    let mut texts = vec![key.text()];
    for name in fs::list_dir(dir).map_err(|error| cannot("list", dir, &error))? {
        let id = name.to_str().and_then(|it| it.strip_prefix("archive.key."));
        if id.is_some_and(|it| {
            it.len() == key.id().len() && it.bytes().all(|it| it.is_ascii_hexdigit())
        }) {
            texts.push(Key::read(&dir.join(name))?.text());
        }
    }
    Ok(texts)
}

fn files(site: &Site) -> [PathBuf; 2] {
    ["archive.env", "archive.key"].map(|name| site.keyring.dir.join(name))
}
