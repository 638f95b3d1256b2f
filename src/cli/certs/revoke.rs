//! `dos-cluster certs revoke`.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use serde::Serialize;

use crate::{
    ca::authority,
    console::{Context, Exit, Failure},
    env::{fs, time},
};

/// Have the cluster refuse certificates from now on, and end their open streams
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("which").required(true).multiple(true))]
#[command(after_help = "\
Examples:
  dos-cluster --identity certs/admin.pem certs revoke w1.pem
  dos-cluster --identity certs/admin.pem certs revoke --serial 5d0c2b7e9a41
  dos-cluster --identity certs/admin.pem certs revoke --dir certs --name orders/w1

This cannot be undone. `certs list` and the audit log show names and serial numbers.")]
pub(super) struct Revoke {
    /// File of a client, or folder of a node
    #[arg(value_name = "PATH", group = "which")]
    paths: Vec<PathBuf>,
    /// Serial number, in hexadecimal
    #[arg(long, value_name = "HEX", group = "which", value_parser = serial)]
    serial: Vec<String>,
    /// All valid certificates that the CA in DIR has issued with this name
    #[arg(long, group = "which")]
    name: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Revoked {
    revoked: Vec<String>,
}

/// Also as openssl prints it: in capitals, with colons or leading zeros.
fn serial(text: &str) -> Result<String, String> {
    let digits = text
        .trim_start_matches("0x")
        .replace(':', "")
        .to_ascii_lowercase();
    if !(1..=64).contains(&digits.len()) || !digits.bytes().all(|c| c.is_ascii_hexdigit()) {
        return Err("a serial number has 1 to 64 hexadecimal digits".to_owned());
    }
    Ok(format!("{:0>1}", digits.trim_start_matches('0')))
}

impl Revoke {
    pub(super) async fn run(self, dir: &Path, context: &Context) -> Result<Exit, Failure> {
        let client = context.client()?;
        let own = client.dialer().credentials.as_ref();
        let mut revoked = self.serial;
        for path in &self.paths {
            let read = authority::read(path).map_err(|failure| {
                failure.try_next("--serial HEX or --name NAME, if the file is lost")
            });
            let (certificate, chain) = read?;
            if let Some(Err(why)) = own.map(|own| own.verify(&chain)) {
                let failure = Failure::refused(format!(
                    "{} is not valid in this cluster: {why}",
                    path.display()
                ));
                return Err(failure.try_next(format!(
                    "the --endpoints and --identity of the cluster that the certificate belongs \
                     to, or --serial {} to revoke it in this cluster anyway",
                    certificate.serial
                )));
            }
            revoked.push(certificate.serial);
        }
        for name in &self.name {
            let mut named = authority::issued(dir)?;
            named.retain(|one| {
                one.name == *name && one.expires_unix_s >= time::unix_millis() / 1000
            });
            if named.is_empty() {
                let failure =
                    Failure::refused(format!("no valid certificate has the name {name:?}"));
                return Err(
                    failure.try_next(format!("dos-cluster certs list --dir {}", dir.display()))
                );
            }
            revoked.extend(named.into_iter().map(|one| one.serial));
        }
        if own.is_some_and(|own| revoked.contains(&own.in_use().serial)) {
            let failure = Failure::refused("cannot revoke the certificate that this command uses");
            return Err(failure.try_next(
                "first `dos-cluster certs issue --role admin --out FILE`, \
                then repeat this command with --identity FILE",
            ));
        }
        for (done, serial) in revoked.iter().enumerate() {
            client.revoke(serial).await.map_err(|error| match done {
                0 => Failure::from(error),
                _ => Failure::from(error).after(&format!(
                    "these certificates were revoked before the error: {}",
                    revoked[..done].join(", ")
                )),
            })?;
        }
        note_in_directory(dir, &revoked, context);
        let text = |shown: &Revoked| format!("revoked {}", shown.revoked.join(", "));
        context.output.show(&Revoked { revoked }, text)?;
        Ok(Exit::Done)
    }
}

/// Marks them in the CA's directory, if that is here, and names the valid certificates of the same names: a renewal leaves one.
fn note_in_directory(dir: &Path, serials: &[String], context: &Context) {
    let all = authority::issued(dir).unwrap_or_default();
    let (revoked, others): (Vec<_>, Vec<_>) =
        all.iter().partition(|one| serials.contains(&one.serial));
    for one in &revoked {
        let _ = fs::open_or_create(&authority::revoked_mark(dir, &one.serial)); // the cluster has it all the same
    }
    for other in others {
        let is_valid = other.expires_unix_s >= time::unix_millis() / 1000
            && !authority::revoked_mark(dir, &other.serial).exists();
        if is_valid && revoked.iter().any(|one| one.name == other.name) {
            let (name, serial) = (&other.name, &other.serial);
            context.output.warn(&format!(
                "note: {name:?} has another valid certificate: --serial {serial}"
            ));
        }
    }
}
