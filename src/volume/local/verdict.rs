//! Decides what becomes of a local copy, from facts alone. A copy is replaced only if it holds nothing acknowledged that the cluster
//! lacks, and is used only if it is sound.

use crate::pb::CopyPosition;

/// What is known of a copy and of its cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    /// `None`: there is no copy.
    pub(super) copy: Option<Local>,
    pub(super) lineage: Lineage,
    /// The worker's epoch in the cluster, and the end of its journal.
    pub(super) cluster: CopyPosition,
    pub(super) bytes: Bytes,
    /// The state from which the worker went on after the cluster went back.
    pub(super) continued: Option<CopyPosition>,
    /// A copy that some host is about to send.
    pub(super) offer: Option<CopyPosition>,
    /// Whether the operator has consented to a full upload, or one is under way.
    pub(super) begins_anew: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Local {
    /// Its identity cannot be read.
    Unidentified,
    Known {
        /// The newest epoch that it knows of.
        epoch: u64,
        /// With the largest end if that is not known.
        position: CopyPosition,
        is_sound: bool,
        /// Whether it was closed when the cluster had all of it.
        was_durable: bool,
    },
}

/// How the cluster is related to the one with which the copy was last used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lineage {
    Same,
    /// It was restored or recovered, and the worker has not gone on since.
    Restored,
    /// It has lost epochs or bytes under its old id, as after a return to snapshots of its disks, and the worker has not gone on since.
    RolledBack,
    /// It went back in either way, and the worker has gone on elsewhere.
    WentOn,
    /// It was restored to an earlier state on purpose, so it wants no later changes.
    Abandoned,
    /// The worker was removed; another one may have its name by now.
    Removed,
    Other,
}

/// How the end of the copy's journal compares with the cluster's bytes at the same offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bytes {
    Equal,
    Differ,
    /// The copy has none, and the cluster's records go on where it ends.
    NoneToCompare,
    /// The cluster does not have them, or the journal cannot be read.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Follow,
    Send,
    Replace,
    /// Replace it, but keep its files: it is probably damaged, but that is not proven.
    SetAside,
    /// It may be replaced once the offered copy is sent.
    Wait,
    Refuse,
}

pub(super) fn decide(facts: &Facts) -> Verdict {
    let Facts {
        lineage,
        cluster,
        bytes,
        ..
    } = *facts;
    let (epoch, position, is_sound, was_durable) = match facts.copy {
        None => return Verdict::Replace,
        Some(Local::Unidentified) if cluster.end > 0 && lineage == Lineage::Same => {
            return Verdict::SetAside;
        }
        Some(Local::Unidentified) => return Verdict::Refuse,
        Some(Local::Known {
            epoch,
            position,
            is_sound,
            was_durable,
        }) => (epoch, position, is_sound, was_durable),
    };
    let went_back = matches!(lineage, Lineage::Restored | Lineage::RolledBack);
    let is_current = went_back || lineage == Lineage::Same && cluster.epoch <= epoch;
    let is_longer = position.end > cluster.end;
    let is_covered_by = |state: Option<CopyPosition>| state.is_some_and(|it| it.covers(position));
    let backup = (lineage == Lineage::Restored && bytes != Bytes::Differ).then_some(cluster);
    match lineage {
        // A full upload was allowed or begun.
        _ if is_sound && facts.begins_anew => Verdict::Send,
        // So it is just after it was restored, or was uploaded in full.
        _ if is_sound
            && bytes == Bytes::NoneToCompare
            && (cluster.epoch, cluster.end) == (epoch, position.end) =>
        {
            Verdict::Follow
        }
        // This may be the only copy of another worker.
        Lineage::Removed | Lineage::Other if position.end > 0 => Verdict::Refuse,
        // Its journal is a prefix of the cluster's.
        _ if is_sound && (bytes == Bytes::Equal || bytes == Bytes::NoneToCompare && is_current) => {
            Verdict::Follow
        }
        // It has nothing to lose.
        _ if position.end == 0 => Verdict::Replace,
        // The cluster has lost what it had acknowledged, and a damaged copy cannot be sent.
        Lineage::Same if !is_sound && is_longer && was_durable && position.end != u64::MAX => {
            Verdict::Refuse
        }
        // The cluster has all that was acknowledged.
        Lineage::Same if !is_sound => Verdict::Replace,
        // Nobody has taken over since, so its last changes still count.
        Lineage::Same if is_longer && is_current => Verdict::Send,
        // Another host has gone on without changes that were acknowledged.
        Lineage::Same if is_longer && was_durable => Verdict::Refuse,
        // These bytes should be equal, and it is not known which side is wrong.
        Lineage::Same if bytes == Bytes::Differ && (is_current || was_durable) => Verdict::SetAside,
        // It is merely old, or has changes that were fenced before they were acknowledged.
        Lineage::Same => Verdict::Replace,
        // The cluster went back, but has all of this copy.
        _ if bytes == Bytes::Equal || is_covered_by(backup) || is_covered_by(facts.continued) => {
            Verdict::Replace
        }
        // It has what the cluster has lost.
        _ if is_sound && went_back && is_longer => Verdict::Send,
        // Another host has all of it, but has not sent that yet.
        _ if is_covered_by(facts.offer) => Verdict::Wait,
        // It may have changes that are nowhere else.
        _ => Verdict::Refuse,
    }
}

