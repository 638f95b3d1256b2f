//! Updates the addresses of a member.

use super::Outcome;
use crate::{
    domain::Rejected,
    rules::{Member, State, StoreChange},
};

impl State {
    pub(in crate::rules) fn announce_member(
        &mut self,
        member: &Member,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        member.check()?;
        let known = self
            .members
            .get_mut(&member.node)
            .ok_or(Rejected::UnknownMember { node: member.node })?;
        if known.incarnation != member.incarnation {
            return Err(Rejected::ForeignIncarnation { node: member.node });
        }
        if known != member {
            known.clone_from(member);
            changes.push(StoreChange::Member(member.node));
        }
        Ok(Outcome::MemberAnnounced)
    }
}

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    #[test]
    fn members_are_followed_and_may_move() {
        let mut bench = Bench::default();
        let mut changes = Vec::new();
        let (one, two, three) = (member(1, 1, "a"), member(2, 2, "b"), member(3, 3, "c"));
        bench
            .state
            .apply_membership(1, &[one.clone(), two.clone()], &mut changes);
        assert_eq!(
            changes,
            [
                StoreChange::Member(NodeId(1)),
                StoreChange::Member(NodeId(2))
            ]
        );
        let moved = member(2, 2, "moved");
        let announced = Command::AnnounceMember(moved.clone());
        let moves = (
            Ok(Outcome::MemberAnnounced),
            vec![StoreChange::Member(NodeId(2))],
        );
        assert_eq!(bench.apply(&announced), moves);
        assert_eq!(
            bench.apply(&announced),
            (Ok(Outcome::MemberAnnounced), vec![])
        );
        // A membership names the addresses of when the member joined: what it announced since is kept.
        changes.clear();
        bench
            .state
            .apply_membership(2, &[two, three.clone()], &mut changes);
        assert_eq!(
            changes,
            [
                StoreChange::Member(NodeId(1)),
                StoreChange::Member(NodeId(3))
            ]
        );
        let found: Vec<_> = bench.state.members().cloned().collect();
        assert_eq!(found, [moved, three]);
        let refused = bench.refuse(&Command::AnnounceMember(one));
        assert_eq!(refused, Rejected::UnknownMember { node: NodeId(1) });
    }

    #[test]
    fn announcements_are_refused() {
        let unknown = Rejected::UnknownMember { node: NodeId(2) };
        let foreign = Rejected::ForeignIncarnation { node: NodeId(1) };
        check([
            (Command::AnnounceMember(member(2, 11, "a:1")), unknown),
            (Command::AnnounceMember(member(1, 12, "a:1")), foreign),
        ]);
    }
}
