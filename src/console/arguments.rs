//! Arguments that several commands share, and their parsers.

use std::{
    collections::BTreeMap, ffi::OsString, os::unix::ffi::OsStringExt, path::PathBuf, str::FromStr,
    time::Duration,
};

use clap::{
    Args,
    builder::{OsStringValueParser, PathBufValueParser, TypedValueParser},
};

use super::exit::Failure;
use crate::{
    client::Floor,
    domain::{
        Addresses, JobName, JournalKind, JournalName, NameError, Offset, RestorePoint, WorkerRef,
    },
    node::config,
    pb,
};

/// Parses a duration above zero, with its unit.
pub(crate) fn positive_duration(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(duration) if duration.is_zero() => Err("it must be longer than zero".into()),
        Ok(duration) => Ok(duration),
        Err(error) => Err(format!("{error}; write it with a unit: 500ms, 10s, 2m")),
    }
}

/// Parses a number of bytes, with or without a unit.
pub(crate) fn bytes(text: &str) -> Result<u64, String> {
    let parsed = config::parse_bytes(text, 1..=1 << 50);
    parsed.map_err(|why| format!("{why}; write it as 4096, 64KiB or 1GiB"))
}

/// A path within a worker's directory.
pub(crate) fn inner_path() -> impl TypedValueParser<Value = PathBuf> {
    use std::path::Component;
    PathBufValueParser::new().try_map(|path| {
        let parts = path.components().filter(|it| *it != Component::CurDir);
        let is_inside = parts.clone().all(|it| matches!(it, Component::Normal(_)));
        is_inside
            .then(|| parts.collect())
            .ok_or("write it relative to the worker's directory, without '..', as in uploads/a.jpg")
    })
}

/// Parses the path of a directory that a command writes. A name such as `shop:db` is one; `s3:x`, `host:/x` and `gs://x` are not.
pub(crate) fn local_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| match path.to_str() {
        Some(text)
            if looks_like_url(text)
                && (text.contains(":/") || text.to_lowercase().starts_with("s3")) =>
        {
            Err(format!(
                "expected a local directory, but this looks like a remote location. If it is a \
                 local directory, write ./{text}"
            ))
        }
        _ => Ok(path),
    })
}

/// A mistyped URL, or the spelling of rclone and restic, must not become a backup on the local disk. A time of day is no scheme.
pub(crate) fn looks_like_url(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once(':') else {
        return text.to_lowercase().starts_with("s3//");
    };
    let (scheme, is_digit) = (scheme.trim_start().to_lowercase(), |c: char| {
        c.is_ascii_digit()
    });
    let digits_before = scheme.len() - scheme.trim_end_matches(is_digit).len();
    let is_time = digits_before >= 2 && rest.len() - rest.trim_start_matches(is_digit).len() == 2;
    let is_explicit = text.starts_with(['.', '/']);
    !is_explicit && (rest.starts_with("//") || !scheme.contains('/') && !is_time)
}

/// Parses `latest`, `line`, or a checkpoint id.
pub(crate) fn restore_point(text: &str) -> Result<RestorePoint, String> {
    match text {
        "latest" => Ok(RestorePoint::Latest),
        "line" => Ok(RestorePoint::Line),
        id => id.parse().map(RestorePoint::Checkpoint).map_err(|_| {
            "expected `latest`, `line` (the recovery line), or a checkpoint id such as 42 or \
                 0:42"
                .to_owned()
        }),
    }
}

/// Parses `ops` or `raw`.
pub(crate) fn journal_kind(text: &str) -> Result<JournalKind, String> {
    match text {
        "ops" => Ok(JournalKind::Ops),
        "raw" => Ok(JournalKind::Raw),
        _ => Err("expected ops or raw".to_owned()),
    }
}

/// Parses `JOURNAL=OFFSET`; the name may contain an equals sign itself.
pub(crate) fn journal_and_offset(text: &str) -> Result<(JournalName, Offset), String> {
    let parts = text.rsplit_once('=');
    let parts = parts.and_then(|(name, offset)| Some((name, offset.parse().ok()?)));
    let (name, offset) = parts.ok_or("expected JOURNAL=OFFSET, such as log=1200")?;
    let name = JournalName::new(name).map_err(|error| error.to_string())?;
    Ok((name, Offset(offset)))
}

/// Parses `ROLE=HOST:PORT`.
pub(crate) fn role_and_address(text: &str) -> Result<(String, String), String> {
    let (role, address) = text
        .split_once('=')
        .ok_or("expected ROLE=HOST:PORT, such as control=10.0.0.7:3131")?;
    let one = (role.to_owned(), address.to_owned());
    Addresses::new([one.clone()].into()).map_err(|error| error.to_string())?;
    Ok(one)
}

/// Collects a worker's addresses, each parsed by [`role_and_address`].
pub(crate) fn addresses(given: Vec<(String, String)>) -> Result<Addresses, Failure> {
    let mut by_role = BTreeMap::new();
    for (role, address) in given {
        if by_role.contains_key(&role) {
            return Err(Failure::usage(format!("role {role} is given twice")));
        }
        by_role.insert(role, address);
    }
    Addresses::new(by_role).map_err(|error| Failure::usage(error.to_string()))
}

/// Parses `OLD=NEW` as bytes, because paths need not be UTF-8.
pub(crate) fn path_rule_parser() -> impl TypedValueParser<Value = PathRule> {
    OsStringValueParser::new().try_map(path_rule)
}

