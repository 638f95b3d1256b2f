//! Marks writers as ended.

use super::Outcome;
use crate::{
    domain::{
        FencingToken, JournalId,
        wire::{CodecError, writer_from_pb, writer_to_pb},
    },
    pb,
    rules::{State, StoreChange},
};

impl State {
    pub(in crate::rules) fn close_writers(
        &mut self,
        writers: &[(JournalId, FencingToken)],
        changes: &mut Vec<StoreChange>,
    ) -> Outcome {
        for (id, token) in writers {
            if let Some(journal) = self.journals.get_mut(id)
                && journal.close(*token)
            {
                changes.push(StoreChange::Journal(*id));
            }
        }
        Outcome::WritersClosed
    }
}

impl From<Vec<(JournalId, FencingToken)>> for pb::CloseWriters {
    fn from(writers: Vec<(JournalId, FencingToken)>) -> Self {
        Self {
            writers: writers.into_iter().map(writer_to_pb).collect(),
        }
    }
}

impl TryFrom<pb::CloseWriters> for Vec<(JournalId, FencingToken)> {
    type Error = CodecError;
    fn try_from(close: pb::CloseWriters) -> Result<Self, CodecError> {
        close.writers.into_iter().map(writer_from_pb).collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    #[test]
    fn a_writer_is_open_until_it_is_closed_or_fenced_and_again_when_it_appends() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        let open = |bench: &Bench| {
            let journals = bench.state.journals();
            let open = journals.filter(|journal| journal.writer_open);
            open.map(|journal| (journal.id, journal.token))
                .collect::<Vec<_>>()
        };
        let first = bench.open("j/a/x", 1);
        let second = bench.open("j/a/x", 1);
        let close = |token| Command::CloseWriters(vec![(second.journal, token)]);
        bench.accept(&close(first.token));
        assert_eq!(
            open(&bench),
            [(second.journal, second.token)],
            "not the newest"
        );
        bench.accept(&close(second.token));
        assert_eq!(open(&bench), []);
        bench.append(&second, 0, "it lives").unwrap();
        assert_eq!(open(&bench), [(second.journal, second.token)]);
        bench.take_over("j/a", RestorePoint::Latest);
        assert_eq!(open(&bench), []);
        bench.accept(&Command::CloseWriters(vec![(JournalId(99), first.token)]));
    }
}
