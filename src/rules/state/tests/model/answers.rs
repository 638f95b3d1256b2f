//! What the model answers to a command that it has accepted.

use super::*;

fn journals_cut(world: &World, old: &ToldJournal) -> bool {
    world.journal(&old.name).unwrap().tail() < old.tail()
}

impl Model {
    #[expect(clippy::too_many_lines, reason = "one arm for each command")]
    pub(super) fn answer(&self, before: &World, log_index: u64, command: &Command) -> Outcome {
        let world = self.world();
        match command {
            Command::Append(_) => unreachable!("answered one by one"),
            Command::OpenWorker(open) => Outcome::WorkerOpened {
                epoch: Epoch(world.worker(&open.worker).unwrap().epoch()),
                created: !before.counts(&open.worker),
            },
            Command::OpenJournal(open) => {
                let journal = world.journal(&open.journal).unwrap();
                Outcome::JournalOpened(OpenedJournal {
                    journal: world.number_of(&open.journal),
                    token: journal.token,
                    tail: Offset(journal.tail()),
                })
            }
            Command::CommitCheckpoint(commit) => {
                let worker = world.worker(&commit.worker).unwrap();
                let mut kept = worker.checkpoints.iter();
                let log_index = kept.find(|kept| kept.id == commit.id).unwrap().log_index;
                Outcome::CheckpointCommitted { log_index }
            }
            Command::Takeover(takeover) => {
                let worker = &takeover.worker;
                let journals = world.journals.iter().filter(|j| j.name.owner == *worker);
                let tail = |journal: &ToldJournal| {
                    let tail = Offset(journal.tail());
                    (
                        journal.name.journal.clone(),
                        (journal.id, journal.kind, tail),
                    )
                };
                Outcome::TakenOver(TakenOver {
                    epoch: Epoch(world.worker(worker).unwrap().epoch()),
                    checkpoint: before.point(takeover).unwrap(),
                    cut: before
                        .journals
                        .iter()
                        .filter(|old| journals_cut(&world, old))
                        .filter(|old| old.name.owner == *worker)
                        .map(|old| (old.name.journal.clone(), Offset(old.tail())))
                        .collect(),
                    journals: journals.map(tail).collect(),
                    log_index,
                    endpoint: world.worker(worker).unwrap().endpoint(),
                })
            }
            Command::CloseWriters(_) => Outcome::WritersClosed,
            Command::Truncate(truncate) => Outcome::Truncated { tail: truncate.at },
            Command::DeleteJournal(_) => Outcome::JournalDeleted,
            Command::AllocateNode => Outcome::NodeAllocated(NodeId(world.nodes_given)),
            Command::AnnounceMember(_) => Outcome::MemberAnnounced,
            Command::RaiseVersion(_) => Outcome::VersionInForce(world.version),
            Command::RemoveWorker(remove) => Outcome::WorkerRemoved {
                kept_until: world.kept_until(&remove.worker),
            },
            Command::SetRetention(set) => Outcome::RetentionSet(before.retention_by(set)),
            Command::ResetRetention(job) => Outcome::RetentionSet(world.retention(job)),
            Command::Expire(_) => Outcome::Expired,
            Command::SetKeepBytes(set) => {
                Outcome::RetentionSet(before.retention_by(&unchanged(set)))
            }
            Command::ChangeLease(change) => world.answer_lease(change),
            Command::FoldJournal(fold) if before.is_folded(fold) => {
                Outcome::JournalFolded { needed_by: None }
            }
            Command::FoldJournal(fold) => Outcome::JournalFolded {
                needed_by: before.fold_needed_by(fold),
            },
            Command::PruneJournal(prune) => Outcome::JournalPruned {
                needed_by: before.needed_by(&prune.journal),
            },
            Command::SetEndpoint(set) => Outcome::EndpointSet {
                generation: world.worker(&set.worker).unwrap().generation(),
            },
            #[allow(unreachable_patterns, reason = "a new command may come without a step")]
            other => unreachable!("no step makes {other:?}"),
        }
    }
}
