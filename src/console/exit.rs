//! How a command ends: its exit code, and the report of a failure.

use std::{io, process::ExitCode};

use crate::{
    client::{Client, ClientError, Effect, ErrorKind, Floor},
    codec::wire::checkpoint_id_from_pb,
    domain::Rejected,
};

/// Exit codes; scripts rely on them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Exit {
    Done = 0,
    Error = 1,
    Usage = 2,
    CannotConnect = 3,
    Refused = 4,
    Unhealthy = 5,
    Verification = 6,
    Timeout = 8,
    /// Ended by SIGINT, as a shell reports it.
    Interrupted = 130,
    /// Ended by SIGTERM.
    Terminated = 143,
}

impl Exit {
    /// Converts clap's own exit code: 0 for help and version.
    pub(crate) fn of_usage(code: i32) -> Self {
        if code == 0 { Self::Done } else { Self::Usage }
    }

    /// The exit code as one word, for programs.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Error => "error",
            Self::Usage => "usage",
            Self::CannotConnect => "cannot_connect",
            Self::Refused => "refused",
            Self::Unhealthy => "unhealthy",
            Self::Verification => "verification",
            Self::Timeout => "timeout",
            Self::Interrupted => "interrupted",
            Self::Terminated => "terminated",
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// Why a command failed: `message` names the object and the cause, `tries` the next steps.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    pub(crate) message: String,
    pub(crate) tries: Vec<String>,
    /// Whether the cluster may have changed; `None` if it was not asked for anything.
    pub(crate) effect: Option<Effect>,
    /// Whether its cause is an [outage](ErrorKind::is_outage) of the cluster.
    pub(crate) is_outage: bool,
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
            tries: Vec::new(),
            effect: None,
            is_outage: false,
        }
    }

    pub(crate) fn error(message: impl Into<String>) -> Self {
        Self::new(Exit::Error, message)
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// A refusal that changed nothing.
    pub(crate) fn refused(message: impl Into<String>) -> Self {
        Self {
            effect: Some(Effect::None),
            ..Self::new(Exit::Refused, message)
        }
    }

    /// The reader of our output has gone: not a failure, and nothing to report.
    pub(crate) fn output_closed() -> Self {
        Self::new(Exit::Done, "")
    }

    /// Adds a next step.
    pub(crate) fn try_next(mut self, step: impl Into<String>) -> Self {
        self.tries.push(step.into());
        self
    }

    /// Puts the action before the message, if the cause does not name its object.
    pub(crate) fn before(mut self, what: &str) -> Self {
        if !self.message.is_empty() && !self.message.starts_with("cannot ") {
            self.message = format!("{what}: {}", self.message);
        }
        self
    }

    /// Adds what was done before the failure.
    pub(crate) fn after(mut self, done: &str) -> Self {
        if !self.message.is_empty() {
            self.message = format!("{}; {done}", self.message);
        }
        self
    }
}

/// The failure of an action on a file: "cannot read x: ...".
pub(crate) fn cannot(what: &str, path: &std::path::Path, error: &io::Error) -> Failure {
    let error =
        crate::env::fs::name_shortage(path, io::Error::new(error.kind(), error.to_string()));
    Failure::error(format!("cannot {what} {}: {error}", path.display()))
}

/// An error that is only shown: exit code 1, and no next step. A [`ClientError`] must not pass through `anyhow`, because it would
/// lose its exit code and its effect.
impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::error(format!("{error:#}"))
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let exit = match error.kind() {
            ErrorKind::Rejected => Exit::Refused,
            ErrorKind::CannotConnect => Exit::CannotConnect,
            ErrorKind::Unhealthy => Exit::Unhealthy,
            ErrorKind::Verification => Exit::Verification,
            ErrorKind::Timeout => Exit::Timeout,
            ErrorKind::Other => Exit::Error,
        };
        let mut failure = Self {
            effect: Some(error.effect()),
            is_outage: error.kind().is_outage(),
            ..Self::new(exit, error.to_string())
        };
        if exit == Exit::CannotConnect {
            let step = "name running nodes with --endpoints HOST:PORT,... or DOS_CLUSTER_ENDPOINTS";
            failure = failure.try_next(step);
        }
        if exit == Exit::Unhealthy {
            failure = failure.try_next("dos-cluster status --all-endpoints");
        }
        failure
    }
}

/// Adds to a refusal which checkpoints the worker has, if it lacks the one asked for.
pub(crate) async fn or_what_is_there(client: &Client, error: ClientError) -> Failure {
    let lacks = match &error {
        ClientError::Rejected { rejected, .. } => match &**rejected {
            Rejected::UnknownCheckpoint { worker, .. } => Some(worker.clone()),
            _ => None,
        },
        _ => None,
    };
    let failure = Failure::from(error);
    let Some(worker) = lacks else {
        return failure;
    };
    let listed = client
        .list_checkpoints(&worker.job, Some(&worker), Floor::Linearizable)
        .await;
    let Ok(listed) = listed else {
        return failure;
    };
    let ids = listed.checkpoints.iter().map(|stat| stat.id);
    let ids: Vec<_> = ids.flat_map(checkpoint_id_from_pb).collect();
    failure.after(&match ids.as_slice() {
        [] => "it has none".to_owned(),
        [only] => format!("it has {only} only"),
        [first, .., last] => format!("it has {} checkpoints, from {first} to {last}", ids.len()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{client::Tried, domain::JobName};

    #[test]
    fn each_kind_of_error_of_the_client_has_its_exit_code() {
        let what = || "x".to_owned();
        let tried = Tried::default;
        let effect = Effect::Unknown;
        let refused = Rejected::UnknownJob {
            job: JobName::new("j").unwrap(),
        };
        let cases: [(ClientError, u8); 6] = [
            (
                ClientError::Rejected {
                    rejected: Box::new(refused),
                    effect: Effect::None,
                },
                4,
            ),
            (
                ClientError::CannotConnect {
                    what: what(),
                    tried: tried(),
                },
                3,
            ),
            (
                ClientError::NoQuorum {
                    what: what(),
                    reason: "n2 is silent".into(),
                    tried: tried(),
                    effect,
                },
                5,
            ),
            (
                ClientError::Verification {
                    what: what(),
                    tried: tried(),
                },
                6,
            ),
            (
                ClientError::Timeout {
                    what: what(),
                    after: std::time::Duration::from_secs(1),
                    tried: tried(),
                    effect,
                },
                8,
            ),
            (
                ClientError::BadRequest {
                    what: what(),
                    why: "y".into(),
                },
                1,
            ),
        ];
        for (error, code) in cases {
            let effect = error.effect();
            let failure = Failure::from(error);
            assert_eq!(failure.exit as u8, code, "{}", failure.message);
            assert_eq!(failure.effect, Some(effect));
        }
    }
}