#[cfg(test)]
mod tests {
    use super::{Bytes::*, Lineage::*, Verdict::*, *};

    const LOST: u64 = u64::MAX;
    const NEXT_ERA: u64 = 1_000_007;

    fn at(epoch: u64, end: u64) -> CopyPosition {
        CopyPosition {
            epoch,
            end,
            is_complete: false,
        }
    }

    /// A copy of epoch 5 with this end; one whose end is lost is not sound.
    fn facts(end: u64, lineage: Lineage, cluster: CopyPosition, bytes: Bytes) -> Facts {
        let copy = Some(Local::Known {
            epoch: 5,
            position: at(5, end),
            is_sound: end != LOST,
            was_durable: false,
        });
        Facts {
            copy,
            lineage,
            cluster,
            bytes,
            continued: None,
            offer: None,
            begins_anew: false,
        }
    }

    #[test]
    #[rustfmt::skip]
    fn cluster_epoch_and_offset_decide() {
        for (what, end, lineage, cluster, bytes, verdict) in [
            ("a standby", 90, Same, at(6, 100), Equal, Follow),
            ("just restored", 100, Same, at(5, 100), NoneToCompare, Follow),
            ("restored, and another epoch since", 100, Same, at(6, 100), NoneToCompare, Replace),
            ("a killed holder", 110, Same, at(5, 100), Unknown, Send),
            ("a fenced holder", 110, Same, at(6, 100), Unknown, Replace),
            ("a fenced holder, overtaken", 110, Same, at(6, 200), Differ, Replace),
            ("from before a fold or a rewind", 90, Same, at(5, 100), Unknown, Replace),
            ("a flipped bit in the journal", 90, Same, at(5, 100), Differ, SetAside),
            ("after a crash", LOST, Same, at(5, 100), Unknown, Replace),
            ("newer than the backup", 110, Restored, at(4, 100), Unknown, Send),
            ("younger than the backup", 110, Restored, at(0, 0), Unknown, Send),
            ("newer than the snapshots", 110, RolledBack, at(4, 100), Unknown, Send),
            ("older than the backup", 90, Restored, at(5, 100), Equal, Follow),
            ("much older than the backup", 10, Restored, at(5, 100), Unknown, Replace),
            ("fenced before the backup", 110, Restored, at(6, 100), Unknown, Replace),
            ("crashed before the backup", LOST, Restored, at(6, 100), Unknown, Replace),
            ("crashed after the backup", LOST, Restored, at(5, 100), Unknown, Refuse),
            ("of another branch", 90, Restored, at(5, 100), Differ, Refuse),
            ("sent as a new beginning", 110, WentOn, at(5, 110), NoneToCompare, Follow),
            ("adopted by another cluster", 110, Other, at(5, 110), NoneToCompare, Follow),
            ("continued in place", 110, WentOn, at(NEXT_ERA, 200), Equal, Follow),
            ("gone on without it", 110, WentOn, at(NEXT_ERA, 100), Unknown, Refuse),
            ("gone on far without it", 110, WentOn, at(NEXT_ERA, 200), Differ, Refuse),
            ("newer than the chosen state", 110, Abandoned, at(NEXT_ERA, 100), Unknown, Refuse),
            ("younger than the chosen state", 110, Abandoned, at(0, 0), Unknown, Refuse),
            ("part of the chosen state", 90, Abandoned, at(NEXT_ERA, 100), Equal, Follow),
            ("removed", 110, Removed, at(0, 0), Unknown, Refuse),
            ("removed and made anew", LOST, Removed, at(9, 200), Unknown, Refuse),
            ("wrong endpoints", 90, Other, at(9, 100), Differ, Refuse),
            ("empty", 0, Other, at(9, 100), Unknown, Replace),
        ] {
            assert_eq!(decide(&facts(end, lineage, cluster, bytes)), verdict, "{what}");
        }
    }

