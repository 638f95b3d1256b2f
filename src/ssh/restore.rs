//! Restores an archive into the data directory of a new cluster's first server.
//!
//! `backup restore` runs there in a transient unit, so a long download outlasts the connection. Its output stays on that machine. A repeated
//! command prints it again, and tells by it the restored cluster's data from any other.

use clap::Args;

use super::{
    archive::Archive,
    checks::Problems,
    helper::Step,
    machine::Machine,
    report::Report,
    server::{DATA, Server, USER},
    unit::Unit,
};
use crate::{
    backup::Survivors,
    console::{Context, Failure, Progress},
    domain::ClusterId,
    env::time::{self, Duration},
    quote::quoted,
};

const UNIT: &str = "dos-cluster-restore.service";
const RECORD: &str = "/var/lib/dos-cluster-restore";
const REQUEST: &str = "/var/lib/dos-cluster-restore/request";
const STDOUT: &str = "/var/lib/dos-cluster-restore/stdout";
const STDERR: &str = "/var/lib/dos-cluster-restore/stderr";
// The secrets are in the unit's runtime directory, which systemd removes when the restore ends.
const KEY: &str = "/run/dos-cluster-restore/archive.key";
const VARIABLES: &str = "/run/dos-cluster-restore/archive.env";
const POLL_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(crate) struct RestoreFlags {
    /// Begin with the latest state of all workers in --archive, after the loss of all servers
    #[arg(long, requires = "archive", conflicts_with_all = ["upgrade", "nodes"])]
    pub(crate) restore: bool,
    /// Run a restore test, which only reads the archive: the restored servers do not get its
    /// address, key or credentials
    #[arg(long, requires_all = ["restore", "ca_dir"], conflicts_with_all = ["upgrade", "nodes"])]
    pub(super) drill: bool,
    /// The cluster to restore, if the archive has several histories
    #[arg(long, value_name = "ID", requires = "restore", conflicts_with_all = ["upgrade", "nodes"])]
    cluster: Option<ClusterId>,
    /// If the requested state is missing, unreadable or uncertain, take the closest earlier one
    #[arg(long, requires = "restore", conflicts_with_all = ["upgrade", "nodes"])]
    nearest: bool,
    /// Restore the state of this time or savepoint, as `backup restore --at` does; give a time with its zone
    #[arg(long, value_name = "latest|TIME|NAME", requires = "restore", conflicts_with_all = ["upgrade", "nodes"])]
    at: Option<String>,
    /// Restore all workers of a job to the same moment, even if one worker's lag or corruption
    /// makes the others lose more than one archive interval
    #[arg(long, requires = "restore", conflicts_with_all = ["at", "upgrade", "nodes"])]
    consistent: bool,
    /// Give each worker of `run` its own state, even if the workers of a job are then at different moments
    #[arg(long, requires = "restore", conflicts_with_all = ["consistent", "upgrade", "nodes"])]
    independent: bool,
    /// Make the lost servers stop if they come back and find a new server at one of their addresses
    #[arg(long, requires = "restore", conflicts_with_all = ["drill", "upgrade", "nodes"])]
    retire_old_cluster: bool,
    /// What becomes of the later changes that surviving hosts and workers have [default: refuse with --at TIME or NAME, otherwise upload]
    #[arg(long, value_name = "upload|refuse", requires = "restore", conflicts_with_all = ["upgrade", "nodes"])]
    survivors: Option<Survivors>,
}

impl RestoreFlags {
    /// The flags that `backup restore` gets.
    fn choices(&self) -> Vec<String> {
        let mut flags = Vec::from_iter(self.cluster.map(|id| format!("--cluster={id}")));
        // systemd would expand a variable.
        flags.extend(
            self.at
                .iter()
                .map(|it| format!("--at={}", it.replace('$', "$$"))),
        );
        flags.extend(self.consistent.then(|| "--consistent".into()));
        flags.extend(self.independent.then(|| "--independent".into()));
        flags.extend(
            self.survivors
                .map(|it| format!("--survivors={}", it.as_str())),
        );
        flags.extend(self.nearest.then(|| "--nearest".into()));
        flags.extend(
            self.retire_old_cluster
                .then(|| "--retire-old-cluster".into()),
        );
        flags
    }
}

