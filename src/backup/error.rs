//! Why a bucket, a directory or an archive has failed. Callers decide by the variant; a command turns it into a [`Failure`] at the end.

use std::fmt;

use super::s3::{ARCHIVE_ADVICE, Folder};
use crate::{
    client::{ClientError, ErrorKind},
    console::{Exit, Failure},
    node::backup::BackupError,
};

#[derive(Debug)]
pub(crate) enum Error {
    Unreadable(Unreadable),
    /// The archive has no state of a worker yet.
    Unfinished {
        archive: String,
        worker: String,
    },
    /// The archive has no such worker or state.
    Absent(Failure),
    /// The objects of a state are whole, but their records make no files.
    BadRecords(Failure),
    /// The store has refused a request for good. `code` is its error code; an answer without one may be a proxy's.
    Refused {
        code: String,
        failure: Failure,
    },
    /// The store was silent or overloaded for the whole timeout.
    Slow(Failure),
    /// These variables are not set.
    NoCredentials(Vec<&'static str>),
    /// A failure that is only shown.
    Other(Failure),
}

/// An object whose content cannot be had, although its store works.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Unreadable {
    /// The folder of its chain, if it belongs to an archive.
    pub(super) chain: Option<String>,
    pub(super) folder: Folder,
    pub(super) name: String,
    pub(super) url: String,
    pub(super) flaw: Flaw,
    /// The name of the base for which it was read, if any.
    pub(super) base: Option<Box<str>>,
    /// How to get a state that does not need it.
    pub(crate) advice: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flaw {
    Missing,
    /// Its seal does not fit its content or its name.
    Changed,
    /// Its seal fits, but its content breaks the format.
    Malformed,
    /// It is in a storage class that must be restored before a read. This is no damage.
    Cold,
}

impl Unreadable {
    pub(crate) fn is_cold(&self) -> bool {
        self.flaw == Flaw::Cold
    }
}

impl Error {
    /// Separates an unreadable object, which a caller may do without, from the errors that end its work.
    pub(super) fn split<T>(result: Result<T, Self>) -> Result<Result<T, Unreadable>, Self> {
        match result {
            Err(Self::Unreadable(object)) => Ok(Err(object)),
            other => other.map(Ok),
        }
    }

    pub(crate) fn is_absence(&self) -> bool {
        matches!(self, Self::Absent(_))
    }

    pub(crate) fn is_unreadable(&self) -> bool {
        matches!(self, Self::Unreadable(_))
    }

    /// The failure with advice for a server, whose flags differ from those of the commands.
    pub(crate) fn for_server(self) -> Failure {
        match self {
            Self::Slow(failure) => failure,
            Self::NoCredentials(_) => Failure::usage(self.to_string())
                .try_next("--archive-credentials instance, to use the role of this machine or pod"),
            other => other.into(),
        }
    }
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = &self.url;
        let what = match self.flaw {
            Flaw::Missing => "is missing",
            Flaw::Changed => "was changed or corrupted, or swapped with another object",
            Flaw::Malformed => "is malformed",
            Flaw::Cold => {
                return write!(
                    f,
                    "cannot read {url}: it is in a cold storage class (InvalidObjectState)"
                );
            }
        };
        write!(f, "the archive is corrupt: {url} {what}")
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable(object) => object.fmt(f),
            Self::Unfinished { archive, worker } => write!(
                f,
                "{archive} has no snapshot of worker {worker}: its first upload was not finished"
            ),
            Self::NoCredentials(names) => {
                write!(f, "no credentials for S3: set {}", names.join(" and "))
            }
            Self::Refused { failure, .. }
            | Self::Slow(failure)
            | Self::Absent(failure)
            | Self::BadRecords(failure)
            | Self::Other(failure) => f.write_str(&failure.message),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::Unreadable(object) => {
                let thaw = object.is_cold().then(|| ARCHIVE_ADVICE.to_owned());
                thaw.into_iter()
                    .chain(object.advice)
                    .fold(Self::new(Exit::Verification, message), Self::try_next)
            }
            Error::Unfinished { .. } => Self::new(Exit::Verification, message),
            Error::NoCredentials(_) => Self::usage(message)
                .try_next("--instance-credentials, to use the role of this machine or pod"),
            Error::Slow(failure) => failure.try_next("again, with a longer --timeout"),
            Error::Refused { failure, .. }
            | Error::Absent(failure)
            | Error::BadRecords(failure)
            | Error::Other(failure) => failure,
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Other(failure)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        match error.kind() {
            ErrorKind::Verification => Self::BadRecords(error.into()),
            _ => Self::Other(error.into()),
        }
    }
}

impl From<BackupError> for Error {
    fn from(error: BackupError) -> Self {
        Self::Other(error.into())
    }
}
