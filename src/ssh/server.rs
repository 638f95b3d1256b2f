//! What a machine has of a server, and the steps that give it the rest.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use super::{
    archive::Archive,
    checks::Problems,
    helper::{self, Step},
    machine::Machine,
    program::{self, Installed, VERSION},
    unit::{self, Unit},
};
use crate::{
    ca::Keyring,
    console::{Failure, cannot},
    env::{
        net,
        tls::{self, CA_FILE, CERTIFICATE_FILE, Certificate, KEY_FILE},
    },
    node::config::{ConfigLayer, NodeConfig},
};

pub(super) const SETTINGS: &str = "/etc/dos-cluster.toml";
const CERTS: &str = "/etc/dos-cluster/certs";
pub(super) const DATA: &str = "/var/lib/dos-cluster";
const SYSUSERS: &str = "/etc/sysusers.d/dos-cluster.conf";
pub(super) const USER: &str = "dos-cluster";

/// What a command does with its servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    SetUp,
    Upgrade,
    Restore,
}

pub(super) struct Server {
    pub(super) machine: Machine,
    /// The client address and the peer address that it advertises.
    pub(super) addresses: [String; 2],
    /// Those of them at which something listens already.
    pub(super) listening: Vec<String>,
    /// Whether it was ever admitted to a cluster.
    pub(super) has_data: bool,
    pub(super) certificate: Option<Certificate>,
    /// The steps before installing the certificate and starting the unit.
    steps: Vec<Step>,
    /// These wait for a restore, so that one with a wrong key or prefix leaves neither behind.
    archive_steps: Vec<Step>,
    pub(super) restarts: bool,
}

impl Server {
    pub(super) async fn survey(
        machine: Machine,
        keyring: &Keyring,
        archive: Option<&Archive>,
        purpose: Purpose,
        problems: &mut Problems,
    ) -> Result<Self, Failure> {
        let upgrades = purpose == Purpose::Upgrade;
        let has_data = machine.has(&format!("{DATA}/IDENTITY")).await?;
        let pem = machine.read(&format!("{CERTS}/{CERTIFICATE_FILE}")).await?;
        let certificate = pem.as_ref().and_then(|it| keyring.own(it));
        // A machine that has lost only its data may still have a certificate of a CA that was lost too.
        if has_data && pem.is_none() {
            problems.add(
                &machine.name,
                format!(
                    "its server has no certificate in {CERTS}, and --ssh manages only clusters with TLS; \
                     upgrade it by hand, with `insecure = true` in {SETTINGS} if it has no TLS, as upgrading.md says"
                ),
            );
        } else if certificate.is_none()
            && (has_data || pem.is_some() && purpose != Purpose::Restore)
        {
            let (place, ca) = (if has_data { DATA } else { CERTS }, keyring.dir.display());
            problems.add(
                &machine.name,
                format!(
                    "{place} belongs to another cluster, and not to the one whose CA is in {ca}; \
                     give the other cluster's --ca-dir, or choose another machine"
                ),
            );
        }
        let state = Unit::server().state(&machine).await?;
        if state.is_masked {
            problems.add(
                &machine.name,
                "its unit is masked; run `systemctl unmask dos-cluster` there",
            );
        }
        let mut server = Self {
            addresses: [7420, 7421].map(|port| machine.address(port)),
            listening: Vec::new(),
            machine,
            has_data,
            certificate,
            steps: Vec::new(),
            archive_steps: Vec::new(),
            restarts: !has_data,
        };
        server.plan_program(state.pid, upgrades, problems).await?;
        server
            .steps
            .extend(program::plan_needrestart(&server.machine).await?);
        server.plan_unit(state.exists, upgrades).await?;
        server.plan_settings(state.pid.is_some(), problems).await?;
        if let Some(archive) = archive {
            server
                .plan_archive(archive, state.pid, purpose, problems)
                .await?;
        }
        Ok(server)
    }

    async fn plan_program(
        &mut self,
        pid: Option<u32>,
        upgrades: bool,
        problems: &mut Problems,
    ) -> Result<(), Failure> {
        let machine = &self.machine;
        let Some(installed) = Installed::find(machine).await? else {
            self.steps.push(Step::InstallProgram);
            return Ok(());
        };
        let version = &installed.version;
        if self.has_data && !upgrades {
            if installed.is_older() {
                machine.say(&format!(
                    "has version {version}; --upgrade installs {VERSION}"
                ));
            }
        } else if installed.is_too_old() && pid.is_some() && self.has_data {
            problems.add(
                &machine.name,
                format!(
                    "it runs version {version}, and only 0.7.0 is upgraded server by server; run this command with \
                     dos-cluster 0.7.0 first, or stop all servers and install {VERSION} by hand"
                ),
            );
        } else if let Some(why) = installed.outdated_package() {
            problems.add(&machine.name, why);
        } else if installed.is_newer() && pid.is_some() && self.has_data {
            problems.add(
                &machine.name,
                format!(
                    "it runs version {version}, and this is {VERSION}; run this command with the \
                     newer dos-cluster"
                ),
            );
        } else if !installed.is_same && !installed.is_packaged() {
            self.steps.push(Step::InstallProgram);
            self.restarts = true;
        } else if let Some(pid) = pid {
            self.restarts |= !machine
                .succeeds(&["test", installed.path, "-ef", &format!("/proc/{pid}/exe")])
                .await?;
        }
        Ok(())
    }