fn path_rule(text: OsString) -> Result<PathRule, String> {
    let bytes = text.into_vec();
    let at = bytes.iter().position(|byte| *byte == b'=');
    let Some(at) = at.filter(|at| *at > 0) else {
        return Err("expected OLD=NEW, such as /var/lib/worker=state".to_owned());
    };
    Ok(PathRule {
        old: bytes[..at].to_vec(),
        new: bytes[at + 1..].to_vec(),
    })
}

/// A rule for paths in a journal: those that begin with `old` begin with `new` below the target directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PathRule {
    pub(crate) old: Vec<u8>,
    pub(crate) new: Vec<u8>,
}

/// `JOB` or `JOB/WORKER`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Scope {
    Job(JobName),
    Worker(WorkerRef),
}

impl FromStr for Scope {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        if text.contains('/') {
            text.parse().map(Self::Worker)
        } else {
            text.parse().map(Self::Job)
        }
    }
}

impl Scope {
    pub(crate) fn job(&self) -> &JobName {
        match self {
            Self::Job(job) => job,
            Self::Worker(worker) => &worker.job,
        }
    }

    pub(crate) fn worker(&self) -> Option<&WorkerRef> {
        match self {
            Self::Job(_) => None,
            Self::Worker(worker) => Some(worker),
        }
    }
}

/// How recent the data of a read must be.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct FloorArguments {
    /// Read whatever the node has, without asking the leader; it may be stale
    #[arg(long, conflicts_with = "min_index")]
    stale: bool,
    /// Wait until the node has applied this log index, taken from an acknowledgement; needs no leader
    #[arg(long, value_name = "INDEX")]
    min_index: Option<u64>,
}

impl FloorArguments {
    pub(crate) fn floor(self) -> Floor {
        match self.min_index {
            _ if self.stale => Floor::Stale,
            Some(index) => Floor::LogIndex(index),
            None => Floor::Linearizable,
        }
    }
}

/// The name of a kind, `ops` or `raw`; `?` for one that only a newer node knows.
pub(crate) fn kind_name(kind: i32) -> &'static str {
    match pb::JournalKind::try_from(kind) {
        Ok(pb::JournalKind::Ops) => "ops",
        Ok(pb::JournalKind::Raw) => "raw",
        _ => "?",
    }
}

/// `job/worker`.
pub(crate) fn worker_name(worker: Option<&pb::WorkerRef>) -> String {
    worker.map_or_else(
        || "?".to_owned(),
        |worker| format!("{}/{}", worker.job, worker.worker),
    )
}

/// `job/worker/journal`.
pub(crate) fn journal_name(journal: Option<&pb::JournalRef>) -> String {
    let name = |journal: &pb::JournalRef| {
        format!("{}/{}/{}", journal.job, journal.worker, journal.journal)
    };
    journal.map_or_else(|| "?".to_owned(), name)
}

/// `0:42`.
pub(crate) fn checkpoint_name(id: pb::CheckpointId) -> String {
    format!("{}:{}", id.rollback_epoch, id.number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::CheckpointId;

    #[test]
    fn restore_points_are_latest_line_or_an_id() {
        assert_eq!(restore_point("latest"), Ok(RestorePoint::Latest));
        assert_eq!(restore_point("line"), Ok(RestorePoint::Line));
        let id = CheckpointId {
            rollback_epoch: 2,
            number: 7,
        };
        assert_eq!(restore_point("2:7"), Ok(RestorePoint::Checkpoint(id)));
        assert!(restore_point("newest").is_err());
    }

    #[test]
    fn an_offset_stands_behind_the_last_equals_sign() {
        let (name, offset) = journal_and_offset("a=b=12").unwrap();
        assert_eq!((name.as_str(), offset), ("a=b", Offset(12)));
        for bad in ["", "log", "log=", "=12", "log=-1", "log=1k", "a/b=1"] {
            assert!(journal_and_offset(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_scope_is_a_job_or_a_worker() {
        assert!(matches!("j".parse(), Ok(Scope::Job(_))));
        assert!(matches!("j/w".parse(), Ok(Scope::Worker(_))));
        for bad in ["", "/", "j/", "/w", "a/b/c"] {
            assert!(bad.parse::<Scope>().is_err(), "{bad}");
        }
    }

    #[test]
    fn path_rules_are_bytes_around_the_first_equals_sign() {
        let raw = OsString::from_vec(b"/a\xff=b=c".to_vec());
        let rule = path_rule(raw).unwrap();
        assert_eq!(
            (rule.old.as_slice(), rule.new.as_slice()),
            (&b"/a\xff"[..], &b"b=c"[..])
        );
        assert_eq!(path_rule("/a=".into()).unwrap().new, b"");
        for bad in ["", "/a", "=b"] {
            assert!(path_rule(bad.into()).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_duration_needs_a_unit_and_a_length() {
        assert_eq!(positive_duration("1500ms"), Ok(Duration::from_millis(1500)));
        for bad in ["", "0s", "10", "-1s", "soon"] {
            assert!(positive_duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn what_looks_like_a_url_is_no_path() {
        for url in [
            "s3:backups/prod",
            "S3://b",
            "s3:/b",
            "s3:2026",
            "s3//b/p",
            " s3://b",
            "gs://b",
            "my-remote:b/p",
            "10.0.0.15:9000/b",
            "b2:2026-backups",
            "s3:https://h/b",
        ] {
            assert!(looks_like_url(url), "{url}");
        }
        for path in [
            "s3",
            "s3/prod",
            "./s3:backups",
            "/backups/a:b",
            "at-2026-12-26T15:00:00",
            "15:00",
        ] {
            assert!(!looks_like_url(path), "{path}");
        }
    }
}
