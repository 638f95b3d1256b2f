//! Asks one node how it is, once: whoever asks many nodes does not want to wait for one that is down.

use std::{error::Error, fmt, time::Duration};

use tonic::{Code, Request, Status, transport::Channel};

use super::super::exit::Failure;
use crate::{
    client::{ClientError, Effect, Floor, Tried},
    codec::wire::detail_of,
    env::{
        net::{self, ChannelOptions, Dialer},
        time,
        tls::Role,
    },
    health::with_details,
    pb::{self, cluster_client::ClusterClient, journals_client::JournalsClient},
};

/// How long to wait for one node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Patience {
    pub(super) connect: Duration,
    pub(super) answer: Duration,
}

/// Why a node does not answer, short enough for a list of nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::cli) enum Silence {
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
    pub(super) fn into_failure(self, address: &str) -> Failure {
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
pub(super) async fn status(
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
pub(super) async fn has_quorum(
    dialer: &Dialer,
    address: &str,
    patience: Patience,
) -> Result<(), Silence> {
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
    use crate::cli::exit::Exit;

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
