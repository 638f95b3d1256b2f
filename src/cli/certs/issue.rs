//! The verbs that write certificates. Each returns what it has written, and what to do next.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, ValueEnum};

use super::Row;
use crate::{
    ca::{
        authority::{self, Authority, Order, Step},
        orders::{ADMIN_FILE, LOOPBACK, client, host, node, shared_names, within},
    },
    console::{Failure, Output, arguments},
    domain::{JobName, WorkerName, WorkerRef},
    env::{
        time,
        tls::{self, CERTIFICATE_FILE, KEY_FILE, Role},
    },
};

type Written = Result<(Vec<Row>, String), Failure>;

#[derive(Debug, Args)]
struct Terms {
    /// Another DNS name or IP address for nodes, such as one name for all of them; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = host)]
    also: Vec<String>,
    /// How long the certificates are valid
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = arguments::positive_duration)]
    valid_for: Duration,
}

impl Terms {
    fn issue(&self, authority: &mut Authority, orders: Vec<Order>) -> Result<Vec<Row>, Failure> {
        let issue = |mut order: Order| {
            if order.role == Role::Node {
                order
                    .hosts
                    .extend(self.also.iter().cloned().chain(LOOPBACK.map(str::to_owned)));
                let mut seen = BTreeSet::new();
                order.hosts.retain(|host| seen.insert(host.clone()));
            }
            let issued = authority.issue(&order, self.valid_for.min(time::LONGEST_WAIT))?;
            Ok(Row {
                path: Some(order.path.display().to_string()),
                ..issued.into()
            })
        };
        orders.into_iter().map(issue).collect()
    }
}

/// Refuses to overwrite a key, or any other file.
fn check_new(order: &Order) -> Result<(), Failure> {
    let path = &order.path;
    let is_free =
        !path.exists() || order.is_folder && path.is_dir() && !path.join(KEY_FILE).exists();
    if is_free {
        return Ok(());
    }
    let failure = Failure::refused(format!("{} exists already", path.display()));
    Err(failure.try_next(format!(
        "another path, or dos-cluster certs renew {}",
        path.display()
    )))
}

/// Create a CA, a folder for each node, and admin.pem
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster certs create --dir certs n1.example n2.example n3.example
  dos-cluster certs create --dir certs --cluster prod --also dos.example 10.0.0.1 10.0.0.2 10.0.0.3")]
pub(super) struct Create {
    /// DNS name or IP address that each node advertises
    #[arg(value_name = "HOST", required = true, value_delimiter = ',', value_parser = host)]
    hosts: Vec<String>,
    /// Name of the cluster in its certificates
    #[arg(long, value_name = "NAME", default_value = "default", value_parser = tls::cluster_name)]
    cluster: String,
    #[command(flatten)]
    terms: Terms,
}

impl Create {
    pub(super) fn run(self, dir: &Path) -> Written {
        let hosts: BTreeSet<_> = self.hosts.iter().collect();
        let mut orders: Vec<_> = hosts
            .iter()
            .map(|host| node(host, dir.join(host)))
            .collect();
        orders.push(client(Role::Admin, dir.join(ADMIN_FILE)));
        orders.iter().try_for_each(check_new)?;
        let rows = self
            .terms
            .issue(&mut Authority::create(dir, &self.cluster)?, orders)?;
        let next = format!(
            "copy each folder to its node, for `serve --certs FOLDER`; give commands --identity {}; keep {} off the nodes",
            dir.join(ADMIN_FILE).display(),
            dir.join(authority::CA_KEY).display()
        );
        Ok((rows, next))
    }
}

