//! Workers that keep files: what they changed, and what a restore gave back.
//!
//! Restored files must be those after one of the worker's changes: with all that were durable, or exactly those that the
//! checkpoint covers. After a rewind they may be those after any change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    checker::{Rule, Violation},
    dice::Dice,
    history::{CheckpointId, Name},
    text::Text,
};

/// One thing that a worker did, was told, or got back. A worker counts its changes from 1 on, anew after each restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileEvent {
    /// The worker is about to change a file.
    Changing {
        /// Who.
        worker: Name,
        /// Which change.
        number: u64,
        /// Which file.
        path: Name,
        /// How.
        change: Change,
    },
    /// The worker was told that this change is durable, and so all before it.
    Durable {
        /// Who.
        worker: Name,
        /// Which change.
        number: u64,
    },
    /// A client was told of this change through a gate, so it is durable, and so are all before it.
    Answered {
        /// Whose change.
        worker: Name,
        /// Which change.
        number: u64,
    },
    /// The worker was told that a checkpoint is durable.
    Checkpointed {
        /// Who.
        worker: Name,
        /// Which checkpoint.
        id: CheckpointId,
        /// The last change that it covers.
        number: u64,
    },
    /// The worker's history was folded.
    Folded {
        /// Whose.
        worker: Name,
        /// How often since the last such event.
        more: u64,
    },
    /// The worker was rewound to some earlier time.
    Rewound {
        /// Who.
        worker: Name,
        /// What came of it.
        end: RewindEnd,
    },
    /// The worker is dead, and its files are about to be restored.
    Restoring {
        /// Who.
        worker: Name,
        /// To which checkpoint; `None`: everything durable.
        checkpoint: Option<CheckpointId>,
    },
    /// The restore has ended.
    Restored {
        /// Who.
        worker: Name,
        /// All files, with their bytes.
        files: Files,
    },
}

/// What came of a rewind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RewindEnd {
    /// The worker has files that it went through.
    Done,
    /// A second rewind has brought back the files that it had before the first.
    Undone,
    /// It may be carried out at any time, until another one is.
    Unknown,
}

/// Files by name.
pub type Files = BTreeMap<Name, Text>;

/// A change of one file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Bytes are written over what is there.
    Write {
        /// From this offset on.
        at: u64,
        /// The bytes.
        bytes: Text,
    },
    /// The file is cut, or filled with zeros, to this length.
    SetLength(u64),
    /// The file is removed.
    Remove,
}

/// Files by name, while they are changed.
type Held = BTreeMap<Name, Vec<u8>>;

/// What is known of one worker since its last restore.
#[derive(Debug, Default)]
struct Worker {
    /// Its files then.
    base: Held,
    changes: Vec<(Name, Change)>,
    durable: usize,
    checkpoints: BTreeMap<CheckpointId, usize>,
    /// The files at checkpoints from before that restore.
    earlier: BTreeMap<CheckpointId, Held>,
    restoring: Option<Option<CheckpointId>>,
    /// Its files and changes between its earlier restores.
    lives: Vec<(Held, Vec<(Name, Change)>)>,
    /// `Done` or `Unknown` while a restore may bring any files that it went through.
    rewind: Option<RewindEnd>,
}

/// Every promise about files that these events, in their order, break.
pub fn check<'a>(events: impl IntoIterator<Item = &'a FileEvent>) -> Vec<Violation> {
    let mut workers: BTreeMap<Name, Worker> = BTreeMap::new();
    let mut violations = Vec::new();
    for event in events {
        if let Err(violation) = take(&mut workers, event) {
            violations.push(violation);
        }
    }
    violations
}

