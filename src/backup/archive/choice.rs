//! Decides from facts alone which clusters follow each other, and which chains of a worker answer a request.

use super::chain::ChainId;
use crate::domain::ClusterId;

/// What an archive shows of a cluster, over all its workers.
#[derive(Debug, Clone)]
pub(super) struct ClusterFacts {
    pub(super) id: ClusterId,
    /// `None` if no header can be read.
    pub(super) origin: Option<Origin>,
    /// The time of its last change.
    pub(super) last_ms: u64,
    /// The other clusters whose chains it has found while it ran.
    pub(super) saw: Vec<ClusterId>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Origin {
    /// How often it was restored.
    pub(super) era: u64,
    /// When that happened last; 0 if never.
    pub(super) restored_ms: u64,
}

/// The clusters, the oldest first, if each was restored after all earlier ones had ended. Otherwise they are several histories: one may
/// be a new, empty cluster, or a copy for a test.
pub(super) fn succession(clusters: &[ClusterFacts]) -> Option<Vec<ClusterId>> {
    let mut clusters: Vec<_> = clusters.iter().collect();
    clusters.sort_by_key(|it| it.origin.map_or(it.last_ms, |origin| origin.restored_ms));
    let follows = |later: &ClusterFacts, earlier: &ClusterFacts, is_newest: bool| match later.origin
    {
        Some(origin) => {
            // Its era may be lower, because an old full backup does not know of later clusters.
            origin.era > 0
                && earlier.last_ms < origin.restored_ms
                && !earlier.saw.contains(&later.id)
        }
        None => !is_newest || earlier.last_ms <= later.last_ms && !earlier.saw.contains(&later.id),
    };
    let is_one_history = clusters.iter().enumerate().all(|(nth, later)| {
        clusters[..nth]
            .iter()
            .all(|earlier| follows(later, earlier, nth + 1 == clusters.len()))
    });
    is_one_history.then(|| clusters.iter().map(|it| it.id).collect())
}

/// The highest era that any of the clusters can have. Each unreadable one may have begun another.
pub(super) fn newest_era(clusters: &[ClusterFacts]) -> u64 {
    let known = clusters.iter().filter_map(|it| Some(it.origin?.era)).max();
    let unreadable = clusters.iter().filter(|it| it.origin.is_none()).count();
    known.unwrap_or(0) + unreadable as u64
}

/// What is known of one chain of a worker.
#[derive(Debug, Clone)]
pub(super) struct ChainFacts {
    pub(super) id: ChainId,
    pub(super) is_removed: bool,
    /// The time of its last change.
    pub(super) last_ms: u64,
    /// From when on it counts in place of the earlier chains; `None` if no header was read.
    pub(super) since_ms: Option<u64>,
}

/// Orders the chains of a worker without a clock, the oldest first. `removed` are those with that note.
pub(super) fn rank(id: &ChainId, clusters: &[ClusterId], removed: &[ChainId]) -> impl Ord + use<> {
    // A removed journal comes back only if old copies of the servers' disks were put back.
    let is_back = !removed.contains(id)
        && removed
            .iter()
            .any(|it| it.has_journal_of(id) && it.attempt < id.attempt);
    (
        clusters.iter().position(|it| *it == id.cluster),
        is_back,
        id.journal,
        id.attempt,
    )
}

/// The chains that answer a request, by their places among those of the worker.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Choice {
    /// It says which state is meant.
    pub(super) main: usize,
    /// The chains of the same files before it, the newest first. They may have that state, or an earlier one.
    pub(super) earlier: Vec<usize>,
    /// Those after it. They may have uploaded that state again.
    pub(super) later: Vec<usize>,
}

/// Chooses among at least one chain, in the order of [`rank`]. Without a time, the newest one answers.
pub(super) fn choose(chains: &[ChainFacts], at: Option<u64>) -> Choice {
    // No chain counts before the last change of the previous one.
    let since_ms = |nth: usize| chains[nth].since_ms.unwrap_or(chains[nth - 1].last_ms + 1);
    let main = (1..chains.len())
        .rfind(|nth| at.is_none_or(|at| since_ms(*nth) <= at))
        .unwrap_or(0);
    let goes_on = |nth: usize| continues(&chains[nth], &chains[nth - 1]);
    Choice {
        main,
        earlier: (0..main).rev().take_while(|nth| goes_on(nth + 1)).collect(),
        later: (main + 1..chains.len())
            .take_while(|nth| goes_on(*nth))
            .collect(),
    }
}

