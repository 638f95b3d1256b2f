//! Finds the position that an `--at` means. A time only finds a position, and may find an earlier one than it asks for.

use std::{fmt, time::Duration};

use super::exact_time;
use crate::{
    client::{Client, ClientError, volume::format},
    domain::{CheckpointId, Offset, RestorePoint, WorkerRef},
    env::time,
    pb::{self, Moment},
    rules::history::{Marks, SECOND_MS},
};

/// A time that is no further in the future is taken for now: clocks differ.
pub(crate) const SKEW_MS_MAX: u64 = 5_000;
/// How a position begins in `--at`.
pub(crate) const POSITION: &str = "pos:";
pub(super) const NO_HISTORY: &str = "the worker has no point-in-time history. Only workers of \
     `dos-cluster run` have one, which begins with their first write. Other workers go back to a \
     checkpoint: `dos-cluster checkpoint list` shows those, `dos-cluster restore --copy --at ID` \
     gives the files of one, and `dos-cluster job rollback` returns the whole job to one";

/// An earlier state, as it is asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum When {
    /// In milliseconds since 1970.
    At(u64),
    /// By the servers' clocks, which date the changes.
    Ago(Duration),
    Bookmark(String),
    Position(u64),
    Checkpoint(CheckpointId),
}

impl fmt::Display for When {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::At(unix_ms) => f.write_str(&exact_time(*unix_ms)),
            Self::Ago(ago) => write!(f, "{} ago", humantime::format_duration(*ago)),
            Self::Bookmark(name) => f.write_str(name),
            Self::Position(position) => write!(f, "{POSITION}{position}"),
            Self::Checkpoint(id) => write!(f, "checkpoint {id}"),
        }
    }
}

/// The files that an `--at` means.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Located {
    /// What was asked for, in a form that means the same later.
    pub(crate) asked: When,
    /// The time of their last change.
    pub(crate) unix_ms: u64,
    /// Set if the worker may have had later files at the time that was asked for: why, and the nearest states.
    pub(crate) inexact: Option<String>,
    /// Why the same time may give another moment for the other workers of the job.
    pub(crate) cut_doubt: Option<String>,
    pub(in crate::volume) offset: Offset,
    /// The offset means these files only as long as the journal was cut this often.
    pub(in crate::volume) cuts: u64,
}

impl Located {
    /// Refuses files that may not be those of the time that was asked for, or that the job's other workers may not fit.
    /// `what` is the action that was to use them, as in "rewind worker shop/db".
    pub(crate) fn require_exact(&self, what: String) -> Result<(), ClientError> {
        let why = match (&self.inexact, &self.cut_doubt) {
            (Some(why), _) => format!("{why}. To take the earlier state, add --nearest"),
            (None, Some(why)) => format!(
                "the job's workers have no known common state at that time: {why}. To take each \
                 worker's own state, add --nearest"
            ),
            (None, None) => return Ok(()),
        };
        Err(ClientError::Refused {
            what: format!("{what} as of {}", self.asked),
            why,
        })
    }

    /// What somebody must be told who has accepted these files with `--nearest`.
    pub(crate) fn warning(&self) -> Option<String> {
        self.inexact
            .as_ref()
            .map(|why| {
                format!(
                    "warning: the files are from before the requested time, {}: {why}",
                    self.asked
                )
            })
            .or_else(|| self.cut_doubt.as_deref().map(cut_warning))
    }
}

pub(crate) fn cut_warning(why: &str) -> String {
    format!(
        "warning: with the same --at, the job's other workers may be restored to a different \
         moment: {why}"
    )
}

impl Client {
    async fn position_of(
        &self,
        worker: &WorkerRef,
        id: CheckpointId,
    ) -> Result<Option<u64>, ClientError> {
        let checkpoint = self
            .checkpoint_now(worker, RestorePoint::Checkpoint(id))
            .await?;
        let mut offsets = checkpoint.into_iter().flat_map(|it| it.offsets);
        Ok(offsets
            .find(|it| it.journal == format::JOURNAL)
            .map(|it| it.offset))
    }