fn take(workers: &mut BTreeMap<Name, Worker>, event: &FileEvent) -> Result<(), Violation> {
    let place = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
    match event {
        FileEvent::Changing {
            worker,
            number,
            path,
            change,
        } => {
            let of = workers.entry(worker.clone()).or_default();
            of.changes.push((path.clone(), change.clone()));
            if of.changes.len() != place(*number) {
                let what = format!(
                    "{worker} made change {number} after {}",
                    of.changes.len() - 1
                );
                return Err(Violation {
                    rule: Rule::Incomplete,
                    what,
                });
            }
        }
        FileEvent::Durable { worker, number } | FileEvent::Answered { worker, number } => {
            let of = workers.entry(worker.clone()).or_default();
            of.durable = of.durable.max(place(*number));
        }
        FileEvent::Checkpointed { worker, id, number } => {
            let of = workers.entry(worker.clone()).or_default();
            of.durable = of.durable.max(place(*number));
            of.checkpoints.insert(*id, place(*number));
        }
        FileEvent::Folded { .. } => {}
        FileEvent::Rewound { worker, end } => {
            let of = workers.entry(worker.clone()).or_default();
            of.rewind = match end {
                RewindEnd::Undone => of.rewind.map(|_| RewindEnd::Done),
                end => Some(*end),
            };
        }
        FileEvent::Restoring { worker, checkpoint } => {
            workers.entry(worker.clone()).or_default().restoring = Some(*checkpoint);
        }
        FileEvent::Restored { worker, files } => {
            let of = workers.entry(worker.clone()).or_default();
            let explained = of.explain(worker, files);
            of.go_on_with(files, *explained.as_ref().unwrap_or(&0));
            explained?;
        }
    }
    Ok(())
}

/// Shows the files after each change, from those it began with, until that is enough; returns whether it was.
fn replay(
    base: &Held,
    changes: &[(Name, Change)],
    mut is_enough: impl FnMut(usize, &Held) -> bool,
) -> bool {
    let mut held = base.clone();
    is_enough(0, &held)
        || (1..).zip(changes).any(|(number, (path, change))| {
            change.apply(&mut held, path);
            is_enough(number, &held)
        })
}

impl Worker {
    fn went_through(&self, files: &Files) -> bool {
        let earlier = self.lives.iter().map(|(base, changes)| (base, changes));
        let mut lives = earlier.chain([(&self.base, &self.changes)]).rev();
        lives.any(|(base, changes)| replay(base, changes, |_, held| differs(held, files).is_none()))
    }

    /// After which change the files were these; it must be one that the restore may end with.
    fn explain(&self, worker: &Name, files: &Files) -> Result<usize, Violation> {
        let violation = |rule, what| Err(Violation { rule, what });
        let (first, last) = match self.restoring {
            None => {
                let what = format!("{worker} was restored, but nobody began that");
                return violation(Rule::Incomplete, what);
            }
            Some(None) if self.rewind.is_some() => {
                let what = format!("{worker} was rewound to files that it never had");
                return match self.went_through(files) {
                    true => Ok(0),
                    false => violation(Rule::AcknowledgedLost, what),
                };
            }
            Some(None) => (self.durable, self.changes.len()),
            Some(Some(id)) => match (self.checkpoints.get(&id), self.earlier.get(&id)) {
                (Some(number), _) => (*number, *number),
                (None, Some(held)) => match differs(held, files) {
                    None => return Ok(0),
                    Some(why) => {
                        let what = format!("{worker} was restored to {id:?}: {why}");
                        return violation(Rule::AcknowledgedLost, what);
                    }
                },
                (None, None) => {
                    let what = format!("{worker} was restored to {id:?}, which is no checkpoint");
                    return violation(Rule::Incomplete, what);
                }
            },
        };
        let (mut found, mut nearest) = (None, None);
        replay(&self.base, &self.changes, |number, held| {
            match differs(held, files) {
                None if number >= first => found = Some(number),
                None => nearest = Some(format!("they are those after change {number}")),
                Some(why) if number == last => nearest = nearest.take().or(Some(why)),
                Some(_) => {}
            }
            found.is_some() || number == last
        });
        found.map_or_else(
            || {
                let what = format!(
                    "{worker} was restored with other files than after any change from {first} to {last}: {}",
                    nearest.unwrap_or_default()
                );
                violation(Rule::AcknowledgedLost, what)
            },
            Ok,
        )
    }

