//! `backup prune`, on an archive or on full backups.

use std::time::Duration;

use super::{archive::Commands, summary};
use crate::{
    backup::{
        archive::prune::{Fate, PrunedChain, RemovedWorker, Rules},
        s3::{self, Bucket, Keep},
    },
    console::{Column, Context, Failure, counted, moment, table},
    domain::ByteSize,
};

/// The period of which `prune` keeps every state by default.
const KEEP_WITHIN: Duration = Duration::from_hours(7 * 24);

pub(super) async fn backups(
    context: &Context,
    bucket: &Bucket,
    keep: Keep,
    discards_removed: bool,
    dry_run: bool,
) -> Result<(), Failure> {
    let misplaced = keep.keep_within.map(|_| "--keep-within");
    if let Some(flag) = misplaced.or(discards_removed.then_some("--discard-removed")) {
        return Err(Failure::usage(format!(
            "{flag} is for an archive, but this location holds no archive"
        )));
    }
    let pruned = s3::prune(context, bucket, keep, dry_run).await?;
    summary::show_pruned(context, bucket, &pruned)
}

impl Commands<'_> {
    pub(super) async fn prune(
        &self,
        keep: Keep,
        discards_removed: bool,
        dry_run: bool,
    ) -> Result<(), Failure> {
        let rules = Rules {
            keep,
            within: keep.keep_within.unwrap_or(KEEP_WITHIN),
            discards_removed,
            dry_run,
        };
        let mut pruned = Box::pin(self.archive.prune(rules)).await?;
        let columns: &[Column<PrunedChain>] = &[
            ("worker", |it| it.worker.clone()),
            ("keeps all from", |it| moment(it.all_from_unix_ms)),
            ("and before", |it| {
                counted(it.kept_unix_ms.len() as u64, "state")
            }),
            ("frees", |it| ByteSize(it.freed_bytes).to_string()),
            ("cluster", |it| it.cluster_id.clone()),
        ];
        let output = &self.context.output;
        output.show(&pruned, |pruned| {
            let mut lines = vec![table(&pruned.chains, columns)];
            lines.extend(
                pruned
                    .removed_workers
                    .iter()
                    .map(|it| describe(it, dry_run)),
            );
            lines.dedup();
            let verb = if dry_run { "would remove" } else { "removed" };
            lines.push(format!("{verb} {}", ByteSize(pruned.freed_bytes)));
            lines.join("\n")
        })?;
        let last = pruned.failures.pop();
        let earlier = pruned.failures.into_iter().map(|it| it.message);
        for warning in pruned.warnings.into_iter().chain(earlier) {
            output.warn(&format!("warning: {warning}"));
        }
        last.map_or(Ok(()), Err)
    }
}

fn describe(removed: &RemovedWorker, dry_run: bool) -> String {
    let fate = match removed.fate {
        Fate::Discarded if dry_run => "would be discarded",
        Fate::Discarded => "is discarded",
        Fate::Kept => "is kept: --discard-removed deletes it",
        Fate::Recent => "is kept: --discard-removed deletes it once --keep-within has passed",
        Fate::HidesEarlier => {
            "is kept, because a restore would otherwise bring the worker back from its earlier \
             uploads: first delete their folder, which `backup list -o json` names"
        }
    };
    format!(
        "{} was removed, and {fate}",
        removed.worker.as_ref().unwrap_or(&removed.folder)
    )
}
