//! The newest events.

use super::html::{Html, all, badge, html, or_dash, table};
use crate::{
    health::{
        events::{EventRow, completeness},
        words::span,
    },
    node::context::NodeContext,
};

const ROWS_MAX: usize = 10;
/// So a program that keeps failing leaves room for the others.
const ROWS_OF_ONE_MAX: usize = 5;

/// `find` is a part of `/job/worker`.
pub(super) fn newest(context: &NodeContext, find: &str) -> Html {
    let (now, mut rows) = (context.now(), Vec::<EventRow>::new());
    let mut complete_since = None;
    if let Ok(active) = context.active() {
        let state = active.router.group().view().read();
        complete_since = state.events_complete_since(None);
        let events = state.events().rev();
        for event in events.filter(|it| format!("/{}/{}", it.job, it.worker).contains(find)) {
            let row = EventRow::of(event, now);
            let of_same = rows.iter().filter(|it| it.subject() == row.subject());
            if of_same.count() < ROWS_OF_ONE_MAX || !find.is_empty() {
                rows.push(row);
            }
            if rows.len() == ROWS_MAX {
                break;
            }
        }
    }

    rows.sort_by_key(|it| std::cmp::Reverse(it.at_unix_ms));
    let cells = rows.iter().map(|it| {
        let tone = if it.is_ongoing { "warning" } else { "" };
        [
            html!("<bdi>{}</bdi>", it.subject()),
            html!("{} ago", span(now.saturating_sub(it.at_unix_ms) / 1000)),
            badge(tone, &it.kind),
            or_dash(it.outage()),
            html!("<bdi>{}</bdi>", it.story()),
        ]
    });
    let section = (!rows.is_empty()).then(|| {
        html!(
            "<section><h2>Newest events</h2>{}<p><small><code>dos-cluster events</code> lists all. {}</small></p></section>",
            table(["Concerns", "When", "Event", "Outage", "What has happened"], cells),
            complete_since.map(completeness).unwrap_or_default()
        )
    });
    html!(r#"<div id="events">{}</div>"#, all(section))
}