    /// Begins anew with restored files, which were those after change `number`. Checkpoints up to there stay.
    fn go_on_with(&mut self, files: &Files, number: usize) {
        let mut earlier = std::mem::take(&mut self.earlier);
        replay(&self.base, &self.changes, |now, held| {
            let made = self
                .checkpoints
                .iter()
                .filter(|(_, number)| **number == now);
            earlier.extend(made.map(|(id, _)| (*id, held.clone())));
            now >= number
        });
        if let Some(Some(restored)) = self.restoring {
            earlier.retain(|id, _| *id <= restored);
        }
        let bytes = |(path, text): (&Name, &Text)| (path.clone(), text.0.to_vec());
        let Self {
            base,
            changes,
            mut lives,
            rewind,
            ..
        } = std::mem::take(self);
        lives.push((base, changes));
        *self = Self {
            base: files.iter().map(bytes).collect(),
            earlier,
            lives,
            rewind: rewind.filter(|end| *end == RewindEnd::Unknown),
            ..Self::default()
        };
    }
}

/// The files that a worker changes.
const FILES: [&str; 4] = ["one", "two", "three", "four"];

impl Change {
    /// Any change of some file, which stays shorter than about this. What is written names the change, so that it occurs only there.
    pub fn random(dice: &mut Dice, epoch: u64, number: u64, bytes_max: u64) -> (Name, Self) {
        let path = (*dice.pick(&FILES)).into();
        let change = match dice.place(20) {
            0 => Self::Remove,
            1 => Self::SetLength(dice.between(0, bytes_max)),
            _ => {
                // Writes grow with the files, because a history is folded only once it has outgrown them.
                let repeats_max = usize::try_from(bytes_max / 100).unwrap_or(usize::MAX);
                let bytes = format!("<e{epoch} #{number}>").repeat(dice.place(repeats_max) + 1);
                Self::Write {
                    at: dice.between(0, bytes_max),
                    bytes: Text(bytes.into()),
                }
            }
        };
        (path, change)
    }

    fn apply(&self, files: &mut Held, path: &Name) {
        let length = |length: u64| usize::try_from(length).unwrap_or(usize::MAX);
        match self {
            Self::Write { at, bytes } => {
                let file = files.entry(path.clone()).or_default();
                let from = length(*at);
                let to = from + bytes.0.len();
                file.resize(file.len().max(to), 0);
                file[from..to].copy_from_slice(&bytes.0);
            }
            Self::SetLength(to) => files
                .entry(path.clone())
                .or_default()
                .resize(length(*to), 0),
            Self::Remove => drop(files.remove(path)),
        }
    }
}

