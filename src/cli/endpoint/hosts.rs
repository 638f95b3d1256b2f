//! Puts the lines of a job into a hosts file, which also has lines of the system, of people and of other jobs.
//!
//! ```text
//! # BEGIN dos-cluster job shop
//! 10.0.0.7 w1.shop
//! # END dos-cluster job shop
//! ```
//!
//! Only lines `IP WORKER.JOB` between the job's marks are replaced. Earlier releases wrote whole files without marks: such a file
//! is recognized by having no other kind of line.

use std::{collections::BTreeSet, net::IpAddr, ops::Range};

use crate::domain::{JobName, WorkerName};

const BEGIN: &str = "# BEGIN dos-cluster job ";
const END: &str = "# END dos-cluster job ";

/// The workers whose lines are replaced: all of a job, or one.
#[derive(Debug, Clone)]
pub(super) struct Scope {
    pub(super) job: JobName,
    pub(super) worker: Option<WorkerName>,
}

impl Scope {
    /// The worker of a line that has exactly the form that is written for this job.
    fn worker_in<'a>(&self, line: &'a [u8]) -> Option<&'a str> {
        let (ip, name) = str::from_utf8(line).ok()?.trim_end().split_once(' ')?;
        ip.parse::<IpAddr>().ok()?;
        let worker = name.strip_suffix(self.job.as_str())?.strip_suffix('.')?;
        (!worker.contains([' ', '\t', '#'])).then_some(worker)
    }

    fn covers(&self, line: &[u8]) -> bool {
        let only = self.worker.as_ref();
        self.worker_in(line)
            .is_some_and(|worker| only.is_none_or(|only| only.as_str() == worker))
    }
}

/// A hosts file with the new lines in it.
#[derive(Debug)]
pub(super) struct Merged {
    pub(super) content: Vec<u8>,
    /// Lines of others that name one of the workers, too.
    pub(super) conflicts: Vec<String>,
}

/// Replaces the lines of `scope` in the file `old` by `new`.
pub(super) fn merge(old: &[u8], new: &str, scope: &Scope) -> Merged {
    let (begin, end) = (
        format!("{BEGIN}{}\n", scope.job),
        format!("{END}{}\n", scope.job),
    );
    let names: BTreeSet<_> = new
        .lines()
        .flat_map(|line| names_in(line.as_bytes()))
        .collect();
    let names_a_worker = |line: &[u8]| names_in(line).any(|name| names.contains(name));
    let mut lines: Vec<_> = old.split_inclusive(|byte| *byte == b'\n').collect();
    let is = |line: &[u8], mark: &str| line.trim_ascii_end() == mark.as_bytes().trim_ascii_end();
    let block: Range<usize> = if let Some(first) = lines.iter().position(|line| is(line, &begin)) {
        let rest = &lines[first + 1..];
        let marked = rest.iter().position(|line| is(line, &end)).map(|at| at + 1);
        // Without its end mark, the block ends before the first line of another form.
        let unmarked = || rest.iter().map_while(|line| scope.worker_in(line)).count();
        first..first + 1 + marked.unwrap_or_else(unmarked)
    } else {
        // Other jobs may have added their blocks to the file of an earlier release.
        let head = lines
            .iter()
            .take_while(|line| !line.starts_with(BEGIN.as_bytes()));
        let head = &lines[..head.count()];
        if head.iter().all(|line| scope.worker_in(line).is_some())
            && head.iter().any(|line| names_a_worker(line))
        {
            0..head.len()
        } else {
            // A line that equals a new one moves into the block. The block precedes conflicts: resolvers take the first match.
            let written: BTreeSet<_> = new.lines().map(str::as_bytes).collect();
            lines.retain(|line| !written.contains(line.trim_ascii_end()));
            let at = lines
                .iter()
                .position(|line| names_a_worker(line))
                .unwrap_or(lines.len());
            at..at
        }
    };
    let (before, after) = (&lines[..block.start], &lines[block.end..]);
    let mut inside = lines[block].to_vec();
    inside.retain(|line| !is(line, &begin) && !is(line, &end));
    let place = inside
        .iter()
        .position(|line| scope.covers(line))
        .unwrap_or(inside.len());
    inside.retain(|line| !scope.covers(line));
    let kept = before.iter().chain(&inside).chain(after);
    let conflicts = kept.filter(|line| names_a_worker(line));
    let conflicts = conflicts
        .map(|line| String::from_utf8_lossy(line).trim().to_owned())
        .collect();
    inside.insert(place, new.as_bytes());
    let mut content = Vec::new();
    for part in [
        before,
        &[begin.as_bytes()],
        &inside,
        &[end.as_bytes()],
        after,
    ]
    .concat()
    {
        if content.last().is_some_and(|last| *last != b'\n') {
            content.push(b'\n');
        }
        content.extend_from_slice(part);
    }
    Merged { content, conflicts }
}

/// The host names in a line.
fn names_in(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let line = line.split(|byte| *byte == b'#').next().unwrap_or_default();
    line.split(u8::is_ascii_whitespace)
        .filter(|word| !word.is_empty())
        .skip(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In the texts, `[` and `]` are the marks of job `j`, and `|` ends a line.
    fn check(worker: Option<&str>, old: &str, wanted: &str) -> Vec<String> {
        let whole = |text: &str| {
            text.replace('[', &format!("{BEGIN}j|"))
                .replace(']', &format!("{END}j|"))
                .replace('|', "\n")
        };
        let scope = Scope {
            job: "j".parse().unwrap(),
            worker: worker.map(|name| name.parse().unwrap()),
        };
        let merged = merge(whole(old).as_bytes(), "::7 w.j\n", &scope);
        assert_eq!(
            String::from_utf8_lossy(&merged.content),
            whole(wanted),
            "{old}"
        );
        assert_eq!(
            merge(&merged.content, "::7 w.j\n", &scope).content,
            merged.content,
            "{old}"
        );
        merged.conflicts
    }

    #[test]
    fn only_lines_that_were_written_for_the_job_are_replaced() {
        for (old, wanted) in [
            ("", "[::7 w.j|]"),
            ("::1 localhost", "::1 localhost|[::7 w.j|]"),
            ("::2 db.j|", "::2 db.j|[::7 w.j|]"),
            ("a|[::5 v.j|::6 w.j|]::2 db.j", "a|[::7 w.j|]::2 db.j"),
            ("[::6 w.j|::2 added|]", "[::7 w.j|::2 added|]"),
            ("[::6 w.j|a|::2 db.j|", "[::7 w.j|]a|::2 db.j|"),
            // Of an earlier release: as it was written, and after somebody added to it.
            ("::5 v.j|::6 w.j|", "[::7 w.j|]"),
            ("::7 w.j|::1 localhost|", "::1 localhost|[::7 w.j|]"),
        ] {
            assert_eq!(check(None, old, wanted), [""; 0]);
        }
        check(Some("w"), "[::6 w.j|::5 x.j|]", "[::7 w.j|::5 x.j|]");
    }

    #[test]
    fn a_line_of_somebody_else_for_a_worker_stays_comes_second_and_is_reported() {
        let conflicts = check(None, "a|::2 db w.j|", "a|[::7 w.j|]::2 db w.j|");
        assert_eq!(conflicts, ["::2 db w.j"]);
    }
}
