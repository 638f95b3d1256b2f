//! `--at`: bookmarks, positions, times as people type them, and the restore points that they can be mistaken for.

use std::time::Duration;

use jiff::{
    Timestamp,
    civil::{Date, Time},
    tz::{AmbiguousOffset, Offset, TimeZone},
};

use crate::{
    client::{Client, Floor},
    codec::wire::{checkpoint_id_from_pb, checkpoint_id_to_pb},
    console::{Failure, arguments},
    domain::{JobName, RestorePoint, WorkerName, WorkerRef},
    env::time,
    rules::history::is_bookmark_name,
    volume::history::{POSITION, When},
};

const EXAMPLES: &str =
    "write it as '10m ago', '09:14', '2026-12-26 09:14:30' (local time) or 2026-12-26T09:14:30Z";

/// Parses a time.
fn when(text: &str) -> Result<When, String> {
    let now = Timestamp::from_millisecond(time::unix_millis().cast_signed());
    let local = || {
        TimeZone::try_system().map_err(|error| {
            format!(
                "the local time zone is unknown ({error}): end the time with Z for UTC, or \
                 with an offset such as +01:00"
            )
        })
    };
    parse(text, now.unwrap_or_default(), local)
}

/// Parses a time, or a length of time before now.
pub(super) fn since(text: &str) -> Result<When, String> {
    humantime::parse_duration(text)
        .map(When::Ago)
        .or_else(|_| when(text))
}

fn parse(
    text: &str,
    now: Timestamp,
    local: impl Fn() -> Result<TimeZone, String>,
) -> Result<When, String> {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let text = text.to_lowercase();
    if text == "now" {
        return Ok(When::Ago(Duration::ZERO));
    }
    if let Some(ago) = text.strip_suffix("ago") {
        let ago = humantime::parse_duration(&ago.replace(' ', ""));
        return ago
            .map(When::Ago)
            .map_err(|error| format!("{error}; {EXAMPLES}"));
    }
    let at = match text.strip_prefix('@') {
        Some(seconds) => {
            let time = seconds.parse().ok().map(Timestamp::from_second);
            time.and_then(Result::ok)
                .ok_or("@ must be followed by a Unix time in seconds")?
        }
        None if humantime::parse_duration(&text).is_ok() => {
            return Err(format!("that is a length of time: write '{text} ago'"));
        }
        None => on_the_clock(&text, now, local)?,
    };
    Ok(When::At(u64::try_from(at.as_millisecond()).unwrap_or(0)))
}

/// Parses `[DAY] TIME [ZONE]`. Without a day it is the last time that the clock showed this.
fn on_the_clock(
    text: &str,
    now: Timestamp,
    local: impl Fn() -> Result<TimeZone, String>,
) -> Result<Timestamp, String> {
    let Some(colon) = text.find(':') else {
        return Err(match day(text, Date::ZERO) {
            Ok(_) => format!("that is a whole day: add the time, as in '{text} 09:14'"),
            Err(why) => why,
        });
    };
    let before = text[..colon].trim_end_matches(|c: char| c.is_ascii_digit());
    let rest = &text[before.len()..];
    let is_of_clock = |c: char| c.is_ascii_digit() || ":.,".contains(c);
    let (clock, rest) = rest.split_at(rest.find(|c| !is_of_clock(c)).unwrap_or(rest.len()));
    let (half, zone) = match rest.trim().split_at_checked(2) {
        Some((half @ ("am" | "pm"), zone)) => (Some(half), zone.trim()),
        _ => (None, rest.trim()),
    };
    let time = time_of_day(clock, half)
        .ok_or_else(|| format!("{clock} is not a time of day; {EXAMPLES}"))?;
    let zone = if zone.is_empty() {
        local()?
    } else {
        fixed(zone)?
    };
    let today = zone.to_datetime(now);
    let date = match before.trim_end_matches([' ', 't', ',', '_']) {
        "" if time <= today.time() => today.date(),
        "" => day("yesterday", today.date())?,
        date => day(date, today.date())?,
    };
    let civil = date.to_datetime(time);
    let found = zone.to_ambiguous_timestamp(civil);
    match found.offset() {
        AmbiguousOffset::Unambiguous { .. } => {
            found.unambiguous().map_err(|error| error.to_string())
        }
        AmbiguousOffset::Gap { .. } => Err(format!(
            "{civil} does not exist in the local time zone, because the clocks were put forward"
        )),
        AmbiguousOffset::Fold { before, after } => Err(format!(
            "{civil} occurs twice in the local time zone, because the clocks were put back; write \
             {civil}{before} for the first, or {civil}{after} for the second"
        )),
    }
}