    /// Finds earlier files of a worker. `until_unix_ms` is the time of the backup that this client reads, if it does.
    ///
    /// # Errors
    /// `Refused`, with what there is, if they are not kept; or as any call.
    pub(crate) async fn locate(
        &self,
        worker: &WorkerRef,
        when: &When,
        until_unix_ms: Option<u64>,
    ) -> Result<Located, ClientError> {
        let refuse = |why| ClientError::Refused {
            what: format!("find the files of worker {worker} at {when}"),
            why,
        };
        let mut found = self
            .ask_for(
                worker,
                if let When::At(unix_ms) = when {
                    *unix_ms
                } else {
                    0
                },
            )
            .await?;
        if found
            .history
            .as_ref()
            .is_none_or(|it| it.reach_unix_ms.is_none())
        {
            return Err(refuse(NO_HISTORY.into()));
        }
        let position = match when {
            When::At(unix_ms) => return by_time(&found, *unix_ms, until_unix_ms).map_err(refuse),
            When::Ago(_) if found.clocks_differ_ms > 0 => {
                return Err(refuse("a relative time is unreliable while the servers' clocks disagree (see `dos-cluster status`); give a time of day or a bookmark".into()));
            }
            When::Ago(ago) => {
                let unix_ms = found.now_unix_ms.saturating_sub(time::millis(*ago));
                found = self.ask_for(worker, unix_ms).await?;
                return by_time(&found, unix_ms, until_unix_ms).map_err(refuse);
            }
            When::Position(position) => Ok(*position),
            When::Bookmark(name) => {
                let bookmark = found
                    .timeline
                    .iter()
                    .flat_map(|it| &it.bookmarks)
                    .find(|it| it.name == *name);
                bookmark.map(|it| it.position).ok_or("that is neither a time nor a bookmark of this worker (`dos-cluster worker bookmark --list` shows its bookmarks)")
            }
            When::Checkpoint(id) => self
                .position_of(worker, *id)
                .await?
                .ok_or("that checkpoint does not include the worker's files"),
        };
        let position = position.map_err(|why| refuse(why.into()))?;
        let gone = || {
            refuse(
                "the state at that position is not kept in the history; `dos-cluster worker show` \
                 lists the worker's snapshots"
                    .into(),
            )
        };
        let offset = found.offset_of(position).ok_or_else(gone)?;
        let unix_ms = match found.moments().find(|it| it.position == position) {
            Some(moment) => moment.unix_ms,
            None => self.times_of(worker, &[position]).await?.pop().unwrap_or(0),
        };
        Ok(Located {
            asked: when.clone(),
            unix_ms,
            inexact: None,
            cut_doubt: None,
            offset,
            cuts: found.cuts,
        })
    }
}

impl pb::LocateResponse {
    /// The end of a sentence about a state that the servers lack.
    fn in_archive(&self, when: &When) -> String {
        match &*self.archive_command {
            "" => String::new(),
            command => format!("; get it from the archive: {command} --at {when} --to DIR"),
        }
    }

    /// Those of its bookmarks and whole states.
    fn moments(&self) -> impl Iterator<Item = Moment> {
        let all = self.timeline.iter().flat_map(|it| {
            let bookmarks = it.bookmarks.iter().map(|it| (it.position, it.unix_ms));
            bookmarks.chain(it.states.iter().map(|it| (it.position, it.unix_ms)))
        });
        all.map(|(position, unix_ms)| Moment { position, unix_ms })
    }

    /// The offset by which the files at a position are read, if they are kept.
    fn offset_of(&self, position: u64) -> Option<Offset> {
        if self
            .spans
            .iter()
            .any(|it| (it.from..=it.to).contains(&position))
        {
            return Some(Offset(position));
        }
        let state = self
            .timeline
            .as_ref()?
            .states
            .iter()
            .find(|it| it.position == position)?;
        Some(Offset(state.own_from))
    }
}

