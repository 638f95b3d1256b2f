//! `dos-cluster worker show`.

use std::time::Duration;

use serde::Serialize;

use super::{
    bookmark,
    list::{Standby, WorkerRow},
};
use crate::{
    cli::job::how_long,
    console::{Context, Exit, Failure, fields, moment, or_dash},
    domain::{ByteSize, Retention, WorkerRef},
    env::time,
    health::{
        program::{commits, max_sizes},
        words::listed,
    },
    pb::{self, TrimCause},
    volume::history::{When, exact_time},
};

#[derive(Debug, Serialize)]
struct Shown {
    #[serde(flatten)]
    row: WorkerRow,
    /// Whether it is a worker of `run`.
    run: bool,
    /// `null`: nobody runs it.
    holder: Option<String>,
    standbys: Vec<Standby>,
    /// The primary first.
    limits: Vec<Limit>,
    /// `null` if the primary has had none in the last minute.
    commits: Option<Commits>,
    stopped: Option<Stopped>,
    /// The last time that a host found its copy damaged, and restored it.
    last_repair: Option<Repair>,
    /// The hosts that are fetching what their copies lack.
    repairs: Vec<Repairing>,
    /// `null` for other workers.
    history: Option<History>,
}

/// A host's `--max-size`.
#[derive(Debug, Serialize)]
struct Limit {
    host: String,
    max_size_bytes: Option<u64>,
}

/// The syncs and responses that have waited for the cluster in the last minute.
#[derive(Debug, Serialize)]
struct Commits {
    per_minute: u64,
    p50_us: u64,
    p99_us: u64,
}

fn host_states(lease: &pb::Lease) -> impl Iterator<Item = (&str, pb::HostState)> {
    let hosts = lease.holder.iter().chain(&lease.standbys);
    hosts.filter_map(|it| Some((it.host.as_str(), it.state?)))
}

/// The lines about the program's commits and limits.
fn load_lines(lease: &pb::Lease, now: u64) -> Vec<(&'static str, String)> {
    let commits = commits(lease, now).map(|it| format!("{}, {}", it.rate(), it.latencies()));
    let mut lines = vec![(
        "commits",
        commits.unwrap_or("none in the last minute".into()),
    )];
    if host_states(lease).any(|(_, it)| it.max_bytes.is_some()) {
        lines.extend(listed(max_sizes(host_states(lease))).map(|it| ("max-size", it)));
    }
    lines
}

#[derive(Debug, Serialize)]
struct Repairing {
    host: String,
    /// At least so much is still to be fetched or compared.
    left_bytes: u64,
}

#[derive(Debug, Serialize)]
struct Stopped {
    by: String,
    at_unix_ms: u64,
}

#[derive(Debug, Serialize)]
struct Repair {
    host: String,
    at_unix_ms: u64,
    damage: String,
}

