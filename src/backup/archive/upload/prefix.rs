//! Looks at the prefix as a whole: whether another cluster writes there too, and whether anybody prunes it.

use std::collections::BTreeMap;

use super::{DAY_MS, NAMED_MAX, Shared};
use crate::{
    backup::{
        Error,
        archive::{
            chain::{Chain, ChainId},
            format::Base,
        },
        s3::{Folder, Object},
    },
    env::time::Instant,
};

/// Twice the period that `prune` keeps by default.
const UNPRUNED_MS_MAX: u64 = 14 * DAY_MS;
/// The search for a chain's first upload ends after this many segments. Its bases date what is older.
const SEGMENTS_MAX: usize = 10_000;

#[derive(Default)]
pub(super) struct Survey {
    /// When this cluster's oldest chain was begun, or a later time if that was pruned.
    first_upload_ms: Option<u64>,
    /// When each chain of another cluster was last written.
    foreign_ms: BTreeMap<ChainId, u64>,
    /// The times of the notes that `prune` has left.
    pruned_ms: Vec<u64>,
    /// When the facts that seldom change were last looked up.
    renewed_at: Option<Instant>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Findings {
    pub(super) other_writers: Vec<String>,
    pub(super) unpruned_ms: u64,
}

impl Survey {
    pub(super) async fn update(
        &mut self,
        shared: &Shared,
        chains: &[Chain],
    ) -> Result<Findings, Error> {
        let now = shared.volumes.now();
        let is_own = |it: &&Chain| it.id.cluster == shared.volumes.cluster();
        if self
            .renewed_at
            .is_none_or(|it| it.elapsed() >= shared.pace.check)
        {
            *self = Self {
                renewed_at: Some(Instant::now()),
                ..Self::default()
            };
        }
        let mut own: Vec<_> = chains.iter().filter(is_own).collect();
        own.sort_by_key(|it| (it.id.journal, it.id.attempt));
        for chain in own {
            if self.first_upload_ms.is_none() {
                self.first_upload_ms = first_upload_ms(chain).await?;
            }
        }
        self.foreign_ms
            .retain(|id, _| chains.iter().any(|it| it.id == *id));
        for chain in chains.iter().filter(|it| !is_own(it)) {
            // A chain that has rested for a day, or is reported already, waits for the next renewal.
            let is_open = |at: &u64| now.abs_diff(*at) < DAY_MS && !self.overlaps(*at, now);
            if self.first_upload_ms.is_some()
                && self.foreign_ms.get(&chain.id).is_none_or(is_open)
                && let Some(at) = self.last_write_ms(chain, now).await?
            {
                self.foreign_ms.insert(chain.id.clone(), at);
            }
        }
        if self.findings(now).unpruned_ms > 0 {
            self.pruned_ms = shared.archive.prune_times().await?;
        }
        Ok(self.findings(now))
    }

    async fn last_write_ms(&self, chain: &Chain, now: u64) -> Result<Option<u64>, Error> {
        let uploaded = chain.newest().await?.first().map(|it| it.1);
        if !uploaded.is_some_and(|at| self.overlaps(at, now)) {
            return Ok(uploaded);
        }
        // Copying a prefix renews the times of all its objects, so the writer's own dates must agree.
        match chain.head().await {
            Err(error) if error.is_unreadable() => Ok(uploaded),
            head => {
                Ok(uploaded.min(head?.map(|it| it.segment.last_date.0.max(it.header.since_ms))))
            }
        }
    }

    /// Whether a write of another cluster is recent, and came after this cluster had begun. Those of a predecessor came before.
    fn overlaps(&self, written_ms: u64, now: u64) -> bool {
        self.first_upload_ms.is_some_and(|first| first < written_ms)
            && now.abs_diff(written_ms) < DAY_MS
    }

    fn findings(&self, now: u64) -> Findings {
        let writers = self
            .foreign_ms
            .iter()
            .filter(|(_, at)| self.overlaps(**at, now));
        let mut other_writers: Vec<_> = writers.map(|(id, _)| id.cluster.to_string()).collect();
        other_writers.sort();
        other_writers.dedup();
        other_writers.truncate(NAMED_MAX);
        let oldest = self.foreign_ms.values().chain(&self.first_upload_ms).min();
        // A note of a clock that was ahead must not silence the finding.
        let pruned = self.pruned_ms.iter().filter(|at| **at < now + DAY_MS).max();
        let unpruned_ms = oldest.max(pruned).map(|at| now.saturating_sub(*at));
        Findings {
            other_writers,
            unpruned_ms: unpruned_ms.filter(|it| *it > UNPRUNED_MS_MAX).unwrap_or(0),
        }
    }
}

async fn first_upload_ms(chain: &Chain) -> Result<Option<u64>, Error> {
    let mut count = 0;
    let is_last = |_: &str| {
        count += 1;
        count == SEGMENTS_MAX
    };
    let segments = chain.place().list(Folder::Segments, "", is_last).await?;
    let bases = chain.place().list(Folder::Bases, "", |_| false).await?;
    // The first by position, because a clock that was behind may have dated any other.
    let first_base = bases
        .iter()
        .min_by_key(|it| Base::parse(&it.name).map_or(u64::MAX, |it| it.at.0));
    Ok(segments
        .last()
        .into_iter()
        .chain(first_base)
        .map(Object::written_ms)
        .min())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::{ClusterId, JournalId};

    #[test]
    fn second_writers_and_a_missing_prune_are_found() {
        const HOUR_MS: u64 = DAY_MS / 24;
        let other = ChainId {
            worker: String::new(),
            cluster: ClusterId(7),
            journal: JournalId(1),
            attempt: 0,
        };
        // Times are in hours, and it is hour 1000.
        #[rustfmt::skip]
        let table = [
            // case, the first own upload, another cluster's last, the last prune; then other writers, and hours without a prune
            ("a young archive",         700, None,      None,       0, 0),
            ("a predecessor",           995, Some(994), None,       0, 0),
            ("a clone",                 900, Some(994), None,       1, 0),
            ("a clone that is gone",    900, Some(970), None,       0, 0),
            ("never pruned",            600, None,      None,       0, 400),
            ("inherited and unpruned",  995, Some(500), None,       0, 500),
            ("pruned",                  100, None,      Some(980),  0, 0),
            ("pruned no more",          100, None,      Some(600),  0, 400),
            ("pruned by a wrong clock", 100, None,      Some(2000), 0, 900),
        ];
        for (case, first, foreign, pruned, writers, unpruned) in table {
            let survey = Survey {
                first_upload_ms: Some(first * HOUR_MS),
                foreign_ms: foreign
                    .into_iter()
                    .map(|at: u64| (other.clone(), at * HOUR_MS))
                    .collect(),
                pruned_ms: pruned.into_iter().map(|at: u64| at * HOUR_MS).collect(),
                renewed_at: None,
            };
            let found = survey.findings(1000 * HOUR_MS);
            assert_eq!(found.other_writers.len(), writers, "{case}");
            assert_eq!(found.unpruned_ms, unpruned * HOUR_MS, "{case}");
        }
    }
}
