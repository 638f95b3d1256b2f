//! The options of `run` that concern the program's clients: its published ports, its check, and the port for load balancers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{Router, http::StatusCode, routing::get};
use clap::{Args, ValueEnum};

use crate::{
    cli::metrics::{self, Serving},
    console::{Context, Failure, arguments::positive_duration},
    domain::{WorkerRef, limits::PUBLISHED_PORTS_MAX},
    env::net,
    node::config::HttpAuth,
    run::{Check, HostTls, Ports, Publish, Status, Variables},
};

#[derive(Debug, Args)]
pub(super) struct Clients {
    /// Forward TCP from this host's PUBLIC address to the program's LOCAL one, on whichever host it runs; may be repeated
    ///
    /// Such as `[::]:80=3000` for IPv4 and IPv6, or 80=3000 for 0.0.0.0:80=127.0.0.1:3000. Each
    /// response is held back until the program's earlier writes are durable, unless you append
    /// ,gate=off. Unless PUBLIC is a loopback address, connections reach the program from another
    /// address of its host (,from=host), so it does not mistake clients for local ones; ,from=loopback
    /// turns that off. With ,proxy=v2 it gets their addresses by the PROXY protocol instead.
    #[arg(long, value_name = "PUBLIC=LOCAL", help_heading = "Ports")]
    pub(super) publish: Vec<Publish>,
    /// What waits until the program's synced writes are durable in the cluster
    #[arg(
        long,
        value_name = "MODE",
        default_value = "wait",
        help_heading = "Ports"
    )]
    pub(super) fsync: Fsync,
    /// How long a new connection waits for the program, and a request for a frozen one, before the connection is closed
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "1m", requires = "publish", help_heading = "Ports")]
    publish_wait: Duration,
    /// Name or address at which standbys reach this host's published ports [default: the one from which it reaches the cluster]
    #[arg(long, value_name = "HOST", value_parser = host, requires = "publish", help_heading = "Ports")]
    advertise: Option<String>,
    /// Shell command that exits with 0 while the program works; after repeated failures the program
    /// is restarted
    #[arg(long, value_name = "COMMAND", value_parser = clap::builder::NonEmptyStringValueParser::new(), help_heading = "Health checks")]
    check: Option<String>,
    /// Pause between two checks
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "2s", requires = "check", help_heading = "Health checks")]
    check_every: Duration,
    /// How long a check may take
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "5s", requires = "check", help_heading = "Health checks")]
    check_timeout: Duration,
    /// How many checks must fail in a row
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), default_value = "3", requires = "check", help_heading = "Health checks")]
    check_failures: u32,
    /// How long the program may take to pass its first check
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "5m", requires = "check", help_heading = "Health checks")]
    check_start: Duration,
    /// Address to serve /primary, /readyz and /metrics at [default: not served]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Health checks")]
    pub(super) http_listen: Option<SocketAddr>,
    /// `none` serves these on non-loopback addresses even with --identity: in plaintext, to
    /// everybody
    #[arg(long, value_name = "none", requires = "http_listen", value_parser = HttpAuth::parse, help_heading = "Health checks")]
    http_auth: Option<HttpAuth>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Fsync {
    /// The program, in each fsync
    Wait,
    /// Only its responses on published ports; anything that it sends in another way may refer to
    /// data that is later lost
    AtGate,
}

/// Parses a host without a port; returns it as it stands before one.
pub(super) fn host(text: &str) -> Result<String, String> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    match text.trim_matches(['[', ']']).parse::<std::net::Ipv6Addr>() {
        _ if text
            .trim_matches(['[', ']'])
            .parse()
            .is_ok_and(|it: std::net::IpAddr| it.is_unspecified()) =>
        {
            Err(
                "a wildcard address does not name one host; give an address at which standbys can \
                 reach this host"
                    .into(),
            )
        }
        Ok(address) => Ok(format!("[{address}]")),
        Err(_) if (1..=240).contains(&text.len()) && text.chars().all(is_name) => {
            Ok(text.to_owned())
        }
        Err(_) => Err("expected a name or an address, without a port".into()),
    }
}

