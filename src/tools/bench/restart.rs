//! T1: measures how long a killed server with much data takes to be ready again, and how long a server that lost its disk takes
//! to catch up.

use futures::{StreamExt, future};
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    cluster::Cluster,
    fill,
    line::{Head, Line, Printed, float, round},
    native,
    payload::Pool,
    workload::Name,
};
use crate::{
    client::Client,
    console::{Exit, Failure},
    domain::NodeId,
    env::{
        net,
        time::{self, Duration, Instant},
    },
    pb,
};

/// Number of journals, which are filled at the same time.
const JOURNALS: usize = 4;
const ASK_EVERY: Duration = Duration::from_millis(5);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Longest time that a server may take.
const BACK_WITHIN: Duration = Duration::from_mins(10);

/// The result.
#[derive(Debug, Serialize)]
struct Restarts {
    #[serde(flatten)]
    head: Head,
    loaded_mb: f64,
    load_mb_s: f64,
    /// From the start of a killed server to its first answer that it is ready.
    ready_ms: f64,
    /// From the start of a server without data, whose old member was removed, to the end of its join.
    caught_up_ms: f64,
    caught_up_mb_s: f64,
    errors: u64,
}

/// Writes this many bytes, then kills a follower; later kills it again and wipes it.
pub(super) async fn run(cluster: &mut Cluster, pool: &Pool, bytes: u64) -> Result<Line, Failure> {
    let client = cluster.client()?;
    let worker = native::fresh_worker()?;
    let began = Instant::now();
    let fills = (0..JOURNALS).map(|number| {
        let (client, journal) = (&client, native::journal(&worker, number));
        async move { fill::fill(client, &journal, pool, bytes / JOURNALS as u64).await }
    });
    future::try_join_all(fills).await?;
    let loaded = began.elapsed();
    let leader = cluster.leader(&client).await?;
    let number = leader % cluster.endpoints.len() + 1;
    cluster.kill(number).await?;
    let ready = restart(cluster, number).await?;
    let caught_up = Box::pin(replace(cluster, &client, number)).await?;
    let megabytes = float(bytes) / 1e6;
    Line::of(&Restarts {
        head: Head::new(Name::T1, cluster),
        loaded_mb: round(megabytes, 0),
        load_mb_s: round(megabytes / loaded.as_secs_f64(), 1),
        ready_ms: round(ready.as_secs_f64() * 1e3, 1),
        caught_up_ms: round(caught_up.as_secs_f64() * 1e3, 1),
        caught_up_mb_s: round(megabytes / caught_up.as_secs_f64(), 1),
        errors: 0,
    })
}

/// Starts a killed server; returns how long it took to be ready.
async fn restart(cluster: &mut Cluster, number: usize) -> Result<Duration, Failure> {
    let began = Instant::now();
    cluster.start_again(number)?;
    let address = cluster.http_address(number)?;
    let ready = async {
        while !is_ready(&address).await {
            time::sleep(ASK_EVERY).await;
        }
    };
    within(number, "ready", ready).await?;
    Ok(began.elapsed())
}

/// Removes a server from the cluster with its data, and lets it join as a new one; returns the time from its start until it has
/// caught up.
async fn replace(
    cluster: &mut Cluster,
    client: &Client,
    number: usize,
) -> Result<Duration, Failure> {
    let address = cluster.address(number)?;
    cluster.kill(number).await?;
    let members = client.status().await?.members;
    let members = members.into_iter().filter_map(|member| member.member);
    let member = members.into_iter().find(|m| m.client_address == address);
    let member = member.ok_or_else(|| {
        Failure::error(format!(
            "cannot replace the server at {address}: it is not a member of the cluster"
        ))
        .try_next("dos-cluster member list")
    })?;
    client.remove_member(NodeId(member.node_id)).await?;
    cluster.wipe(number)?;
    let began = Instant::now();
    cluster.start_again(number)?;
    let waits = async {
        while !is_waiting(client, &address).await {
            time::sleep(ASK_EVERY).await;
        }
    };
    Box::pin(within(number, "waiting to join", waits)).await?;
    let mut steps = std::pin::pin!(client.join(&address).await?);
    while let Some(step) = steps.next().await {
        step?;
    }
    Ok(began.elapsed())
}

async fn within(number: usize, what: &str, until: impl Future<Output = ()>) -> Result<(), Failure> {
    let late = |_| {
        let message = format!("server n{number} is still not {what} after {BACK_WITHIN:?}");
        Failure::new(Exit::Timeout, message).try_next("the same command with a lower --bytes")
    };
    time::timeout(BACK_WITHIN, until).await.map_err(late)
}

async fn is_waiting(client: &Client, address: &str) -> bool {
    let asked = time::timeout(ANSWER_WITHIN, client.status_of(address)).await;
    matches!(asked, Ok(Ok(status)) if status.state() == pb::NodeState::Waiting)
}

/// Whether a server reports that it is ready, by the check that its supervisor would use.
async fn is_ready(address: &str) -> bool {
    let asked = async {
        let mut connection = net::connect(address).await?;
        let request =
            format!("GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        connection.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        connection.read_to_end(&mut answer).await?;
        Ok::<_, std::io::Error>(answer)
    };
    let answer = time::timeout(ANSWER_WITHIN, asked).await;
    matches!(answer, Ok(Ok(answer)) if answer.starts_with(b"HTTP/1.1 200 "))
}

impl Printed for Restarts {
    fn row(&self) -> Vec<(&'static str, String)> {
        vec![
            ("workload", self.head.name()),
            ("MB", format!("{:.0}", self.loaded_mb)),
            ("load MB/s", format!("{:.1}", self.load_mb_s)),
            ("ready ms", format!("{:.0}", self.ready_ms)),
            ("caught up ms", format!("{:.0}", self.caught_up_ms)),
            ("caught up MB/s", format!("{:.1}", self.caught_up_mb_s)),
        ]
    }
}
