//! What a machine has of a worker, and whether it can run a line.

use std::{net::SocketAddr, path::Path};

use super::{
    Release, RunCommand,
    service::{self, Service},
};
use crate::{
    ca::Keyring,
    client::{restore::mounts, volume::format::RUN_DIR},
    console::Failure,
    env::net,
    quote::quoted,
    run::{APP, Publish},
    ssh::{
        checks::Problems,
        helper::{RESOLVE_WITHIN, Step},
        machine::Machine,
        program::{self, INSTALLED, Installed, PREVIOUS},
        unit::{self, Unit, UnitState},
    },
};

/// The commands that install a package, by distribution.
const INSTALLERS: [(&str, &str); 3] = [
    (
        "apt-get",
        "apt-get install -y --no-remove fuse3 || { apt-get update; apt-get install -y --no-remove -o DPkg::Lock::Timeout=120 fuse3; }",
    ),
    ("dnf", "dnf install -y fuse3"),
    ("zypper", "zypper --non-interactive install fuse3"),
];

pub(super) struct Host {
    pub(super) machine: Machine,
    pub(super) state: UnitState,
    /// The name of its `run` in the lease.
    pub(super) runner: Option<String>,
    /// The unit that it had at first.
    pub(super) unit: Option<String>,
    /// Whether its directory has files to import.
    pub(super) has_files: bool,
    /// What it needs before its unit can start.
    pub(super) steps: Vec<Step>,
    /// Whether those replace this program.
    pub(super) replaces_program: bool,
    /// These write its certificate and its variables. A `run` would pick them up, so they wait until its unit is changed.
    pub(super) connect: Vec<Step>,
    /// These put the two back as they were.
    pub(super) reconnect: Vec<Step>,
    /// The paths of the application and of its variables, as far as this deploy adds them.
    pub(super) added: Vec<String>,
}

impl Host {
    pub(super) async fn survey(
        machine: Machine,
        service: &Service,
        keyring: &Keyring,
        problems: &mut Problems,
    ) -> Result<Self, Failure> {
        let path = service.unit.path();
        let unit = machine.read(&path).await?;
        if unit.as_ref().is_some_and(|it| !unit::is_unedited(it)) {
            problems.add(&machine.name, format!("{path} was edited; move the changes into `systemctl edit {}`, and delete that file", service.unit.0));
        }
        let certificate = machine
            .output(&["sed", "/END CERTIFICATE/q", &service.identity])
            .await?;
        if certificate.is_ok_and(|it| keyring.own(&it).is_none()) {
            problems.add(
                &machine.name,
                format!(
                    "{} belongs to another cluster; give that cluster's --ca-dir, or delete the \
                     file",
                    service.identity
                ),
            );
        }
        let mut host = Self {
            machine,
            state: UnitState::default(),
            runner: None,
            unit,
            has_files: false,
            steps: Vec::new(),
            replaces_program: false,
            connect: Vec::new(),
            reconnect: Vec::new(),
            added: Vec::new(),
        };
        host.look(service).await?;
        if host.state.is_masked {
            problems.add(
                &host.machine.name,
                format!(
                    "its unit is masked; run `systemctl unmask {}` there",
                    service.unit.0
                ),
            );
        }
        Ok(host)
    }

    /// Plans a new certificate and the variables, and how to put back what works of the present ones.
    pub(super) async fn plan_connection(
        &mut self,
        service: &Service,
        keyring: &Keyring,
        user: &str,
        endpoints: &[String],
    ) -> Result<(), Failure> {
        let machine = &self.machine;
        let pem = keyring.writer(&service.worker, &machine.name)?;
        self.connect = service
            .connect(
                (machine.address(0).trim_end_matches(":0"), user),
                endpoints,
                &pem,
            )
            .into();
        let is_valid = |pem: &String| keyring.own(pem).is_some_and(|it| keyring.is_valid(&it));
        if let Some(pem) = machine.read(&service.identity).await?.filter(is_valid) {
            self.reconnect
                .push(Step::write(&service.identity, &pem, Some(user)));
        }
        if let Some(text) = machine.read(&service.variables).await? {
            self.reconnect
                .push(Step::write(&service.variables, &text, None));
        }
        Ok(())
    }

