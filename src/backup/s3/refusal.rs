//! Why a request to the store has failed, and what the user can do about it.

use std::{error::Error as StdError, io};

use rustls::CertificateError;

use super::{answers::Redirect, role::NoToken};
use crate::{
    backup::Error,
    console::{Exit, Failure},
    env::tls,
};

/// The error code for a read of an object in a cold storage class.
pub(super) const COLD: &str = "InvalidObjectState";
const ENDPOINT: &str =
    "check AWS_ENDPOINT_URL: it must be the S3 port of the store, without a bucket or path";
const REGION: &str = "set AWS_REGION to the bucket's region";
const MESSAGE_CHARS_MAX: usize = 300;

/// A failed request.
#[derive(Debug)]
pub(super) struct Refusal {
    /// The HTTP status; 0 if there was no answer, or it refused only a part of the request.
    status: u16,
    /// The store's error code. An answer without one may be a proxy's.
    code: String,
    /// Whether the store blames the checksum of an upload. Stores share no code for that.
    blames_checksum: bool,
    /// Whether the store has ignored a range, and begun to send the whole object.
    pub(super) ignores_range: bool,
    failure: Failure,
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        Self {
            status: 0,
            code: String::new(),
            blames_checksum: false,
            ignores_range: false,
            failure,
        }
    }
}

impl From<object_store::Error> for Refusal {
    /// object_store gives the status and the body of an answer only as text.
    fn from(error: object_store::Error) -> Self {
        let text = error.to_string();
        let between = |from: &str, to: &str| {
            let found = text.split_once(from)?.1.split_once(to)?.0;
            Some(found.chars().take(MESSAGE_CHARS_MAX).collect::<String>())
        };
        if causes(&error).iter().any(|it| it.is::<NoToken>()) {
            // The service's own words might quote a token.
            let why = between("status code: ", ":").map_or_else(
                || without_answer(&error).message,
                |it| format!("it answers {it}"),
            );
            return Failure::new(Exit::CannotConnect, format!("the token service gives no credentials: {why}"))
                .try_next("check the role of this machine or container, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
                .into();
        }
        let (status, code, said) = match (between("status code: ", ":"), between("(code: ", ")")) {
            (Some(status), _) => (status, between("<Code>", "<"), between("<Message>", "<")),
            (None, Some(code)) => ("for an object".to_owned(), Some(code), None),
            (None, None) => {
                return Self {
                    ignores_range: text.contains("non-partial"),
                    ..without_answer(&error).into()
                };
            }
        };
        let message = match (&code, said) {
            (Some(code), Some(said)) => {
                let plain = quick_xml::escape::unescape(&said)
                    .ok()
                    .filter(|it| !it.contains(char::is_control));
                format!(
                    "the store answers {status} ({code}): {}",
                    plain.as_deref().unwrap_or(&said)
                )
            }
            (Some(code), None) => format!("the store answers {status} ({code})"),
            (None, _) => format!("the endpoint answers {status}, without an error code of S3"),
        };
        let (status, code) = (
            status
                .split(' ')
                .next()
                .and_then(|it| it.parse().ok())
                .unwrap_or(0),
            code.unwrap_or_default(),
        );
        let blames_checksum = message.contains("hecksum");
        let (exit, advice) = meaning(status, &code, &message);
        let failure = advice
            .into_iter()
            .fold(Failure::new(exit, message), Failure::try_next);
        Self {
            status,
            code,
            blames_checksum,
            ignores_range: false,
            failure,
        }
    }
}

impl Refusal {
    /// Only the store's own word counts: a proxy answers 404 while its store restarts.
    pub(super) fn is_missing(&self) -> bool {
        self.code == "NoSuchKey"
    }

    pub(super) fn is_archived(&self) -> bool {
        self.code == COLD
    }

    /// Whether the store may not know this kind of request.
    pub(super) fn is_unsupported(&self) -> bool {
        matches!(self.status, 400 | 404 | 405 | 501)
            && !matches!(&*self.code, "BadDigest" | "RequestTimeout")
            && !self.code.ends_with("Mismatch")
    }

    /// Whether the store may take the same upload without a checksum.
    pub(super) fn lacks_checksums(&self) -> bool {
        self.is_unsupported() && (self.blames_checksum || self.code == "NotImplemented")
    }

    /// The error of a request that is given up. `what` says what it was to do.
    pub(super) fn into_error(self, what: &str) -> Error {
        let failure = self.failure.before(&format!("cannot {what}"));
        match failure.exit {
            Exit::Refused => Error::Refused {
                code: self.code,
                failure,
            },
            Exit::Timeout | Exit::Unhealthy => Error::Slow(failure),
            _ => Error::Other(failure),
        }
    }

    /// Whether a few more attempts are worth it, although the answer looks final. Stores give the status 400, with codes of their
    /// own, also to a request that has arrived short or is throttled.
    pub(super) fn is_doubtful(&self) -> bool {
        self.status == 400
    }

