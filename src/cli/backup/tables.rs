//! What `backup list` and `backup prune` print.

use indicatif::HumanBytes;
use serde::Serialize;

use crate::{
    backup::s3::{ARCHIVE_ADVICE, Bucket, Catalog, Condition, Decision, Pruned},
    console::{Column, Context, Failure, counted, moment, table},
};

#[derive(Debug, Serialize)]
struct Listing {
    backups: Vec<Row>,
    /// What all of them take together.
    stored_bytes: u64,
}

#[derive(Debug, Serialize)]
struct Row {
    name: String,
    cluster_id: String,
    member: String,
    last_entry: String,
    made_at_unix_ms: u64,
    bytes: u64,
    condition: &'static str,
}

/// Shows the backups, the oldest first.
pub(super) async fn list(context: &Context, bucket: &Bucket) -> Result<(), Failure> {
    let catalog = Catalog::read(bucket).await?;
    let rows = catalog.backups.iter().rev().map(|backup| Row {
        name: backup.name.clone(),
        cluster_id: backup.manifest.cluster.to_string(),
        member: format!("n{}", backup.member),
        last_entry: backup.manifest.last.to_string(),
        made_at_unix_ms: backup.manifest.made_at_unix_ms,
        bytes: backup.manifest.bytes(),
        condition: catalog.inventory.condition(backup).as_str(),
    });
    let listing = Listing {
        backups: rows.collect(),
        stored_bytes: catalog.inventory.pieces.values().sum(),
    };
    let columns: &[Column<Row>] = &[
        ("name", |row| row.name.clone()),
        ("made", |row| moment(row.made_at_unix_ms)),
        ("size", |row| HumanBytes(row.bytes).to_string()),
        ("condition", |row| row.condition.to_owned()),
        ("member", |row| row.member.clone()),
        ("cluster", |row| row.cluster_id.clone()),
    ];
    let output = &context.output;
    output.show(&listing, |listing| table(&listing.backups, columns))?;
    if catalog.is_empty() {
        output.talk(&format!("note: {} has no backups", bucket.address));
    }
    if listing
        .backups
        .iter()
        .any(|row| row.condition == Condition::Archived.as_str())
    {
        output.warn(&format!(
            "warning: an archived backup cannot be read: {}",
            ARCHIVE_ADVICE
        ));
    }
    for failure in &catalog.unreadable {
        output.warn(&format!("warning: {}", failure.message));
    }
    Ok(())
}

pub(super) fn show_pruned(
    context: &Context,
    bucket: &Bucket,
    pruned: &Pruned,
) -> Result<(), Failure> {
    let columns: &[Column<Decision>] = &[
        ("name", |row| row.name.clone()),
        ("condition", |row| row.condition.to_owned()),
        ("decision", |row| match row.kept {
            true => format!("keep: {}", row.reasons.join(", ")),
            false => "remove".to_owned(),
        }),
    ];
    context.output.show(pruned, |pruned| {
        let removed = pruned.backups.iter().filter(|row| !row.kept).count();
        format!(
            "{}\n{} {} and {}",
            table(&pruned.backups, columns),
            if pruned.dry_run {
                "would remove"
            } else {
                "removed"
            },
            counted(removed as u64, "backup"),
            HumanBytes(pruned.freed_bytes)
        )
    })?;
    let checked = [Condition::Verified, Condition::Restored].map(Condition::as_str);
    if pruned.backups.is_empty() {
        context.output.talk(&format!(
            "note: {} has no backups, so nothing is removed",
            bucket.address
        ));
    } else if !pruned
        .backups
        .iter()
        .any(|row| checked.contains(&row.condition))
    {
        context.output.talk("note: no backup here is verified; only `backup verify` finds what was damaged before the upload");
    }
    if pruned.deferred {
        let note = "note: a backup is being made, so unused data stays until the next prune";
        context.output.talk(note);
    }
    Ok(())
}
