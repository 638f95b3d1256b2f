//! Finds the manifest that a time means, and says why the job may have had a later state then.

use super::{ArchivedJob, FoundJob, JobChain, JobState, manifest::ManifestName};
use crate::{
    backup::{
        Error, Flaw,
        archive::{
            Fallback,
            locate::THINNED,
            search::{after_last_change, refuse_future},
        },
        s3::Folder,
    },
    domain::ClusterId,
    env::time,
    volume::history::{SKEW_MS_MAX, exact_time},
};

const WRONG_DATES: &str = "the servers' clocks disagreed then";

/// A manifest in a listing.
struct Listed {
    name: ManifestName,
    /// By the store's clock.
    written_ms: u64,
}

impl ArchivedJob {
    /// Finds the state of a time, or else the latest. `newest` is the archive's newest cluster.
    /// The state's parts are not read, so they may be unreadable.
    pub(crate) async fn find(
        &self,
        at: Option<u64>,
        newest: Option<ClusterId>,
        fallback: Fallback,
    ) -> Result<FoundJob, Error> {
        let mut found = match at {
            Some(at) => self.at(at, newest).await,
            None => self.latest().map(|state| {
                let other = newest.filter(|it| *it != state.cluster() && state.has_workers());
                let why = other.map(|it| format!("it comes from an earlier cluster than {it}"));
                FoundJob::new(state, why)
            }),
        };

        while let Err(Error::Unreadable(object)) = found {
            if fallback != Fallback::TakeNearest {
                return Err(Error::Unreadable(object.with_nearest()));
            }
            let Some(earlier) = self.before(&object).await.transpose() else {
                return Err(Error::Unreadable(object));
            };
            found = earlier.map(|state| FoundJob::new(state, Some(object.to_string())));
        }
        found
    }

    /// The newest state that is not after a time.
    async fn at(&self, at: u64, newest: Option<ClusterId>) -> Result<FoundJob, Error> {
        let now = time::unix_millis();
        let dates = self.heads.iter().map(|it| it.newest.unix_ms);
        refuse_future(at, dates.fold(now, u64::max))?;
        // A time after the present shows that this machine's clock is no judge of dates.
        let now = if at > now + SKEW_MS_MAX {
            u64::MAX
        } else {
            now
        };

        let (mut why_not, mut is_thinned) = (None, false);
        for (nth, head) in self.heads.iter().enumerate() {
            let all = head.chain.listed_manifests().await?;
            let Some((place, are_dates_wrong)) = choose(&all, at, now) else {
                let since_ms = head.readable().map(|it| it.manifest.since_ms);
                let Some(first) = all.first() else {
                    // All of its manifests are lost.
                    return self.latest().map(|it| FoundJob::new(it, None));
                };
                is_thinned |= since_ms.is_some_and(|it| it <= at);
                why_not = Some(match is_thinned {
                    true => THINNED.to_owned(),
                    false => format!(
                        "the job's archive begins at {}",
                        exact_time(first.name.unix_ms)
                    ),
                });
                continue;
            };

            let state = head.chain.state(all[place].name).await?;
            // A later cluster may lack the job, and then has no chain of it.
            let is_replaced = nth > 0 || newest.is_some_and(|it| it != state.cluster());
            let inexact = match all.get(place + 1) {
                _ if are_dates_wrong => state.has_workers().then(|| WRONG_DATES.to_owned()),
                Some(next) => state.doubt_before(next.name, at).await?,
                None => after_last_change(state.unix_ms(), at, is_replaced)
                    .filter(|_| state.has_workers())
                    .map(String::from),
            };
            return Ok(FoundJob::new(state, inexact));
        }

        let why = why_not.map(|it| format!(": {it}")).unwrap_or_default();
        let what = format!("state of {} at {}{why}", self.name(), exact_time(at));
        Err(self.heads[0].chain.archive.lacks(&what))
    }
}

impl JobChain {
    /// The oldest first.
    async fn listed_manifests(&self) -> Result<Vec<Listed>, Error> {
        let objects = self.place().list(Folder::Manifests, "", |_| false).await?;
        let listed = objects.iter().rev().filter_map(|it| {
            Some(Listed {
                name: ManifestName::parse(&it.name)?,
                written_ms: it.written_ms(),
            })
        });
        Ok(listed.collect())
    }
}

