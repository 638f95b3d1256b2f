//! Registers a journal, or opens it for a new writer.

use super::Outcome;
use crate::{
    domain::{
        Epoch, FencingToken, JournalId, JournalKind, JournalRef, Offset, Rejected, Writer,
        limits::JOURNALS_PER_WORKER_MAX, rejected::what, wire::message,
    },
    pb,
    rules::{Journal, State, StoreChange},
};

/// Registers a new journal, or opens a known one for a new writer, which fences the previous writer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenJournal {
    /// The journal.
    pub journal: JournalRef,
    /// Its kind; a journal keeps the kind it was created with.
    pub kind: JournalKind,
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The tail that the caller expects; `None` takes any.
    pub expected: Option<Offset>,
    /// Compare-and-set: the newest writer that the caller has seen, 0 if the journal did not exist. Refused if another writer was
    /// opened since, unless all of those were opened with the same `open_id`. `None` opens in any case.
    pub expected_writer: Option<Writer>,
    /// Idempotency key: a random number that the caller uses for all opens of one append stream, because answers may be lost or
    /// come late. 0: none.
    pub open_id: u64,
}

/// A journal that was opened for a new writer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenedJournal {
    /// The journal's number, which appends carry.
    pub journal: JournalId,
    /// The token of the new writer.
    pub token: FencingToken,
    /// The offset at which the writer continues.
    pub tail: Offset,
}

impl State {
    pub(in crate::rules) fn open_journal(
        &mut self,
        open: &OpenJournal,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = self.worker(&open.journal.owner)?;
        self.fence_open(worker, open)?;
        self.check_return(worker)?;
        self.check_not_stopped(worker)?;
        let known = worker.journals.get(&open.journal.journal);
        let mut journal = match known {
            Some(id) => self.journals[id].clone(),
            None if worker.journals.len() >= JOURNALS_PER_WORKER_MAX => {
                return Err(Rejected::TooMany {
                    what: what::JOURNALS,
                    count_max: JOURNALS_PER_WORKER_MAX as u64,
                });
            }
            None => Journal::empty(
                JournalId(self.counters.next_journal),
                worker.id,
                (open.journal.journal.clone(), open.kind),
                FencingToken {
                    epoch: open.epoch,
                    writer: self.counters.last_deleted_writer,
                },
            ),
        };
        if journal.kind != open.kind {
            return Err(Rejected::WrongKind {
                journal: open.journal.clone(),
                has: journal.kind,
                wanted: open.kind,
            });
        }
        let newest = known.map_or(Writer(0), |_| journal.token.writer);
        let was_seen = |over| over == newest || journal.was_opened_by(open.open_id, over);
        if let Some(over) = open.expected_writer.filter(|over| !was_seen(*over)) {
            return Err(Rejected::OpenedMeanwhile {
                journal: open.journal.clone(),
                over,
                newest,
            });
        }
        let (id, tail) = (journal.id, journal.tail);
        if let Some(at) = open.expected.filter(|at| *at != tail) {
            return Err(Rejected::WrongOffset {
                journal: id,
                at,
                tail,
            });
        }
        // All checks have passed: from here on the state changes.
        if known.is_none() {
            self.counters.next_journal += 1;
            self.give_origin(&mut journal);
        }
        journal.open(journal.next_token(open.epoch), open.open_id, newest);
        let token = journal.token;
        self.note_journal_opened(journal.owner, open, changes);
        self.rejoin(journal.owner, changes);
        self.note_writing(journal.owner, changes);
        self.note_unfinished(journal.owner, changes);
        let owner = journal.owner;
        self.put_journal(journal);
        changes.push(StoreChange::Journal(id));
        self.note_event_log(owner, open, changes);
        Ok(Outcome::JournalOpened(OpenedJournal {
            journal: id,
            token,
            tail,
        }))
    }
}

message! { OpenJournal = pb::OpenJournal { journal, kind, epoch, expected; expected_writer as over, open_id as opener } }