/// The newest state that is not later than the time `asked`, which the server has answered for.
fn by_time(found: &pb::LocateResponse, asked: u64, until: Option<u64>) -> Result<Located, String> {
    let until = until.unwrap_or(found.now_unix_ms);
    let exact = found.unix_ms.map(|unix_ms| {
        (
            Moment {
                position: found.offset,
                unix_ms,
            },
            Offset(found.offset),
        )
    });
    let before = exact.or_else(|| {
        let before = found
            .moments()
            .filter(|it| it.unix_ms <= asked && !found.misdated.contains(&it.position))
            .max_by_key(|it| (it.position, it.unix_ms))?;
        Some((before, found.offset_of(before.position)?))
    });
    let Some((before, offset)) =
        before.filter(|(it, _)| it.unix_ms == asked || asked <= until.saturating_add(SKEW_MS_MAX))
    else {
        return Err(out_of_reach(found, asked, until));
    };
    let why = match exact {
        _ if found.is_doubtful && !found.doubt.is_empty() => Some(&*found.doubt),
        Some(_) if found.is_doubtful => {
            Some("the servers' clocks disagreed then, so the state at that time is not known")
        }
        Some(_) => is_between_marks(asked, (before, found.next), until).then_some(
            "the history of that time is thinned to whole minutes, or to whole hours after 30 days",
        ),
        None => (before.unix_ms != asked)
            .then_some("the individual changes of that period are no longer kept"),
    };
    let inexact = why.map(|why| {
        let later = found
            .moments()
            .filter(|it| it.unix_ms > asked)
            .chain(found.next)
            .filter(|it| it.position > before.position);
        let named = |it: Moment| {
            format!(
                "{} ({})",
                When::Position(it.position),
                exact_time(it.unix_ms)
            )
        };
        let after = later
            .min_by_key(|it| it.position)
            .map(|it| format!(", and the nearest after it is {}", named(it)));
        format!(
            "{why}; the nearest state before it is {}{}{}",
            named(before),
            after.unwrap_or_default(),
            if exact.is_none() {
                found.in_archive(&When::At(asked))
            } else {
                String::new()
            }
        )
    });
    Ok(Located {
        asked: When::At(asked),
        unix_ms: before.unix_ms,
        inexact,
        cut_doubt: Some(found.cut_doubt.clone()).filter(|it| !it.is_empty()),
        offset,
        cuts: found.cuts,
    })
}

/// Whether changes before the time `asked` may hide in the next mark. Old marks stand for a whole minute or hour each.
fn is_between_marks(asked: u64, (before, next): (Moment, Option<Moment>), now: u64) -> bool {
    let step = Marks::step_ms(now.saturating_sub(asked));
    let begin = asked - asked % step;
    step > SECOND_MS
        && begin < asked
        && before.unix_ms <= begin
        && next.is_some_and(|it| it.unix_ms <= begin + step)
}

fn out_of_reach(found: &pb::LocateResponse, asked: u64, until: u64) -> String {
    let from = found
        .history
        .as_ref()
        .and_then(|it| it.thinned_from_unix_ms.or(it.reach_unix_ms));
    let clocks = match &*found.doubt {
        _ if !found.is_doubtful => String::new(),
        "" => ", according to server clocks that disagreed".into(),
        doubt => format!(", but {doubt}"),
    };
    let archive = if asked < until {
        found.in_archive(&When::At(asked))
    } else {
        String::new()
    };
    format!(
        "its retention window is from {} to {}{clocks}{archive}",
        exact_time(from.unwrap_or(0)),
        exact_time(until)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_within_a_thinned_minute_with_changes_is_not_exact() {
        const HOUR_S: u64 = 3600;
        for (asked, before, next, now, is_exact) in [
            (90, 59, 119, 2 * HOUR_S, false),
            (90, 59, 119, HOUR_S, true),
            (60, 59, 119, 2 * HOUR_S, true),
            (90, 59, 121, 2 * HOUR_S, true),
            (90, 90, 179, 2 * HOUR_S, true),
            (120, 0, 179, 31 * 24 * HOUR_S, false),
        ] {
            let found = pb::LocateResponse {
                unix_ms: Some(before * 1000),
                now_unix_ms: now * 1000,
                next: Some(Moment {
                    position: 9,
                    unix_ms: next * 1000,
                }),
                ..pb::LocateResponse::default()
            };
            let located = by_time(&found, asked * 1000, None).unwrap();
            let checked = located.require_exact("copy".into());
            assert_eq!(checked.is_ok(), is_exact, "{asked} at {now}: {checked:?}");
        }
    }
}
