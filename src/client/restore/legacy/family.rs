//! Tells by their names which journals and files belong to which legacy worker, because the workers of one host share a
//! directory.

use crate::{
    client::{
        ClientError,
        restore::{listed::Listed, options::RestoreOptions},
    },
    domain::{JournalName, JournalRef, WorkerRef, legacy},
    quote::quoted,
};

/// The suffixes of a legacy worker's files, after `P`, except for those of event logs.
const SUFFIXES: [&str; 9] = [
    "journal",
    "checkpoint_ids",
    "local-keys",
    "workers",
    "tcp-control",
    "tcp-data",
    "connection-addresses",
    "local-topology",
    "active_stream_ids",
];
const EVENT_LOG: &str = "evlog";
const EVENT_LOG_JOURNAL: &str = "evlog.journal";

/// The journals of one application and worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Family {
    /// The prefix `P` of all its files.
    pub(super) prefix: String,
    pub(super) ops: JournalName,
    /// The parts of the event log, in order.
    pub(super) logs: Vec<JournalName>,
}

/// Describes what is missing of a worker that, by the name `P.journal` with `P` ending in `-WORKER`, is a legacy one. Such a
/// worker died before the connections of all its journals had sent anything, and cannot start from what is there. It must not be
/// restored as a native worker either: that would give it the directory for itself, which it shares with others.
fn incomplete(listed: &Listed, worker: &WorkerRef) -> Option<String> {
    let named = listed
        .iter()
        .map(|(name, listed)| (name.as_str(), listed.kind, name));
    let end = format!("-{}", worker.worker);
    let mut families = legacy::families(named).into_iter();
    let (prefix, found) = families.find(|(prefix, _)| prefix.ends_with(&end))?;
    let (has, lacks) = match (found.ops, found.logs.first()) {
        (Some(ops), _) => (ops, format!("event log, {prefix}.{EVENT_LOG_JOURNAL},")),
        (None, Some((_, log))) => (*log, format!("ops journal, {prefix}.journal,")),
        (None, None) => return None,
    };
    let remove = remove_command(&worker.journal(has.clone()));
    Some(format!(
        "its journal {has} shows that it is a legacy worker, but its {lacks} is not in the \
         cluster, so the worker could not start: remove the remaining journal ({remove}), and \
         start the worker from scratch in a directory without its files; if it is not a legacy \
         worker, restore it with --native"
    ))
}

/// The command that removes a journal, quoted for a shell.
pub(super) fn remove_command(journal: &JournalRef) -> String {
    format!("`dos-cluster journal rm {}`", quoted(&journal.to_string()))
}

impl Family {
    /// Finds the family to restore; `None` when the worker is not a legacy one.
    ///
    /// # Errors
    /// `Refused` when there are several families and none is chosen, when the cluster has only a part of one, or when the options
    /// do not fit the worker.
    pub(super) fn find(
        listed: &Listed,
        options: &RestoreOptions,
    ) -> Result<Option<Self>, ClientError> {
        let bad = |why: String| ClientError::Refused {
            what: format!("restore worker {}", options.worker),
            why,
        };
        let mut families = Self::all(listed);
        if options.native {
            families.clear();
        } else if families.is_empty()
            && let Some(why) = incomplete(listed, &options.worker)
        {
            return Err(bad(why));
        }
        if families.is_empty() {
            let only = "it is not a legacy worker: it has no ops journal PREFIX.journal with a \
                matching event log PREFIX.evlog.journal";
            return match (&options.prefix, &options.endpoint) {
                (None, None) => Ok(None),
                (Some(_), _) => Err(bad(format!("{only}; leave out --prefix"))),
                (None, Some(_)) => Err(bad(format!(
                    "{only}; restore it without addresses, and then set them with `dos-cluster \
                     endpoint set`"
                ))),
            };
        }
        if !options.map.is_empty() {
            let why = "it is a legacy worker, whose files are all restored directly into the \
                target directory; leave out the path rules (--map)";
            return Err(bad(why.to_owned()));
        }
        let known = families.iter().map(|family| family.prefix.clone());
        let known = known.collect::<Vec<_>>().join(", ");
        if let Some(prefix) = &options.prefix {
            let full = format!("{prefix}-{}", options.worker.worker);
            families.retain(|family| family.prefix == full || family.prefix == *prefix);
        }
        match families.len() {
            1 => Ok(families.pop()),
            0 => Err(bad(format!(
                "it has no journals with the prefix {:?}; its prefixes are: {known}",
                options.prefix.as_deref().unwrap_or_default()
            ))),
            _ => Err(bad(format!(
                "it has journals of several applications; choose one with --prefix: {known}"
            ))),
        }
    }

