//! Everything that goes to stderr: events of `tracing`, notes, failures and panics. Each line has the format that was asked for,
//! and its level in the form that its collector understands.

mod queue;

use std::{
    io::{self, IsTerminal, Write},
    process::Command,
    sync::{LazyLock, OnceLock},
};

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    net::unix::pipe,
};
use tracing::{Level, Metadata, Subscriber, field::Field, level_filters::STATIC_MAX_LEVEL};
use tracing_subscriber::{
    EnvFilter, Layer,
    filter::Targets,
    fmt::{
        MakeWriter, format,
        time::{FormatTime, SystemTime},
    },
    layer::{self, SubscriberExt},
    util::SubscriberInitExt,
};

use super::{Output, exit::Failure};
use crate::env::task;
pub(crate) use queue::flush;

/// The variable for `--log-format`.
pub(crate) const FORMAT_VARIABLE: &str = "DOS_CLUSTER_LOG_FORMAT";
/// The target of lines that do not come from `tracing`.
const TARGET: &str = "dos_cluster::cli";
/// Longest line of another program that is logged in one piece.
const RELAYED_BYTES_MAX: u64 = 16 << 10;

static FORMAT: OnceLock<LogFormat> = OnceLock::new();
static READER: LazyLock<Reader> = LazyLock::new(Reader::of_stderr);

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum LogFormat {
    /// Lines for people
    #[default]
    Text,
    /// One JSON object for each line
    Json,
}

/// The option of all commands that run as services.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct LogFormatArgument {
    /// Format of the log
    #[arg(long, value_enum, value_name = "FORMAT", env = FORMAT_VARIABLE, default_value_t)]
    pub(crate) log_format: LogFormat,
}

/// What is at the other end of stderr.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reader {
    Terminal,
    Journald,
    Other,
}

impl Reader {
    fn of_stderr() -> Self {
        // The variable is inherited also where stderr is redirected, so it names the stream (systemd.exec(5)).
        let stream =
            rustix::fs::fstat(io::stderr()).map(|stat| format!("{}:{}", stat.st_dev, stat.st_ino));
        match (stream, std::env::var("JOURNAL_STREAM")) {
            (Ok(stream), Ok(named)) if stream == named => Self::Journald,
            _ if io::stderr().is_terminal() => Self::Terminal,
            _ => Self::Other,
        }
    }
}

/// Sets the format, before anything is written.
pub(crate) fn set_format(format: LogFormat) {
    FORMAT.set(format).ok();
}

fn is_json() -> bool {
    FORMAT.get() == Some(&LogFormat::Json)
}

/// Whether stderr takes any text as it is.
pub(crate) fn is_plain() -> bool {
    !is_json() && *READER != Reader::Journald
}

/// From now on a slow reader of stderr does not delay the process.
pub(crate) fn never_block() -> Result<(), Failure> {
    queue::start().map_err(|error| Failure::error(format!("cannot set up logging: {error}")))
}

/// Starts to log the events of `tracing`.
pub(crate) fn start(directives: &str) -> Result<(), Failure> {
    // One by one: given all at once, `EnvFilter` prints warnings of its own to stderr.
    let mut filter = EnvFilter::default();
    let directives = if directives.is_empty() {
        "error"
    } else {
        directives
    };
    for directive in directives.split(',').filter(|one| !one.is_empty()) {
        let bad =
            |error| Failure::usage(format!("cannot use the log filter {directives:?}: {error}"));
        filter = filter.add_directive(directive.parse().map_err(bad)?);
    }
    never_block()?;
    if filter.max_level_hint() > Some(STATIC_MAX_LEVEL) {
        let message = format!(
            "--log asks for more than this build has: its most detailed level is {STATIC_MAX_LEVEL}"
        );
        queue::push(Level::WARN, own_event(Level::WARN, &message));
    }
    let has_colours = *READER == Reader::Terminal
        && std::env::var_os("NO_COLOR").is_none_or(|set| set.is_empty());
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(Event(Level::INFO))
        .with_ansi(has_colours);
    let set = if is_json() {
        log.json().try_init()
    } else {
        log.try_init()
    };
    set.map_err(|error| Failure::error(format!("cannot set up logging: {error}")))
}