/// Makes certificates for a cluster on this machine. Returns the folder for its nodes, and the admin's file.
pub(in crate::cli) fn for_loopback(dir: &Path) -> Result<(PathBuf, PathBuf), Failure> {
    let terms = Terms {
        also: Vec::new(),
        valid_for: time::LONGEST_WAIT,
    };
    Create {
        hosts: vec![LOOPBACK[0].to_owned()],
        cluster: "local".to_owned(),
        terms,
    }
    .run(dir)?;
    Ok((dir.join(LOOPBACK[0]), dir.join(ADMIN_FILE)))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RoleName {
    /// Everything; the only role on the peer port
    Node,
    /// Everything on the client port
    Admin,
    /// Append, checkpoint, read, restore and take over one job, or one worker
    Writer,
    /// Make backups
    Backup,
    /// Status, lists and metrics; no journal bytes
    Viewer,
}

/// Issue a certificate for a client, or for one more node
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster certs issue --dir certs --role writer --job orders --worker w1 --out w1.pem
  dos-cluster certs issue --dir certs --role viewer --out prometheus.pem
  dos-cluster certs issue --dir certs --role node n4.example

A client gets one file with its certificate, the CA's and its key. A node gets a folder, and the names that all others share.")]
pub(super) struct Issue {
    /// What the certificate allows
    #[arg(long, value_enum)]
    role: RoleName,
    /// For a node: the DNS name or IP address that it advertises. For a writer: its only worker, in place of --job and --worker
    #[arg(value_name = "HOST|JOB/WORKER", value_parser = holder)]
    holder: Option<Holder>,
    /// For a writer: its job
    #[arg(long)]
    job: Option<JobName>,
    /// For a writer: its only worker [default: all of the job]
    #[arg(long, requires = "job")]
    worker: Option<WorkerName>,
    /// Name in the audit log and for `certs revoke` [default: the host, the job and worker, or the file's name]
    #[arg(long)]
    name: Option<String>,
    /// File to write; for a node, the folder [default for a node: DIR/HOST]
    #[arg(long, value_name = "PATH")]
    out: Option<PathBuf>,
    #[command(flatten)]
    terms: Terms,
}

#[derive(Debug, Clone)]
enum Holder {
    Host(String),
    Worker(WorkerRef),
}

fn holder(text: &str) -> Result<Holder, String> {
    match text.parse() {
        Ok(worker) => Ok(Holder::Worker(worker)),
        Err(_) => host(text).map(Holder::Host),
    }
}

impl Issue {
    pub(super) fn run(mut self, dir: &Path) -> Written {
        let mut host = None;
        match self.holder {
            Some(Holder::Worker(it)) if self.job.is_none() => {
                (self.job, self.worker) = (Some(it.job), Some(it.worker))
            }
            Some(Holder::Worker(_)) => {
                return Err(Failure::usage("give either JOB/WORKER or --job"));
            }
            Some(Holder::Host(it)) => host = Some(it),
            None => {}
        }
        let role = match (self.role, self.job) {
            (RoleName::Writer, Some(job)) => Role::Writer(job, self.worker),
            (RoleName::Writer, None) => {
                return Err(Failure::usage("--role writer needs --job or JOB/WORKER"));
            }
            (_, Some(_)) => {
                return Err(Failure::usage(
                    "--job applies only to --role writer: the other roles are for the whole \
                     cluster",
                ));
            }
            (RoleName::Node, _) => Role::Node,
            (RoleName::Admin, _) => Role::Admin,
            (RoleName::Backup, _) => Role::Backup,
            (RoleName::Viewer, _) => Role::Viewer,
        };
        let mut order = match (role, host, self.out) {
            (Role::Node, Some(host), out) => node(&host, out.unwrap_or_else(|| dir.join(&host))),
            (Role::Node, None, _) => {
                return Err(Failure::usage(
                    "a node's certificate needs its host, as in --role node n4.example",
                ));
            }
            (role, None, Some(out)) if self.terms.also.is_empty() => client(role, out),
            (_, None, None) => {
                return Err(Failure::usage("a client's certificate needs --out FILE"));
            }
            _ => {
                return Err(Failure::usage(
                    "HOST and --also apply only to --role node; name a client's certificate file \
                     with --out",
                ));
            }
        };
        order.name = self.name.unwrap_or(order.name);
        let mut authority = Authority::open(dir)?;
        check_new(&order)?;
        if order.role == Role::Node {
            order.hosts.extend(shared_names(dir)?);
        }
        let flag = if order.is_folder {
            "serve --certs"
        } else {
            "--identity"
        };
        let next = format!("use it with `dos-cluster {flag} {}`", order.path.display());
        Ok((self.terms.issue(&mut authority, vec![order])?, next))
    }
}

/// The orders that renew certificates, once all of them are known to be this CA's.
fn renewals(
    authority: &Authority,
    dir: &Path,
    paths: Vec<PathBuf>,
    output: &Output,
) -> Result<Vec<Order>, Failure> {
    let renewal = |mut path: PathBuf| {
        if path.ends_with(CERTIFICATE_FILE) {
            path.set_file_name(".");
        }
        let (old, chain) = authority::read(&path)?;
        authority.check_own(&path, &chain[0], &old.serial)?;
        // Not refused: so a host gets back in whose key was stolen.
        if authority::revoked_mark(dir, &old.serial).exists() {
            output.warn(&format!(
                "warning: {} was revoked; whoever gets the new file has access again",
                path.display()
            ));
        }
        Ok(Order {
            role: old.subject.role,
            name: old.name,
            hosts: old.hosts,
            is_folder: path.is_dir(),
            path,
        })
    };
    paths.into_iter().map(renewal).collect()
}

#[derive(Debug, Args)]
pub(super) struct Renew {
    /// Files of clients and folders of nodes [default: all in DIR that are not revoked]
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    #[command(flatten)]
    terms: Terms,
}

impl Renew {
    pub(super) fn run(self, dir: &Path, output: &Output) -> Written {
        let mut authority = Authority::open(dir)?;
        let find = |path: &PathBuf| {
            Some(dir.join(path))
                .filter(|inside| !path.exists() && inside.exists())
                .unwrap_or(path.clone())
        };
        let paths = match self.paths.is_empty() {
            true => within(dir)?,
            false => self.paths.iter().map(find).collect(),
        };
        let orders = renewals(&authority, dir, paths, output)?;
        let next = "copy them to where they are used; nothing needs a restart. The old ones stay valid: `certs list` shows them, for `certs revoke --serial`".to_owned();
        Ok((self.terms.issue(&mut authority, orders)?, next))
    }
}

/// Replace the CA, in three steps without downtime
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster certs replace-ca add --dir certs w1.pem
  dos-cluster certs replace-ca switch --dir certs w1.pem
  dos-cluster certs replace-ca drop --dir certs w1.pem

Each step renews all certificates in DIR, and those that are named. Copy them to all nodes and clients before the next step.")]
pub(super) struct ReplaceCa {
    /// The step to take
    #[arg(value_enum)]
    step: Step,
    /// Files and folders to renew besides those in DIR
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    #[command(flatten)]
    terms: Terms,
}

impl ReplaceCa {
    pub(super) fn run(self, dir: &Path, output: &Output) -> Written {
        let mut authority = Authority::open(dir)?;
        let orders = renewals(&authority, dir, [within(dir)?, self.paths].concat(), output)?;
        authority.replace(self.step)?;
        let then = match self.step {
            Step::Add => "take the step `switch`",
            Step::Switch => "take the step `drop`",
            Step::Drop => "the old CA is no longer trusted",
        };
        let next = format!(
            "copy them to where they are used, and `certs renew` those of all other clients; then {then}"
        );
        Ok((self.terms.issue(&mut authority, orders)?, next))
    }
}
