//! Keeps the times in histories honest while this member leads. Without a majority of clocks, changes get the later of two times. So
//! they are noted as doubtful, and once the clocks agree again, no date stays in the future.

use super::{Keeper, ROUND_EVERY};
use crate::{
    env::time::{Duration, Instant},
    pb::change_timeline::Change,
};

/// A single server may start before its time service has set the clock. History that it dated back would expire afterwards.
const TRUSTED_ALONE_AFTER: Duration = Duration::from_hours(1);

pub(super) async fn run(keeper: Keeper) {
    let (began, mut agreed_at) = (Instant::now(), None);
    while keeper.rest(ROUND_EVERY).await {
        let Some((now, differ_ms)) = keeper.group().date() else {
            continue;
        };
        if differ_ms == 0 {
            agreed_at = Some(now);
        }
        if !keeper.leads() {
            continue;
        }
        let due = keeper.find(|state, journal, history| {
            let last = history.marks.last()?;
            if differ_ms == 0 {
                let is_trusted =
                    state.members().nth(1).is_some() || began.elapsed() >= TRUSTED_ALONE_AFTER;
                return (is_trusted && last.is_after(now))
                    .then_some((journal.id, Change::Redate(now)));
            }
            let known = history
                .marks
                .at(agreed_at.unwrap_or(now - differ_ms))
                .map_or(0, |it| it.offset.0);
            let noted = history.timeline.doubts.last().map_or(0, |it| it.to);
            (known.max(noted) < journal.tail.0).then_some((journal.id, Change::DoubtFrom(known)))
        });
        for (journal, change) in due.await {
            keeper.try_change(journal, change).await;
        }
    }
}
