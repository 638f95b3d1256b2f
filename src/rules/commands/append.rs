//! Appends from any number of streams.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{
    domain::{
        Epoch, FencingToken, JournalId, Offset, OffsetRange, Rejected, Writer,
        wire::{CodecError, required},
    },
    pb,
    rules::{State, StoreChange, journal::AppendDecision},
};

/// Appends from any number of streams.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendBatch {
    /// The appends, in the order in which they are decided.
    pub appends: Vec<Append>,
    /// The proposer's wall clock, in milliseconds since 1970. A legacy worker's checkpoint that these appends complete became
    /// durable at this time, and a worker of `run` had these files by then.
    pub at_unix_ms: u64,
}

/// An append to a journal.
#[derive(Clone, PartialEq, Eq)]
pub struct Append {
    /// The journal.
    pub journal: JournalId,
    /// The token of the stream that appends.
    pub token: FencingToken,
    /// Offset of the first byte.
    pub at: Offset,
    /// The bytes, 1 to `APPEND_BYTES_MAX`.
    pub data: Bytes,
}

impl std::fmt::Debug for Append {
    /// Leaves out the payload, which may be private and is always long.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Append({} at {}, {} bytes, {})",
            self.journal,
            self.at,
            self.data.len(),
            self.token
        )
    }
}

/// One accepted append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// The range that the bytes have in the journal.
    pub range: OffsetRange,
    /// The journal's tail after the append.
    pub tail: Offset,
}

/// The journals that a batch of appends has changed.
#[derive(Debug, Default)]
struct Touched {
    journals: BTreeSet<JournalId>,
    /// Those of them that are scanned for checkpoints.
    scanned: BTreeSet<JournalId>,
    /// Those of them in which a run of a legacy worker has ended.
    ended: BTreeSet<JournalId>,
}

impl State {
    pub(in crate::rules) fn append_all(
        &mut self,
        log_index: u64,
        batch: &AppendBatch,
        changes: &mut Vec<StoreChange>,
    ) -> Vec<Result<Appended, Rejected>> {
        let mut touched = Touched::default();
        let answers = batch
            .appends
            .iter()
            .map(|append| self.append(append, &mut touched, changes))
            .collect();
        for journal in touched.ended {
            touched.journals.extend(self.forget_run(journal, changes));
            self.forget_run_of_others(journal, changes);
        }
        for journal in touched.scanned {
            let found = self.find_checkpoints(journal, log_index, batch.at_unix_ms, changes);
            touched.journals.extend(found);
            if let Some(log) = self.begin_joined_run(journal) {
                touched.journals.insert(log);
                touched.journals.extend(self.forget_run(log, changes));
                let found = self.find_checkpoints(journal, log_index, batch.at_unix_ms, changes);
                touched.journals.extend(found);
            }
        }
        for journal in touched.journals {
            changes.push(StoreChange::Journal(journal));
            let unix_ms = self.date_in_job(journal, batch.at_unix_ms, changes);
            self.mark(journal, unix_ms, changes);
        }
        answers
    }

