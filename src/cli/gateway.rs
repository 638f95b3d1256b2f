//! `dos-cluster gateway`: the legacy protocol beside a worker. Also the gateway within a node.

use std::{io::ErrorKind, net::SocketAddr, time::Duration};

use clap::Args;
use serde::Serialize;

use super::metrics::{self, MetricsListen};
use crate::{
    client::Client,
    console::{
        Context, Exit, Failure,
        lifeline::{LISTENING_ON, UntilStdinCloses},
        log::{self, LogFormatArgument},
        signals,
    },
    domain::JobName,
    env::{
        limits,
        net::{self, Dialer, TcpListener},
        tls::Role,
    },
    gateway::{Admission, Gateway, client_options},
    node::config::LegacyListen,
};

/// How long a gateway that stops may take to commit what its streams have received.
const STOP_WITHIN: Duration = Duration::from_secs(10);

/// Serve Wallaroo's workers, which speak the legacy protocol
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster gateway --endpoints n1:7420,n2:7420,n3:7420
  dos-cluster gateway --endpoints n1:7420 --listen 127.0.0.1:9990 --job fraud-detection
  dos-cluster gateway --endpoints n1:7420 --listen 127.0.0.1:0 -o json
  dos-cluster gateway --endpoints n1:7420 --metrics-listen 127.0.0.1:7460

Prints `listening on HOST:PORT` once it is ready; with port 0, that is the port chosen by the system.
The protocol has no authentication, so the gateway admits only root and its own user and group. SIGTERM and SIGINT stop the
gateway as soon as everything that it has received is durable.")]
pub(super) struct GatewayCommand {
    /// Address for legacy workers; port 0 takes any free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:9999")]
    listen: String,
    /// Job that the legacy workers belong to
    #[arg(long, value_name = "JOB", default_value = "wallaroo")]
    job: JobName,
    /// Let everybody who reaches the port read and write the job's journals: other machines, and other users of this one
    #[arg(long)]
    insecure: bool,
    /// Log filter: a level, or directives such as info,dos_cluster::gateway=debug
    #[arg(
        long,
        value_name = "FILTER",
        env = "DOS_CLUSTER_LOG",
        default_value = "info"
    )]
    log: String,
    #[command(flatten)]
    pub(super) format: LogFormatArgument,
    #[command(flatten)]
    metrics: MetricsListen,
    #[command(flatten)]
    until_stdin_closes: UntilStdinCloses,
}

/// The output once it listens.
#[derive(Debug, Serialize)]
struct Listening {
    legacy_address: SocketAddr,
    metrics_address: Option<SocketAddr>,
}

impl Listening {
    fn text(&self) -> String {
        let mut text = format!("{LISTENING_ON}{}\n", self.legacy_address);
        if let Some(address) = self.metrics_address {
            text += &format!("metrics at http://{address}/metrics\n");
        }
        text
    }
}

impl GatewayCommand {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        log::start(&self.log)?;
        raise_open_files();
        let stop = signals::stop_signal()?;
        let mut lifeline = self.until_stdin_closes.watch()?;
        let (listener, admission) = (bind(&self.listen).await?, Admission::of(self.insecure));
        check_reach(&listener, &self.listen, admission)?;
        let metrics_listener = self.metrics.bind(context).await?;
        let gateway = start(
            (listener, admission),
            &context.endpoints,
            context.dialer()?,
            self.job,
            true,
        )?;
        let listening = Listening {
            legacy_address: gateway.address(),
            metrics_address: metrics_listener.address(),
        };
        let registry = gateway.metrics();
        let _serving = metrics_listener.serve(move || metrics::text(&registry));
        if let Err(failure) = context.output.show(&listening, Listening::text) {
            // Workers need the gateway, whoever reads this.
            tracing::info!(why = failure.message, "cannot print the gateway's address");
        }
        tokio::select! {
            () = stop => {}
            () = lifeline.closed() => {}
        }
        stop_in_order(gateway).await
    }
}