/// What a machine has of a cluster, and of a restore.
#[derive(Debug, Default)]
struct Facts {
    /// The cluster whose data it has.
    member_of: Option<String>,
    /// The flags of its last restore.
    request: String,
    is_restoring: bool,
    /// The cluster that its last restore has made.
    restored: Option<String>,
}

impl Facts {
    async fn of(machine: &Machine) -> Result<Self, Failure> {
        // The unit comes first, because the files are final only once it has ended.
        let is_restoring = is_running(machine).await?;
        let identity = machine.read(&format!("{DATA}/IDENTITY")).await?;
        Ok(Self {
            member_of: identity.map(|text| {
                let id = text.lines().find_map(|it| it.strip_prefix("cluster_id = "));
                id.unwrap_or_default().into()
            }),
            request: machine.read(REQUEST).await?.unwrap_or_default(),
            is_restoring,
            restored: read_report(machine).await?.cluster,
        })
    }

    fn has_begun(&self) -> bool {
        self.is_restoring || self.restored.is_some() && self.restored == self.member_of
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Role {
    /// An earlier command has begun this restore there.
    First,
    /// It is empty, or has joined the restored cluster.
    Ready,
    OtherRestore,
    OtherData,
}

fn roles(machines: &[Facts], request: &str) -> Vec<Role> {
    let first = machines.iter().position(Facts::has_begun);
    let cluster = first.and_then(|it| machines[it].restored.as_ref());
    let role = |(place, it): (usize, &Facts)| {
        if Some(place) == first && it.request == request {
            Role::First
        } else if it.has_begun() {
            Role::OtherRestore
        } else if it.member_of.is_none() || it.member_of.as_ref() == cluster {
            Role::Ready
        } else {
            Role::OtherData
        }
    };
    machines.iter().enumerate().map(role).collect()
}

pub(super) struct Restore<'a> {
    pub(super) context: &'a Context,
    pub(super) archive: &'a Archive,
    pub(super) flags: &'a RestoreFlags,
}

impl Restore<'_> {
    /// The flags that a command must repeat in order to continue.
    fn request(&self) -> String {
        let mut flags = vec![format!("--archive={}", self.archive.target())];
        flags.extend(self.flags.choices());
        flags.extend(self.flags.drill.then(|| "--drill".into()));
        flags.join(" ")
    }

    /// Returns the place of the server on which an earlier command has begun this restore.
    pub(super) async fn survey(
        &self,
        servers: &[Server],
        problems: &mut Problems,
    ) -> Result<Option<usize>, Failure> {
        let mut facts = Vec::new();
        for server in servers {
            facts.push(Facts::of(&server.machine).await?);
            if self.flags.drill {
                self.archive.check_drill(&server.machine, problems).await?;
            }
        }
        let roles = roles(&facts, &self.request());
        for (place, role) in roles.iter().enumerate() {
            let why = match role {
                Role::First | Role::Ready => continue,
                Role::OtherRestore => format!(
                    "this machine has another restore, which was started with {}; repeat that \
                     restore, or stop the units dos-cluster* and empty {DATA} on all servers",
                    facts[place].request
                ),
                Role::OtherData => format!(
                    "{DATA} has a cluster's data, which may be newer than the archive; keep it with `dos-cluster recover`, or stop the server and move the files aside"
                ),
            };
            problems.add(&servers[place].machine.name, why);
        }
        Ok(roles.iter().position(|it| *it == Role::First))
    }

