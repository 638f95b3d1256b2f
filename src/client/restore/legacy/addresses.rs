//! Merges the addresses that are given for a restored legacy worker with the current ones.

use std::collections::BTreeMap;

use super::{family::Family, install::ROLES};
use crate::{
    client::{Client, ClientError, Floor, restore::options::RestoreOptions},
    domain::Addresses,
};

/// The merged addresses, and warnings about those that were not given.
#[derive(Debug, Clone, Default)]
pub(super) struct Merged {
    /// `None`: none was given, so the current addresses stay.
    pub(super) endpoint: Option<Addresses>,
    pub(super) warnings: Vec<String>,
}

/// Adds the current address of each role that is not given. The takeover replaces all roles at once, and the others are not meant
/// to be lost.
///
/// # Errors
/// As any call; `Refused` when there would be too many roles.
pub(super) async fn merge(
    client: &Client,
    options: &RestoreOptions,
    family: &Family,
) -> Result<Merged, ClientError> {
    let Some(given) = &options.endpoint else {
        return Ok(Merged::default());
    };
    let worker = &options.worker;
    let in_force = client
        .endpoints(None, Some(worker), Floor::Linearizable)
        .await?;
    let in_force = in_force.endpoints.get(worker);
    let known = in_force.map(|endpoint| &endpoint.addresses);
    let mut merged: BTreeMap<String, String> = BTreeMap::new();
    let both = known.into_iter().chain([given]);
    for (role, address) in both.flat_map(Addresses::iter) {
        merged.insert(role.to_owned(), address.to_owned());
    }
    let mut warnings = Vec::new();
    for (role, suffix) in ROLES {
        let file = family.file(suffix);
        warnings.extend(match merged.get(role) {
            _ if given.get(role).is_some() => None,
            Some(address) => Some(format!(
                "no {role} address is given, so {file} holds {address}, as recorded in the \
                 cluster: give --{role} if that address has changed too"
            )),
            None => Some(format!(
                "no {role} address is given and the cluster has none, so {file} keeps the one \
                 that the worker wrote: give --{role} if that address has changed too"
            )),
        });
    }
    let endpoint = Addresses::new(merged).map_err(|error| ClientError::Refused {
        what: format!("restore worker {worker}"),
        why: error.to_string(),
    })?;
    Ok(Merged {
        endpoint: Some(endpoint),
        warnings,
    })
}