    async fn plan_archive(
        &mut self,
        archive: &Archive,
        pid: Option<u32>,
        purpose: Purpose,
        problems: &mut Problems,
    ) -> Result<(), Failure> {
        let steps = archive.steps(&self.machine, problems).await?;
        if let Some(pid) = pid.filter(|_| self.has_data)
            && (!steps.is_empty() || Archive::is_pending(&self.machine, pid).await?)
        {
            self.restarts = true;
            if purpose == Purpose::SetUp {
                problems.add(
                    &self.machine.name,
                    "its server must restart for the archive's settings; add --upgrade, which \
                     restarts one server at a time",
                );
            }
        }
        self.archive_steps = steps;
        Ok(())
    }

    async fn plan_unit(&mut self, exists: bool, upgrades: bool) -> Result<(), Failure> {
        if !self.machine.succeeds(&["id", USER]).await? {
            self.steps.push(Step::write(
                SYSUSERS,
                include_str!("../../deploy/dos-cluster.sysusers"),
                None,
            ));
            self.steps.push(Step::run(&["systemd-sysusers", SYSUSERS]));
        }
        let (path, shipped) = (
            Unit::server().path(),
            unit::stamped(include_str!("../../deploy/dos-cluster.service")),
        );
        let is_due = match self.machine.read(&path).await? {
            Some(file) if upgrades && !unit::is_unedited(&file) => {
                self.machine
                    .say(&format!("{path} was edited, and stays as it is"));
                false
            }
            Some(file) => upgrades && file != shipped,
            None => !exists,
        };
        if is_due {
            self.steps.push(Step::write(&path, &shipped, None));
            self.restarts |= upgrades;
        }
        Ok(())
    }

