//! The only place that prints: data to stdout, messages to stderr.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal, Write},
    os::fd::AsFd,
};

use anyhow::Context as _;
use clap::ValueEnum;
use rustix::{
    event::{PollFd, PollFlags, poll},
    io::retry_on_intr,
};
use serde::Serialize;
use tokio::io::AsyncWriteExt;
use tracing::Level;
use unicode_width::UnicodeWidthStr;

use super::{exit::Failure, log};
pub(crate) use crate::domain::text::plain;
pub(crate) use crate::health::words::{counted, moment};
use crate::{
    client::Effect,
    env::{fs, task},
};

/// The format of stdout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum Format {
    /// Text for people
    #[default]
    Table,
    /// JSON for programs
    Json,
}

/// The output of a command.
#[derive(Debug, Clone)]
pub(crate) struct Output {
    format: Format,
}

impl Output {
    pub(crate) fn new(format: Format) -> Self {
        Self { format }
    }

    /// Whether the output is for programs.
    pub(crate) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Prints the result of a command: as JSON, or as the text that `text` makes.
    pub(crate) fn show<T: Serialize>(
        &self,
        document: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        let mut shown = match self.format {
            Format::Table => text(document),
            Format::Json => serde_json::to_string_pretty(document).context("cannot write JSON")?,
        };
        if !shown.is_empty() && !shown.ends_with('\n') {
            shown.push('\n');
        }
        self.raw(shown.as_bytes())
    }

    /// Prints the rows that a node had at `applied_index`: as a table, or as JSON with the rows under `key`.
    pub(crate) fn list<R: Serialize>(
        &self,
        key: &str,
        rows: impl Iterator<Item = R>,
        columns: &[Column<R>],
        stale: bool,
        applied_index: u64,
    ) -> Result<(), Failure> {
        let rows: Vec<_> = rows.collect();
        let list = List {
            applied_index,
            stale,
            rows: BTreeMap::from([(key, &rows[..])]),
        };
        self.show(&list, |_| table(&rows, columns))?;
        self.say_if_stale(stale, applied_index);
        Ok(())
    }

    /// Says so if an answer may be stale.
    pub(crate) fn say_if_stale(&self, stale: bool, applied_index: u64) {
        if stale {
            self.talk(&format!(
                "note: this may be stale: it is what a node had at log index {applied_index}"
            ));
        }
    }

    /// Writes bytes to stdout, unchanged and at once.
    pub(crate) fn raw(&self, bytes: &[u8]) -> Result<(), Failure> {
        let mut stdout = io::stdout().lock();
        let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
        written.map_err(|error| stdout_failure(&error))
    }

    /// Writes bytes to stdout like [`Output::raw`], but on another thread: while the reader is slow, signals are still noticed.
    pub(crate) async fn stream(&self, bytes: &[u8]) -> Result<(), Failure> {
        let mut stdout = tokio::io::stdout();
        let written = async {
            stdout.write_all(bytes).await?;
            stdout.flush().await
        };
        written.await.map_err(|error| stdout_failure(&error))
    }

    /// Prints a message: a line for people, or an object with the field `note` for programs.
    pub(crate) fn talk(&self, line: &str) {
        log::say(Level::INFO, line, self.is_json().then(|| note(line)));
    }

    /// Prints a message like [`Output::talk`], which a log has as a warning.
    pub(crate) fn warn(&self, line: &str) {
        log::say(Level::WARN, line, self.is_json().then(|| note(line)));
    }

    /// Reports panics as failures from now on, so that they have the log's format.
    pub(crate) fn report_panics(&self) {
        let output = self.clone();
        std::panic::set_hook(Box::new(move |panic| {
            let backtrace = std::backtrace::Backtrace::force_capture();
            output.failure(&Failure::error(format!(
                "this process met a bug: {panic}\n{backtrace}"
            )));
            log::flush();
        }));
    }

    /// A writer for lines that are themselves the result of a command. They go to stdout; but programs get a document there, so
    /// for them the lines are messages.
    pub(crate) fn lines(&self) -> Box<dyn Write> {
        match self.format {
            Format::Table => Box::new(io::stdout()),
            Format::Json => Box::new(Notes::default()),
        }
    }

    /// Reports why the command failed; prints nothing if the reader of the output has gone.
    pub(crate) fn failure(&self, failure: &Failure) {
        if failure.message.is_empty() {
            return;
        }
        let object = self.is_json().then(|| failure_json(failure));
        log::say(Level::ERROR, &failure_text(failure), object);
    }
}

/// The JSON of [`Output::list`].
#[derive(Serialize)]
struct List<'a, R> {
    applied_index: u64,
    stale: bool,
    #[serde(flatten)]
    rows: BTreeMap<&'a str, &'a [R]>,
}

fn note(line: &str) -> serde_json::Value {
    let line = line.trim_end();
    serde_json::json!({ "note": line.strip_prefix("note: ").unwrap_or(line) })
}