    fn append(
        &mut self,
        append: &Append,
        touched: &mut Touched,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Appended, Rejected> {
        let id = append.journal;
        let journal = self.journals.get_mut(&id);
        let journal = journal
            .filter(|journal| journal.base_of.is_none())
            .ok_or(Rejected::UnknownJournalId { journal: id })?;
        // Check the epoch first: its rejection says who took over, when and where.
        if let Some(owner) = self.workers.get(&journal.owner) {
            owner.fence(append.token.epoch)?;
        }
        let range = match journal.append(append.token, append.at, append.data.len())? {
            AppendDecision::Write(range) => {
                touched.journals.insert(id);
                if let Some(scan) = &mut journal.scan {
                    let ended_runs = scan.ended_runs;
                    scan.push(&append.data);
                    touched.scanned.insert(id);
                    if scan.ended_runs > ended_runs {
                        touched.ended.insert(id);
                    }
                }
                changes.push(StoreChange::Chunk {
                    journal: id,
                    at: range.from,
                    data: append.data.clone(),
                });
                range
            }
            AppendDecision::Duplicate(range) => range,
        };
        Ok(Appended {
            range,
            tail: journal.tail,
        })
    }
}

impl From<Append> for pb::Append {
    fn from(append: Append) -> Self {
        Self {
            journal: append.journal.0,
            epoch: append.token.epoch.0,
            writer: append.token.writer.0,
            at: append.at.0,
            data: append.data,
        }
    }
}

impl From<pb::Append> for Append {
    fn from(append: pb::Append) -> Self {
        Self {
            journal: JournalId(append.journal),
            token: FencingToken {
                epoch: Epoch(append.epoch),
                writer: Writer(append.writer),
            },
            at: Offset(append.at),
            data: append.data,
        }
    }
}

impl From<AppendBatch> for pb::AppendBatch {
    fn from(batch: AppendBatch) -> Self {
        Self {
            appends: batch.appends.into_iter().map(Into::into).collect(),
            at_unix_ms: batch.at_unix_ms,
        }
    }
}

impl From<pb::AppendBatch> for AppendBatch {
    fn from(batch: pb::AppendBatch) -> Self {
        Self {
            appends: batch.appends.into_iter().map(Into::into).collect(),
            at_unix_ms: batch.at_unix_ms,
        }
    }
}

/// The answers to a batch of appends.
#[must_use]
pub(crate) fn answers_to_pb(answers: Vec<Result<Appended, Rejected>>) -> pb::AppendAnswers {
    use pb::append_answer::Answer;
    let answer = |answer: Result<Appended, Rejected>| match answer {
        Ok(Appended { range, tail }) => Answer::Appended(pb::Appended {
            from: range.from.0,
            to: range.to.0,
            tail: tail.0,
        }),
        Err(rejected) => Answer::Rejected((&rejected).into()),
    };
    pb::AppendAnswers {
        answers: answers
            .into_iter()
            .map(|a| pb::AppendAnswer {
                answer: Some(answer(a)),
            })
            .collect(),
    }
}

/// The answers to a batch of appends.
///
/// # Errors
/// When one is missing or malformed.
pub(crate) fn answers_from_pb(
    answers: pb::AppendAnswers,
) -> Result<Vec<Result<Appended, Rejected>>, CodecError> {
    use pb::append_answer::Answer;
    let answer = |answer: pb::AppendAnswer| {
        Ok(match required("answer", answer.answer)? {
            Answer::Appended(appended) => {
                let range = OffsetRange {
                    from: Offset(appended.from),
                    to: Offset(appended.to),
                };
                Ok(Appended {
                    range,
                    tail: Offset(appended.tail),
                })
            }
            Answer::Rejected(rejected) => Err(rejected.try_into()?),
        })
    };
    answers.answers.into_iter().map(answer).collect()
}

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    #[test]
    fn a_retried_append_is_answered_and_written_once() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        let x = bench.open("j/a/x", 1);
        assert_eq!(bench.append(&x, 0, "0123"), appended(0, 4, 4));
        assert_eq!(bench.append(&x, 4, "45"), appended(4, 6, 6));
        for (at, data, to) in [(0, "0123", 4), (4, "45", 6), (2, "2345", 6), (5, "5", 6)] {
            let (answer, changes) = bench.apply(&append(&x, at, data));
            assert_eq!(answer, Ok(Outcome::Appended(vec![appended(at, to, 6)])));
            assert_eq!(changes, []);
        }
    }

    #[test]
    fn a_batch_is_decided_append_by_append() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        let (x, y) = (bench.open("j/a/x", 1), bench.open("j/a/y", 1));
        let parts = [
            (&x, 0, "ab"),
            (&x, 3, "gap"),
            (&y, 0, "y"),
            (&x, 2, "cd"),
            (&x, 0, "ab"),
        ];
        let appends = parts
            .iter()
            .flat_map(|(opened, at, data)| match append(opened, *at, data) {
                Command::Append(batch) => batch.appends,
                other => panic!("{other:?}"),
            });
        let (answer, changes) = bench.apply(&batch(appends.collect()));
        let gap = Rejected::WrongOffset {
            journal: x.journal,
            at: Offset(3),
            tail: Offset(2),
        };
        let answers = [
            appended(0, 2, 2),
            Err(gap),
            appended(0, 1, 1),
            appended(2, 4, 4),
            appended(0, 2, 4),
        ];
        assert_eq!(answer, Ok(Outcome::Appended(answers.to_vec())));
        let chunk = |opened: &OpenedJournal, at, data: &'static str| StoreChange::Chunk {
            journal: opened.journal,
            at: Offset(at),
            data: Bytes::from_static(data.as_bytes()),
        };
        let expected = [
            chunk(&x, 0, "ab"),
            chunk(&y, 0, "y"),
            chunk(&x, 2, "cd"),
            StoreChange::Journal(x.journal),
            StoreChange::Journal(y.journal),
        ];
        assert_eq!(changes, expected);
    }

    #[test]
    fn a_newer_writer_fences_the_one_before() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        let first = bench.open("j/a/x", 1);
        bench.append(&first, 0, "0123").unwrap();
        let second = bench.open("j/a/x", 1);
        assert_eq!((first.token, second.token), (token(1, 1), token(1, 2)));
        assert_eq!(second.tail, Offset(4));
        assert!(bench.append(&first, 4, "old").is_err());
        // Not even as the retry that it would have been.
        assert!(bench.append(&first, 0, "0123").is_err());
        assert!(bench.append(&second, 0, "0123").is_err());
        assert_eq!(bench.append(&second, 4, "new"), appended(4, 7, 7));
    }

    #[test]
    fn appends_are_refused() {
        let newest = token(2, 4);
        let refused = |token: FencingToken| Rejected::WriterFenced {
            journal: JournalId(1),
            held: token,
            newest,
        };
        let empty = Rejected::EmptyAppend {
            journal: JournalId(1),
        };
        let too_large = Rejected::TooLarge {
            what: what::APPEND,
            bytes: APPEND_BYTES_MAX as u64 + 1,
            bytes_max: APPEND_BYTES_MAX as u64,
        };
        let unknown = Rejected::UnknownJournalId {
            journal: JournalId(9),
        };
        let table = [
            (9, newest, 0, 1, unknown),
            (1, token(1, 4), 10, 1, fenced(1)),
            (1, token(3, 5), 10, 1, fenced(3)),
            (1, token(2, 3), 10, 1, refused(token(2, 3))),
            (1, token(2, 5), 10, 1, refused(token(2, 5))),
            // A writer of before hears that it is fenced, whatever else is wrong.
            (1, token(2, 3), 99, 0, refused(token(2, 3))),
            (1, newest, 10, 0, empty),
            (1, newest, 10, APPEND_BYTES_MAX + 1, too_large),
            // A gap; an overlap of the tail; bytes of the writer before; beyond all positions.
            (1, newest, 11, 1, wrong_offset(1, 11, 10)),
            (1, newest, 9, 2, wrong_offset(1, 9, 10)),
            (1, newest, 0, 1, wrong_offset(1, 0, 10)),
            (1, newest, 5, 2, wrong_offset(1, 5, 10)),
            (1, newest, 5, 6, wrong_offset(1, 5, 10)),
            (1, newest, u64::MAX, 1, wrong_offset(1, u64::MAX, 10)),
            (
                1,
                newest,
                u64::MAX - 1,
                2,
                wrong_offset(1, u64::MAX - 1, 10),
            ),
        ];
        let mut bench = prepared();
        for (journal, token, at, bytes, expected) in table {
            let refused = Append {
                journal: JournalId(journal),
                token,
                at: Offset(at),
                data: vec![b'!'; bytes].into(),
            };
            let before = bench.state.clone();
            let (answer, changes) = bench.apply(&batch(vec![refused.clone()]));
            assert_eq!(
                answer,
                Ok(Outcome::Appended(vec![Err(expected)])),
                "{refused:?}"
            );
            assert_eq!(changes, []);
            bench.state.counters.hash = before.counters.hash;
            assert_eq!(bench.state, before);
        }
    }
}
