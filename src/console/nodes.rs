//! Asks each node for its status, once: whoever asks many nodes does not want to wait for one that is down.

use std::{error::Error, fmt, time::Duration};

use futures::future::join_all;
use tonic::{Code, Request, Status, transport::Channel};

use super::exit::{Exit, Failure};
use crate::{
    client::{Client, ClientError, Effect, Floor, Tried},
    codec::wire::detail_of,
    env::{
        net::{self, ChannelOptions, Dialer},
        time,
        tls::Role,
    },
    health::{self, Report, Severity, report, with_details},
    pb::{self, cluster_client::ClusterClient, journals_client::JournalsClient},
};

/// A node's address, and its status or why there is none.
pub(crate) type Asked = (String, Result<pb::StatusResponse, Silence>);

/// Adds the way back to the failure of a command that found no majority, unless one answers: that is slow, not lost.
pub(crate) async fn or_recover(client: &Client, failure: Failure) -> Failure {
    if failure.exit == Exit::Unhealthy && Report::of(&ask_all(client).await).lacks_majority() {
        return failure.try_next(health::way_back().to_string());
    }
    failure
}

/// Asks every node for its status. Where the leader cannot be asked from here, asks one of its followers whether the cluster serves.
pub(crate) async fn ask_all(client: &Client) -> Vec<Asked> {
    let options = client.options();
    let patience = Patience {
        connect: options.connect_timeout,
        answer: options.attempt_timeout.min(options.timeout),
    };
    let mut asked = ask_each(client, patience).await;
    let Some((address, _)) = report::follower_of_a_silent_leader(&asked) else {
        return asked;
    };
    let address = address.to_owned();
    match has_quorum(client.dialer(), &address, patience).await {
        // Meanwhile another leader may have been elected.
        Ok(()) => ask_each(client, patience).await,
        // A follower goes on naming its leader for a moment after it has lost it.
        Err(why) => {
            for (_, status) in &mut asked {
                if let Ok(status) = status {
                    status.leader_id = 0;
                }
            }
            let found = asked.iter_mut().find(|(known, _)| *known == address);
            if let Some((_, Ok(status))) = found {
                status.problem = why.to_string();
            }
            asked
        }
    }
}

/// Asks every endpoint, then every member that they name; each once.
async fn ask_each(client: &Client, patience: Patience) -> Vec<Asked> {
    let mut asked: Vec<Asked> = Vec::new();
    let mut next = client.addresses();
    // First the endpoints, then the members that they name. A third round could only find nodes that were just added.
    for _ in 0..2 {
        let answers = next.iter().map(|address| async move {
            net::await_name(address, client.options().timeout).await;
            let answer = status(client.dialer(), address, patience).await;
            (address.clone(), answer)
        });
        asked.extend(join_all(answers).await);
        next = members(&asked);
    }
    asked
}

/// Addresses of members that were not asked yet.
fn members(asked: &[Asked]) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    let answers = asked.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    let members = answers.flat_map(|status| &status.members);
    for member in members.filter_map(|status| status.member.as_ref()) {
        let address = &member.client_address;
        let is_known = asked.iter().any(|(known, _)| known == address);
        if !is_known && !found.contains(address) {
            found.push(address.clone());
        }
    }
    found
}

/// Why the cluster does not serve; `None` if it does.
pub(crate) fn verdict(report: &Report) -> Option<Failure> {
    let mut findings = health::findings(report).into_iter();
    let critical = findings.find(|finding| finding.severity == Severity::Critical)?;
    Some(Failure {
        tries: critical.steps.iter().map(ToString::to_string).collect(),
        ..Failure::new(Exit::Unhealthy, critical.facts.join("; "))
    })
}

/// How long to wait for one node.
#[derive(Debug, Clone, Copy)]
struct Patience {
    connect: Duration,
    answer: Duration,
}

/// Why a node does not answer, short enough for a list of nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Silence {
    /// There was no connection.
    Unreachable(String),
    /// There was a connection, but no answer.
    NoAnswer(Duration),
    /// A certificate is missing or refused.
    Refused(String),
    /// The answer is not a status.
    Other(String),
}

impl fmt::Display for Silence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(why) | Self::Refused(why) | Self::Other(why) => f.write_str(why),
            Self::NoAnswer(after) => {
                let after = humantime::format_duration(*after);
                write!(f, "no answer within {after}")
            }
        }
    }
}

impl Silence {
    fn of(status: &Status, limit: Duration) -> Self {
        if net::is_untrusted(status) || status.code() == Code::PermissionDenied {
            return Self::Refused(innermost(status));
        }
        if net::never_connected(status) {
            return Self::Unreachable(innermost(status));
        }
        match status.code() {
            Code::DeadlineExceeded | Code::Cancelled => Self::NoAnswer(limit),
            Code::Unimplemented => Self::Other("no node of dos-cluster answers there".to_owned()),
            _ if status.source().is_some() => Self::Other(innermost(status)),
            _ => Self::Other(status.message().to_owned()),
        }
    }

