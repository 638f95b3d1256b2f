//! What the commands of `backup` print.

use std::path::Path;

use serde::Serialize;

use crate::{
    backup::{
        Source,
        s3::{ARCHIVE_ADVICE, Bucket, Catalog, Condition, Decision, Pruned},
        workers::WorkerRow,
    },
    console::{
        Column, Context, Exit, Failure, counted, fields, moment, or_dash, output::relevant, table,
    },
    domain::{ByteSize, ClusterId, NodeId},
    node::backup::OldCluster,
    volume::history::exact_time,
};

#[derive(Debug, Serialize)]
pub(super) struct Summary {
    /// Or the prefix in a bucket.
    directory: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// The cluster that the backup was made of.
    cluster_id: String,
    /// Term, leader and index of the last log entry in it.
    last_entry: String,
    made_at_unix_ms: u64,
    /// The version of the program that made it.
    made_by: String,
    files: usize,
    bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) restored: Option<Restored>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) uploaded_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) workers: Option<Vec<WorkerRow>>,
}

#[derive(Debug, Serialize)]
pub(super) struct Restored {
    #[serde(skip)]
    from: ClusterId,
    data_dir: String,
    new_cluster_id: String,
    node: String,
    old_cluster_retired: bool,
}

impl Restored {
    pub(super) fn new(
        data_dir: &Path,
        from: ClusterId,
        (cluster, node): (ClusterId, NodeId),
        old: OldCluster,
    ) -> Self {
        Self {
            from,
            data_dir: data_dir.display().to_string(),
            new_cluster_id: cluster.to_string(),
            node: node.to_string(),
            old_cluster_retired: old == OldCluster::Retired,
        }
    }

    pub(super) fn fields(&self) -> [(&'static str, String); 3] {
        [
            ("data directory", self.data_dir.clone()),
            ("new cluster", self.new_cluster_id.clone()),
            ("node", self.node.clone()),
        ]
    }

    pub(super) fn advise(&self, context: &Context) {
        let old = self.from;
        context.output.talk(&if self.old_cluster_retired {
            format!("note: cluster {old} is retired: its members stop serving when they find this node at the peer address of one of them")
        } else {
            format!(
                "note: cluster {old} is left alone: if its members come back, there are two clusters. To give it up, empty \
                 the data directory and restore again with --retire-old-cluster"
            )
        });
        context.output.talk(
            "next: start the server, then admit the others, which start with empty directories: dos-cluster join HOST:PORT\n\
             then restart the workers in their own directories, and restore those whose directory is gone or is refused;\n\
             workers with checkpoints that depend on each other need `dos-cluster job rollback` instead",
        );
    }
}

pub(super) fn require_whole(workers: &[WorkerRow]) -> Result<(), Failure> {
    let rows = workers.iter();
    let mut failed = rows.filter_map(|row| Some((&row.worker, row.problem.as_ref()?)));
    let Some((worker, problem)) = failed.next() else {
        return Ok(());
    };
    let workers = counted(1 + failed.count() as u64, "worker");
    let message = format!("{workers} could not be restored completely; {worker}: {problem}");
    Err(Failure::new(Exit::Verification, message))
}

pub(super) fn result(row: &WorkerRow) -> String {
    match (&row.problem, row.at_unix_ms) {
        (Some(problem), _) => problem.clone(),
        (None, Some(at)) => format!("restored as of {}", exact_time(at)),
        (None, None) => "restored".to_owned(),
    }
}

impl Summary {
    pub(super) fn of(source: &Source) -> Self {
        let (directory, name) = match source {
            Source::Directory(dir, _) => (dir.display().to_string(), None),
            Source::Bucket(bucket, stored) => {
                (bucket.address.to_string(), Some(stored.name.clone()))
            }
        };
        let manifest = source.manifest();
        Self {
            directory,
            name,
            cluster_id: manifest.cluster.to_string(),
            last_entry: manifest.last.to_string(),
            made_at_unix_ms: manifest.made_at_unix_ms,
            made_by: manifest.made_by.clone(),
            files: manifest.files.len(),
            bytes: manifest.bytes(),
            restored: None,
            uploaded_bytes: None,
            workers: None,
        }
    }

    /// Prints it, and what to do next. Fails if a worker was not restored whole.
    pub(super) fn show(&self, context: &Context) -> Result<(), Failure> {
        context.output.show(self, Self::text)?;
        if let Some(restored) = &self.restored {
            context.output.talk(
                "note: a full backup lacks the revocations of certificates that were made after it: repeat them with `dos-cluster certs revoke`",
            );
            restored.advise(context);
        }

        require_whole(self.workers.as_deref().unwrap_or_default())
    }

    fn text(&self) -> String {
        let size = format!("{} in {} files", ByteSize(self.bytes), self.files);
        let mut shown = vec![
            ("backup", self.directory.clone()),
            ("cluster", self.cluster_id.clone()),
            ("last entry", self.last_entry.clone()),
            ("made", moment(self.made_at_unix_ms)),
            ("size", size),
        ];
        shown.extend(self.restored.iter().flat_map(Restored::fields));
        if let Some(name) = &self.name {
            shown.insert(1, ("name", name.clone()));
        }
        if let Some(bytes) = self.uploaded_bytes {
            shown.push(("uploaded", ByteSize(bytes).to_string()));
        }
        let columns: &[Column<WorkerRow>] = &[
            ("worker", |row| row.worker.clone()),
            ("checkpoint", |row| or_dash(row.checkpoint.as_ref())),
            ("files", |row| row.files.to_string()),
            ("journal length", |row| ByteSize(row.bytes).to_string()),
            ("result", result),
        ];
        match &self.workers {
            Some(workers) => {
                let columns = relevant(columns, workers.iter().any(|it| it.checkpoint.is_some()));
                format!("{}\n{}", fields(&shown), table(workers, &columns))
            }
            None => fields(&shown),
        }
    }
}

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
        ("size", |row| ByteSize(row.bytes).to_string()),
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
            ByteSize(pruned.freed_bytes)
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
        context.output.talk("note: no backup here is verified; only `backup verify` finds what was corrupted before the upload");
    }
    if pruned.deferred {
        let note = "note: a backup is being made, so unused data stays until the next prune";
        context.output.talk(note);
    }
    Ok(())
}
