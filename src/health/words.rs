//! Numbers and names as people read and type them.

/// A count with its noun, given in the singular.
pub(crate) fn counted(count: u64, one: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {one}{plural}")
}

/// A length of time, in the largest unit of which it has at least two.
pub(crate) fn span(seconds: u64) -> String {
    let units = [(86_400, "days"), (3600, "h"), (60, "min")];
    let unit = units.into_iter().find(|(unit, _)| seconds >= 2 * unit);
    let (unit, name) = unit.unwrap_or((1, "s"));
    format!("{} {name}", seconds / unit)
}

/// How long something took that is usually fast.
pub(crate) fn latency(micros: u64) -> String {
    match micros {
        0..1000 => format!("0.{:02} ms", micros / 10),
        1000..10_000 => format!("{}.{} ms", micros / 1000, micros / 100 % 10),
        10_000..10_000_000 => format!("{} ms", micros / 1000),
        _ => span(micros / 1_000_000),
    }
}

/// The items with commas between them; `None` if there is none.
pub(crate) fn listed(items: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    items
        .into_iter()
        .map(|it| it.to_string())
        .reduce(|all, next| format!("{all}, {next}"))
}

/// Formats a time for people, in UTC; `-` for 0.
pub(crate) fn moment(unix_ms: u64) -> String {
    // The last second with a year of four digits; later values are not times.
    const LAST: u64 = 253_402_300_799_000;
    match unix_ms {
        0 => "-".to_owned(),
        1..=LAST => {
            let since = std::time::Duration::from_millis(unix_ms);
            humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + since).to_string()
        }
        _ => unix_ms.to_string(),
    }
}