/// Whether a chain goes on with the files of the previous one. A worker that was removed and made again shares only its name.
fn continues(chain: &ChainFacts, previous: &ChainFacts) -> bool {
    chain.id.has_journal_of(&previous.id)
        || chain.id.cluster != previous.id.cluster && !previous.is_removed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::JournalId;

    fn cluster(id: u128, era: u64, restored_ms: u64, last_ms: u64) -> ClusterFacts {
        ClusterFacts {
            origin: Some(Origin { era, restored_ms }),
            ..unreadable(id, last_ms)
        }
    }

    fn unreadable(id: u128, last_ms: u64) -> ClusterFacts {
        ClusterFacts {
            id: ClusterId(id),
            origin: None,
            last_ms,
            saw: Vec::new(),
        }
    }

    #[test]
    fn clusters_that_both_went_on_are_two_histories() {
        let first = || cluster(1, 0, 0, 10);
        let saw = |other, it| ClusterFacts {
            saw: vec![ClusterId(other)],
            ..it
        };
        #[rustfmt::skip]
        let cases = [
            ("restored twice", vec![first(), saw(1, cluster(2, 1, 20, 30)), cluster(3, 2, 40, 30)], true),
            ("restored from an older backup", vec![first(), cluster(2, 1, 20, 5)], true),
            ("the first wrote after the clone", vec![first(), cluster(2, 1, 5, 30)], false),
            ("the first rested beside the clone", vec![saw(2, first()), cluster(2, 1, 20, 30)], false),
            ("one backup, twice", vec![first(), cluster(2, 1, 20, 30), cluster(3, 1, 40, 50)], true),
            ("two clones", vec![first(), cluster(2, 1, 20, 45), cluster(3, 1, 40, 50)], false),
            ("a new, empty cluster", vec![first(), cluster(2, 0, 0, 30)], false),
            ("the old ones are cold", vec![unreadable(1, 10), unreadable(2, 30), cluster(3, 2, 40, 50)], true),
            ("an empty cluster after a cold one", vec![unreadable(1, 40), cluster(2, 0, 0, 50)], false),
            ("the new one is damaged", vec![first(), unreadable(2, 30)], true),
            ("a damaged clone", vec![first(), unreadable(2, 5)], false),
        ];
        for (case, mut clusters, is_one) in cases {
            let expected = is_one.then(|| clusters.iter().map(|it| it.id).collect());
            assert_eq!(succession(&clusters), expected, "{case}");
            clusters.reverse();
            assert_eq!(succession(&clusters), expected, "{case}, reversed");
        }
    }

    fn id(cluster: u128, journal: u64, attempt: u32) -> ChainId {
        ChainId {
            worker: String::new(),
            cluster: ClusterId(cluster),
            journal: JournalId(journal),
            attempt,
        }
    }

    #[test]
    fn chains_are_ordered_without_a_clock() {
        let ids = [
            id(9, 2, 0),
            id(9, 10, 0),
            id(9, 10, 1),
            id(9, 2, 1),
            id(3, 1, 0),
        ];
        assert!(ids.is_sorted_by_key(|it| rank(it, &[ClusterId(9), ClusterId(3)], &ids[..1])));
    }

    #[test]
    fn a_request_is_answered_by_the_chain_of_its_time_and_never_by_another_workers_files() {
        let chain = |id, is_removed, since_ms, last_ms| ChainFacts {
            id,
            is_removed,
            last_ms,
            since_ms,
        };
        let chains = [
            chain(id(1, 1, 0), true, None, 10),
            chain(id(1, 5, 0), false, Some(20), 30),
            chain(id(1, 5, 1), false, None, 50),
            chain(id(2, 1, 0), true, Some(60), 70),
            chain(id(3, 1, 0), false, Some(80), 90),
        ];
        for (case, at, main, earlier, later) in [
            ("before all", Some(0), 0, vec![], vec![]),
            ("while it was removed", Some(19), 0, vec![], vec![]),
            ("made again", Some(20), 1, vec![], vec![2, 3]),
            (
                "before an unreadable chain",
                Some(30),
                1,
                vec![],
                vec![2, 3],
            ),
            ("perhaps within it", Some(31), 2, vec![1], vec![3]),
            ("a restored cluster", Some(60), 3, vec![2, 1], vec![]),
            ("made again in the next cluster", None, 4, vec![], vec![]),
        ] {
            assert_eq!(
                choose(&chains, at),
                Choice {
                    main,
                    earlier,
                    later
                },
                "{case}"
            );
        }
    }
}
