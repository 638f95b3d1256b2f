//! What the members say of the archive, and its checks.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{
    Finding, Report,
    words::{counted, span},
};
use crate::{pb, quote::quoted};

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
    /// Those of them that have the right settings, each with the reason why it does not find the leader's uploads.
    unshared: BTreeMap<String, String>,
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
        let unshared = members.clone().filter_map(|it| {
            let why = &it.archive.as_ref()?.unshared;
            (!why.is_empty()).then(|| (format!("n{}", it.node_id), why.clone()))
        });
        let differing = members.filter(|it| {
            it.archive.as_ref().is_none_or(|it| {
                (&it.location, &it.key_id) != (&best.location, &best.key_id)
                    || !it.unshared.is_empty()
            })
        });
        let unless_empty = |text: &String| Some(text.clone()).filter(|it| !it.is_empty());
        Some(Self {
            location: best.location.clone(),
            key_id: unless_empty(&best.key_id),
            every_ms: best.every_ms,
            uploads: best.uploads.clone(),
            differing: differing.map(|it| format!("n{}", it.node_id)).collect(),
            unshared: unshared.collect(),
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
    let mut differing = archive.differing.clone();
    differing.retain(|it| !archive.unshared.contains_key(it));
    if differing.is_empty() {
        found.advise(
            "check the bucket, and the leader's line to it; the archive catches up by itself",
        );
    } else {
        found.fact(format!(
            "nothing reaches {} while {} leads",
            archive.location,
            differing.join(" or ")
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
    found.advise(
        "a longer history on the servers bridges a longer outage: job set --keep-for, --keep-bytes",
    );
    found.advise("if there was no outage, find out what deletes objects or moves them to a cold storage class");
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

pub(super) fn unshared(report: &Report, found: &mut Finding) {
    for (member, why) in report.archive.iter().flat_map(|it| &it.unshared) {
        found.fact(format!(
            "{member} does not find the leader's uploads to the archive: {why}"
        ));
    }
    found
        .advise("mount one shared directory on all servers, or give them the same AWS_* variables");
}

pub(super) fn second_writer(report: &Report, found: &mut Finding) {
    let Some(archive) = &report.archive else {
        return;
    };
    for cluster in archive.uploads.iter().flat_map(|it| &it.other_writers) {
        found.fact(format!("the archive has a second writer: another cluster, {cluster}, has written to {} within the last day", archive.location));
    }
    found.advise("give each cluster its own --archive; a restore from this one needs --cluster");
    found.command("see what each has written", archive.command("list"));
}

pub(super) fn unpruned(report: &Report, found: &mut Finding) {
    let Some(archive) = &report.archive else {
        return;
    };
    if let Some(uploads) = archive.uploads.as_ref().filter(|it| it.unpruned_ms > 0) {
        found.fact(format!(
            "nobody has pruned {} for {}, so it only grows",
            archive.location,
            span(uploads.unpruned_ms / 1000)
        ));
    }
    found.command(
        "run this daily, as dos-cluster-prune.timer does, with keys that may delete",
        archive.command("prune") + " --keep-daily 30 --keep-weekly 12",
    );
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
        if uploads.left_out_workers > 0 {
            found.fact(format!(
                "the archive leaves out {}: {}",
                counted(uploads.left_out_workers, "worker"),
                uploads.left_out_jobs.join(", ")
            ));
        }
    }
}
