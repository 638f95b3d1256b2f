//! Follows the changes of membership.

use std::collections::{BTreeSet, btree_map::Entry};

use super::{State, StoreChange};
use crate::rules::Member;

impl State {
    /// Follows a membership entry: registers new members, and forgets those that have left.
    pub fn apply_membership(
        &mut self,
        log_index: u64,
        members: &[Member],
        changes: &mut Vec<StoreChange>,
    ) {
        self.counters.chain(log_index, 0);
        let named: BTreeSet<_> = members.iter().map(|member| member.node).collect();
        let gone: Vec<_> = self
            .members
            .keys()
            .filter(|node| !named.contains(node))
            .copied()
            .collect();
        for node in gone {
            self.members.remove(&node);
            changes.push(StoreChange::Member(node));
        }
        for member in members {
            let after = member.node.0.saturating_add(1);
            self.counters.next_node = self.counters.next_node.max(after);
            if let Entry::Vacant(new) = self.members.entry(member.node) {
                new.insert(member.clone());
                changes.push(StoreChange::Member(member.node));
            }
        }
    }
}