/// The first difference between what should be there and what is.
fn differs(held: &Held, files: &Files) -> Option<String> {
    let names = held.keys().chain(files.keys());
    for name in names {
        match (held.get(name), files.get(name)) {
            (Some(_), None) => return Some(format!("{name} is missing")),
            (None, _) => return Some(format!("{name} should not be there")),
            (Some(ours), Some(theirs)) if ours[..] != theirs.0[..] => {
                let at = ours
                    .iter()
                    .zip(&theirs.0)
                    .take_while(|(a, b)| a == b)
                    .count();
                return Some(format!("{name} differs from byte {at} on"));
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(number: u64, at: u64, bytes: &'static str) -> FileEvent {
        let change = Change::Write {
            at,
            bytes: Text(bytes.into()),
        };
        FileEvent::Changing {
            worker: "w".into(),
            number,
            path: "f".into(),
            change,
        }
    }

    fn restored(checkpoint: Option<CheckpointId>, bytes: &'static str) -> [FileEvent; 2] {
        let files = BTreeMap::from([("f".into(), Text(bytes.into()))]);
        [
            FileEvent::Restoring {
                worker: "w".into(),
                checkpoint,
            },
            FileEvent::Restored {
                worker: "w".into(),
                files,
            },
        ]
    }

    /// Three changes, of which the second is durable and the first in a checkpoint.
    fn worked() -> Vec<FileEvent> {
        let worker: Name = "w".into();
        vec![
            write(1, 0, "one"),
            FileEvent::Checkpointed {
                worker: worker.clone(),
                id: (1, 1),
                number: 1,
            },
            write(2, 3, "two"),
            FileEvent::Durable { worker, number: 2 },
            write(3, 0, "3"),
        ]
    }

    fn rules(restored: [FileEvent; 2]) -> Vec<Rule> {
        let events = worked().into_iter().chain(restored).collect::<Vec<_>>();
        check(&events)
            .iter()
            .map(|violation| violation.rule)
            .collect()
    }

    #[test]
    fn what_was_on_its_way_may_be_there_or_not() {
        assert_eq!(rules(restored(None, "onetwo")), []);
        assert_eq!(rules(restored(None, "3netwo")), []);
    }

    #[test]
    fn a_lost_durable_change_is_found() {
        assert_eq!(rules(restored(None, "one")), [Rule::AcknowledgedLost]);
    }

    #[test]
    fn a_restore_to_a_checkpoint_gives_just_what_it_covers() {
        assert_eq!(rules(restored(Some((1, 1)), "one")), []);
        assert_eq!(
            rules(restored(Some((1, 1)), "onetwo")),
            [Rule::AcknowledgedLost]
        );
        assert_eq!(rules(restored(Some((1, 2)), "one")), [Rule::Incomplete]);
    }

    #[test]
    fn an_earlier_checkpoint_gives_its_files_after_other_restores_too() {
        let mut events = worked();
        events.extend(restored(None, "onetwo"));
        events.push(write(1, 0, "1"));
        let id = (2, 1);
        events.push(FileEvent::Checkpointed {
            worker: "w".into(),
            id,
            number: 1,
        });
        events.extend(restored(Some((1, 1)), "one"));
        assert_eq!(check(&events), []);
        events.extend(restored(Some(id), "1netwo"));
        assert_eq!(check(&events)[0].rule, Rule::Incomplete, "it was cut");
        events.truncate(events.len() - 4);
        events.extend(restored(Some((1, 1)), "onetwo"));
        assert_eq!(check(&events)[0].rule, Rule::AcknowledgedLost);
    }

    #[test]
    fn a_rewind_gives_files_that_the_worker_had_and_its_undoing_the_newest() {
        let finds = |end, bytes: [&'static str; 2]| {
            let rewound = FileEvent::Rewound {
                worker: "w".into(),
                end,
            };
            let restores = bytes.into_iter().flat_map(|bytes| restored(None, bytes));
            let events: Vec<_> = worked()
                .into_iter()
                .chain([rewound])
                .chain(restores)
                .collect();
            check(&events).len()
        };
        assert_eq!(finds(RewindEnd::Done, ["one", "one"]), 0);
        assert_eq!(finds(RewindEnd::Done, ["two", "two"]), 1);
        assert_eq!(finds(RewindEnd::Done, ["onetwo", "one"]), 1);
        assert_eq!(finds(RewindEnd::Unknown, ["onetwo", "one"]), 0);
        assert_eq!(finds(RewindEnd::Undone, ["one", "one"]), 1);
    }

    #[test]
    fn a_wrong_byte_a_missing_file_and_a_file_too_many_are_found() {
        assert_eq!(rules(restored(None, "onetwO")), [Rule::AcknowledgedLost]);
        for files in [
            BTreeMap::new(),
            BTreeMap::from([("f", "onetwo"), ("g", "")]),
        ] {
            let files = files
                .into_iter()
                .map(|(name, bytes)| (name.into(), Text(bytes.into())));
            let [restoring, _] = restored(None, "");
            let restored = FileEvent::Restored {
                worker: "w".into(),
                files: files.collect(),
            };
            assert_eq!(rules([restoring, restored]), [Rule::AcknowledgedLost]);
        }
    }

    #[test]
    fn after_a_restore_the_worker_goes_on_from_the_restored_files() {
        let mut events = worked();
        events.extend(restored(None, "onetwo"));
        events.push(write(1, 6, "!"));
        events.extend(restored(None, "onetwo!"));
        assert_eq!(check(&events), []);
    }
}