    /// Starts the restore on a machine that has the program and the servers' user.
    pub(super) async fn start(&self, machine: &Machine) -> Result<(), Failure> {
        let mut command = vec![
            "systemd-run".into(),
            "--collect".into(),
            format!("--unit={UNIT}"),
        ];
        let properties = [
            "Description=Restore of a dos-cluster archive",
            &format!("User={USER}"),
            "StateDirectory=dos-cluster",
            "StateDirectoryMode=0700",
            "RuntimeDirectory=dos-cluster-restore",
            &format!("EnvironmentFile={VARIABLES}"),
            &format!("StandardOutput=file:{STDOUT}"),
            &format!("StandardError=file:{STDERR}"),
            "LimitNOFILE=262144",
            "LimitCORE=0",
        ];
        command.extend(properties.map(|it| format!("--property={it}")));
        command.extend(
            [
                "dos-cluster",
                "backup",
                "restore",
                "${DOS_CLUSTER_ARCHIVE}",
                "--output=json",
                &format!("--key-file={KEY}"),
                &format!("--data-dir={DATA}"),
                &format!("--timeout={}ms", self.context.timeout.as_millis()),
            ]
            .map(String::from),
        );
        command.extend(self.flags.choices());
        let steps = vec![
            Unit::server().step("stop"),
            Step::run(&["install", "-d", "-m", "700", RECORD]),
            Step::write(STDOUT, "", None),
            Step::write(STDERR, "", None),
            Step::write(REQUEST, &self.request(), None),
            Step::write(KEY, &self.archive.key.text(), Some(USER)),
            Step::write(VARIABLES, &self.archive.variables, Some(USER)),
            Step::Run(command),
        ];
        machine.apply(steps).await
    }

    /// Waits until the restore has ended. Fails unless it has made a data directory.
    pub(super) async fn finish(&self, machine: &Machine) -> Result<Report, Failure> {
        machine.say(&format!("restoring {}", self.archive.target()));
        let progress = Progress::spinner("the restore goes on if this command is interrupted");
        while is_running(machine).await? {
            time::sleep(POLL_EVERY).await;
        }
        drop(progress);
        machine
            .apply(vec![Step::run(&["sync", STDOUT, STDERR])])
            .await?;
        let report = read_report(machine).await?;
        if report.cluster.is_some() {
            return Ok(report);
        }
        for warning in &report.warnings {
            self.context.output.warn(warning);
        }
        let mut failure = match report.failure {
            Some(failure) => failure,
            None => {
                let output = Unit(UNIT.into()).last_output(machine).await;
                Failure::error(format!(
                    "the restore has ended without a result; see {STDERR} on that machine{output}"
                ))
                .try_next("the same command, which starts the restore again")
            }
        };
        failure.message = format!("{}: {}", machine.name, failure.message);
        // The server's copy of the key is gone, so suggested commands get the user's.
        for step in &mut failure.tries {
            *step = step.replace(KEY, &quoted(&self.archive.key_file.to_string_lossy()));
        }
        Err(failure)
    }
}

async fn is_running(machine: &Machine) -> Result<bool, Failure> {
    Ok(Unit(UNIT.into()).state(machine).await?.exists)
}

async fn read_report(machine: &Machine) -> Result<Report, Failure> {
    // With thousands of workers, these files are too long for `Machine::read`.
    let read = async |path: &str| {
        let text = machine
            .output(&["sh", "-c", r#"[ ! -e "$0" ] || cat "$0""#, path])
            .await?;
        text.map_err(|why| machine.failure(why))
    };
    Ok(Report::parse(&read(STDOUT).await?, &read(STDERR).await?))
}

#[cfg(test)]
mod tests {
    use super::{Role::*, *};

    #[test]
    fn only_the_same_restore_is_continued_and_no_other_data_is_used() {
        let empty = Facts::default;
        let member = |id: &str| Facts {
            member_of: Some(id.into()),
            ..empty()
        };
        let running = || Facts {
            is_restoring: true,
            request: "same".into(),
            ..empty()
        };
        let restored = |id: &str| Facts {
            restored: Some(id.into()),
            request: "same".into(),
            ..member(id)
        };
        let emptied = || Facts {
            member_of: None,
            ..restored("a")
        };
        let reused = Facts {
            member_of: Some("b".into()),
            ..restored("a")
        };
        let other = Facts {
            request: "other".into(),
            ..restored("a")
        };
        for (machines, expected) in [
            ([empty(), empty()], [Ready, Ready]),
            ([empty(), running()], [Ready, First]),
            ([member("a"), restored("a")], [Ready, First]),
            ([emptied(), empty()], [Ready, Ready]),
            ([emptied(), member("a")], [Ready, OtherData]),
            ([reused, empty()], [OtherData, Ready]),
            ([running(), member("b")], [First, OtherData]),
            ([restored("a"), member("b")], [First, OtherData]),
            ([restored("a"), restored("b")], [First, OtherRestore]),
            ([other, member("a")], [OtherRestore, Ready]),
        ] {
            assert_eq!(roles(&machines, "same"), expected, "{machines:?}");
        }
    }
}