/// For a command without a log: shows the warnings of one `target` like its own.
pub(crate) fn show_warnings(target: &str, output: Output) -> Result<(), Failure> {
    struct Warnings(Output);
    impl<S: Subscriber> Layer<S> for Warnings {
        fn on_event(&self, event: &tracing::Event<'_>, _: layer::Context<'_, S>) {
            event.record(&mut |_: &Field, text: &dyn std::fmt::Debug| {
                self.0.warn(&format!("warning: {text:?}"))
            });
        }
    }
    let only = Targets::new().with_target(target, Level::WARN);
    let set = tracing_subscriber::registry()
        .with(only)
        .with(Warnings(output))
        .try_init();
    set.map_err(|error| Failure::error(format!("cannot set up logging: {error}")))
}

/// Writes a message, whatever the filter is: as `text`, or as the `object` that `-o json` asks for. A log in JSON has both.
pub(crate) fn say(level: Level, text: &str, object: Option<Value>) {
    let line = match object {
        _ if is_json() => json_line(level, text, object),
        Some(object) => object.to_string(),
        None => text.to_owned(),
    };
    queue::push(level, framed(level, &line));
}

/// Makes what a command prints a part of the log, if that is in JSON.
pub(crate) fn relay_output(command: &mut Command) -> io::Result<()> {
    if !is_json() {
        return Ok(());
    }
    let (reader, writer) = io::pipe()?;
    command.stdout(writer.try_clone()?).stderr(writer);
    let mut reader = BufReader::new(pipe::Receiver::from_owned_fd(reader.into())?);
    task::spawn(async move {
        let mut line = Vec::new();
        while let Ok(1..) = (&mut reader)
            .take(RELAYED_BYTES_MAX)
            .read_until(b'\n', &mut line)
            .await
        {
            say(Level::INFO, String::from_utf8_lossy(&line).trim_end(), None);
            line.clear();
        }
    });
    Ok(())
}

/// A message about the log itself, in the form of an event.
fn own_event(level: Level, message: &str) -> Vec<u8> {
    let line = if is_json() {
        json_line(level, message, None)
    } else {
        format!("{} {level:>5} {TARGET}: {message}", timestamp())
    };
    framed(level, &line)
}

/// A line with the keys of `tracing`, beside those of `object`.
fn json_line(level: Level, message: &str, object: Option<Value>) -> String {
    let mut line = object.unwrap_or_default();
    line["timestamp"] = timestamp().into();
    line["level"] = level.as_str().into();
    line["fields"] = json!({ "message": message });
    line["target"] = TARGET.into();
    line.to_string()
}

fn timestamp() -> String {
    let mut text = String::new();
    SystemTime
        .format_time(&mut format::Writer::new(&mut text))
        .ok();
    text
}

/// Ends the text with a line break. For journald, begins each line with its priority (sd-daemon(3)).
fn framed(level: Level, text: &str) -> Vec<u8> {
    let priority = match level {
        _ if *READER != Reader::Journald => "",
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    };
    let parts = text.split('\n').flat_map(|line| [priority, line, "\n"]);
    parts.collect::<String>().into_bytes()
}

/// Takes an event from `tracing`, which writes each with one call.
struct Event(Level);

impl MakeWriter<'_> for Event {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self(self.0)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self(*event.level())
    }
}

impl Write for Event {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let lines = match *READER {
            // A second line would reach the collector without time and level.
            Reader::Other => framed(self.0, &text.trim_end().replace('\n', "\\n")),
            Reader::Terminal | Reader::Journald => framed(self.0, text.trim_end()),
        };
        queue::push(self.0, lines);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