/// Allows this process as many files and connections as the system lets it have.
pub(super) fn raise_open_files() {
    if let Err(error) = limits::raise_open_files() {
        tracing::info!(%error, "cannot raise the limit of open files");
    }
}

/// Binds the address of a node's gateway; returns `None` if it has none.
pub(super) async fn bind_for_node(
    listen: &LegacyListen,
    admission: Admission,
) -> Result<Option<TcpListener>, Failure> {
    let Some(address) = listen.address() else {
        return Ok(None);
    };
    match net::bind(address).await {
        Ok(listener) => check_reach(&listener, address, admission).map(|()| Some(listener)),
        Err(error) if listen.given().is_none() && error.kind() == ErrorKind::AddrInUse => {
            tracing::info!(
                address,
                "legacy workers are not served: another process listens at this address; choose another one with --legacy-listen"
            );
            Ok(None)
        }
        Err(error) => Err(cannot_listen(
            address,
            &error,
            "another --legacy-listen address, or --legacy-listen off",
        )),
    }
}

/// Refuses a port that other machines reach, unless everybody is to be admitted.
fn check_reach(listener: &TcpListener, address: &str, admission: Admission) -> Result<(), Failure> {
    if listener.is_loopback() || admission == Admission::Everybody {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "refusing to serve legacy workers on {address}: their protocol has no authentication, so \
         whoever reaches that address could read and write the job's journals"
    ))
    .try_next("`dos-cluster gateway` on each worker's host, where it listens on loopback")
    .try_next("add --insecure, if you trust everybody on that network"))
}

async fn bind(address: &str) -> Result<TcpListener, Failure> {
    let bound = net::bind(address).await;
    bound.map_err(|error| {
        let next = if error.kind() == ErrorKind::AddrInUse {
            "another --listen, if you need this gateway: a node or another gateway probably \
             serves legacy workers at that address already"
        } else {
            "another --listen"
        };
        cannot_listen(address, &error, next)
    })
}

fn cannot_listen(address: &str, error: &std::io::Error, next: &str) -> Failure {
    Failure::error(format!(
        "cannot listen on {address} for legacy workers: {error}"
    ))
    .try_next(next)
}

/// Starts to serve. With `ask_first`, also reports that the cluster does not answer before any worker has come.
pub(super) fn start(
    port: (TcpListener, Admission),
    endpoints: &[String],
    dialer: Dialer,
    job: JobName,
    ask_first: bool,
) -> Result<Gateway, Failure> {
    match dialer
        .credentials
        .as_ref()
        .map(|own| own.in_use().subject.role)
    {
        None | Some(Role::Node | Role::Admin) => {}
        Some(Role::Writer(own, _)) if own == job => {}
        Some(role) => {
            let message = format!(
                "cannot serve legacy workers: the gateway needs a certificate with the role \
                 writer of {job}, but this one has the role {role}"
            );
            return Err(Failure::refused(message).try_next("another --job or --identity"));
        }
    }
    let client = Client::with_dialer(client_options(endpoints.iter().cloned()), dialer);
    // Only an invalid endpoint can fail here.
    let client = client.map_err(|error| Failure::usage(error.to_string()))?;
    let gateway = Gateway::start(port, client, job.clone(), ask_first);
    let gateway =
        gateway.map_err(|error| Failure::error(format!("cannot serve legacy workers: {error}")))?;
    tracing::info!(legacy_address = %gateway.address(), %job, "serving legacy workers");
    Ok(gateway)
}

/// Stops once everything received is durable.
pub(super) async fn stop_in_order(gateway: Gateway) -> Result<Exit, Failure> {
    if gateway.stop(STOP_WITHIN).await {
        return Ok(Exit::Done);
    }
    let within = humantime::format_duration(STOP_WITHIN);
    Err(Failure::new(
        Exit::Timeout,
        format!(
            "the gateway stopped although some bytes from legacy workers were still not durable \
             after {within}; the workers will send them again"
        ),
    ))
}
