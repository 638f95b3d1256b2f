//! Which commands the model refuses, and why.

use super::*;

impl World {
    /// Is the command refused? Never asked of appends.
    #[expect(clippy::too_many_lines, reason = "one arm for each command")]
    pub(super) fn check(&self, command: &Command) -> Result<(), Rejected> {
        match command {
            Command::Append(_)
            | Command::CloseWriters(_)
            | Command::AllocateNode
            | Command::Expire(_)
            | Command::RaiseVersion(_) => Ok(()),
            Command::RemoveWorker(remove) => {
                let worker = self.worker(&remove.worker)?;
                let expected = remove.expected_epoch;
                expected.map_or(Ok(()), |held| worker.fence(held))
            }
            Command::SetRetention(SetRetention { job: Some(job), .. })
            | Command::SetKeepBytes(SetKeepBytes { job: Some(job), .. })
            | Command::ResetRetention(job)
                if self.workers.iter().all(|worker| worker.name.job != *job) =>
            {
                Err(Rejected::UnknownJob { job: job.clone() })
            }
            Command::SetRetention(_) | Command::ResetRetention(_) | Command::SetKeepBytes(_) => {
                Ok(())
            }
            Command::ChangeLease(change) => self.check_lease(change),
            Command::OpenWorker(open) => match (self.worker(&open.worker), open.epoch) {
                (Ok(worker), Some(held)) => worker.fence(held),
                (Err(_), Some(_)) => Err(Rejected::UnknownWorker {
                    worker: open.worker.clone(),
                }),
                (_, None) => Ok(()),
            },
            Command::OpenJournal(open) => self.check_open(open),
            Command::CommitCheckpoint(commit) => self.check_commit(commit),
            Command::Takeover(takeover) => {
                let worker = self.worker(&takeover.worker)?;
                takeover
                    .expected_epoch
                    .map_or(Ok(()), |held| worker.fence(held))?;
                self.point(takeover).map(|_| ())
            }
            Command::Truncate(truncate) => self.check_truncate(truncate),
            Command::FoldJournal(fold) => self.check_fold(fold),
            Command::DeleteJournal(it) => self.journal(&it.journal).map(|_| ()),
            Command::PruneJournal(prune) => {
                self.worker(&prune.journal.owner)?.fence(prune.epoch)?;
                self.journal(&prune.journal).map(|_| ())
            }
            Command::SetEndpoint(set) => {
                let worker = self.worker(&set.worker)?;
                let current = worker.generation();
                match set.expected_generation {
                    Some(expected) if expected != current && !worker.is_retry(set) => {
                        Err(Rejected::StaleEndpoint {
                            worker: set.worker.clone(),
                            expected,
                            current,
                        })
                    }
                    _ => Ok(()),
                }
            }
            Command::AnnounceMember(member) => {
                let node = member.node;
                let known = self.members.iter().find(|known| known.node == node);
                match known.map(|known| known.incarnation == member.incarnation) {
                    None => Err(Rejected::UnknownMember { node }),
                    Some(false) => Err(Rejected::ForeignIncarnation { node }),
                    Some(true) => Ok(()),
                }
            }
            #[allow(unreachable_patterns, reason = "a new command may come without a step")]
            other => unreachable!("no step makes {other:?}"),
        }
    }

    fn check_open(&self, open: &OpenJournal) -> Result<(), Rejected> {
        self.worker(&open.journal.owner)?.fence(open.epoch)?;
        let known = self.journal(&open.journal).ok();
        if let Some(known) = known
            && known.kind != open.kind
        {
            return Err(Rejected::WrongKind {
                journal: open.journal.clone(),
                has: known.kind,
                wanted: open.kind,
            });
        }
        let newest = known.map_or(Writer(0), |known| known.token.writer);
        let all_own = |over: Writer| {
            let since = |known: &ToldJournal| {
                let mut since = known.openers.iter().filter(|(at, _)| **at > over);
                known.openers.get(&newest) == Some(&open.open_id)
                    && since.all(|(_, opener)| *opener == open.open_id)
            };
            open.open_id > 0 && known.is_some_and(since)
        };
        if let Some(over) = open.expected_writer
            && over != newest
            && !all_own(over)
        {
            return Err(Rejected::OpenedMeanwhile {
                journal: open.journal.clone(),
                over,
                newest,
            });
        }
        let tail = Offset(known.map_or(0, ToldJournal::tail));
        match open.expected {
            Some(at) if at != tail => Err(Rejected::WrongOffset {
                journal: self.number_of(&open.journal),
                at,
                tail,
            }),
            _ => Ok(()),
        }
    }