/// Writes lines to stderr as notes.
#[derive(Debug, Default)]
struct Notes {
    rest: Vec<u8>,
}

impl Write for Notes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.rest.extend_from_slice(bytes);
        while let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.rest.drain(..=end).collect();
            Output::new(Format::Json).talk(&String::from_utf8_lossy(&line));
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Converts a failed write to stdout; a closed pipe is not an error.
pub(crate) fn stdout_failure(error: &io::Error) -> Failure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return Failure::output_closed();
    }
    Failure::error(format!("cannot write to stdout: {error}"))
}

/// Waits until nobody can read stdout any more, as behind `| head -1`; for ever, if it goes to a file. A command that prints
/// seldom would otherwise notice it at its next line only.
pub(crate) async fn output_closed() {
    if task::blocking(|| reader_gone(io::stdout())).await.is_err() {
        std::future::pending().await
    }
}

/// Waits until the other end of a pipe, a socket or a terminal is closed: the one event that is reported unasked.
fn reader_gone(output: impl AsFd) -> rustix::io::Result<()> {
    let mut watched = [PollFd::new(&output, PollFlags::empty())];
    retry_on_intr(|| poll(&mut watched, None)).map(drop)
}

/// Whether stderr is a terminal, where progress can be drawn.
pub(crate) fn stderr_is_terminal() -> bool {
    io::stderr().is_terminal()
}

