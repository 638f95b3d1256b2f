//! Changes of many leases in one log entry.

use super::{ChangeLease, Outcome};
use crate::{
    domain::wire::{Field, Wire, message},
    pb,
    rules::{State, StoreChange},
};

/// Changes the leases of several workers. Each change is decided by itself, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeLeases {
    pub(crate) changes: Vec<ChangeLease>,
    /// Dates them all.
    pub(crate) at_unix_ms: u64,
}

impl State {
    pub(in crate::rules) fn change_leases(
        &mut self,
        log_index: u64,
        all: &ChangeLeases,
        changes: &mut Vec<StoreChange>,
    ) -> Outcome {
        let decided = all.changes.iter().map(|change| {
            let mut change = change.clone();
            change.runner.seen_unix_ms = all.at_unix_ms;
            self.decide_lease(log_index, &change, changes)
        });
        Outcome::Leases(decided.collect())
    }
}

message! { ChangeLeases = pb::ChangeLeases { changes, at_unix_ms } }

impl Field<pb::ChangeLease> for ChangeLease {
    fn to_pb(&self) -> pb::ChangeLease {
        self.clone().into()
    }

    fn from_pb(pb: pb::ChangeLease) -> Wire<Self> {
        pb.try_into()
    }
}

#[cfg(test)]
mod tests {
    use super::ChangeLeases;
    use crate::{
        pb::change_lease::Action,
        rules::{
            bench::*,
            commands::{change_lease::tests::change, outcome_from_pb, outcome_to_pb},
        },
    };

    #[test]
    fn changes_that_share_an_entry_get_the_answers_that_they_would_get_alone() {
        let (bench, renew) = (&mut Bench::default(), Action::Renew(true));
        bench.accept(&change("j/a", 1, Action::Acquire(0), None));
        let changes = [
            change("j/nope", 1, renew, None),
            change("j/a", 1, renew, Some(1)),
            change("j/a", 2, renew, None),
            change("j/a", 1, renew, Some(9)),
            change("j/a", 3, Action::StandBy(true), None),
        ];
        let changes = changes.map(|command| match command {
            Command::ChangeLease(change) => change,
            other => panic!("{other:?}"),
        });
        let outcome = bench.accept(&Command::ChangeLeases(ChangeLeases {
            changes: changes.into(),
            at_unix_ms: 7,
        }));
        let forward = |it| {
            outcome_from_pb(Some(outcome_to_pb(Ok(it))))
                .unwrap()
                .unwrap()
        };
        let Outcome::Leases(answers) = forward(outcome) else {
            panic!("it is the answer to leases");
        };
        let holds: Vec<_> = answers
            .iter()
            .map(|it| it.as_ref().ok().map(|it| it.1))
            .collect();
        assert_eq!(holds, [None, Some(true), Some(false), None, Some(false)]);
        assert_eq!(answers[0], Err(unknown_worker()));
        assert_eq!(answers[1].as_ref().unwrap().0, Epoch(1));
        let lease = &bench.state.leases[&WorkerId(1)];
        assert_eq!((lease.revision, lease.standbys.len()), (bench.index, 1));
        assert_eq!(lease.holder.as_ref().unwrap().seen_unix_ms, 7);
    }
}
