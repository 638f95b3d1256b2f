//! Charts of the last minutes, in SVG.

use super::html::{Html, all, grouped, html, or_dash, size};
use crate::{
    health::{
        Tally,
        words::{latency, span},
    },
    node::metrics::appends::{PERIOD_S, PERIODS},
    pb,
};

const HEIGHT: u64 = 1000;

/// A value for each period, the oldest first; `None` is a gap.
type Series = [Option<u64>; PERIODS];

/// The appends through all these members together.
pub(super) fn appends<'a>(members: impl Iterator<Item = &'a pb::StatusResponse>) -> Html {
    let mut periods = [Tally::default(); PERIODS];
    for period in members.flat_map(|member| &member.recent_appends) {
        let place = usize::try_from(period.periods_ago)
            .ok()
            .and_then(|ago| PERIODS.checked_sub(ago));
        if let Some(sum) = place.and_then(|place| periods.get_mut(place)) {
            sum.add(&period.counts, period.bytes);
        }
    }
    let rate = periods.map(|period| Some(period.count().div_ceil(PERIOD_S)));
    let [median, p99] = [50, 99].map(|percent| periods.map(|period| period.percentile(percent)));
    let now = PERIODS - 1;
    html!(
        r#"<section id="charts"><figure><figcaption><h2>Appends</h2><span><b class="first">{}</b> a second</span> <span><b>{}/s</b></span></figcaption>{}</figure>
<figure><figcaption><h2>Time to durable</h2><span><b class="first">{}</b> median</span> <span><b class="second">{}</b> p99</span></figcaption>{}</figure></section>"#,
        or_dash(rate[now].map(grouped)),
        size(periods[now].bytes / PERIOD_S),
        plot(&[("first", rate)], 10, grouped),
        or_dash(median[now].map(latency)),
        or_dash(p99[now].map(latency)),
        plot(&[("second", p99), ("first", median)], 1000, latency),
    )
}

/// Draws lines, each with its class, on a scale that ends at a round number of at least `top_min`. The labels are outside the SVG,
/// which is stretched to any width.
fn plot(lines: &[(&str, Series)], top_min: u64, label: fn(u64) -> String) -> Html {
    let highest = lines
        .iter()
        .flat_map(|(_, series)| series)
        .flatten()
        .fold(top_min, |a, b| a.max(*b));
    let top = highest.next_multiple_of(10_u64.pow(highest.ilog10()));
    let line = |(class, series): &(&str, Series)| {
        html!(r#"<path class="{}" d="{}"/>"#, class, path(series, top))
    };
    html!(
        r#"<div class="plot"><div class="y"><span>{}</span><span>{}</span><span>0</span></div>
<svg aria-hidden="true" viewBox="0 0 {} {}" preserveAspectRatio="none">{}</svg><div class="x"><span>{} ago</span><span>now</span></div></div>"#,
        label(top),
        label(top / 2),
        PERIODS - 1,
        HEIGHT,
        all(lines.iter().map(line)),
        span(PERIODS as u64 * PERIOD_S),
    )
}

fn path(series: &Series, top: u64) -> String {
    let point = |(x, value): (usize, &Option<u64>)| {
        let y = HEIGHT - (*value)? * HEIGHT / top;
        // `h0` makes a dot of a value between two gaps.
        Some(match series[..x].last() {
            Some(Some(_)) => format!("L{x} {y}"),
            _ => format!("M{x} {y}h0"),
        })
    };
    series.iter().enumerate().filter_map(point).collect()
}
