//! The names of legacy workers' journals: which of them belong together.
//!
//! ```text
//! P.journal                      ops: every change of the worker's files
//! P.evlog.journal                raw: the event log
//! P-0000000000001a2b.evlog.journal   raw: a part of it, with log rotation; the number is how many bytes come before
//! ```
//! `P` is the application and the worker, such as `Multi Partition Detector-worker2`.

use std::collections::BTreeMap;

use crate::domain::{JournalKind, WorkerName};

/// An entry of `.checkpoint_ids`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckpointIds {
    /// The last checkpoint that was begun.
    pub current: u64,
    /// The last checkpoint that is complete.
    pub complete: u64,
    /// The rollback epoch.
    pub rollback: u64,
}

/// The name that Wallaroo gives to the worker that coordinates a job's checkpoints.
pub(crate) const INITIALIZER: &str = "initializer";

const OPS_SUFFIX: &str = ".journal";
const EVENT_LOG_SUFFIX: &str = ".evlog.journal";
/// Number of hexadecimal digits in the name of a rotated event log.
const START_DIGITS: usize = 16;

/// The parts of a legacy journal's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LegacyName<'a> {
    /// The prefix that all journals of one application and worker share: `P`.
    pub prefix: &'a str,
    /// Which of these journals it is.
    pub part: LegacyPart,
}

/// The journals that a legacy worker has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LegacyPart {
    /// The event log, or a part of it.
    EventLog {
        /// How many bytes of the log come before this part; `None` when the log is not rotated.
        start: Option<u64>,
    },
    /// The journal of file operations.
    Ops,
}

impl<'a> LegacyName<'a> {
    /// Parses a journal's name; `None` if no legacy worker has a journal of this name and kind.
    #[must_use]
    pub(crate) fn of(name: &'a str, kind: JournalKind) -> Option<Self> {
        match kind {
            JournalKind::Ops => Some(Self {
                prefix: name.strip_suffix(OPS_SUFFIX)?,
                part: LegacyPart::Ops,
            }),
            JournalKind::Raw => {
                let stem = name.strip_suffix(EVENT_LOG_SUFFIX)?;
                let (prefix, start) = match rotated(stem) {
                    Some((prefix, start)) => (prefix, Some(start)),
                    None => (stem, None),
                };
                Some(Self {
                    prefix,
                    part: LegacyPart::EventLog { start },
                })
            }
        }
    }
}

/// The journals of one application and worker; `T` is what the caller knows of each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LegacyFamily<T> {
    /// The journal of file operations.
    pub ops: Option<T>,
    /// The parts of the event log, in order, each with its start; `None` when the log is not rotated.
    pub logs: Vec<(Option<u64>, T)>,
}

/// Groups a worker's journals by their prefix. A complete family has an ops journal and at least one part of an event log.
pub(crate) fn families<'a, T: Ord>(
    journals: impl IntoIterator<Item = (&'a str, JournalKind, T)>,
) -> BTreeMap<&'a str, LegacyFamily<T>> {
    let mut found = BTreeMap::new();
    for (name, kind, journal) in journals {
        let Some(LegacyName { prefix, part }) = LegacyName::of(name, kind) else {
            continue;
        };
        let none = LegacyFamily {
            ops: None,
            logs: Vec::new(),
        };
        let family = found.entry(prefix).or_insert(none);
        match part {
            LegacyPart::Ops => family.ops = Some(journal),
            LegacyPart::EventLog { start } => family.logs.push((start, journal)),
        }
    }
    for family in found.values_mut() {
        family.logs.sort_unstable();
    }
    found
}

/// Returns what follows the number in the file name of a rotated event log: `evlog` for `-0000000000001a2b.evlog`.
#[must_use]
pub(crate) fn behind_start(rest: &[u8]) -> Option<&[u8]> {
    let (digits, rest) = rest.strip_prefix(b"-")?.split_at_checked(START_DIGITS)?;
    let is_start = digits.iter().all(u8::is_ascii_hexdigit);
    is_start.then(|| rest.strip_prefix(b".")).flatten()
}

/// Splits the name of a rotated event log's part into prefix and start.
fn rotated(stem: &str) -> Option<(&str, u64)> {
    let (prefix, digits) = stem.rsplit_once('-')?;
    let is_start = digits.len() == START_DIGITS && digits.bytes().all(|b| b.is_ascii_hexdigit());
    let start = u64::from_str_radix(digits, 16).ok().filter(|_| is_start)?;
    Some((prefix, start))
}

/// The application in a worker's prefix; `None` if the prefix does not end with the worker's name.
pub(crate) fn application<'a>(prefix: &'a str, worker: &WorkerName) -> Option<&'a str> {
    prefix.strip_suffix(worker.as_str())?.strip_suffix('-')
}

/// The name of the ops journal of a prefix.
#[must_use]
pub(crate) fn ops_name(prefix: &str) -> String {
    format!("{prefix}{OPS_SUFFIX}")
}

/// The kind that a legacy journal with this name has: `*.evlog.journal` is `raw`, any other `*.journal` is `ops`.
#[must_use]
pub(crate) fn kind_by_name(name: &str) -> JournalKind {
    if name.ends_with(OPS_SUFFIX) && !name.ends_with(EVENT_LOG_SUFFIX) {
        JournalKind::Ops
    } else {
        JournalKind::Raw
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_say_which_journals_belong_together() {
        let named = |name| LegacyName::of(name, kind_by_name(name)).map(|n| (n.prefix, n.part));
        let log = |start| LegacyPart::EventLog { start };
        for (name, expected) in [
            ("a b-w1.journal", Some(("a b-w1", LegacyPart::Ops))),
            ("a b-w1.evlog.journal", Some(("a b-w1", log(None)))),
            (
                "a-w1-0000000000001a2B.evlog.journal",
                Some(("a-w1", log(Some(0x1a2b)))),
            ),
            ("a-w1-1a2b.evlog.journal", Some(("a-w1-1a2b", log(None)))),
            (
                "a-w1-+000000000001a2b.evlog.journal",
                Some(("a-w1-+000000000001a2b", log(None))),
            ),
            ("a-w1.evlog", None),
            ("notes", None),
        ] {
            assert_eq!(named(name), expected, "{name}");
        }
        assert_eq!(
            LegacyName::of("a.evlog.journal", JournalKind::Ops)
                .unwrap()
                .prefix,
            "a.evlog"
        );
        assert_eq!(LegacyName::of("a.journal", JournalKind::Raw), None);
    }
}
