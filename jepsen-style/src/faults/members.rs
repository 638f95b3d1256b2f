//! Changes of the membership, as an operator makes them: while clients work.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dos_cluster::{domain::NodeId, pb};

use super::Site;
use crate::hosts::node::await_some;

/// How long a change may take, with a majority up.
const CHANGED_WITHIN: Duration = Duration::from_secs(30);

/// The members, as the leader has them.
pub(super) fn all(site: &Site) -> Result<Vec<pb::MemberStatus>> {
    let cluster = &site.cluster;
    let leader = await_some("there is a leader", CHANGED_WITHIN, || {
        Ok(cluster.wait(cluster.leader()))
    })?;
    Ok(cluster.wait(cluster.status(&leader))?.members)
}

/// Waits until every node has what is committed now. Then one may lose its data: a second loss before would be one of a majority.
pub(super) fn wait_for_all(site: &Site) -> Result<()> {
    let cluster = &site.cluster;
    let applied = |name: &str| Some(cluster.wait(cluster.status(name)).ok()?.applied_index);
    let committed = await_some("there is a leader", CHANGED_WITHIN, || {
        let leader = cluster.wait(cluster.leader());
        Ok(leader.and_then(|leader| applied(&leader)))
    })?;
    site.hosts.iter().try_for_each(|host| {
        let what = format!("{} has what is committed", host.name);
        await_some(&what, CHANGED_WITHIN, || {
            Ok(applied(&host.name).filter(|applied| *applied >= committed))
        })?;
        Ok(())
    })
}

/// The member at a host's address.
pub(super) fn find(site: &Site, at: usize) -> Result<Option<NodeId>> {
    let address = site.hosts[at].address();
    let members = all(site)?.into_iter().filter_map(|status| status.member);
    let found = members
        .into_iter()
        .find(|member| member.client_address == address);
    Ok(found.map(|member| NodeId(member.node_id)))
}

/// Repeats a change until it is made.
pub(super) fn insist(
    what: &str,
    site: &Site,
    mut change: impl FnMut(usize) -> Result<bool>,
) -> Result<()> {
    let mut last = None;
    let mut first = 0;
    let changed = await_some(what, CHANGED_WITHIN, || {
        first += 1;
        match change(first) {
            Ok(done) => Ok(done.then_some(())),
            Err(error) => {
                last = Some(error);
                Ok(None)
            }
        }
    });
    changed.with_context(|| format!("of {} hosts; the last answer: {last:?}", site.hosts.len()))
}

/// Removes the member at a host, and sees that it is gone.
pub(super) fn remove(site: &Site, at: usize) -> Result<()> {
    insist("a member is removed", site, |first| {
        let Some(member) = find(site, at)? else {
            return Ok(true);
        };
        let client = site.cluster.client(first)?;
        site.cluster.wait(client.remove_member(member))?;
        Ok(false) // until it is seen
    })
}

/// Admits the waiting node of a host, and sees that it votes.
pub(super) fn join(site: &Site, at: usize) -> Result<()> {
    let address = site.hosts[at].address();
    insist("a node joins", site, |first| {
        let is_it = |status: &pb::MemberStatus| {
            status.voter
                && status
                    .member
                    .as_ref()
                    .is_some_and(|member| member.client_address == address)
        };
        if all(site)?.iter().any(is_it) {
            return Ok(true);
        }
        let client = site.cluster.client(first)?;
        site.cluster.wait(site.cluster.join(&client, &address))?;
        Ok(false)
    })
}

/// Fails when the member at a host is still there.
pub(super) fn is_gone(site: &Site, at: usize) -> Result<String> {
    let found = find(site, at)?;
    let name = &site.hosts[at].name;
    ensure!(found.is_none(), "{name} is still a member: {found:?}");
    Ok(format!(
        "{name}: no member any more, {} are left",
        all(site)?.len()
    ))
}
