//! Allocates the number of a node that will join.

use super::Outcome;
use crate::{domain::NodeId, rules::State};

impl State {
    pub(in crate::rules) fn allocate_node(&mut self) -> Outcome {
        let node = NodeId(self.counters.next_node);
        self.counters.next_node += 1;
        Outcome::NodeAllocated(node)
    }
}

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    #[test]
    fn node_numbers_are_never_given_twice() {
        let mut bench = Bench::default();
        let allocate = |state: &mut State| match state.execute(
            1,
            7,
            &Command::AllocateNode,
            &mut Vec::new(),
        ) {
            Ok(Outcome::NodeAllocated(node)) => node.0,
            other => panic!("{other:?}"),
        };
        let members = [member(1, 1, "a"), member(5, 5, "e")];
        bench.state.apply_membership(1, &members, &mut Vec::new());
        assert_eq!(allocate(&mut bench.state), 6);
        bench
            .state
            .apply_membership(2, &members[..1], &mut Vec::new());
        assert_eq!(allocate(&mut bench.state), 7);
    }
}