    /// Whether the same request may succeed later.
    pub(super) fn may_pass(&self) -> bool {
        self.failure.exit != Exit::Refused || self.status == 404 && self.code.is_empty()
    }
}

/// The exit code for an answer of the store, and advice if there is any that fits.
fn meaning(status: u16, code: &str, message: &str) -> (Exit, Option<&'static str>) {
    let advice = match (code, status) {
        (COLD, _) => super::ARCHIVE_ADVICE,
        ("XMinioStorageFull" | "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded", _)
        | (_, 507) => "free space in the store, or raise the bucket's quota",
        ("NotImplemented", _) | (_, 501) => "a store that supports this request",
        ("RequestTimeout" | "SlowDown" | "InternalError" | "BadDigest" | "OperationAborted", _)
        | ("IncompleteBody" | "ThrottlingException" | "KMS.ThrottlingException", _)
        | (_, 408 | 429 | 500..) => return (Exit::Unhealthy, None),
        ("NoSuchBucket", _) => "check the bucket's name, or create it first",
        ("InvalidBucketName", _) => "check the bucket's name",
        ("RequestTimeTooSkewed", _) => "set this machine's clock",
        ("InvalidAccessKeyId", _) => {
            "check AWS_ACCESS_KEY_ID, and that AWS_ENDPOINT_URL names the store that issued it"
        }
        ("SignatureDoesNotMatch", _) => {
            "check AWS_SECRET_ACCESS_KEY, and that no proxy changes the host or the path"
        }
        ("ExpiredToken" | "InvalidToken" | "TokenRefreshRequired", _) => {
            "new temporary keys, with their AWS_SESSION_TOKEN"
        }
        ("AccessDenied" | "AllAccessDisabled", _) => {
            "access keys that are allowed to do this, both by their own policy and by the \
             bucket's"
        }
        (
            "AuthorizationHeaderMalformed"
            | "PermanentRedirect"
            | "TemporaryRedirect"
            | "InvalidRegion"
            | "IllegalLocationConstraintException",
            _,
        ) => REGION,
        ("EntityTooLarge", _) | (_, 413) => {
            "let the store and its proxy take requests of 8 MiB and more"
        }
        ("", 401 | 403 | 407) => {
            "check AWS_ENDPOINT_URL, and the rules of a proxy in front of the store"
        }
        ("" | "NoSuchKey" | "MethodNotAllowed", _) => ENDPOINT,
        _ if message.contains("API port") => ENDPOINT,
        _ => return (Exit::Refused, None),
    };
    (Exit::Refused, Some(advice))
}

/// Why no client could be made for a store.
pub(super) fn unusable(error: object_store::Error) -> Failure {
    match causes(&error).iter().find_map(|it| it.downcast_ref()) {
        // The verifier gives this kind of error when it finds no certificates.
        Some(rustls::Error::General(why)) => Failure::error(why.clone())
            .try_next("install the package ca-certificates, or set AWS_CA_BUNDLE to a file with the certificate of the store's CA"),
        _ => anyhow::Error::from(error).into(),
    }
}

fn causes(error: &object_store::Error) -> Vec<&(dyn StdError + 'static)> {
    // The source of an `io::Error` is that of what it wraps, which would be skipped.
    let causes =
        std::iter::successors(
            Some::<&(dyn StdError + 'static)>(error),
            |&cause| match cause
                .downcast_ref::<io::Error>()
                .and_then(io::Error::get_ref)
            {
                Some(wrapped) => Some(wrapped),
                None => cause.source(),
            },
        );
    causes.collect()
}

fn without_answer(error: &object_store::Error) -> Failure {
    let causes = causes(error);
    if let Some(error) = causes.iter().find_map(|cause| cause.downcast_ref()) {
        return untrusted(error);
    }
    if let Some(redirect) = causes.iter().find_map(|it| it.downcast_ref::<Redirect>()) {
        return Failure::refused(redirect.to_string())
            .try_next(REGION)
            .try_next("name that host in AWS_ENDPOINT_URL, if it is your store");
    }
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    match cause {
        _ if cause.contains("redirect") => {
            Failure::refused("the store redirects the request").try_next(REGION)
        }
        _ if cause.contains("lookup address") => {
            Failure::new(Exit::CannotConnect, format!("DNS: {cause}"))
                .try_next("check the name in AWS_ENDPOINT_URL, or AWS_REGION")
        }
        _ if causes.iter().any(|it| it.is::<quick_xml::DeError>()) || cause.contains("Header") => {
            Failure::new(
                Exit::CannotConnect,
                "the endpoint's answer is not that of an S3 store",
            )
            .try_next(ENDPOINT)
        }
        _ => Failure::new(Exit::CannotConnect, cause)
            .try_next("check AWS_ENDPOINT_URL and the network"),
    }
}

fn untrusted(error: &rustls::Error) -> Failure {
    let advice = match error {
        rustls::Error::InvalidMessage(_) => {
            return Failure::new(Exit::CannotConnect, "the endpoint does not speak TLS")
                .try_next("http:// in AWS_ENDPOINT_URL, or another port");
        }
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            Some("set AWS_CA_BUNDLE to a file with the certificate of the store's CA")
        }
        rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. }) => {
            Some("in AWS_ENDPOINT_URL, use a host name that the certificate lists")
        }
        rustls::Error::InvalidCertificate(_) if tls::is_of_a_ca(error) => Some(
            "if the certificate is self-signed, name its file in AWS_CA_BUNDLE, and use one of \
             its host names in AWS_ENDPOINT_URL",
        ),
        rustls::Error::InvalidCertificate(_) => None,
        _ => {
            return Failure::new(
                Exit::CannotConnect,
                format!("TLS: {}", tls::describe(error)),
            );
        }
    };
    let failure = Failure::refused(format!(
        "the store's certificate is refused: {}",
        tls::describe(error)
    ));
    advice.into_iter().fold(failure, Failure::try_next)
}
