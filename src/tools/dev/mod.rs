//! `dos-cluster dev`: runs a cluster of real processes in one directory, to try things out.
//!
//! ```text
//! DIR/LOCK           one `dev` at a time
//! DIR/ports.json     which ports each node has, so that the same cluster comes back at the same addresses
//! DIR/n1/            the data directory of the first node
//! DIR/n1.log         what it said
//! DIR/n1.pid         its process, for `kill -9 $(cat DIR/n1.pid)`
//! ```

use std::{path::PathBuf, time::Duration};

use clap::Args;
use serde::Serialize;

use crate::{
    client::Client,
    console::{
        Column, Context, Exit, Failure, Progress, or_dash, output::stderr_is_terminal, signals,
        table,
    },
    env::time::{self, Instant},
    pb,
};

mod node;
mod ports;

use crate::{
    console::nodes::{ask_all, verdict},
    health::{NodeRow, Report},
};
pub(crate) use node::{DevNode, stop_all};
pub(crate) use ports::Layout;
use ports::Ports;

/// How often the nodes are asked whether they answer.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// Least time that the nodes get to start and elect a leader, even if `--timeout` is shorter.
const START_WITHIN_MIN: Duration = Duration::from_secs(20);

/// Run a cluster on this machine until Ctrl-C
///
/// Started again with the same directory, it continues.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster dev --nodes 3
  dos-cluster dev --nodes 5 --dir /tmp/try --base-port 17420

In another terminal: paste the printed `export` line, then
  echo hello | dos-cluster journal append tour/w1/notes
  kill -9 $(cat dos-dev/n1.pid); dos-cluster status

Node n1 uses ports P to P+3 (for clients, members, HTTP, legacy workers), n2 the next four, and so on. All nodes run on one
machine, so this is for trying things out, not for keeping data. The nodes stop when this command ends, however it ends.

The nodes use the default settings. They ignore the DOS_CLUSTER_* environment variables, except DOS_CLUSTER_LOG and
DOS_CLUSTER_LOG_FORMAT. To try other settings, start servers with `dos-cluster serve`.")]
pub(crate) struct Dev {
    /// Number of nodes [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: Option<u16>,
    /// Directory for the cluster's data and logs
    #[arg(long, value_name = "DIR", default_value = "./dos-dev")]
    dir: PathBuf,
    /// First port [default: 7420, or the first of enough free ports]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    base_port: Option<u16>,
    /// Let all users of this machine use the cluster [default: only root, and your user and group]
    #[arg(long)]
    insecure: bool,
}

#[derive(Debug, Serialize)]
struct Running {
    cluster_id: Option<String>,
    endpoints: Vec<String>,
    legacy_addresses: Vec<String>,
    directory: String,
    pids: Vec<u32>,
}

impl Dev {
    pub(crate) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let mut layout = Layout::open(&self.dir, self.nodes, self.base_port)?;
        layout
            .flags
            .extend(self.insecure.then(|| "--insecure".into()));
        let mut stop = Box::pin(signals::stop_signal()?);
        let mut nodes = Vec::new();
        // From here on, whatever was started is stopped in any case.
        let ended = tokio::select! {
            ended = run_nodes(context, &layout, &mut nodes) => ended,
            () = &mut stop => Ok(()),
        };
        if ended.is_ok() && !stderr_is_terminal() {
            context.output.talk("stopping the nodes");
        }
        let progress = Progress::spinner("stopping the nodes");
        stop_all(&mut nodes, context).await;
        drop(progress);
        ended.map(|()| Exit::Done)
    }
}

/// Starts the nodes of a layout, forms their cluster if there is none, and waits for a leader.
pub(crate) async fn start_cluster(
    context: &Context,
    layout: &Layout,
    nodes: &mut Vec<DevNode>,
) -> Result<Report, Failure> {
    layout.check_free()?;
    for number in layout.numbers() {
        nodes.push(DevNode::start(layout, number)?);
    }
    let endpoints = layout.endpoints();
    let client = context.client_of(&endpoints)?;
    let deadline = time::deadline(context.timeout.max(START_WITHIN_MIN));
    let progress = Progress::spinner(format!("starting {} nodes", nodes.len()));
    let statuses = wait_for_answers(&client, layout, nodes, deadline).await?;
    form_or_complete(&client, &endpoints, &statuses).await?;
    progress.say("waiting for a leader");
    wait_for_leader(&client, layout, nodes, deadline).await
}