#[derive(Debug, Serialize)]
struct History {
    files_bytes: u64,
    /// Overwritten and removed data that no fold has taken out of the journal yet.
    unfolded_bytes: u64,
    /// What the fold or rewind that is under way has written so far.
    under_way_bytes: u64,
    /// What only earlier states need, the part of it that bookmarks keep, and the bound of the rest.
    old_bytes: u64,
    bookmarked_bytes: u64,
    keep_bytes: u64,
    /// `null`: forever.
    keep_for_ms: Option<u64>,
    /// The earliest time whose files can be restored.
    reach_unix_ms: Option<u64>,
    /// From when on all changes are kept. Before that there are only the `states`.
    exact_from_unix_ms: Option<u64>,
    states: Vec<State>,
    bookmarks: Vec<bookmark::Row>,
    /// Why the reach is later than `keep_for_ms` says: `keep_bytes` or `disk_space`.
    shortened_by: Option<&'static str>,
    /// What the servers are doing: `fold` or `rewind`.
    under_way: Option<&'static str>,
    problem: Option<String>,
    /// The last rewind: the time that it went to, and the time that undoes it.
    rewound_to_unix_ms: Option<u64>,
    undo_unix_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
struct State {
    at_unix_ms: u64,
    /// As `--at` takes it.
    position: String,
    bytes: u64,
}

impl History {
    /// `all_bytes` is the worker's size, from the same answer as `stat`.
    fn of(stat: pb::HistoryStat, timeline: pb::Timeline, all_bytes: u64) -> Self {
        let under_way_bytes = stat.folding.as_ref().map_or(0, |it| it.bytes);
        Self {
            files_bytes: stat.files_bytes,
            unfolded_bytes: all_bytes
                .saturating_sub(stat.files_bytes + stat.old_bytes + under_way_bytes),
            under_way_bytes,
            old_bytes: stat.old_bytes,
            bookmarked_bytes: stat.bookmarked_bytes,
            keep_bytes: stat.old_bytes_max,
            keep_for_ms: Some(stat.keep_for_ms).filter(|ms| *ms != Retention::ALL.time_ms),
            reach_unix_ms: stat.thinned_from_unix_ms.or(stat.reach_unix_ms),
            exact_from_unix_ms: stat.reach_unix_ms,
            states: timeline
                .states
                .iter()
                .map(|it| State {
                    at_unix_ms: it.unix_ms,
                    position: When::Position(it.position).to_string(),
                    bytes: it.bytes,
                })
                .collect(),
            bookmarks: timeline.bookmarks.into_iter().map(Into::into).collect(),
            shortened_by: stat.shortened.map(|it| match it.cause() {
                TrimCause::Space => "disk_space",
                TrimCause::Age | TrimCause::Bytes => "keep_bytes",
            }),
            under_way: stat.folding.map(|it| {
                if it.rewind.is_some() {
                    "rewind"
                } else {
                    "fold"
                }
            }),
            problem: Some(stat.problem).filter(|problem| !problem.is_empty()),
            rewound_to_unix_ms: stat.rewound.map(|it| it.to_unix_ms),
            undo_unix_ms: stat.rewound.map(|it| it.undo_unix_ms),
        }
    }

