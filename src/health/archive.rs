//! What the members say of the archive, and its checks.

use serde::Serialize;

use super::{
    Finding, Report,
    words::{counted, quoted, span},
};
use crate::pb;

/// A lag of more intervals is a finding.
const LAG_INTERVALS_MAX: u64 = 6;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Archive {
    location: String,
    /// `null`: it is not encrypted.
    key_id: Option<String>,
    every_ms: u64,
    /// The leader's word; `null` if no leader archives.
    uploads: Option<pb::ArchiveUploadStat>,
    /// The members that have another archive or key, or none.
    differing: Vec<String>,
    /// When a worker was last restored from it for a trial, and why that has failed.
    rehearsed_unix_ms: Option<u64>,
    rehearsal_failure: Option<String>,
}

impl Archive {
    pub(super) fn of<'a>(
        members: impl Iterator<Item = &'a pb::StatusResponse> + Clone,
        best: &pb::StatusResponse,
    ) -> Option<Self> {
        let members = members.filter(|it| it.cluster_id == best.cluster_id);
        let all = members
            .clone()
            .filter_map(|it| Some((it.term, it.archive.as_ref()?)));
        let (_, best) = all
            .clone()
            .max_by_key(|(term, it)| (it.uploads.is_some(), *term))?;
        let (_, rehearsed) = all.max_by_key(|(_, it)| it.rehearsed_unix_ms)?;
        let differing = members.filter(|it| {
            it.archive
                .as_ref()
                .is_none_or(|it| (&it.location, &it.key_id) != (&best.location, &best.key_id))
        });
        let unless_empty = |text: &String| Some(text.clone()).filter(|it| !it.is_empty());
        Some(Self {
            location: best.location.clone(),
            key_id: unless_empty(&best.key_id),
            every_ms: best.every_ms,
            uploads: best.uploads.clone(),
            differing: differing.map(|it| format!("n{}", it.node_id)).collect(),
            rehearsed_unix_ms: rehearsed.rehearsed_unix_ms,
            rehearsal_failure: unless_empty(&rehearsed.rehearsal_failure),
        })
    }

    fn command(&self, verb: &str) -> String {
        let key = self.key_id.as_ref().map_or("", |_| " --key-file FILE");
        format!("dos-cluster backup {verb} {}{key}", quoted(&self.location))
    }
}

pub(super) fn behind(report: &Report, found: &mut Finding) {
    let Some(archive) = &report.archive else {
        return;
    };
    if let Some(uploads) = &archive.uploads {
        if uploads.lag_ms > LAG_INTERVALS_MAX * archive.every_ms {
            found.fact(format!(
                "the archive lacks the last {} of {}",
                span(uploads.lag_ms / 1000),
                uploads.lagging_worker
            ));
        }
        if !uploads.problem.is_empty() {
            found.fact(format!(
                "the archive cannot be written: {}",
                uploads.problem
            ));
        }
    }
    if archive.differing.is_empty() {
        found.advise(
            "check the bucket, and the leader's line to it; the archive catches up by itself",
        );
    } else {
        found.fact(format!(
            "nothing reaches {} while {} leads",
            archive.location,
            archive.differing.join(" or ")
        ));
        found.advise("give all servers the same --archive and key");
    }
}

pub(super) fn gap(report: &Report, found: &mut Finding) {
    let Some(archive) = &report.archive else {
        return;
    };
    for gap in archive.uploads.iter().flat_map(|it| &it.gaps) {
        found.fact(format!("the archive lacks the states of {gap}"));
    }
    found.command("see which times it has", archive.command("list"));
    found.advise("a longer history on the servers bridges a longer outage: job set --keep-bytes");
}

pub(super) fn unreadable(report: &Report, found: &mut Finding) {
    if let Some(
        archive @ Archive {
            rehearsal_failure: Some(why),
            ..
        },
    ) = &report.archive
    {
        found.fact(format!("a restore from the archive has failed: {why}"));
        found.command("try all workers", archive.command("verify"));
    }
}

pub(super) fn summary(report: &Report, found: &mut Finding) {
    if let Some(
        archive @ Archive {
            uploads: Some(uploads),
            ..
        },
    ) = &report.archive
    {
        let key = archive
            .key_id
            .as_ref()
            .map_or("not encrypted", |_| "encrypted");
        found.fact(format!(
            "archive: {} in {}, {key}, {} behind",
            counted(uploads.workers, "worker"),
            archive.location,
            span(uploads.lag_ms / 1000)
        ));
    }
}