    /// All families: an ops journal and at least one part of an event log.
    pub(super) fn all(listed: &Listed) -> Vec<Self> {
        let named = listed
            .iter()
            .map(|(name, listed)| (name.as_str(), listed.kind, name));
        let family = |(prefix, found): (&str, legacy::LegacyFamily<&JournalName>)| {
            let ops = found.ops.filter(|_| !found.logs.is_empty())?;
            Some(Self {
                prefix: prefix.to_owned(),
                ops: ops.clone(),
                logs: found.logs.iter().map(|(_, name)| (*name).clone()).collect(),
            })
        };
        let found = legacy::families(named);
        found.into_iter().filter_map(family).collect()
    }

    pub(super) fn has(&self, journal: &JournalName) -> bool {
        self.ops == *journal || self.logs.contains(journal)
    }

    /// The name of a file of this worker.
    pub(super) fn file(&self, suffix: &str) -> String {
        format!("{}.{suffix}", self.prefix)
    }

    /// The part of a file name after `P.`; `None` if the file belongs to another worker. One worker's name may begin with the
    /// whole name of another, so a suffix that contains a further dot does not count as this worker's.
    pub(super) fn suffix<'a>(&self, name: &'a [u8]) -> Option<&'a [u8]> {
        let rest = name.strip_prefix(self.prefix.as_bytes())?;
        let suffix = rest
            .strip_prefix(b".")
            .or_else(|| legacy::behind_start(rest))?;
        let is_one = !suffix.is_empty() && !suffix.contains(&b'.');
        (is_one || suffix == EVENT_LOG_JOURNAL.as_bytes()).then_some(suffix)
    }

    /// Whether every such worker has a file of this name: an old incarnation may have left it.
    pub(super) fn is_known(&self, name: &[u8]) -> bool {
        let Some(suffix) = self.suffix(name) else {
            return false;
        };
        let is_log = [EVENT_LOG, EVENT_LOG_JOURNAL]
            .map(str::as_bytes)
            .contains(&suffix);
        let is_chunk = name.len() != self.prefix.len() + 1 + suffix.len();
        is_log || (!is_chunk && SUFFIXES.map(str::as_bytes).contains(&suffix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{client::restore::listed::ListedJournal, domain::JournalKind};

    fn family() -> Family {
        Family {
            prefix: "a b-w1".into(),
            ops: "a b-w1.journal".parse().unwrap(),
            logs: vec!["a b-w1.evlog.journal".parse().unwrap()],
        }
    }

    #[test]
    fn a_file_of_a_worker_whose_name_begins_alike_is_not_this_ones() {
        let suffix = |name: &'static str| family().suffix(name.as_bytes());
        assert_eq!(suffix("a b-w1.workers"), Some(&b"workers"[..]));
        assert_eq!(suffix("a b-w1-000000000000001a.evlog"), Some(&b"evlog"[..]));
        assert_eq!(suffix("a b-w1.evlog.journal"), Some(&b"evlog.journal"[..]));
        for other in [
            "a b-w10.workers",
            "a b-w1.x.workers",
            "a b-w1.",
            "a b-w1",
            "a b-w1-1a.evlog",
            "a b-w1-000000000000001a",
            "workers",
        ] {
            assert_eq!(suffix(other), None, "{other}");
        }
    }

    #[test]
    fn only_files_that_such_workers_make_are_taken_for_an_old_incarnations() {
        let known = |name: &str| family().is_known(name.as_bytes());
        for ours in [
            "a b-w1.local-keys",
            "a b-w1.evlog",
            "a b-w1-000000000000001a.evlog.journal",
        ] {
            assert!(known(ours), "{ours}");
        }
        for notes in ["a b-w1.notes", "a b-w1-000000000000001a.workers"] {
            assert!(!known(notes), "{notes}");
        }
    }

    #[test]
    fn an_ops_journal_alone_makes_no_legacy_worker() {
        let of = |names: &[(&str, JournalKind)]| {
            let listed = names.iter().map(|(name, kind)| {
                let listed = ListedJournal {
                    kind: *kind,
                    bytes: 0,
                    epoch: crate::domain::Epoch(1),
                    restart_cut: None,
                    padding: None,
                    released: crate::domain::Offset::ZERO,
                };
                (name.parse().unwrap(), listed)
            });
            let all = Family::all(&listed.collect());
            all.into_iter()
                .map(|family| (family.prefix, family.logs.len()))
                .collect::<Vec<_>>()
        };
        let ops = ("p.journal", JournalKind::Ops);
        assert_eq!(of(&[ops]), []);
        let (log, other) = (
            ("p.evlog.journal", JournalKind::Raw),
            ("q.evlog.journal", JournalKind::Raw),
        );
        assert_eq!(of(&[ops, other]), []);
        let chunk = ("p-00000000000000ff.evlog.journal", JournalKind::Raw);
        assert_eq!(of(&[ops, log, chunk, other]), [("p".to_owned(), 2)]);
    }
}