message! { OpenedJournal = pb::JournalOpened { journal, token, tail } }

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    #[test]
    fn opens_of_journals_are_refused() {
        let of_kind = |journal: &str, expected: Option<u64>| {
            Command::OpenJournal(OpenJournal {
                journal: journal.parse().unwrap(),
                kind: JournalKind::Raw,
                epoch: Epoch(2),
                expected: expected.map(Offset),
                expected_writer: None,
                open_id: 0,
            })
        };
        let wrong_kind = || Rejected::WrongKind {
            journal: "j/a/x".parse().unwrap(),
            has: JournalKind::Ops,
            wanted: JournalKind::Raw,
        };
        check([
            (open_journal("nope/a/x", 2, None), unknown_job()),
            (open_journal("j/nope/x", 2, None), unknown_worker()),
            (open_journal("j/a/x", 1, None), fenced(1)),
            (open_journal("j/a/x", 3, None), fenced(3)),
            (open_journal("j/a/new", 1, None), fenced(1)),
            (of_kind("j/a/x", None), wrong_kind()),
            (of_kind("j/a/x", Some(10)), wrong_kind()),
            (open_journal("j/a/x", 2, Some(9)), wrong_offset(1, 9, 10)),
            (open_journal("j/a/x", 2, Some(11)), wrong_offset(1, 11, 10)),
            (open_journal("j/a/new", 2, Some(1)), wrong_offset(3, 1, 0)),
        ]);
    }

    #[test]
    fn a_refused_open_gives_out_no_number() {
        let mut bench = prepared();
        let before = bench.state.counters();
        bench.refuse(&open_journal("j/a/new", 2, Some(1)));
        bench.refuse(&open_journal("j/a/new", 1, None));
        bench.refuse(&open_worker("j/new", Some(1)));
        let hash = bench.state.counters().hash;
        assert_eq!(bench.state.counters(), Counters { hash, ..before });
        assert_eq!(bench.open("j/a/new", 2).journal, JournalId(3));
    }

    fn open_x(over: Option<u64>, open_id: u64) -> Command {
        Command::OpenJournal(OpenJournal {
            journal: "j/a/x".parse().unwrap(),
            kind: JournalKind::Ops,
            epoch: Epoch(1),
            expected: None,
            expected_writer: over.map(Writer),
            open_id,
        })
    }

    #[test]
    fn an_open_over_a_writer_is_refused_once_another_was_opened() {
        let over = |writer| open_x(Some(writer), 0);
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        bench.accept(&over(0));
        let refused = Rejected::OpenedMeanwhile {
            journal: "j/a/x".parse().unwrap(),
            over: Writer(0),
            newest: Writer(1),
        };
        assert_eq!(bench.refuse(&over(0)), refused);
        bench.accept(&over(1));
        bench.accept(&over(2));
        bench.refuse(&over(1));
    }

    #[test]
    fn an_open_whose_answer_was_lost_is_not_another_one_to_its_own_opener() {
        let over = |opener| open_x(Some(0), opener);
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        bench.accept(&over(7));
        bench.refuse(&over(8));
        bench.refuse(&over(0));
        bench.accept(&over(7));
        bench.open("j/a/x", 1);
        bench.refuse(&over(7));
    }

    #[test]
    fn an_open_that_comes_late_does_not_hide_who_came_between() {
        let open = |over| open_x(over, 7);
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        bench.accept(&open(None));
        bench.accept(&open(None)); // the first try of the same, late
        bench.accept(&open(Some(1)));
        let stranger = bench.open("j/a/x", 1);
        assert_eq!(stranger.token, token(1, 4));
        bench.accept(&open(None)); // another one, over whoever it is
        bench.refuse(&open(Some(3)));
        bench.accept(&open(Some(4)));
    }

    #[test]
    fn a_journal_that_is_made_again_is_nobodys_who_wrote_the_one_before() {
        let open = |opener| open_x(Some(0), opener);
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        bench.accept(&open(7));
        bench.accept(&Command::deleting("j/a/x".parse().unwrap()));
        bench.accept(&open(8));
        bench.accept(&open(8));
        bench.refuse(&open(7));
        bench.refuse(&open_x(Some(1), 7));
        bench.accept(&open_x(Some(3), 7));
    }

    #[test]
    fn a_journal_too_many_is_refused_and_the_known_go_on() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        for number in 0..JOURNALS_PER_WORKER_MAX {
            bench.open(&format!("j/a/{number}"), 1);
        }
        let refused = Rejected::TooMany {
            what: what::JOURNALS,
            count_max: JOURNALS_PER_WORKER_MAX as u64,
        };
        assert_eq!(bench.refuse(&open_journal("j/a/more", 1, None)), refused);
        bench.open("j/a/0", 1);
        bench.open_worker("j/b");
        bench.open("j/b/0", 1);
    }
}