    /// Converts this to the failure of a command that asked only this node.
    pub(crate) fn into_failure(self, address: &str) -> Failure {
        let what = format!("read the status of {address}");
        let mut tried = Tried::default();
        tried.record(address, &self.to_string());
        let error = match self {
            Self::Unreachable(_) => ClientError::CannotConnect { what, tried },
            Self::NoAnswer(after) => ClientError::Timeout {
                what,
                after,
                tried,
                effect: Effect::None,
            },
            Self::Refused(why) => ClientError::Refused { what, why },
            Self::Other(why) => ClientError::BadRequest { what, why },
        };
        error.into()
    }
}

/// Asks the node at `address` for its status: one attempt.
async fn status(
    dialer: &Dialer,
    address: &str,
    patience: Patience,
) -> Result<pb::StatusResponse, Silence> {
    let (channel, request) = call(dialer, address, patience, pb::StatusRequest {})?;
    let mut client = ClusterClient::new(channel);
    match time::timeout(patience.answer, client.status(with_details(request))).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(Silence::of(&status, patience.answer)),
        Err(_) => Err(Silence::NoAnswer(patience.answer)),
    }
}

/// Whether a majority stands behind the leader that the node at `address` follows: that decides what is the newest, even of a journal
/// that does not exist.
async fn has_quorum(dialer: &Dialer, address: &str, patience: Patience) -> Result<(), Silence> {
    let name = || "status".to_owned();
    let job = match dialer
        .credentials
        .as_ref()
        .map(|own| own.in_use().subject.role)
    {
        Some(Role::Writer(job, _)) => job.to_string(),
        Some(Role::Backup) => return Ok(()), // it may not ask, and takes the follower's word
        _ => name(),
    };
    let any = pb::StatRequest {
        journal: Some(pb::JournalRef {
            job,
            worker: name(),
            journal: name(),
        }),
        floor: Some(Floor::Linearizable.into()),
    };
    let (channel, request) = call(dialer, address, patience, any)?;
    let mut client = JournalsClient::new(channel);
    match time::timeout(patience.answer, client.stat(request)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) if detail_of(&status).is_some_and(|d| d.rejected.is_some()) => Ok(()),
        Ok(Err(status)) => Err(Silence::of(&status, patience.answer)),
        Err(_) => Err(Silence::NoAnswer(patience.answer)),
    }
}

/// A connection of its own for one request, which tells the node when to answer.
fn call<T>(
    dialer: &Dialer,
    address: &str,
    patience: Patience,
    message: T,
) -> Result<(Channel, Request<T>), Silence> {
    let options = ChannelOptions {
        connect_timeout: patience.connect.min(patience.answer),
        ..ChannelOptions::default()
    };
    let channel = dialer.channel(address, options);
    let channel = channel.map_err(|error| Silence::Other(error.to_string()))?;
    let mut request = Request::new(message);
    request.set_timeout(patience.answer);
    Ok((channel, request))
}

/// The innermost cause, without the system's error number.
fn innermost(status: &Status) -> String {
    let mut reason = status.message().to_owned();
    let mut source = status.source();
    while let Some(error) = source {
        reason = error.to_string();
        source = error.source();
    }
    let Some((before, number)) = reason.split_once(" (os error ") else {
        return reason;
    };
    let (_, after) = number.split_once(')').unwrap_or_default();
    format!("{before}{after}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::exit::Exit;

    fn patience(limit: Duration) -> Patience {
        Patience {
            connect: limit,
            answer: limit,
        }
    }

    #[tokio::test]
    async fn a_node_that_is_not_there_is_asked_once_and_named_with_the_cause() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap().to_string();
        drop(taken);
        let limit = Duration::from_secs(60);
        let asked = time::timeout(
            limit / 6,
            status(&Dialer::default(), &address, patience(limit)),
        )
        .await;
        let silence = asked.unwrap().unwrap_err();
        assert_eq!(silence, Silence::Unreachable("Connection refused".into()));
        let failure = silence.into_failure(&address);
        assert_eq!(failure.exit, Exit::CannotConnect);
        assert!(failure.message.contains(&address), "{}", failure.message);
    }

    #[tokio::test]
    async fn a_node_that_says_nothing_is_waited_for_no_longer_than_allowed() {
        let mute = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = mute.local_addr().unwrap().to_string();
        let limit = Duration::from_millis(50);
        let silence = status(&Dialer::default(), &address, patience(limit))
            .await
            .unwrap_err();
        assert_eq!(silence.to_string(), "no answer within 50ms");
        assert_eq!(silence.into_failure(&address).exit, Exit::Timeout);
    }
}
