//! Markup in which names stay text: only a literal in the source becomes markup, and everything put into it is escaped.

use std::fmt::Display;

use crate::domain::ByteSize;

/// Markup, made by [`html!`].
#[derive(Debug, Clone, Default)]
pub(super) struct Html(pub(super) String);

/// What can be put into markup, also between the double quotes of an attribute.
pub(super) trait Content {
    fn markup(&self) -> String;
}

impl Content for Html {
    fn markup(&self) -> String {
        self.0.clone()
    }
}

impl<T: Display> Content for T {
    fn markup(&self) -> String {
        self.to_string()
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('"', "&quot;")
    }
}

/// Like `format!`. `concat!` keeps the literal from capturing variables, which would not be escaped.
macro_rules! html {
    ($markup:literal $(, $content:expr)* $(,)?) => {
        Html(format!(concat!($markup) $(, $crate::node::http::page::html::Content::markup(&$content))*))
    };
}
pub(super) use html;

impl FromIterator<Html> for Html {
    fn from_iter<I: IntoIterator<Item = Html>>(parts: I) -> Self {
        Self(parts.into_iter().map(|part| part.0).collect())
    }
}

/// The parts, one after the other; for an `Option` too.
pub(super) fn all(parts: impl IntoIterator<Item = Html>) -> Html {
    parts.into_iter().collect()
}

pub(super) fn or_dash(value: Option<impl Content>) -> Html {
    value.map_or_else(|| html!("<small>–</small>"), |value| html!("{}", value))
}

/// A word that stands out; `tone` is a class of the style sheet.
pub(super) fn badge(tone: &str, text: impl Display) -> Html {
    html!(r#" <span class="badge {}">{}</span>"#, tone, text)
}

/// A number with commas between its thousands.
pub(super) fn grouped(number: u64) -> String {
    match number / 1000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", grouped(thousands), number % 1000),
    }
}

/// A size that may be small.
pub(super) fn size(bytes: u64) -> Html {
    html!("{}", ByteSize(bytes))
}

/// A table. Each cell has its header as a label, for narrow screens.
pub(super) fn table<'a, Row: IntoIterator<Item = Html>>(
    headers: impl AsRef<[&'a str]>,
    rows: impl Iterator<Item = Row>,
) -> Html {
    let headers = headers.as_ref();
    let cell =
        |(header, cell): (&&str, Html)| html!(r#"<td data-label="{}">{}</td>"#, header, cell);
    let row = |cells: Row| html!("<tr>{}</tr>", all(headers.iter().zip(cells).map(cell)));
    let head = headers.iter().map(|header| html!("<th>{}</th>", header));
    html!(
        "<table><thead><tr>{}</tr></thead><tbody>{}</tbody></table>",
        all(head),
        all(rows.map(row))
    )
}
