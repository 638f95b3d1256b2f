//! The page about a run: the verdict, what was broken when, and what clients felt of it.

mod chart;

use std::{collections::BTreeMap, fmt::Write, fs, path::Path};

use anyhow::{Context, Result};
use dos_jepsen::{Name, acknowledgements::Acknowledgements};

use crate::{
    record::{Entry, FaultEvent, Round},
    verdict::{self, Findings, Verdict},
};
use chart::{Band, Bucket};

const STYLE: &str = include_str!("style.css");

/// One fault, from its beginning to its repair, in microseconds.
#[derive(Debug, Clone)]
struct Fault {
    kind: Name,
    on: String,
    how: String,
    began: u64,
    ended: Option<u64>,
}

/// What the page shows.
#[derive(Debug, Default)]
struct Seen {
    round: Option<Round>,
    faults: BTreeMap<u64, Fault>,
    /// When each append was acknowledged, and how long it took.
    acknowledged: Vec<(u64, u64)>,
    end: u64,
}

/// Writes the page about a history.
pub fn write(history: &Path, findings: &Findings, to: &Path) -> Result<()> {
    let mut seen = Seen::default();
    let mut acknowledgements = Acknowledgements::default();
    for line in verdict::lines(history)? {
        let line = line?;
        seen.end = line.micros;
        match line.entry {
            Entry::Client(event) => {
                let acknowledged = acknowledgements.take(line.micros, &event);
                let latencies = acknowledged
                    .into_iter()
                    .flat_map(|acknowledged| acknowledged.latencies);
                seen.acknowledged
                    .extend(latencies.map(|latency| (line.micros, latency)));
            }
            Entry::Fault(event) => seen.take_fault(line.micros, event),
            Entry::Round(round) => seen.round = Some(round),
            _ => {}
        }
    }
    fs::write(to, seen.page(findings)).with_context(|| format!("cannot write {}", to.display()))
}

impl Seen {
    fn take_fault(&mut self, now: u64, event: FaultEvent) {
        match event {
            FaultEvent::Began { fault, kind, on } => {
                let fault_began = Fault {
                    kind,
                    on,
                    how: String::new(),
                    began: now,
                    ended: None,
                };
                self.faults.insert(fault, fault_began);
            }
            FaultEvent::Proved { fault, how } => {
                if let Some(fault) = self.faults.get_mut(&fault) {
                    fault.how = how;
                }
            }
            FaultEvent::Ended { fault } | FaultEvent::Failed { fault, .. } => {
                if let Some(fault) = self.faults.get_mut(&fault) {
                    fault.ended = Some(now);
                }
            }
        }
    }

    fn page(&self, findings: &Findings) -> String {
        let class = match findings.verdict() {
            Verdict::Valid => "valid",
            Verdict::Invalid => "invalid",
            Verdict::Unknown => "unknown",
        };
        let mut page = format!(
            "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
             <title>{class}: dos-jepsen</title><style>{STYLE}</style>\n\
             <main><h1 class=\"{class}\">{}</h1>\n",
            escape(findings.headline())
        );
        page.push_str(&reasons(findings));
        page.push_str(&self.figures(findings));
        page.push_str(&self.charts());
        page.push_str(&self.table());
        page.push_str(&self.again());
        page.push_str("</main></html>\n");
        page
    }

    fn figures(&self, findings: &Findings) -> String {
        let faults: u64 = findings.faults.values().sum();
        let (silence, _) = self.silence(0, self.end);
        let figures = [
            (thousands(findings.acknowledged), "acknowledged appends"),
            (thousands(faults), "faults, each proved"),
            (seconds(silence), "longest time without an acknowledgement"),
            (thousands(findings.reads), "reads"),
            (thousands(findings.takeovers), "takeovers"),
            (thousands(findings.restores), "restores of killed workers"),
        ];
        let mut list = String::from("<dl>");
        for (figure, what) in figures {
            let _ = write!(list, "<div><dt>{what}</dt><dd>{figure}</dd></div>");
        }
        list + "</dl>\n"
    }

    fn charts(&self) -> String {
        let end = self.end.max(1);
        let bands = self.faults.values().map(|fault| Band {
            group: group(&fault.kind),
            from: fault.began,
            to: fault.ended.unwrap_or(end),
            title: format!("{} on {}", fault.kind, fault.on),
        });
        let bands: Vec<_> = bands.collect();
        chart::timeline(end, &bands, &Bucket::all(end, &self.acknowledged))
    }