impl JobState {
    /// Why the job may have changed between this state and the time `at`, which is before the
    /// `next` listed manifest. Fails if the manifest of that time is missing.
    async fn doubt_before(&self, next: ManifestName, at: u64) -> Result<Option<String>, Error> {
        let unproven = |object| format!("the time of the next change cannot be verified; {object}");
        if at == self.unix_ms() {
            return Ok(None);
        }
        let next = match Error::split(self.chain.state(next).await)? {
            Ok(next) => next,
            Err(object) => return Ok(self.has_workers().then(|| unproven(object))),
        };
        if !self.has_workers() && !next.has_workers() {
            return Ok(None);
        }

        let current_until_ms = match next.manifest.previous {
            Some(lost) if lost.number > self.name.number => {
                let name = lost.name().to_string();
                let object = self
                    .chain
                    .unreadable(Folder::Manifests, &name, Flaw::Missing);
                return match lost.unix_ms <= at {
                    true => Err(Error::Unreadable(object)),
                    false => Ok(Some(unproven(object))),
                };
            }
            Some(own) if own.number == self.name.number => own.current_until_ms,
            // Release 0.5.0 wrote the next one, or a leader that did not know of this one.
            _ if self.manifest.has_same_job(&next.manifest) => next.unix_ms(),
            _ => self.unix_ms(),
        };
        Ok((at > current_until_ms).then(|| {
            format!(
                "the job may have changed after {}, and the archive has a gap until {}",
                exact_time(current_until_ms),
                exact_time(next.unix_ms())
            )
        }))
    }
}

/// The place of the last manifest that was reached by the time `at`, and whether wrong dates may
/// hide a later one. Dates that go back are judged as [those of segments](super::super::dates).
fn choose(all: &[Listed], at: u64, now: u64) -> Option<(usize, bool)> {
    let exceeds = |date: u64, other: u64| date > other.saturating_add(SKEW_MS_MAX);

    // A date was ahead if it is in the future, or if the store and a later date contradict it.
    let mut believed = Vec::new();
    let mut earliest_later = u64::MAX;
    for (place, it) in all.iter().enumerate().rev() {
        let date = it.name.unix_ms;
        let was_ahead =
            exceeds(date, now) || exceeds(date, earliest_later) && exceeds(date, it.written_ms);
        believed.extend((!was_ahead).then_some((place, date)));
        earliest_later = earliest_later.min(date);
    }

    // Any other date that goes back is taken to be behind, so its state may be of a later time.
    let (mut chosen, mut peak, mut end) = (None, 0, all.len());
    for (place, date) in believed.into_iter().rev() {
        if date > at {
            end = place;
            break;
        }
        if !exceeds(peak, date) {
            chosen = Some(place);
        }
        peak = peak.max(date);
    }

    let has_rival = all[end..].iter().any(|it| it.name.unix_ms <= at);
    chosen.map(|place| (place, place + 1 < end || has_rival))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_dates_give_no_later_state_and_no_earlier_one_silently() {
        let right = [100, 200, 300, 400];
        #[rustfmt::skip]
        let table = [
            // case, the seconds of the manifests and of their uploads, the time, and the choice
            ("before all",        right,                 right,                 99,  None),
            ("at a manifest",     right,                 right,                 200, Some((1, false))),
            ("after all",         right,                 right,                 900, Some((3, false))),
            ("the store behind",  right,                 [1; 4],                250, Some((1, false))),
            ("in the future",     [100, 5000, 300, 400], [100, 5000, 300, 400], 250, Some((0, true))),
            ("after that date",   [100, 5000, 300, 400], [100, 5000, 300, 400], 350, Some((2, false))),
            ("ahead",             [100, 800, 300, 400],  right,                 250, Some((0, true))),
            ("after that date",   [100, 800, 300, 400],  right,                 350, Some((2, false))),
            ("behind",            [100, 200, 50, 400],   right,                 250, Some((1, true))),
            ("before that date",  [100, 200, 50, 400],   right,                 150, Some((0, true))),
            ("after that date",   [100, 200, 50, 400],   right,                 450, Some((3, false))),
            ("two leaders' skew", [100, 200, 199, 400],  right,                 250, Some((2, false))),
        ];
        for (case, dates, uploads, at, expected) in table {
            let listed = (0..4).map(|nth| Listed {
                name: ManifestName {
                    number: nth as u64,
                    unix_ms: dates[nth] * 1000,
                },
                written_ms: uploads[nth] * 1000,
            });
            let all: Vec<_> = listed.collect();
            assert_eq!(choose(&all, at * 1000, 1_000_000), expected, "{case}");
        }
    }
}
