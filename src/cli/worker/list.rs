//! `dos-cluster worker list`.

use serde::Serialize;

use crate::{
    client::Floor,
    console::{
        Column, Context, Exit, Failure,
        arguments::{checkpoint_name, worker_name},
        moment, or_dash,
        output::{aligned, relevant},
        table,
    },
    domain::{ByteSize, JobName, runner::host_of},
    health::{
        program::{ProgramState, ports},
        words::{listed, span},
    },
    pb,
};

#[derive(Debug, Serialize)]
pub(super) struct WorkerRow {
    pub(super) worker: String,
    pub(super) kind: &'static str,
    pub(super) epoch: u64,
    pub(super) journals: u32,
    pub(super) bytes: u64,
    pub(super) newest_checkpoint: Option<String>,
    taken_over_by: Option<String>,
    taken_over_at_unix_ms: Option<u64>,
    pub(super) retired_at_unix_ms: Option<u64>,
    /// `null` unless it is a worker of `run`.
    pub(super) program: Option<Program>,
}

#[derive(Debug, Serialize)]
pub(super) struct Program {
    pub(super) state: &'static str,
    holder: Option<String>,
    pub(super) standbys: Vec<Standby>,
    pub(super) ports: Vec<u16>,
    /// The earliest time whose files can be restored.
    reach_unix_ms: Option<u64>,
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct Standby {
    pub(super) host: String,
    caught_up: bool,
    /// Whether it has missed a deploy, and so does not take over.
    outdated: bool,
}

impl Standby {
    pub(super) fn state(&self) -> &'static str {
        match (self.outdated, self.caught_up) {
            (true, _) => "outdated",
            (_, true) => "caught up",
            (_, false) => "catching up",
        }
    }
}

const COLUMNS: &[Column<WorkerRow>] = &[
    ("worker", |row| row.worker.clone()),
    ("kind", |row| row.kind.into()),
    ("epoch", |row| row.epoch.to_string()),
    ("journals", |row| row.journals.to_string()),
    ("size", |row| ByteSize(row.bytes).to_string()),
    ("checkpoint", |row| or_dash(row.newest_checkpoint.as_ref())),
    ("taken over", |row| {
        or_dash(row.taken_over_at_unix_ms.map(moment))
    }),
    ("by", |row| or_dash(row.taken_over_by.as_ref())),
    ("retired", |row| or_dash(row.retired_at_unix_ms.map(moment))),
];

impl WorkerRow {
    pub(super) fn of(stat: &pb::WorkerStat, now_unix_ms: u64) -> Self {
        // Epoch 1 is the first: nobody was taken over.
        let succession = stat.succession.as_ref().filter(|_| stat.epoch > 1);
        Self {
            worker: worker_name(stat.worker.as_ref()),
            kind: stat.worker_kind().as_str(),
            epoch: stat.epoch,
            journals: stat.journals,
            bytes: stat.bytes,
            newest_checkpoint: stat.newest_checkpoint.map(checkpoint_name),
            taken_over_by: succession.map(|succession| succession.by.clone()),
            taken_over_at_unix_ms: succession.map(|succession| succession.at_unix_ms),
            retired_at_unix_ms: stat.retired_at_unix_ms,
            program: stat.lease.as_ref().map(|lease| Program {
                state: stat
                    .retired_at_unix_ms
                    .map_or(ProgramState::of(lease, now_unix_ms).as_str(), |_| "removed"),
                holder: lease.holder.as_ref().map(|it| it.host.clone()),
                standbys: lease
                    .standbys
                    .iter()
                    .map(|it| Standby {
                        host: it.host.clone(),
                        caught_up: it.caught_up,
                        outdated: lease.is_outdated(it),
                    })
                    .collect(),
                ports: ports(lease),
                reach_unix_ms: stat
                    .history
                    .as_ref()
                    .and_then(|it| it.thinned_from_unix_ms.or(it.reach_unix_ms)),
            }),
        }
    }
}

pub(super) async fn list(
    context: &Context,
    job: Option<&JobName>,
    floor: Floor,
) -> Result<Exit, Failure> {
    let (client, output) = (context.client()?, &context.output);
    let found = client.list_workers(job, floor).await?;
    let now = match found.workers.iter().any(pb::WorkerStat::is_program) {
        true => client.status().await?.now_unix_ms,
        false => 0,
    };
    let rows: Vec<_> = found
        .workers
        .iter()
        .map(|it| WorkerRow::of(it, now))
        .collect();
    if output.is_json() {
        output.list(
            "workers",
            rows.into_iter(),
            COLUMNS,
            found.stale,
            found.applied_index,
        )?;
    } else {
        let columns = relevant(
            COLUMNS,
            rows.iter().any(|it| it.newest_checkpoint.is_some()),
        );
        output.show(&(), |()| programs(&rows, now) + &table(&rows, &columns))?;
        output.say_if_stale(found.stale, found.applied_index);
    }
    Ok(Exit::Done)
}

/// The table of the programs under `run`, if there are any.
fn programs(rows: &[WorkerRow], now_unix_ms: u64) -> String {
    let name = |host: &str| host_of(host).to_owned();
    let standby = |it: &Standby| match it.caught_up {
        true => name(&it.host),
        false => format!("{} ({})", name(&it.host), it.state()),
    };
    let cells = rows.iter().filter_map(|row| {
        let it = row.program.as_ref()?;
        Some(vec![
            row.worker.clone(),
            it.state.into(),
            or_dash(it.holder.as_deref().map(name)),
            or_dash(listed(it.standbys.iter().map(standby))),
            or_dash(listed(&it.ports)),
            or_dash(
                it.reach_unix_ms
                    .map(|from| span(now_unix_ms.saturating_sub(from) / 1000)),
            ),
        ])
    });
    match &cells.collect::<Vec<_>>()[..] {
        [] => String::new(),
        cells => {
            aligned(
                &[
                    "program",
                    "state",
                    "primary",
                    "standbys",
                    "ports",
                    "retention window",
                ],
                cells,
            ) + "\n\n"
        }
    }
}