    /// The longest time between two acknowledgements that overlaps with this one, and when it began.
    fn silence(&self, from: u64, to: u64) -> (u64, u64) {
        let first = self
            .acknowledged
            .partition_point(|(at, _)| *at < from)
            .saturating_sub(1);
        let last = (self.acknowledged.partition_point(|(at, _)| *at <= to) + 1)
            .min(self.acknowledged.len());
        let pairs = self.acknowledged[first..last.max(first)].windows(2);
        pairs
            .map(|pair| (pair[1].0 - pair[0].0, pair[0].0))
            .max()
            .unwrap_or_default()
    }

    /// Every kind, with its worst case.
    fn table(&self) -> String {
        let mut kinds: BTreeMap<&str, Vec<&Fault>> = BTreeMap::new();
        for fault in self.faults.values() {
            kinds.entry(&fault.kind).or_default().push(fault);
        }
        let mut table = String::from(
            "<h2>Faults</h2>\n<div class=\"wide\"><table><tr><th>kind<th>times<th>longest silence<th>how it was seen, the last time\n",
        );
        for (kind, faults) in kinds {
            let silence =
                |fault: &&Fault| self.silence(fault.began, fault.ended.unwrap_or(self.end)).0;
            let longest = faults.iter().map(silence).max().unwrap_or_default();
            let how = faults.last().map_or("", |fault| &fault.how);
            let _ = writeln!(
                table,
                "<tr><td><i class=\"{}\"></i>{kind}<td>{}<td>{}<td>{}",
                group(kind),
                faults.len(),
                seconds(longest),
                escape(how)
            );
        }
        table + "</table></div>\n"
    }

    fn again(&self) -> String {
        let Some(round) = &self.round else {
            return String::new();
        };
        format!(
            "<h2>Again</h2>\n<p>The same schedule:</p><pre>{}</pre>\n\
             <p>The verdict again, from the history alone:</p><pre>dos-jepsen check history.jsonl</pre>\n\
             <p>Beside this page are <a href=\"history.jsonl\">the history</a> and each node's log.</p>\n",
            escape(&round.repeat)
        )
    }
}

fn reasons(findings: &Findings) -> String {
    let mut list = String::new();
    for reason in findings.broken.iter().chain(&findings.unproven).take(50) {
        let _ = write!(list, "<li>{}</li>", escape(reason));
    }
    if list.is_empty() {
        list
    } else {
        format!("<ul class=\"reasons\">{list}</ul>\n")
    }
}

/// What a kind breaks; decides its colour.
fn group(kind: &str) -> &'static str {
    match kind.split('-').next().unwrap_or_default() {
        _ if kind == "slow-syncs" => "disk",
        "kill" | "pause" | "restart" | "wrong" => "process",
        "partition" | "slow" | "lossy" | "long" => "network",
        "disk" | "power" | "old" | "wiped" | "bad" | "removal" | "interrupted" => "disk",
        _ => "members",
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

fn thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut grouped = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped
}

/// Microseconds, as people read them.
fn seconds(micros: u64) -> String {
    match micros {
        0..10_000 => format!("{}.{} ms", micros / 1000, micros / 100 % 10),
        10_000..1_000_000 => format!("{} ms", micros / 1000),
        _ => format!("{}.{} s", micros / 1_000_000, micros / 100_000 % 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_written_as_people_read_them() {
        assert_eq!(thousands(1_234_567), "1,234,567");
        assert_eq!(thousands(123), "123");
        assert_eq!(seconds(1_550), "1.5 ms");
        assert_eq!(seconds(12_345_678), "12.3 s");
    }

    #[test]
    fn the_longest_silence_during_a_fault_may_begin_before_it() {
        let acknowledged = [10, 20, 90, 95, 200].map(|at| (at, 1)).to_vec();
        let seen = Seen {
            acknowledged,
            end: 200,
            ..Seen::default()
        };
        assert_eq!(seen.silence(30, 40), (70, 20));
        assert_eq!(seen.silence(0, 200), (105, 95));
        assert_eq!(Seen::default().silence(0, 9), (0, 0));
    }

    #[test]
    fn the_page_says_the_verdict_and_shows_no_markup_of_others() {
        let findings = Findings {
            broken: vec!["<w1/a> is lost".into()],
            ..Findings::default()
        };
        let page = Seen::default().page(&findings);
        assert!(
            page.contains("INVALID") && page.contains("&lt;w1/a&gt; is lost"),
            "{page}"
        );
    }
}
