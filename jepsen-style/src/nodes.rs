//! Asks single nodes, over the bare protocol: the client library would ask another node instead.

use std::{collections::BTreeMap, fmt, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use dos_cluster::{
    internals::env::net::{self, ChannelOptions},
    pb::{
        self, checkpoints_client::CheckpointsClient, cluster_client::ClusterClient,
        journals_client::JournalsClient, read_response::Response,
    },
};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::{FinalNode, Floor, Name};

/// How long a node may take for one call.
const WITHIN: Duration = Duration::from_secs(3);
const FINAL_READS_MAX: usize = 10;
const PADDING_READ_BYTES_MAX: u64 = 256 << 20;
const POLL: Duration = Duration::from_millis(50);

/// The client address of each node.
pub type Addresses = BTreeMap<Name, String>;

/// The error of a read whose answer breaks the protocol.
#[derive(Debug)]
pub(crate) struct BadAnswer(String);

impl fmt::Display for BadAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Names the certificate of all clients in this process, if the cluster has any.
pub const IDENTITY_VARIABLE: &str = "DOS_CLUSTER_IDENTITY";

fn connect(address: &str) -> Result<Channel> {
    Ok(match std::env::var_os(IDENTITY_VARIABLE) {
        Some(identity) => {
            net::channel_with_identity(address, ChannelOptions::default(), identity.as_ref())?
        }
        None => net::channel(address, ChannelOptions::default())?,
    })
}

/// Calls one node at a time, and keeps each connection until a call on it fails.
#[derive(Debug, Default)]
pub struct NodeClient {
    channels: BTreeMap<String, Channel>,
}

impl NodeClient {
    async fn call<T>(
        &mut self,
        address: &str,
        call: impl AsyncFnOnce(Channel) -> Result<T>,
    ) -> Result<T> {
        let channel = match self.channels.remove(address) {
            Some(channel) => channel,
            None => connect(address)?,
        };
        let answer = timeout(WITHIN, call(channel.clone())).await??;
        self.channels.insert(address.to_owned(), channel);
        Ok(answer)
    }

    /// The status of the node at `address`.
    pub async fn status(&mut self, address: &str) -> Result<pb::StatusResponse> {
        self.call(address, async |channel| {
            let mut client = ClusterClient::new(channel);
            Ok(client.status(pb::StatusRequest {}).await?.into_inner())
        })
        .await
    }

    /// Reads a journal from `from` to its tail.
    pub(crate) async fn read(
        &mut self,
        address: &str,
        journal: pb::JournalRef,
        from: u64,
        floor: Floor,
    ) -> Result<Vec<u8>> {
        let read = async |channel| read(channel, journal, (from, None), floor).await;
        self.call(address, read).await
    }
}

/// Reads one node's own copy of a whole journal, which may take longer than other calls.
pub async fn read_whole(
    address: &str,
    journal: pb::JournalRef,
    within: Duration,
) -> Result<Vec<u8>> {
    let reading = read(connect(address)?, journal, (0, None), Floor::Linearizable);
    timeout(within, reading).await?
}

/// Waits until all nodes have applied the same log, all of it, and have the same state. Returns the log index.
pub async fn agree(nodes: &Addresses, within: Duration) -> Result<u64> {
    let mut client = NodeClient::default();
    let mut seen = BTreeMap::new();
    let agreeing = async {
        loop {
            for (node, address) in nodes {
                let status = client.status(address).await;
                let state = status.map(|of| (of.applied_index, of.last_log_index, of.state_hash));
                seen.insert(node, state.map_err(|error| format!("{error:#}")));
            }
            if let Some(first @ Ok((applied @ 1.., last, _))) = seen.values().next()
                && applied == last
                && seen.values().all(|other| other == first)
            {
                return *applied;
            }
            sleep(POLL).await;
        }
    };
    let agreed = timeout(within, agreeing).await;
    agreed.map_err(|_| anyhow!("{within:?} after the last repair the nodes differ: {seen:?}"))
}

/// What each node has of some jobs, at one log index: retention may drop checkpoints while they are read one after the other.
pub async fn held_by_all(
    nodes: &Addresses,
    jobs: &[String],
    within: Duration,
) -> Result<Vec<FinalNode>> {
    for _ in 0..FINAL_READS_MAX {
        let (index, mut held) = (agree(nodes, within).await?, Vec::new());
        for (node, address) in nodes {
            held.push(held_by(node, address, jobs).await?);
        }
        if agree(nodes, within).await? == index {
            return Ok(held);
        }
    }
    bail!("the log keeps growing although all clients have ended")
}

async fn held_by(node: &Name, address: &str, jobs: &[String]) -> Result<FinalNode> {
    let channel = connect(address)?;
    let mut held = FinalNode {
        node: node.clone(),
        ..FinalNode::default()
    };
    for job in jobs {
        let added = add_job(channel.clone(), &mut held, job).await;
        added.map_err(|error| anyhow!("the final read of {node}: {error:#}"))?;
    }
    Ok(held)
}

async fn add_job(channel: Channel, held: &mut FinalNode, job: &str) -> Result<()> {
    let node = &held.node;
    let floor = Some(floor_to_pb(Floor::Stale));
    let journals = pb::ListJournalsRequest {
        job: job.into(),
        worker: String::new(),
        floor,
    };
    let journals = JournalsClient::new(channel.clone())
        .list(journals)
        .await?
        .into_inner()
        .journals;
    for stat in journals {
        let journal = stat.journal.context("a journal without a name")?;
        let name = format!("{}/{}", journal.worker, journal.journal).into();
        // Each rewind adds half a GiB of padding, which no node stores.
        let is_long = |it: &pb::Folded| it.own_from - it.base_end > PADDING_READ_BYTES_MAX;
        let parts = match stat.folded.filter(is_long) {
            Some(folded) => vec![(0, Some(folded.base_end)), (folded.own_from, None)],
            None => vec![(0, None)],
        };
        let mut bytes = Vec::new();
        for part in parts {
            let read = read(channel.clone(), journal.clone(), part, Floor::Stale).await;
            bytes.extend(read.with_context(|| format!("cannot read {name}"))?);
        }
        held.journals.insert(name, bytes.into());
    }
    let checkpoints = pb::ListCheckpointsRequest {
        job: job.into(),
        worker: String::new(),
        floor,
    };
    let checkpoints = CheckpointsClient::new(channel)
        .list(checkpoints)
        .await?
        .into_inner()
        .checkpoints;
    for checkpoint in checkpoints {
        let (Some(worker), Some(id)) = (checkpoint.worker, checkpoint.id) else {
            bail!("{node} lists a checkpoint without its worker or id");
        };
        let worker = worker.worker;
        let of = |offset: pb::NamedOffset| {
            (format!("{worker}/{}", offset.journal).into(), offset.offset)
        };
        let offsets = checkpoint.offsets.into_iter().map(of).collect();
        let of_worker = held.checkpoints.entry(worker.as_str().into()).or_default();
        of_worker.insert((id.rollback_epoch, id.number), offsets);
    }
    Ok(())
}

async fn read(
    channel: Channel,
    journal: pb::JournalRef,
    (from, to): (u64, Option<u64>),
    floor: Floor,
) -> Result<Vec<u8>> {
    let request = pb::ReadRequest {
        journal: Some(journal),
        from,
        to,
        floor: Some(floor_to_pb(floor)),
    };
    let mut answers = JournalsClient::new(channel)
        .read(request)
        .await?
        .into_inner();
    let broken = |what: String| Err(anyhow!(BadAnswer(what)));
    let Some(Response::Header(header)) =
        answers.message().await?.and_then(|answer| answer.response)
    else {
        return broken("a read does not begin with a header".into());
    };
    if header.stale != (floor == Floor::Stale) {
        return broken(format!(
            "a read with {floor:?} is called stale: {}",
            header.stale
        ));
    }
    let tail = to.unwrap_or(header.stat.map_or(0, |stat| stat.tail));
    let mut bytes = Vec::new();
    while let Some(answer) = answers.message().await? {
        let Some(Response::Data(data)) = answer.response else {
            return broken("a read has a second header".into());
        };
        if data.at != from + bytes.len() as u64 || data.crc32c != crc32c::crc32c(&data.data) {
            return broken(format!("bytes at {} do not follow or verify", data.at));
        }
        bytes.extend_from_slice(&data.data);
    }
    let end = from + bytes.len() as u64;
    if end != tail {
        return broken(format!("a read up to {tail} ended at {end}"));
    }
    Ok(bytes)
}

fn floor_to_pb(floor: Floor) -> pb::ReadFloor {
    use pb::read_floor::{Floor as Wire, Linearizable, Stale};
    let floor = match floor {
        Floor::Linearizable => Wire::Linearizable(Linearizable {}),
        Floor::LogIndex(index) => Wire::LogIndex(index),
        Floor::Stale => Wire::Stale(Stale {}),
    };
    pb::ReadFloor { floor: Some(floor) }
}