    fn lines(&self) -> Vec<(&'static str, String)> {
        let aged = |from: u64| {
            let ago = Duration::from_secs(time::unix_millis().saturating_sub(from) / 1000);
            format!(
                "{} ({} ago)",
                exact_time(from),
                humantime::format_duration(ago)
            )
        };
        let bookmarked = match self.bookmarked_bytes {
            0 => String::new(),
            bytes => format!("; bookmarks keep {} more", ByteSize(bytes)),
        };
        let kept = format!(
            "{} of at most {}, {}{bookmarked}",
            ByteSize(self.old_bytes.saturating_sub(self.bookmarked_bytes)),
            ByteSize(self.keep_bytes),
            how_long(self.keep_for_ms.unwrap_or(Retention::ALL.time_ms))
        );
        let unfolded = ByteSize(self.unfolded_bytes);
        let mut lines = vec![
            ("files", ByteSize(self.files_bytes).to_string()),
            (
                "not compacted yet",
                format!("{unfolded} overwritten or removed"),
            ),
            ("old history", kept),
            (
                "retention window from",
                or_dash(self.reach_unix_ms.map(aged)),
            ),
            ("exact from", or_dash(self.exact_from_unix_ms.map(aged))),
        ];
        lines.extend(self.states.iter().rev().map(|it| {
            (
                "snapshot",
                format!("{}, --at {}", aged(it.at_unix_ms), it.position),
            )
        }));
        let bookmarks = listed(self.bookmarks.iter().map(|it| &it.name));
        let shortened = self.shortened_by.map(|by| match by {
            "disk_space" => "because the servers' disks ran short of space",
            _ => "by the job's --keep-bytes or --max-bytes; `dos-cluster job set` raises them",
        });
        let rewound = self.rewound_to_unix_ms.zip(self.undo_unix_ms);
        let rewound = rewound.map(|(to, undo)| {
            format!(
                "to {}; the files before that are at {}",
                exact_time(to),
                exact_time(undo)
            )
        });
        let written = ByteSize(self.under_way_bytes);
        let under_way = self.under_way.map(|it| match it {
            "fold" => format!("a compaction, {written} so far"),
            _ => format!("a {it}, {written} so far"),
        });
        let sometimes = [
            ("bookmarks", bookmarks),
            ("shortened", shortened.map(str::to_owned)),
            ("last rewind", rewound),
            ("under way", under_way),
            ("problem", self.problem.clone()),
        ];
        lines.extend(
            sometimes
                .into_iter()
                .filter_map(|(name, it)| Some((name, it?))),
        );
        lines
    }
}

pub(super) async fn show(context: &Context, worker: &WorkerRef) -> Result<Exit, Failure> {
    let client = context.client()?;
    let stat = super::find(&client, worker, "show").await?;
    let past = match stat.history {
        Some(_) => client.ask_for(worker, 0).await?,
        None => pb::LocateResponse::default(),
    };
    let now = client.status().await?.now_unix_ms;
    let (row, run) = (WorkerRow::of(&stat, now), stat.is_program());
    let lease = stat.lease.unwrap_or_default();
    let silent = lease
        .holder
        .as_ref()
        .filter(|_| lease.live_holder(now).is_none());
    let silent = silent.map(|holder| format!(", silent since {}", moment(holder.seen_unix_ms)));
    let history = stat
        .history
        .map(|it| History::of(it, past.timeline.unwrap_or_default(), row.bytes));
    let load = load_lines(&lease, now);
    let limit = |(host, it): (&str, pb::HostState)| Limit {
        host: host.into(),
        max_size_bytes: it.max_bytes,
    };
    let shown = Shown {
        limits: host_states(&lease).map(limit).collect(),
        commits: commits(&lease, now).map(|it| Commits {
            per_minute: it.per_minute,
            p50_us: it.p50_us,
            p99_us: it.p99_us,
        }),
        standbys: row
            .program
            .iter()
            .flat_map(|it| it.standbys.clone())
            .collect(),
        row,
        run,
        stopped: lease.stop().map(|it| Stopped {
            by: it.by.clone(),
            at_unix_ms: it.at_unix_ms,
        }),
        holder: lease.holder.map(|holder| holder.host),
        history,
        repairs: lease
            .repairs
            .into_iter()
            .filter_map(|it| {
                Some(Repairing {
                    left_bytes: it.left_bytes?,
                    host: it.host,
                })
            })
            .collect(),
        last_repair: lease
            .copies
            .filter(|it| !it.repaired.is_empty())
            .map(|it| Repair {
                host: it.repaired_by,
                at_unix_ms: it.repaired_unix_ms,
                damage: it.repaired,
            }),
    };
    context.output.show(&shown, |shown| {
        text(shown, &silent.unwrap_or_default(), load)
    })?;
    Ok(Exit::Done)
}

fn text(shown: &Shown, silent: &str, load: Vec<(&'static str, String)>) -> String {
    let row = &shown.row;
    let mut lines = vec![
        ("worker", row.worker.clone()),
        ("kind", row.kind.into()),
        ("epoch", row.epoch.to_string()),
    ];
    lines.extend(row.retired_at_unix_ms.map(|at| ("retired", moment(at))));
    if let Some(program) = &row.program {
        let by = shown
            .stopped
            .as_ref()
            .map(|it| format!(" at {} by {}", moment(it.at_unix_ms), it.by));
        lines.push((
            "state",
            format!("{}{}", program.state, by.unwrap_or_default()),
        ));
        let standbys = shown
            .standbys
            .iter()
            .map(|it| format!("{}, {}", it.host, it.state()));
        let standbys = standbys.reduce(|all, next| format!("{all}; {next}"));
        lines.push(("primary", or_dash(shown.holder.as_ref()) + silent));
        lines.push(("standbys", or_dash(standbys)));
        lines.extend(listed(&program.ports).map(|it| ("ports", it)));
        lines.extend(load);
        lines.extend(shown.repairs.iter().map(|it| {
            (
                "resync",
                format!("{}, {} left", it.host, ByteSize(it.left_bytes)),
            )
        }));
        lines.extend(shown.last_repair.iter().map(|it| {
            (
                "last resync",
                format!("{} on {}: {}", moment(it.at_unix_ms), it.host, it.damage),
            )
        }));
    } else {
        lines.push(("journals", row.journals.to_string()));
        lines.push(("checkpoint", or_dash(row.newest_checkpoint.as_ref())));
    }
    lines.push(("size", format!("{} on each server", ByteSize(row.bytes))));
    lines.extend(shown.history.iter().flat_map(History::lines));
    fields(&lines)
}