    #[test]
    fn a_copy_gives_way_only_to_one_that_has_all_its_changes() {
        let complete = CopyPosition {
            is_complete: true,
            ..at(5, 120)
        };
        for (end, newest, gives_way) in [
            (110, at(5, 110), true),
            (110, at(5, 109), false),
            (110, at(6, 50), true),
            (110, at(4, 500), false),
            (110, at(NEXT_ERA, 500), false),
            (LOST, at(5, 120), false),
            (LOST, complete, true),
        ] {
            let facts = facts(end, WentOn, at(NEXT_ERA, 200), Unknown);
            let verdicts = [
                Facts {
                    offer: Some(newest),
                    ..facts
                },
                Facts {
                    continued: Some(newest),
                    ..facts
                },
            ]
            .map(|it| decide(&it));
            assert_eq!(
                verdicts,
                if gives_way {
                    [Wait, Replace]
                } else {
                    [Refuse; 2]
                },
                "{end} and {newest:?}"
            );
        }
    }

    #[test]
    fn consent_sends_only_a_sound_copy() {
        for (end, verdict) in [(110, Send), (LOST, Refuse)] {
            let facts = facts(end, WentOn, at(NEXT_ERA, 200), Unknown);
            assert_eq!(
                decide(&Facts {
                    begins_anew: true,
                    ..facts
                }),
                verdict
            );
        }
    }

    #[test]
    fn what_may_be_the_only_copy_is_never_deleted() {
        let closed = Local::Known {
            epoch: 5,
            position: at(5, 110),
            is_sound: true,
            was_durable: true,
        };
        let damaged = |end| Local::Known {
            epoch: 5,
            position: at(5, end),
            is_sound: false,
            was_durable: true,
        };
        for (copy, lineage, cluster, bytes, verdict) in [
            (damaged(110), Same, at(5, 100), Unknown, Refuse),
            (damaged(100), Same, at(5, 100), Equal, Replace),
            (closed, Same, at(6, 100), Unknown, Refuse),
            (closed, Same, at(6, 200), Differ, SetAside),
            (Local::Unidentified, Same, at(6, 100), Unknown, SetAside),
            (Local::Unidentified, Same, at(0, 0), Unknown, Refuse),
            (Local::Unidentified, Restored, at(6, 100), Unknown, Refuse),
        ] {
            let facts = Facts {
                copy: Some(copy),
                ..facts(0, lineage, cluster, bytes)
            };
            assert_eq!(decide(&facts), verdict, "{facts:?}");
        }
    }
}
