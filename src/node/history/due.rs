//! Decides whether a volume is due for a fold.

use super::{Keeper, space::NO_ROOM};
use crate::{
    domain::{Offset, limits::PADDING_BYTES_MIN},
    rules::{
        Journal,
        fold::{Choice, Purpose, Rules, Urgency, Usage},
        history::NewBase,
    },
};

/// A fold that could begin now.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    pub(super) journal: &'a Journal,
    /// The offset at which `usage` was counted.
    pub(super) at: Offset,
    pub(super) usage: &'a Usage,
    /// The end of the expired records that no fold has replaced yet, if there are any.
    pub(super) expired_to: Option<Offset>,
}

impl Candidate<'_> {
    /// How urgent the fold is, or why it cannot be made.
    pub(super) fn judge(&self, keeper: &Keeper) -> Result<Urgency, String> {
        let usage = self.usage;
        // Most journals are short, and spare the look at the disks.
        let at_best = usage.urgency(&keeper.rules(Purpose::Shrink), usage.bytes());
        if at_best == Urgency::None && self.expired_to.is_none() {
            return Ok(Urgency::None);
        }

        let space = keeper.space();
        let rules = Rules {
            base_bytes_max: self.at.0.saturating_sub(PADDING_BYTES_MIN),
            ..keeper.fold_rules(self.journal.owner, space)
        };

        let ideal = usage.choose(&rules);
        let urgency = usage
            .urgency(&rules, ideal.freed_bytes)
            .max(self.urgency_by_age(&rules, &ideal));
        let Some(space) = space.filter(|_| urgency != Urgency::None) else {
            return Ok(urgency);
        };

        let usage = keeper.with_pins(self.journal, NewBase::Fold(self.at), usage.clone());
        let is_useful = |it: &Choice| {
            space.fits(it.copied_bytes)
                && (it.kept == ideal.kept || usage.urgency(&rules, it.freed_bytes) != Urgency::None)
        };
        let now = usage.choose(&space.limit(rules, keeper.copies.lock().bytes()));
        let later = usage.choose(&space.limit(rules, 0));
        if is_useful(&now) {
            // Each fold uses up records, of which an idle journal has few. So its fold waits for the
            // space that recent folds are about to return.
            let waits = self.at == self.journal.tail && now.kept != later.kept;
            return Ok(if waits { Urgency::Soon } else { urgency });
        }

        let is_stuck = !is_useful(&later) && keeper.copies.lock().bytes() == 0;
        match is_stuck && is_beyond_bound(&usage, rules) {
            true => Err(NO_ROOM.into()),
            false => Ok(Urgency::None),
        }
    }

    /// Records can be dropped only after a fold, so expired ones ask for a fold of any size.
    fn urgency_by_age(&self, rules: &Rules, choice: &Choice) -> Urgency {
        let frees_much =
            choice.freed_bytes >= (rules.piece_bytes / 16).max(self.usage.files_bytes / 32);
        match self.expired_to {
            None => Urgency::None,
            Some(_) if choice.base_bytes() > rules.base_bytes_max => Urgency::None,
            Some(to) if to == self.journal.tail && frees_much => Urgency::Now,
            Some(_) => Urgency::Soon,
        }
    }
}

/// Whether more room would let a fold free space, or would shorten an overlong base.
fn is_beyond_bound(usage: &Usage, rules: Rules) -> bool {
    let freeing = Rules {
        added_bytes_max: 0,
        ..rules
    };
    let shortening = Rules {
        purpose: Purpose::Fold,
        ..rules
    };
    [freeing, shortening]
        .iter()
        .any(|rules| usage.urgency(rules, usage.choose(rules).freed_bytes) != Urgency::None)
}