/// Starts the nodes, and watches them for ever.
async fn run_nodes(
    context: &Context,
    layout: &Layout,
    nodes: &mut Vec<DevNode>,
) -> Result<(), Failure> {
    let report = start_cluster(context, layout, nodes).await?;
    let running = Running {
        cluster_id: report.cluster_id.clone(),
        endpoints: layout.endpoints(),
        legacy_addresses: layout.legacy_addresses(),
        directory: layout.dir.display().to_string(),
        pids: nodes.iter().filter_map(DevNode::pid).collect(),
    };
    context.output.talk(&format!(
        "{} nodes run in {}; their logs are {}; stop them with Ctrl-C\n{}\n",
        nodes.len(),
        layout.dir.display(),
        layout.logs(),
        addresses_table(&report.nodes, layout),
    ));
    context.output.show(&running, |running| {
        format!(
            "export DOS_CLUSTER_ENDPOINTS={}",
            running.endpoints.join(",")
        )
    })?;
    watch(context, layout, nodes).await
}

/// A table of the nodes and their addresses.
fn addresses_table(nodes: &[NodeRow], layout: &Layout) -> String {
    let rows = nodes
        .iter()
        .map(|node| (node, layout.ports_at(&node.address)));
    let columns: &[Column<(&NodeRow, Option<Ports>)>] = &[
        ("node", |(node, _)| or_dash(node.node.as_ref())),
        ("state", |(node, _)| node.state.to_owned()),
        ("clients", |(node, _)| node.address.clone()),
        ("http", |(_, ports)| or_dash(ports.map(Ports::http))),
        ("legacy workers", |(_, ports)| {
            or_dash(ports.map(Ports::legacy))
        }),
    ];
    table(&rows.collect::<Vec<_>>(), columns)
}

/// Waits until every node answers; fails if one ends before that.
async fn wait_for_answers(
    client: &Client,
    layout: &Layout,
    nodes: &mut [DevNode],
    deadline: Instant,
) -> Result<Vec<pb::StatusResponse>, Failure> {
    let endpoints = layout.endpoints();
    loop {
        for node in nodes.iter_mut() {
            node.check_alive()?;
        }
        let asked = ask_all(client).await;
        let answer = |endpoint: &String| {
            let asked = asked.iter().find(|(address, _)| address == endpoint)?;
            asked.1.as_ref().ok().cloned()
        };
        let statuses: Vec<_> = endpoints.iter().filter_map(answer).collect();
        if statuses.len() == endpoints.len() {
            return Ok(statuses);
        }
        if Instant::now() >= deadline {
            let (some, all) = (statuses.len(), endpoints.len());
            let failure = Failure::new(Exit::Timeout, format!("only {some} of {all} nodes answer"));
            return Err(failure.try_next(format!("see the logs of the nodes, {}", layout.logs())));
        }
        time::sleep(ASK_EVERY).await;
    }
}

/// Forms a cluster if all nodes are waiting for one; if some have one already, admits the others.
async fn form_or_complete(
    client: &Client,
    endpoints: &[String],
    statuses: &[pb::StatusResponse],
) -> Result<(), Failure> {
    let is_waiting = |status: &pb::StatusResponse| status.state() == pb::NodeState::Waiting;
    if statuses.iter().all(is_waiting) {
        client.init(endpoints).await?;
        return Ok(());
    }
    for (endpoint, _) in endpoints
        .iter()
        .zip(statuses)
        .filter(|(_, status)| is_waiting(status))
    {
        let mut steps = std::pin::pin!(client.join(endpoint).await?);
        while let Some(step) = futures::StreamExt::next(&mut steps).await {
            step?;
        }
    }
    Ok(())
}

/// Waits until there is a leader, and every node knows it.
async fn wait_for_leader(
    client: &Client,
    layout: &Layout,
    nodes: &mut [DevNode],
    deadline: Instant,
) -> Result<Report, Failure> {
    loop {
        for node in nodes.iter_mut() {
            node.check_alive()?;
        }
        let report = Report::of(&ask_all(client).await);
        let starting = report.nodes.iter().find(|node| node.state == "starting");
        let failure = match (verdict(&report), starting) {
            (None, None) => return Ok(report),
            (Some(failure), _) => failure,
            (None, Some(node)) => {
                let message = format!("the node at {} is still starting", node.address);
                Failure::new(Exit::Timeout, message)
                    .try_next(format!("see the logs, {}", layout.logs()))
            }
        };
        if Instant::now() >= deadline {
            return Err(failure);
        }
        time::sleep(ASK_EVERY).await;
    }
}

/// Reports when a node ends; fails when none is left.
async fn watch(context: &Context, layout: &Layout, nodes: &mut [DevNode]) -> Result<(), Failure> {
    loop {
        for node in nodes.iter_mut() {
            if let Some(line) = node.news_of_its_end() {
                context.output.talk(&line);
            }
        }
        if nodes.iter().all(DevNode::has_ended) {
            let failure = Failure::error("all nodes have exited");
            return Err(failure.try_next(format!("see their logs, {}", layout.logs())));
        }
        time::sleep(ASK_EVERY).await;
    }
}