    /// Whether it had the application and the variables of a unit before this deploy, and a program that knows its flags.
    pub(super) async fn can_run(&self, unit: &str) -> Result<bool, Failure> {
        let is_stamped = |unit| service::stamp_of(unit).serial > 0;
        if self.replaces_program
            && is_stamped(unit)
            && !self.unit.as_deref().is_some_and(is_stamped)
        {
            return Ok(false);
        }
        for path in service::needs(unit) {
            if self.added.contains(&path) || !self.machine.has(&path).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Finds out which `run` it has now.
    pub(super) async fn look(&mut self, service: &Service) -> Result<(), Failure> {
        (self.state, self.runner) = (service.unit.state(&self.machine).await?, None);
        if let Some(pid) = self.state.pid
            && let Ok(words) = self
                .machine
                .output(&["cat", &format!("/proc/{pid}/cmdline")])
                .await?
        {
            let name = words
                .split('\0')
                .find_map(|it| it.strip_prefix("--host-name="));
            self.runner = name.map(|name| crate::run::runner_name(name, pid));
        }
        Ok(())
    }

    pub(super) fn is(&self, runner: &str) -> bool {
        self.runner.as_deref() == Some(runner)
    }

    /// The same, or an earlier `run`: a program that keeps failing gives its host a new one each time.
    pub(super) fn may_be(&self, runner: &str) -> bool {
        self.is(runner)
            || self.state.exists && runner.starts_with(&format!("{} (", self.machine.name))
    }

    /// Some of the files that a program of root has written into the copy of its application.
    async fn written_into_app(&self, service: &Service) -> Result<Option<String>, Failure> {
        let Some(app) = self
            .unit
            .as_deref()
            .filter(|it| it.contains("\nUser=root\n"))
            .and_then(service::app_of)
        else {
            return Ok(None);
        };
        let script =
            r#"find "$0" -name __pycache__ -prune -o -type f -cnewer "$1" -print | head -n 20"#;
        let found = self
            .machine
            .output(&["sh", "-c", script, &app, &service.unit.path()])
            .await?;
        Ok(found
            .ok()
            .filter(|it| !it.is_empty())
            .map(|it| format!("{:?}", Vec::from_iter(it.lines()))))
    }

    /// Plans this program and FUSE. The program of a server is changed only by `init --upgrade`, one server at a time.
    pub(super) async fn plan_tools(
        &mut self,
        user: &str,
        problems: &mut Problems,
    ) -> Result<(), Failure> {
        let machine = &self.machine;
        match Installed::find(machine).await? {
            Some(it) if it.is_same || it.is_newer() => {}
            Some(it) if it.is_packaged() || Unit::server().state(machine).await?.exists => {
                let upgrade = || {
                    format!(
                        "its server has version {}; run `dos-cluster init --ssh ... --upgrade` first",
                        it.version
                    )
                };
                if it.is_older() {
                    problems.add(&machine.name, it.outdated_package().unwrap_or_else(upgrade));
                }
            }
            found => {
                self.replaces_program = found.is_some();
                let keep = Step::run(&["ln", "-f", INSTALLED, PREVIOUS]);
                self.steps.extend(self.replaces_program.then_some(keep));
                self.steps.push(Step::InstallProgram);
            }
        }
        self.steps.extend(program::plan_needrestart(machine).await?);
        if !machine.has("/dev/fuse").await? {
            problems.add(
                &machine.name,
                "it has no /dev/fuse; run `modprobe fuse` there, or give the container that device",
            );
        }
        if user != "root" && !machine.has_command("fusermount3").await? {
            for (tool, script) in INSTALLERS {
                if machine.has_command(tool).await? {
                    self.steps.push(Step::run(&["sh", "-c", script]));
                    return Ok(());
                }
            }
            problems.add(
                &machine.name,
                "it lacks fusermount3; install the package fuse3 there, as by `pacman -S fuse3`",
            );
        }
        Ok(())
    }

    /// The directory must be the user's, or else empty.
    pub(super) async fn plan_directory(
        &mut self,
        service: &Service,
        line: &RunCommand,
        (user, uid): (&str, u32),
        problems: &mut Problems,
    ) -> Result<(), Failure> {
        let (machine, dir) = (&self.machine, line.dir.as_str());
        let mut problem = |why: String| problems.add(&machine.name, why);
        let had_user = self
            .unit
            .as_ref()
            .and_then(|it| it.lines().find_map(|it| it.strip_prefix("User=")));
        if let Some(other) = had_user.filter(|it| *it != user) {
            problem(format!(
                "the worker's files belong to the user {other}; give --user {other}"
            ));
            return Ok(());
        }
        // Not even root can look into another user's mount.
        let sources = machine
            .output(&[
                "findmnt",
                "--noheadings",
                "--output=SOURCE",
                "--mountpoint",
                dir,
            ])
            .await?
            .unwrap_or_default();
        if let Some(source) = sources
            .lines()
            .find(|it| it.starts_with(mounts::RUN_SOURCE))
        {
            if !self.state.exists {
                problem(format!(
                    "{dir} is mounted by another `run` ({source}); stop that `run`, or choose \
                     another --dir"
                ));
            }
            return Ok(());
        }
        let give = Step::run(&["chown", &format!("{user}:"), dir]);
        let Ok(found) = machine
            .output(&["stat", "-L", "--format=%u %F", dir])
            .await?
        else {
            self.steps
                .extend([Step::run(&["mkdir", "-p", "-m", "700", dir]), give]);
            return Ok(());
        };
        let script =
            r#"find -H "$0" -mindepth 1 -maxdepth 1 ! -name "$1" ! -name lost+found -print -quit"#;
        let first = ["sh", "-c", script, dir, RUN_DIR];
        self.has_files = machine.output(&first).await?.is_ok_and(|it| !it.is_empty());
        let has_copy = machine.has(&format!("{dir}/{RUN_DIR}")).await?;
        match found.strip_suffix(" directory") {
            None => problem(format!("{dir} is not a directory")),
            _ if self.has_files && !has_copy && !line.imports => problem(format!(
                "{dir} has files; import them into {} with --import, or choose an empty --dir",
                service.worker
            )),
            Some(owner) if uid == 0 || owner == uid.to_string() => {}
            _ if self.has_files || has_copy => problem(format!(
                "{dir} belongs to another user; give that user as --user, or run there: chown -R \
                 {uid}:{uid} {}",
                quoted(dir)
            )),
            _ => self.steps.push(give),
        }
        Ok(())
    }

    pub(super) async fn check_application(
        &self,
        release: &Release,
        service: &Service,
        problems: &mut Problems,
    ) -> Result<(), Failure> {
        let Release { line, user, .. } = release;
        let (machine, name) = (&self.machine, Path::new(&line.command[0]));
        let path = if name.components().count() > 1 {
            &line.workdir.join(name)
        } else {
            name
        };
        // The program is not there yet, or a PATH of its own decides.
        let is_unknown = path.starts_with(&line.dir)
            || path.starts_with(&service.applications) && release.application.is_some()
            || path.is_relative() && release.sets_path();
        let Some(text) = path.to_str().filter(|_| !is_unknown) else {
            return Ok(());
        };
        // A user that is still to be made may do what everybody may.
        let tester = if machine.succeeds(&["id", user]).await? {
            user
        } else {
            "nobody"
        };
        let script = r#"IFS=:; case $0 in /*) set -- '' ;; *) set -- $PATH ;; esac; for it; do [ -f "$it/$0" ] && [ -x "$it/$0" ] && exit; done"#;
        if !machine
            .succeeds(&["runuser", "-u", tester, "--", "sh", "-c", script, text])
            .await?
        {
            problems.add(&machine.name, format!("{text} is missing, or the user {user} may not run it; --copy DIR puts an application on the hosts, and {APP} names it there"));
        }
        Ok(())
    }

    /// Compares the line with the units of the host's other workers. A standby has neither its mount nor the program's ports yet.
    pub(super) async fn check_neighbours(
        &self,
        service: &Service,
        line: &RunCommand,
        problems: &mut Problems,
    ) -> Result<(), Failure> {
        let machine = &self.machine;
        let listed = machine
            .output(&[
                "find",
                "/etc/systemd/system",
                "-maxdepth",
                "1",
                "-name",
                "dos-run-*.service",
            ])
            .await?;
        let listed = listed.map_err(|why| machine.failure(why))?;
        for path in listed.lines().filter(|it| *it != service.unit.path()) {
            let text = machine.read(path).await?.unwrap_or_default();
            let values = |flag| unit::values(&text, flag);
            let other = [values("--job"), values("--worker")].concat().join("/");
            let published = values("--publish")
                .into_iter()
                .flat_map(|it| it.parse::<Publish>());
            let mut taken: Vec<_> = published.flat_map(|it| [it.public, it.local]).collect();
            taken.extend(
                values("--http-listen")
                    .iter()
                    .flat_map(|it| it.parse::<SocketAddr>()),
            );
            for own in line.published.iter().chain(&line.other_ports) {
                if taken.iter().any(|it| overlap(*it, *own)) {
                    problems.add(
                        &machine.name,
                        format!(
                            "port {} belongs to worker {other}, even while this host is only its \
                             standby; choose another port",
                            own.port()
                        ),
                    );
                }
            }
            for dir in values("--dir") {
                if Path::new(&dir).starts_with(&line.dir) || Path::new(&line.dir).starts_with(&dir)
                {
                    problems.add(
                        &machine.name,
                        format!(
                            "{dir} belongs to worker {other}; choose a --dir that is neither \
                             inside nor above it"
                        ),
                    );
                }
            }
        }
        Ok(())
    }

    /// Returns the published addresses at which other hosts must reach this one. A `run` that is there already has its ports itself.
    pub(super) async fn check_ports(
        &self,
        line: &RunCommand,
        problems: &mut Problems,
    ) -> Result<Vec<String>, Failure> {
        let (mut open, mut tried) = (Vec::new(), std::collections::BTreeSet::new());
        for address in line
            .published
            .iter()
            .chain(&line.other_ports)
            .filter(|_| self.unit.is_none() && self.state.pid.is_none())
        {
            let is_public = line.published.contains(address) && address.ip().is_unspecified();
            // The program may listen at an address that its container gets later.
            let is_here = address.ip().is_unspecified() || address.ip().is_loopback();
            if is_here
                && tried.insert(address.port())
                && problems.check_port(&self.machine, *address).await?
                && is_public
            {
                let port = address.port();
                let own = self.machine.address(port);
                let takes_ipv6 = line
                    .published
                    .iter()
                    .any(|it| it.port() == port && it.is_ipv6());
                if !takes_ipv6 && self.is_only_ipv6().await {
                    problems.add(&self.machine.name, format!("it is reached by IPv6, but port {port} is published only for IPv4; leave the address out of --publish, or write '[::]:{port}=LOCAL'"));
                } else {
                    open.push(own);
                }
            }
        }
        Ok(open)
    }

    pub(super) async fn is_only_ipv6(&self) -> bool {
        let found = net::resolve(&self.machine.address(0), RESOLVE_WITHIN).await;
        found.is_ok_and(|all| all.iter().all(SocketAddr::is_ipv6))
    }
}

/// Whether two listeners may keep each other from their addresses.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    one.port() == other.port()
        && (one.ip() == other.ip() || one.ip().is_unspecified() || other.ip().is_unspecified())
}

/// Says which files the program has written into its application, where only one host has them.
pub(super) async fn unreplicated_files(
    hosts: &[Host],
    service: &Service,
) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    for host in hosts {
        if let Some(files) = host.written_into_app(service).await? {
            found.push(format!(
                "{files} on {}, which the program has written, and which are not replicated; \
                 to keep them, move them into its --dir",
                host.machine.name
            ));
        }
    }
    Ok(found)
}
