//! What the user's machine keeps of a cluster: the directory of its CA, which also has the file `env` once the cluster is formed.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::helper;
use crate::{
    ca::Keyring,
    client::IDENTITY_VARIABLE,
    console::{Context, DEFAULT_ENDPOINT, Exit, Failure, cannot, replace::update},
    env::tls,
    pb,
    quote::quoted,
};

const ENDPOINTS: &str = "export DOS_CLUSTER_ENDPOINTS=";
/// Ends each line of [`Site::relocation`].
const IF_MOVED: &str = " # if this folder was moved\n";

pub(super) struct Site {
    pub(super) keyring: Keyring,
    /// Empty until the cluster is formed.
    pub(super) endpoints: Vec<String>,
}

/// How the machines were last reached. `exec` and `logs` go by it.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Hosts {
    /// By the machine's name, and by the one that it has in a lease.
    pub(super) destinations: BTreeMap<String, String>,
    /// The names in the lease of those that each worker was last deployed to.
    pub(super) workers: BTreeMap<String, Vec<String>>,
}

/// Names the file of variables to a user who has formed a cluster through ssh, but has called the default endpoint in vain.
pub(crate) fn suggest_variables(context: &Context, mut failure: Failure) -> Failure {
    if failure.exit == Exit::CannotConnect
        && failure.is_outage
        && context.endpoints == [DEFAULT_ENDPOINT]
        && let Ok(site) = Site::find(context, None)
        && !site.endpoints.is_empty()
    {
        let step = format!(
            "for the cluster of `init --ssh`, first run: {}",
            site.source()
        );
        failure.tries.insert(0, step);
    }
    failure
}

impl Site {
    pub(super) fn of(context: &Context, targets: &super::Targets) -> Result<Self, Failure> {
        let mut site = Self::find(context, targets.ca_dir.as_deref())?;
        if let Some(valid_for) = targets.valid_for {
            site.keyring.valid_for = valid_for.min(crate::env::time::LONGEST_WAIT);
        }
        Ok(site)
    }

    /// Says when the first certificate of the admin and the servers expires, and how to renew it.
    pub(super) fn expiry(&self, status: &pb::StatusResponse) -> Option<String> {
        let (endpoints, known) = (
            endpoints(status),
            self.hosts().unwrap_or_default().destinations,
        );
        let hosts: Vec<_> = endpoints.iter().map(|it| tls::host_of(it)).collect();
        let destinations = hosts
            .iter()
            .map(|it| known.get(*it).map_or(*it, String::as_str));
        Some(format!(
            "the cluster's certificates expire on {}; renew them before that with `dos-cluster init --ssh {} --upgrade`",
            tls::date(self.keyring.first_expiry(&hosts)?),
            Vec::from_iter(destinations).join(",")
        ))
    }

    pub(super) fn find(context: &Context, ca_dir: Option<&Path>) -> Result<Self, Failure> {
        let dir = match (ca_dir, &context.identity) {
            (Some(dir), _) => dir.to_owned(),
            // The default directory may well be that of another cluster.
            (None, Some(identity)) => Keyring::beside(identity).ok_or_else(|| {
                Failure::usage(format!(
                    "this command needs the cluster's CA key, but there is no CA key in the \
                     directory of the identity file {}",
                    identity.display()
                ))
                .try_next(format!(
                    "--ca-dir DIR, with the CA's directory, or unset {IDENTITY_VARIABLE}"
                ))
            })?,
            (None, None) => {
                let given = std::env::var_os("XDG_CONFIG_HOME")
                    .map(PathBuf::from)
                    .filter(|it| it.is_absolute());
                let base = given.or_else(|| Some(std::env::home_dir()?.join(".config")));
                base.context("this user has no home directory; give --ca-dir")?
                    .join("dos-cluster")
            }
        };
        let dir = std::path::absolute(&dir).map_err(|error| cannot("use", &dir, &error))?;
        let mut site = Self {
            keyring: Keyring::new(dir),
            endpoints: Vec::new(),
        };
        let text =
            helper::read(site.file()).map_err(|error| cannot("read", &site.file(), &error))?;
        if let Some(list) = text.lines().find_map(|it| it.strip_prefix(ENDPOINTS)) {
            site.endpoints = list
                .trim()
                .trim_matches(['\'', '"'])
                .split(',')
                .map(String::from)
                .collect();
        }
        Ok(site)
    }

    pub(super) fn file(&self) -> PathBuf {
        self.keyring.dir.join("env")
    }

    fn hosts_file(&self) -> PathBuf {
        self.keyring.dir.join("hosts.json")
    }

    pub(super) fn hosts(&self) -> Result<Hosts, Failure> {
        let file = self.hosts_file();
        let text = helper::read(&file).map_err(|error| cannot("read", &file, &error))?;
        self.parse_hosts(text.as_bytes())
    }

