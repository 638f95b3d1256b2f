//! Checks that a cluster which is only slow still acknowledges appends, and elects a leader.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dos_cluster::{
    client::{AppendOptions, AppendStream, Client, ClientOptions},
    domain::{JournalKind, JournalRef},
};

use super::Site;
use crate::{
    cluster::Cluster,
    hosts::{Host, node::await_some},
};

/// Time for an election and a few commits behind the workloads' backlog, on a loaded machine.
const WITHIN: Duration = Duration::from_secs(120);
const ASK_EVERY: Duration = Duration::from_millis(20);

/// A client that waits for a slow cluster.
pub(super) fn patient_client(cluster: &Cluster) -> Result<Client> {
    let options = ClientOptions {
        timeout: WITHIN,
        ..ClientOptions::new(cluster.addresses().into_values())
    };
    Ok(Client::new(options)?)
}

/// Waits until all nodes have caught up after the last storm: one that needs a snapshot cannot stand in for the leader.
pub(super) fn await_all_nodes(cluster: &Cluster) -> Result<()> {
    let mut goal = None;
    await_some("all nodes have caught up", WITHIN, || {
        let applied =
            |node: dos_jepsen::Name| Some(cluster.wait(cluster.status(&node)).ok()?.applied_index);
        let all: Option<Vec<u64>> = cluster.addresses().into_keys().map(applied).collect();
        let Some(all) = all else { return Ok(None) };
        goal = goal.or(all.iter().copied().max());
        Ok((all.into_iter().min() >= goal).then_some(()))
    })
}

pub(super) fn await_leader(cluster: &Cluster) -> Result<dos_jepsen::Name> {
    await_some("there is a leader", WITHIN, || {
        Ok(cluster.wait(cluster.leader()))
    })
}

/// How far a running node has applied the log. A busy one may not answer the first time.
pub(super) fn applied_at(cluster: &Cluster, node: &str) -> Result<u64> {
    await_some(&format!("{node} answers"), WITHIN, || {
        Ok(cluster
            .wait(cluster.status(node))
            .ok()
            .map(|it| it.applied_index))
    })
}

/// Waits until a node says that it is ready.
pub(super) fn await_ready(host: &Host) -> Result<()> {
    await_some(&format!("{} is ready", host.name), WITHIN, || {
        std::thread::sleep(ASK_EVERY);
        Ok(host.is_ready().then_some(()))
    })
}

/// Appends to a journal outside the workloads, and waits until that is durable. With `kills_leader`, the others must do so alone.
pub(super) fn check(site: &mut Site, kills_leader: bool) -> Result<()> {
    let cluster = &site.cluster;
    let leader = cluster.wait(cluster.leader()).filter(|_| kills_leader);
    let mut killed = site
        .hosts
        .iter_mut()
        .find(|host| Some(&*host.name) == leader.as_deref());
    killed.iter_mut().try_for_each(|host| host.node.kill())?;
    let began = Instant::now();
    let appended = cluster.wait(async { tokio::time::timeout(WITHIN, append(cluster)).await? });
    let since = if killed.is_some() {
        " of the leader's death"
    } else {
        ""
    };
    killed.iter_mut().try_for_each(|host| host.start())?;
    appended.with_context(|| {
        format!(
            "no append was acknowledged within {:.0?}{since}",
            began.elapsed()
        )
    })
}

async fn append(cluster: &Cluster) -> Result<()> {
    let client = patient_client(cluster)?;
    let journal: JournalRef = "progress/w/log".parse()?;
    let (epoch, _) = client.open_worker(&journal.owner, None).await?;
    let options = AppendOptions::of(&client);
    let mut stream =
        AppendStream::open(&client, &journal, JournalKind::Raw, epoch, None, options).await?;
    let end = stream.append("x".into()).await?;
    stream.wait_durable(end).await?;
    Ok(())
}