    async fn plan_settings(&mut self, runs: bool, problems: &mut Problems) -> Result<(), Failure> {
        let machine = &self.machine;
        // A name that cannot be resolved is reported with the ports.
        let found = net::resolve(&self.addresses[0], Duration::from_secs(15))
            .await
            .unwrap_or_default();
        let any = if found.iter().any(SocketAddr::is_ipv6) {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        let old = machine.read(SETTINGS).await?;
        let text = old
            .as_deref()
            .unwrap_or(include_str!("../../deploy/dos-cluster.toml"));
        let (text, config) = match complete(text, any, |port| machine.address(port)) {
            Ok(completed) => completed,
            Err(why) => {
                problems.add(
                    &machine.name,
                    format!(
                        "{SETTINGS} was edited, and conflicts with this command: {}",
                        why.trim().replace('\n', "\n    ")
                    ),
                );
                return Ok(());
            }
        };
        self.addresses = [config.client_address(), config.peer_address()].map(String::from);
        if old.as_ref() != Some(&text) {
            self.steps.push(Step::write(SETTINGS, &text, None));
        }
        let ports = [
            &config.client_listen,
            &config.peer_listen,
            &config.http_listen,
        ];
        for (place, listen) in ports.into_iter().enumerate() {
            // The server of a fresh package has the ports, but on loopback.
            let listens = match listen.parse() {
                Ok(address) if !runs => problems.check_port(machine, address).await?,
                _ => runs && self.has_data,
            };
            self.listening
                .extend(self.addresses.get(place).filter(|_| listens).cloned());
        }
        Ok(())
    }

    /// All steps. The certificate comes from a `folder`, which a dry run lacks.
    pub(super) fn steps(&self, folder: Option<&Path>) -> Result<Vec<Step>, Failure> {
        let unit = Unit::server();
        let mut steps = [&self.steps[..], &self.archive_steps].concat();
        steps.extend(certificate_steps(folder)?);
        steps.extend(unit.enable());
        steps.push(unit.step(if self.restarts { "restart" } else { "start" }));
        Ok(steps)
    }

    /// Takes the steps that a restore needs, and leaves the archive's settings and the start to [`Self::set_up`].
    pub(super) async fn install(&mut self, keyring: &Keyring) -> Result<(), Failure> {
        let folder = keyring.server(&self.machine.name, self.certificate.is_none())?;
        let mut steps = std::mem::take(&mut self.steps);
        steps.extend(certificate_steps(Some(&folder))?);
        self.machine.apply(steps).await?;
        let pem = self
            .machine
            .read(&format!("{CERTS}/{CERTIFICATE_FILE}"))
            .await?;
        self.certificate = pem.and_then(|it| keyring.own(&it));
        Ok(())
    }

    pub(super) async fn set_up(&self, keyring: &Keyring, renews: bool) -> Result<(), Failure> {
        // A replacement does not get the key of the machine that was lost.
        let folder = keyring.server(&self.machine.name, renews || self.certificate.is_none())?;
        let Err(failure) = self.machine.apply(self.steps(Some(&folder))?).await else {
            return Ok(());
        };
        let is_active = ["systemctl", "is-active", &Unit::server().0];
        match self.machine.succeeds(&is_active).await {
            Ok(false) => Err(self.with_output(failure).await),
            _ => Err(failure),
        }
    }

    pub(super) async fn with_output(&self, mut failure: Failure) -> Failure {
        failure.message += &Unit::server().last_output(&self.machine).await;
        failure
    }
}

pub(super) fn certificate_steps(folder: Option<&Path>) -> Result<Vec<Step>, Failure> {
    let step = |name| {
        let text = folder
            .map(|it| helper::read(it.join(name)).map_err(|error| cannot("read", it, &error)));
        Ok(Step::write(
            &format!("{CERTS}/{name}"),
            &text.transpose()?.unwrap_or_default(),
            Some(USER),
        ))
    };
    [CA_FILE, KEY_FILE, CERTIFICATE_FILE]
        .into_iter()
        .map(step)
        .collect()
}

/// Adds the settings that a cluster needs to a file, and changes none that it has.
fn complete(
    text: &str,
    any: IpAddr,
    address: impl Fn(u16) -> String,
) -> Result<(String, NodeConfig), String> {
    let given: toml::Table = text.parse().map_err(|it: toml::de::Error| it.to_string())?;
    let port = |key, usual| {
        given
            .get(key)
            .and_then(|it| it.as_str()?.rsplit_once(':')?.1.parse().ok())
            .unwrap_or(usual)
    };
    let (client, peer) = (port("listen", 7420), port("peer_listen", 7421));
    let mut lines: Vec<_> = text.split_inclusive('\n').map(String::from).collect();
    for (key, value, is_fixed) in [
        ("listen", SocketAddr::new(any, client).to_string(), false),
        ("peer_listen", SocketAddr::new(any, peer).to_string(), false),
        ("advertise", address(client), true),
        ("advertise_peer", address(peer), true),
        ("certs", CERTS.into(), true),
    ] {
        let line = format!("{key} = {value:?}\n");
        match (
            given.get(key),
            lines
                .iter()
                .position(|it| it.starts_with(&format!("# {key} = "))),
        ) {
            (Some(other), _) if is_fixed && other.as_str() != Some(&value) => {
                return Err(format!("{key} is {other}, but must be {value:?} or unset"));
            }
            (Some(_), _) => {}
            (None, Some(example)) => lines.insert(example, line),
            (None, None) => lines.push(format!("\n{line}")),
        }
    }
    let text = lines.concat();
    let config = NodeConfig::from_layers([ConfigLayer::from_toml(Path::new(SETTINGS), &text)]);
    let config = config.map_err(|it| it.to_string())?;
    // The server would refuse to start.
    let legacy = config.legacy_listen.given().filter(|_| !config.insecure);
    if let Some(address) = legacy.filter(|it| !tls::is_loopback(tls::host_of(it))) {
        return Err(format!(
            "legacy_listen is {address}, where other machines need no certificate; run `dos-cluster gateway` \
             on the workers' hosts instead, or add `insecure = true`"
        ));
    }
    Ok((text, config))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_added_and_none_is_changed() {
        let completed = |text: &str| {
            complete(text, Ipv4Addr::UNSPECIFIED.into(), |port| {
                format!("n1:{port}")
            })
        };
        for edited in [
            "listen = '0.0.0.0:8000' # mine",
            "\u{feff}listen = '0.0.0.0:8000'\r\n",
        ] {
            let (text, config) = completed(edited).unwrap();
            assert!(text.starts_with(edited));
            assert_eq!(
                (config.client_address(), config.peer_address()),
                ("n1:8000", "n1:7421")
            );
            assert_eq!(completed(&text).unwrap().0, text);
        }
        for (wrong, word) in [
            ("advertise = 'n2:7420'", "must be"),
            ("certs = '/mine'", "must be"),
            ("hartbeat = '1s'", "hartbeat"),
            ("x", "line 1"),
        ] {
            assert!(completed(wrong).unwrap_err().contains(word), "{wrong}");
        }
    }
}