fn day(text: &str, today: Date) -> Result<Date, String> {
    let parts: Vec<_> = text.split(['-', '/', '.']).collect();
    let numbers = || {
        Date::new(
            parts[0].parse().ok()?,
            parts[1].parse().ok()?,
            parts[2].parse().ok()?,
        )
        .ok()
    };
    match parts[..] {
        ["today"] => Ok(today),
        ["yesterday"] => today.yesterday().map_err(|error| error.to_string()),
        [year, _, _] if year.len() == 4 => {
            numbers().ok_or_else(|| format!("{text} is not a valid date"))
        }
        [_, _, _] => Err(format!(
            "the date {text} is ambiguous; begin with the year, as in 2026-12-26"
        )),
        _ => Err(format!("the format is not recognised; {EXAMPLES}")),
    }
}

fn time_of_day(clock: &str, half: Option<&str>) -> Option<Time> {
    let (hour, rest) = clock.split_once(':')?;
    let hour = match (hour.parse::<u8>().ok()?, half) {
        (hour, None) => hour,
        (hour @ 1..=12, Some("am")) => hour % 12,
        (hour @ 1..=12, Some(_)) => hour % 12 + 12,
        _ => return None,
    };
    format!("{hour:02}:{rest}").parse().ok()
}

/// Parses `Z`, `UTC`, `+01`, `+0100` or `+01:00`.
fn fixed(zone: &str) -> Result<TimeZone, String> {
    let offset = ["z", "utc", "gmt"]
        .iter()
        .find_map(|utc| zone.strip_prefix(utc));
    let seconds = || {
        let Some((sign, digits)) = offset.unwrap_or(zone).split_at_checked(1) else {
            return Some(0);
        };
        let sign = ["-", "", "+"].iter().position(|it| *it == sign)?;
        let digits = digits.replace(':', "");
        let (hours, minutes) =
            digits.split_at_checked(digits.len().saturating_sub(if digits.len() > 2 {
                2
            } else {
                0
            }))?;
        let minutes = if minutes.is_empty() {
            0
        } else {
            minutes.parse::<u8>().ok()?
        };
        let seconds = i32::from(hours.parse::<u8>().ok()?) * 3600 + i32::from(minutes) * 60;
        (minutes < 60).then_some(if sign == 0 { -seconds } else { seconds })
    };
    let offset = seconds().and_then(|seconds| Offset::from_seconds(seconds).ok());
    offset.map(TimeZone::fixed).ok_or_else(|| {
        format!(
            "the time zone {} is unknown or ambiguous; give an offset such as +01:00, or omit the \
             zone for local time",
            zone.to_uppercase()
        )
    })
}

/// What `restore --at` was given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum At {
    Point(RestorePoint),
    Time(When),
    /// Such as `9:14`, which is also the id of a checkpoint.
    Either(RestorePoint, When),
}

/// Parses the name of a bookmark. It is nothing that `--at` understands otherwise, or that looks like a slip of a time.
pub(super) fn bookmark(text: &str) -> Result<String, String> {
    let lower = text.to_lowercase();
    let is_time = when(text).is_ok()
        || day(&lower, Date::ZERO).is_ok()
        || humantime::parse_duration(&lower).is_ok();
    if is_time || arguments::restore_point(&lower).is_ok() {
        return Err(
            "--at would read this name as a time or a checkpoint; choose another name".into(),
        );
    }
    let rule = "a name has up to 64 letters, digits, '.', '_' and '-', with at least one letter, and begins with a letter or digit";
    is_bookmark_name(text)
        .then(|| text.into())
        .ok_or_else(|| rule.into())
}

