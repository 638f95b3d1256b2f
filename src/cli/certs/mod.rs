//! `dos-cluster certs`: a CA, and certificates for nodes and clients. Only `revoke` needs the cluster.

mod issue;
mod revoke;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde::Serialize;

use crate::{
    ca::{Keyring, authority},
    console::{Column, Context, Exit, Failure, table},
    env::tls::{self, Certificate},
};
pub(super) use issue::for_loopback;

/// Create, renew and revoke certificates for mutual TLS
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster certs create --dir certs n1.example n2.example n3.example
  dos-cluster serve --certs certs/n1.example
  dos-cluster certs issue --dir certs --role writer --job orders --worker w1 --out w1.pem
  dos-cluster --identity w1.pem journal append orders/w1/log")]
pub(super) struct Certs {
    /// Directory of the CA. Keep it off the nodes: whoever has it can issue any certificate [default: ./certs; if that has no CA, the
    /// directory of --identity]
    #[arg(long, global = true, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Create(issue::Create),
    Issue(issue::Issue),
    /// Replace certificates and their keys by new ones, also after they have expired
    #[command(after_help = "\
Examples:
  dos-cluster certs renew --dir certs
  dos-cluster certs renew --dir certs w1.pem certs/n1.example

Copy the files to where they are used: running nodes and clients pick them up. The old certificates stay valid until they
expire or are revoked.")]
    Renew(issue::Renew),
    ReplaceCa(issue::ReplaceCa),
    Revoke(revoke::Revoke),
    /// Show all certificates that the CA has issued
    #[command(after_help = "Example:\n  dos-cluster certs list --dir certs")]
    List,
}

#[derive(Debug, Serialize)]
struct Shown {
    certificates: Vec<Row>,
}

#[derive(Debug, Serialize)]
struct Row {
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<String>,
    name: String,
    role: String,
    uri: String,
    hosts: Vec<String>,
    serial: String,
    expires: String,
    /// As far as this directory knows.
    revoked: bool,
}

impl From<Certificate> for Row {
    fn from(certificate: Certificate) -> Self {
        Self {
            path: None,
            revoked: false,
            name: certificate.name,
            role: certificate.subject.role.to_string(),
            uri: certificate.subject.to_string(),
            hosts: certificate.hosts,
            serial: certificate.serial,
            expires: tls::date(certificate.expires_unix_s),
        }
    }
}

impl Certs {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let usual = Keyring::new("certs".into());
        let identity = context
            .identity
            .as_deref()
            .filter(|_| !usual.exists() && !matches!(self.verb, Verb::Create(_)));
        let dir = self
            .dir
            .or_else(|| Keyring::beside(identity?))
            .unwrap_or(usual.dir);
        let (dir, output) = (&dir, &context.output);
        let (certificates, next) = match self.verb {
            Verb::Create(verb) => verb.run(dir)?,
            Verb::Issue(verb) => verb.run(dir)?,
            Verb::Renew(verb) => verb.run(dir, output)?,
            Verb::ReplaceCa(verb) => verb.run(dir, output)?,
            Verb::Revoke(verb) => return verb.run(dir, context).await,
            Verb::List => (
                authority::issued(dir)?
                    .into_iter()
                    .map(|one| Row {
                        revoked: authority::revoked_mark(dir, &one.serial).exists(),
                        ..one.into()
                    })
                    .collect(),
                String::new(),
            ),
        };
        let columns: &[Column<Row>] = &[
            ("certificate", |row| {
                row.path.as_ref().unwrap_or(&row.name).clone()
            }),
            ("role", |row| row.role.clone()),
            ("expires", |row| {
                if row.revoked { "revoked" } else { &row.expires }.to_owned()
            }),
            ("serial", |row| row.serial.clone()),
        ];
        output.show(&Shown { certificates }, |shown| {
            table(&shown.certificates, columns)
        })?;
        if let Some(warning) = tls::exposed_key(&dir.join(authority::CA_KEY)) {
            output.warn(&format!("warning: {warning}"));
        }
        if !next.is_empty() {
            output.talk(&next);
        }
        Ok(Exit::Done)
    }
}