/// Whether stdout is a terminal.
pub(crate) fn stdout_is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Whether stdout goes to a file: neither to a terminal nor to another program.
pub(crate) fn stdout_is_a_file() -> bool {
    use rustix::fs::{FileType, fstat};
    let kind = fstat(io::stdout()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    kind == Ok(FileType::RegularFile)
}

fn failure_text(failure: &Failure) -> String {
    let lines = failure.message.lines().map(plain);
    let mut text = format!("error: {}", lines.collect::<Vec<_>>().join("\n"));
    for step in &failure.tries {
        text.push_str("\n  try: ");
        text.push_str(&plain(step));
    }
    text
}

fn failure_json(failure: &Failure) -> serde_json::Value {
    let effect = failure.effect.map(|effect| match effect {
        Effect::None => "none",
        Effect::Unknown => "unknown",
    });
    serde_json::json!({
        "error": {
            "kind": failure.exit.as_str(),
            "exit_code": failure.exit as u8,
            "message": failure.message,
            "effect": effect,
            "try": failure.tries,
        }
    })
}

/// A column of a table: its header, and how a row's cell is made.
pub(crate) type Column<R> = (&'static str, fn(&R) -> String);

/// Formats a table with a line for each row.
pub(crate) fn table<R>(rows: &[R], columns: &[Column<R>]) -> String {
    let headers: Vec<_> = columns.iter().map(|(header, _)| *header).collect();
    let cells = |row| columns.iter().map(|(_, cell)| cell(row)).collect();
    aligned(&headers, &rows.iter().map(cells).collect::<Vec<_>>())
}

/// The columns, without those about checkpoints unless some row `has_checkpoints`.
pub(crate) fn relevant<R>(columns: &[Column<R>], has_checkpoints: bool) -> Vec<Column<R>> {
    let is_about_them = |header| ["checkpoint", "line", "keeps"].contains(&header);
    let kept = columns
        .iter()
        .filter(|it| has_checkpoints || !is_about_them(it.0));
    kept.copied().collect()
}

/// How a column of a table is written.
struct Alignment {
    width: usize,
    is_right: bool,
}

/// Aligns cells below their headers: numbers to the right, text to the left.
pub(crate) fn aligned(headers: &[&str], rows: &[Vec<String>]) -> String {
    let headers: Vec<_> = headers.iter().map(|header| header.to_uppercase()).collect();
    let column = |(index, header): (usize, &String)| {
        let cells = || rows.iter().filter_map(|row| row.get(index));
        let widest = cells().map(|cell| plain(cell).width()).max();
        Alignment {
            width: widest.unwrap_or(0).max(header.width()),
            is_right: cells().any(|cell| cell != "-") && cells().all(|cell| is_number(cell)),
        }
    };
    let columns: Vec<_> = headers.iter().enumerate().map(column).collect();
    let mut text = String::new();
    for row in std::iter::once(&headers).chain(rows) {
        if !text.is_empty() {
            text.push('\n');
        }
        for (cell, column) in row.iter().zip(&columns) {
            let cell = plain(cell);
            let padding = column.width - cell.width();
            let (before, after) = if column.is_right {
                (padding, 0)
            } else {
                (0, padding)
            };
            text.extend(std::iter::repeat_n(' ', before));
            text.push_str(&cell);
            text.extend(std::iter::repeat_n(' ', after + 2));
        }
        text.truncate(text.trim_end_matches(' ').len());
    }
    text
}

/// Formats lines `NAME  value`. A worker without a checkpoint gets no line about one.
pub(crate) fn fields(fields: &[(&str, String)]) -> String {
    let fields = fields
        .iter()
        .filter(|(name, value)| *name != "checkpoint" || value != "-");
    let width = fields
        .clone()
        .map(|(name, _)| name.len())
        .max()
        .unwrap_or(0);
    let lines = fields.map(|(name, value)| {
        let name = name.to_uppercase();
        format!("{name:width$}  {}\n", plain(value))
    });
    lines.collect()
}

fn is_number(cell: &str) -> bool {
    cell == "-" || (!cell.is_empty() && cell.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Formats a value; `-` if there is none.
pub(crate) fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Who runs this command, and where, for a fenced incarnation to read.
pub(crate) fn whoami(command: &str) -> String {
    let user = std::env::var("USER")
        .unwrap_or_else(|_| format!("user {}", rustix::process::getuid().as_raw()));
    let host = fs::read("/proc/sys/kernel/hostname").unwrap_or_default();
    let host = String::from_utf8_lossy(&host);
    match host.trim() {
        "" => format!("{command} by {user}"),
        host => format!("{command} by {user} on {host}"),
    }
}

#[cfg(test)]
mod tests {
    use std::{os::fd::OwnedFd, time::Duration};

    use super::*;
    use crate::console::exit::Exit;

    #[test]
    fn a_table_has_a_header_and_numbers_on_the_right() {
        let rows = [
            ["a", "5", "x", "-"].map(str::to_owned).to_vec(),
            ["bcd", "1234", "", "-"].map(str::to_owned).to_vec(),
        ];
        let shown = aligned(&["name", "tail", "by", "taken over"], &rows);
        let wanted = "NAME  TAIL  BY  TAKEN OVER\na        5  x   -\nbcd   1234      -";
        assert_eq!(shown, wanted);
        let columns: &[Column<&str>] = &[("a", |row| (*row).to_owned()), ("b", |_| "y".to_owned())];
        assert_eq!(table(&["日本", "x"], columns), "A     B\n日本  y\nx     y");
        assert_eq!(table(&[], columns), "A  B");
    }

    #[test]
    fn text_from_elsewhere_cannot_steer_the_terminal() {
        let rows = [vec!["\u{1b}[2Jx\ny".to_owned()]];
        assert_eq!(aligned(&["by"], &rows), "BY\n\\u{1b}[2Jx\\ny");
        assert_eq!(fields(&[("by", "\r".to_owned())]), "BY  \\r\n");
    }

    #[test]
    fn a_failure_says_what_to_try_and_json_says_the_same() {
        let failure = Failure {
            effect: Some(Effect::Unknown),
            ..Failure::new(Exit::Timeout, "cannot add n4: no answer").try_next("dos-cluster status")
        };
        assert_eq!(
            failure_text(&failure),
            "error: cannot add n4: no answer\n  try: dos-cluster status"
        );
        let json = failure_json(&failure);
        assert_eq!(json["error"]["exit_code"], 8);
        assert_eq!(json["error"]["effect"], "unknown");
        assert_eq!(json["error"]["try"][0], "dos-cluster status");
    }

    #[test]
    fn a_note_for_programs_is_one_object_a_line() {
        let json = note("note: a \"b\"\n");
        assert_eq!(json, serde_json::json!({ "note": "a \"b\"" }));
        assert!(!note("two\nlines").to_string().contains('\n'));
    }

    #[test]
    fn a_closed_pipe_is_no_error() {
        let closed = stdout_failure(&io::ErrorKind::BrokenPipe.into());
        assert_eq!((closed.exit, closed.message.as_str()), (Exit::Done, ""));
        let full = stdout_failure(&io::ErrorKind::StorageFull.into());
        assert_eq!(full.exit, Exit::Error);
    }

    #[tokio::test]
    async fn a_reader_that_has_gone_is_noticed_without_a_write() {
        let (reader, pipe) = io::pipe().unwrap();
        let (peer, socket) = std::os::unix::net::UnixStream::pair().unwrap();
        let ends: [(OwnedFd, OwnedFd); 2] =
            [(reader.into(), pipe.into()), (peer.into(), socket.into())];
        for (reader, output) in ends {
            let mut gone = Box::pin(task::blocking(move || reader_gone(output)));
            let early = tokio::time::timeout(Duration::from_millis(20), &mut gone).await;
            assert!(early.is_err(), "{early:?}");
            drop(reader);
            gone.await.unwrap();
        }
    }

    #[test]
    fn moments_beyond_all_calendars_do_not_panic() {
        assert_eq!(moment(0), "-");
        assert_eq!(moment(1_735_689_600_123), "2025-01-01T00:00:00Z");
        assert_eq!(moment(u64::MAX), u64::MAX.to_string());
    }
}