/// Parses `latest`, `line`, a checkpoint id, a time, a position or a bookmark.
pub(super) fn at(text: &str) -> Result<At, String> {
    if let Some(position) = text.strip_prefix(POSITION) {
        let position = position.parse().map_err(|_| {
            format!(
                "`{POSITION}` must be followed by a number; `dos-cluster worker changes` \
                 lists the positions"
            )
        })?;
        return Ok(At::Time(When::Position(position)));
    }
    if let Ok(name) = bookmark(text) {
        return Ok(At::Time(When::Bookmark(name)));
    }
    match (arguments::restore_point(text), when(text)) {
        (Ok(point), Ok(when)) => Ok(At::Either(point, when)),
        (Ok(point), Err(_)) => Ok(At::Point(point)),
        (Err(_), Ok(when)) => Ok(At::Time(when)),
        (Err(_), Err(time)) => Err(format!(
            "expected a time, a bookmark, a checkpoint id (42 or 0:42), `latest` or `line`. If you \
             meant a time: {time}"
        )),
    }
}

/// The checkpoint of a savepoint, if that is meant. Refuses a savepoint that lacks the `worker`.
pub(super) async fn saved_checkpoint(
    client: &Client,
    job: &JobName,
    worker: Option<&WorkerName>,
    when: &When,
) -> Result<Option<RestorePoint>, Failure> {
    let When::Bookmark(name) = when else {
        return Ok(None);
    };
    let savepoints = match Box::pin(client.job_details(job)).await {
        // The caller has better words for an unknown job.
        Err(error) if error.rejected().is_some() => return Ok(None),
        details => details?.savepoints,
    };
    let found = savepoints
        .into_iter()
        .find(|it| it.name == *name && !it.is_lost);
    let Some(found) = found else {
        return Ok(None);
    };
    let Ok(id) = checkpoint_id_from_pb(found.checkpoint) else {
        return Ok(None);
    };

    // Another worker's checkpoint with the same id may be from another time.
    let names = &found.worker_names;
    if let Some(other) = worker.filter(|it| !names.is_empty() && !names.contains(&it.to_string())) {
        return Err(Failure::refused(format!(
            "savepoint {name} does not include {job}/{other}; its workers are {}",
            names.join(", ")
        )));
    }
    Ok(Some(RestorePoint::Checkpoint(id)))
}