impl Clients {
    pub(super) fn check(&self, variables: &Variables) -> Option<Check> {
        Some(Check {
            command: self.check.clone()?,
            variables: variables.clone(),
            every: self.check_every,
            timeout: self.check_timeout,
            failures: self.check_failures,
            start_within: self.check_start,
        })
    }

    pub(super) fn check_ports(&self) -> Result<(), Failure> {
        if self.publish.len() > PUBLISHED_PORTS_MAX {
            return Err(Failure::usage(format!(
                "at most {PUBLISHED_PORTS_MAX} ports can be published"
            )));
        }
        if self.fsync == Fsync::AtGate && self.publish.is_empty() {
            return Err(Failure::usage(
                "--fsync at-gate needs a published port: in this mode, the port's gate waits for \
                 writes to be durable, and fsync does not",
            )
            .try_next("add --publish PUBLIC=LOCAL, or leave out --fsync at-gate"));
        }
        for publish in &self.publish {
            let public = publish.public;
            if self.fsync == Fsync::AtGate && !publish.is_gated {
                let message = format!(
                    "--fsync at-gate needs the gate at {public}, but that port has gate=off: \
                     clients could be told of commits that are then lost"
                );
                return Err(
                    Failure::usage(message).try_next("remove either gate=off or --fsync at-gate")
                );
            }
            if self.publish.iter().any(|other| other.leads_to(publish)) {
                let message = format!(
                    "cannot publish {public}: the program would have to listen there too, \
                        because --publish also forwards to that address"
                );
                return Err(Failure::usage(message)
                    .try_next("another port for the program, as in --publish 5432=15432"));
            }
        }
        Ok(())
    }

    /// Binds the published ports, before anything is asked of the cluster.
    pub(super) async fn publish(
        &self,
        context: &Context,
        worker: &WorkerRef,
        status: &Arc<Status>,
    ) -> Result<Ports, Failure> {
        self.check_ports()?;
        let mut listeners = Vec::new();
        for publish in &self.publish {
            let public = publish.public;
            let cannot = |error| {
                Failure::error(format!("cannot publish {public}: {error}"))
                    .try_next("another address, or get permission to listen on this one")
            };
            let has_ipv4_twin = self
                .publish
                .iter()
                .any(|it| it.public.is_ipv4() && it.public.port() == public.port());
            listeners.push((
                *publish,
                net::bind_families(public, !has_ipv4_twin)
                    .await
                    .map_err(cannot)?,
            ));
        }
        let credentials = context
            .dialer()?
            .credentials
            .filter(|_| !listeners.is_empty());
        let tls = credentials
            .map(|it| HostTls::new(it, worker.clone()))
            .transpose()?;
        Ok(Ports::open(
            listeners,
            tls,
            self.advertise.clone(),
            self.publish_wait,
            status.clone(),
        ))
    }

    /// Serves `--http-listen` until the result is dropped.
    pub(super) async fn serve_http(
        &self,
        context: &Context,
        worker: &WorkerRef,
        status: &Arc<Status>,
    ) -> Result<Serving, Failure> {
        let listener =
            metrics::bind(context, ("--http-listen", self.http_listen), self.http_auth).await?;
        let probe = |is: fn(&Status) -> bool, otherwise: &'static str| {
            let status = status.clone();
            let answer = move || match is(&status) {
                true => std::future::ready((StatusCode::OK, "ok\n".to_owned())),
                false => {
                    let obstacle = status.obstacle().map_or_else(String::new, |it| it + "\n");
                    std::future::ready((
                        StatusCode::SERVICE_UNAVAILABLE,
                        format!("{otherwise}{obstacle}"),
                    ))
                }
            };
            // HAProxy asks with OPTIONS by default.
            get(answer.clone()).options(answer)
        };
        let routes = Router::new()
            .route(
                "/primary",
                probe(
                    Status::is_primary,
                    "the program does not serve on this host\n",
                ),
            )
            .route(
                "/readyz",
                probe(
                    Status::is_ready,
                    "the program does not serve on this host, and this host's copy has not caught up\n",
                ),
            );
        let (status, worker) = (status.clone(), worker.clone());
        Ok(listener.serve_with(routes, move || metrics::text(&status.metrics(&worker))))
    }
}
