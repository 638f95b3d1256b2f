//! The usual certificates: their names, and where they are kept.

use std::path::{Path, PathBuf};

use rustls::pki_types::ServerName;

use super::authority::{self, Order};
use crate::{
    console::{Failure, cannot},
    env::{
        fs,
        tls::{CERTIFICATE_FILE, Role},
    },
};

/// Every node has these names, so that other programs reach it on its machine and through a forwarded port.
pub(crate) const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
pub(crate) const ADMIN_FILE: &str = "admin.pem";

pub(crate) fn host(text: &str) -> Result<String, String> {
    let text = text.trim_matches(['[', ']']).trim_end_matches('.');
    match ServerName::try_from(text.strip_prefix("*.").unwrap_or(text)) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => {
            Err("give a DNS name or an IP address without a port, such as n1.example".to_owned())
        }
    }
}

pub(crate) fn node(host: &str, path: PathBuf) -> Order {
    Order {
        role: Role::Node,
        name: host.to_owned(),
        hosts: vec![host.to_owned()],
        path,
        is_folder: true,
    }
}

pub(crate) fn client(role: Role, path: PathBuf) -> Order {
    let name = match &role {
        Role::Writer(job, Some(worker)) => format!("{job}/{worker}"),
        Role::Writer(job, None) => job.to_string(),
        _ => path
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
    };
    Order {
        role,
        name,
        hosts: Vec::new(),
        path,
        is_folder: false,
    }
}

/// The names that all nodes in `dir` have besides their own.
pub(crate) fn shared_names(dir: &Path) -> Result<Vec<String>, Failure> {
    let all = within(dir)?
        .into_iter()
        .flat_map(|path| authority::read(&path));
    let nodes =
        all.filter_map(|(certificate, _)| Some(certificate.hosts.split_first()?.1.to_vec()));
    let shared =
        nodes.reduce(|all, one| all.into_iter().filter(|name| one.contains(name)).collect());
    Ok(shared.unwrap_or_default())
}

/// The folders and files with certificates in a CA's directory, but for revoked ones.
pub(crate) fn within(dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    let names = fs::list_dir(dir).map_err(|error| cannot("read", dir, &error))?;
    let is_one = |path: &PathBuf| {
        path.extension().is_some_and(|kind| kind == "pem") || path.join(CERTIFICATE_FILE).exists()
    };
    Ok(names
        .iter()
        .map(|name| dir.join(name))
        .filter(is_one)
        .filter(|path| {
            !authority::read(path)
                .is_ok_and(|(one, _)| authority::revoked_mark(dir, &one.serial).exists())
        })
        .collect())
}