    fn check_commit(&self, commit: &CommitCheckpoint) -> Result<(), Rejected> {
        let worker = self.worker(&commit.worker)?;
        worker.fence(commit.epoch)?;
        for (name, offset) in &commit.offsets {
            let journal = self.journal(&commit.worker.journal(name.clone()))?;
            if offset.0 > journal.tail() {
                return Err(Rejected::CheckpointBeyondTail {
                    id: commit.id,
                    journal: journal.name.clone(),
                    offset: *offset,
                    tail: Offset(journal.tail()),
                });
            }
            journal.check_cut(*offset)?;
        }
        let mut kept = worker.checkpoints.iter();
        let same = |kept: &ToldCheckpoint| {
            let offsets = commit.offsets.iter().map(|(name, at)| (name, &at.0));
            kept.id == commit.id && offsets.eq(&kept.offsets)
        };
        match worker.checkpoints.iter().map(|kept| kept.id).max() {
            Some(last) if last >= commit.id && !kept.any(same) => {
                Err(Rejected::CheckpointNotNewer {
                    worker: commit.worker.clone(),
                    id: commit.id,
                    last,
                })
            }
            _ => Ok(()),
        }
    }

    fn check_truncate(&self, truncate: &Truncate) -> Result<(), Rejected> {
        let worker = self.worker(&truncate.journal.owner)?;
        worker.fence(truncate.epoch)?;
        let journal = self.journal(&truncate.journal)?;
        if truncate.at.0 > journal.tail() {
            return Err(Rejected::WrongOffset {
                journal: self.number_of(&truncate.journal),
                at: truncate.at,
                tail: Offset(journal.tail()),
            });
        }
        journal.check_cut(truncate.at)?;
        let needs = |kept: &&ToldCheckpoint| journal.covered(kept) > truncate.at.0;
        let newest = worker
            .checkpoints
            .iter()
            .filter(needs)
            .max_by_key(|kept| kept.id);
        newest.map_or(Ok(()), |kept| {
            Err(Rejected::CutBelowCheckpoint {
                journal: truncate.journal.clone(),
                at: truncate.at,
                id: kept.id,
                covered: Offset(journal.covered(kept)),
            })
        })
    }

    fn check_fold(&self, fold: &FoldJournal) -> Result<(), Rejected> {
        self.worker(&fold.journal.owner)?.fence(fold.epoch)?;
        let journal = self.journal(&fold.journal)?;
        if self.is_folded(fold) {
            return Ok(());
        }
        let base = self.journal(&fold.journal.owner.journal(fold.base.clone()))?;
        for journal in [journal, base] {
            if journal.kind == JournalKind::Raw {
                return Err(Rejected::WrongKind {
                    journal: journal.name.clone(),
                    has: JournalKind::Raw,
                    wanted: JournalKind::Ops,
                });
            }
        }
        let wrong = |journal: &ToldJournal, at| {
            Err(Rejected::WrongOffset {
                journal: journal.id,
                at,
                tail: Offset(journal.tail()),
            })
        };
        if base.id == journal.id || base.fold.is_some() || base.tail() != fold.base_end.0 {
            return wrong(base, fold.base_end);
        }
        let known = journal.fold.map_or(0, |known| known.own_from.0 + 1);
        let gap = fold.own_from.0.wrapping_sub(fold.base_end.0);
        let is_possible = fold.own_from >= fold.base_end && (gap == 0 || gap >= 24);
        if !is_possible || fold.own_from.0 < known || fold.own_from > fold.cut_min {
            return wrong(journal, fold.own_from);
        }
        if fold.cut_min.0 > journal.tail() {
            return wrong(journal, fold.cut_min);
        }
        Ok(())
    }

    /// True when the append is a retry; false when its bytes are new.
    pub(super) fn check_append(&self, append: &Append) -> Result<bool, Rejected> {
        let id = append.journal;
        let named = self.journals.iter().find(|journal| journal.id == id);
        let journal = named.ok_or(Rejected::UnknownJournalId { journal: id })?;
        self.worker(&journal.name.owner)?
            .fence(append.token.epoch)?;
        if append.token != journal.token {
            return Err(Rejected::WriterFenced {
                journal: id,
                held: append.token,
                newest: journal.token,
            });
        }
        let (at, bytes) = (append.at.0, append.data.len() as u64);
        if bytes == 0 {
            return Err(Rejected::EmptyAppend { journal: id });
        }
        if bytes > APPEND_BYTES_MAX as u64 {
            return Err(Rejected::TooLarge {
                what: "append",
                bytes,
                bytes_max: APPEND_BYTES_MAX as u64,
            });
        }
        let end = at.checked_add(bytes);
        match end {
            Some(_) if at == journal.tail() => Ok(false),
            Some(to) if journal.are_all_of(append.token, at, to) => Ok(true),
            _ => Err(Rejected::WrongOffset {
                journal: id,
                at: append.at,
                tail: Offset(journal.tail()),
            }),
        }
    }
}