    fn parse_hosts(&self, text: &[u8]) -> Result<Hosts, Failure> {
        if text.is_empty() {
            return Ok(Hosts::default());
        }
        serde_json::from_slice(text).map_err(|error| {
            Failure::error(format!(
                "{} is corrupt: {error}",
                self.hosts_file().display()
            ))
            .try_next("delete it; the next deploy writes it again")
        })
    }

    /// Replaces a file that is damaged.
    pub(super) fn update_hosts(&self, change: impl FnOnce(&mut Hosts)) -> Result<(), Failure> {
        let changed = |old: Vec<u8>| {
            let mut hosts = self.parse_hosts(&old).unwrap_or_default();
            change(&mut hosts);
            format!("{:#}\n", serde_json::json!(hosts)).into_bytes()
        };
        update(&self.hosts_file(), |old| old.map(changed)).map(drop)
    }

    /// The shell command that sets the variables.
    pub(super) fn source(&self) -> String {
        format!(". {}", quoted(&self.file().to_string_lossy()))
    }

    /// The context of the cluster's admin.
    pub(super) fn admin(&self, context: &Context, endpoints: Vec<String>) -> Context {
        let mut admin = context.with_identity(Some(self.keyring.admin()));
        admin.endpoints = endpoints;
        admin
    }

    /// The same for a cluster that must exist. `--endpoints` counts only for one that was formed by hand: a shell may still have those of `dev`.
    pub(super) fn cluster(&self, context: &Context) -> Result<Context, Failure> {
        let endpoints = if self.endpoints.is_empty() {
            &context.endpoints
        } else {
            &self.endpoints
        };
        if !self.keyring.exists() || *endpoints == [DEFAULT_ENDPOINT] {
            return Err(Failure::usage(format!(
                "no cluster is configured in {}",
                self.keyring.dir.display()
            ))
            .try_next("dos-cluster init --ssh HOST,HOST,HOST")
            .try_next("--ca-dir DIR and --endpoints, for a cluster that was formed by hand"));
        }
        Ok(self.admin(context, endpoints.clone()))
    }

    /// The lines by which a copy of the directory finds its own identity. Only bash and zsh, which have `declare`, know the path of a file that
    /// they source. Other shells find the same place below another home.
    fn relocation(&self) -> String {
        let admin = self.keyring.admin();
        let name = IDENTITY_VARIABLE;
        let mut lines = String::new();
        if let Some(below) = std::env::home_dir().and_then(|home| admin.strip_prefix(home).ok()) {
            let below = below.to_string_lossy();
            lines += &format!(
                r#"test -r "${name}" || export {name}="$HOME"/{}{IF_MOVED}"#,
                quoted(&below)
            );
        }
        let beside = r#""$(dirname -- "${BASH_SOURCE:-$0}")/admin.pem""#;
        lines
            + &format!(
                r#"! command -v declare >/dev/null || eval '{name}=$(realpath -qse -- {beside} || echo "${name}")'{IF_MOVED}"#
            )
    }

    /// Writes the two variables, and keeps any other line.
    pub(super) fn remember(&self, status: &pb::StatusResponse) -> Result<(), Failure> {
        let identity = format!("export {IDENTITY_VARIABLE}=");
        let own = format!(
            "{ENDPOINTS}{}\n{identity}{}\n{}",
            quoted(&endpoints(status).join(",")),
            quoted(&self.keyring.admin().to_string_lossy()),
            self.relocation()
        );
        let merge = |old: Vec<u8>| {
            let old = String::from_utf8_lossy(&old);
            let others = old.split_inclusive('\n').filter(|it| {
                !it.starts_with(ENDPOINTS) && !it.starts_with(&identity) && !it.ends_with(IF_MOVED)
            });
            others.fold(own, |all, line| all + line).into_bytes()
        };
        update(&self.file(), |old| old.map(merge)).map(drop)
    }
}

pub(super) fn members(status: &pb::StatusResponse) -> impl Iterator<Item = &pb::Member> {
    status.members.iter().filter_map(|it| it.member.as_ref())
}

pub(super) fn endpoints(status: &pb::StatusResponse) -> Vec<String> {
    members(status)
        .map(|it| it.client_address.clone())
        .collect()
}

/// The members that answer the leader. The ports of the others cannot be checked.
pub(super) fn live_members(status: &pb::StatusResponse) -> impl Iterator<Item = &pb::Member> {
    let live = status
        .members
        .iter()
        .filter(|it| it.leader || it.last_answer_ms.is_some_and(|ms| ms < 1000));
    live.filter_map(|it| it.member.as_ref())
}