impl At {
    /// The restore point, and the time if it is one. Only a worker of `run` has times; one that has such a checkpoint, too, gets that
    /// unless `doubts`.
    pub(super) async fn resolve(
        at: Option<Self>,
        client: &Client,
        worker: &WorkerRef,
        doubts: bool,
    ) -> Result<(RestorePoint, Option<When>), Failure> {
        let (point, when) = match at.unwrap_or(Self::Point(RestorePoint::Latest)) {
            Self::Either(point @ RestorePoint::Checkpoint(id), when) => {
                let stat = client.stat_worker(worker).await;
                if !matches!(stat, Ok(Some(stat)) if stat.is_program()) {
                    return Ok((point, None));
                }
                let listed =
                    client.list_checkpoints(&worker.job, Some(worker), Floor::Linearizable);
                let id = Some(checkpoint_id_to_pb(id));
                (
                    listed
                        .await?
                        .checkpoints
                        .iter()
                        .any(|it| it.id == id)
                        .then_some(point),
                    when,
                )
            }
            Self::Point(point) | Self::Either(point, _) => return Ok((point, None)),
            Self::Time(when) => {
                match saved_checkpoint(client, &worker.job, Some(&worker.worker), &when).await? {
                    Some(point) => return Ok((point, None)),
                    None => (None, when),
                }
            }
        };
        match point {
            None => Ok((RestorePoint::Latest, Some(when))),
            Some(RestorePoint::Checkpoint(id)) if doubts => Err(Failure::usage(format!(
                "--at {id} could mean a time of day or a checkpoint of worker {worker}. For the \
                 time, add the seconds. For the checkpoint, write {}:0{}",
                id.rollback_epoch,
                format_args!("{:02}", id.number)
            ))),
            Some(point) => Ok((point, None)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At 10:30 on 26 December 2026 in Berlin.
    fn parsed(text: &str) -> Result<String, String> {
        let berlin = || Ok(TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap());
        let when = parse(text, "2026-12-26T09:30:00Z".parse().unwrap(), berlin)?;
        Ok(match when {
            When::Ago(ago) => format!("-{}s", ago.as_secs()),
            other => other.to_string(),
        })
    }

    #[test]
    fn times_are_read_as_people_type_them() {
        for (text, expected) in [
            ("now", "-0s"),
            ("10m ago", "-600s"),
            (" 1 hour 30 Minutes  ago", "-5400s"),
            ("2026-12-26T09:14:00Z", "2026-12-26T09:14:00Z"),
            ("2026-12-26T09:14:00.25Z", "2026-12-26T09:14:00.250Z"),
            (
                "2026-12-26 09:14:00,999999999+01:00",
                "2026-12-26T08:14:00.999Z",
            ),
            ("2026-12-26 09:14:00 -0530", "2026-12-26T14:44:00Z"),
            ("2026-12-26 09:14 UTC", "2026-12-26T09:14:00Z"),
            ("2026-12-26 09:14 UTC+2", "2026-12-26T07:14:00Z"),
            ("2026/7/1 9:14", "2026-07-01T07:14:00Z"),
            ("2026-12-26T09:14", "2026-12-26T08:14:00Z"),
            ("9:14", "2026-12-26T08:14:00Z"),
            ("10:30:01", "2026-12-25T09:30:01Z"),
            ("yesterday 9:14 PM", "2026-12-25T20:14:00Z"),
            ("today 12:05am", "2026-12-25T23:05:00Z"),
            ("2026-10-25T02:30:00+02", "2026-10-25T00:30:00Z"),
            ("@1798276440", "2026-12-26T09:14:00Z"),
        ] {
            assert_eq!(parsed(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn what_could_mean_several_times_or_none_is_refused_with_the_reason() {
        for (text, reason) in [
            ("2026-10-25 02:30", "occurs twice"),
            ("2026-03-29 02:30", "put forward"),
            ("2026-12-26", "whole day"),
            ("yesterday", "whole day"),
            ("01/02/2026 09:14", "is ambiguous"),
            ("2026-02-30 09:14", "not a valid date"),
            ("09:14 CST", "unknown or ambiguous"),
            ("25:00", "not a time of day"),
            ("10m", "write '10m ago'"),
            ("ago", "write it as"),
            ("", "write it as"),
            ("é:é", "not a time of day"),
        ] {
            let why = parsed(text).unwrap_err();
            assert!(why.contains(reason), "{text}: {why}");
        }
    }

    #[test]
    fn no_bookmark_has_a_name_that_means_something_else() {
        for name in [
            "latest",
            "line",
            "NOW",
            "42",
            "0:42",
            "10m",
            "10mago",
            "yesterday",
            "2026-12-26",
            "pos:1",
            "@1",
            "-x",
            "a b",
            "é",
            "",
        ] {
            assert!(bookmark(name).is_err(), "{name}");
        }
        for name in [
            "before-migration",
            "v1.2.3",
            "chicago",
            "2026-12-26_deploy",
            "undo-7",
        ] {
            assert_eq!(at(name), Ok(At::Time(When::Bookmark(name.into()))));
        }
    }

    #[test]
    fn the_ids_of_checkpoints_stay_what_they_were() {
        let id = |text: &str| RestorePoint::Checkpoint(text.parse().unwrap());
        assert_eq!(at("42"), Ok(At::Point(id("42"))));
        assert_eq!(at("0:042"), Ok(At::Point(id("0:42"))));
        assert!(matches!(at("0:42"), Ok(At::Either(point, _)) if point == id("0:42")));
    }
}
