//! Reports clap's errors on a wrong command line, and the output of `dos-cluster help`, for people or for programs.

use std::ffi::OsString;

use clap::{
    Args,
    error::{ContextKind, ContextValue, ErrorKind},
};

use super::{going_back, help};
use crate::{
    console::{
        Context, Exit, Failure, Output,
        log::{self, LogFormat},
        output::{Format, stdout_failure},
    },
    quote::quoted,
};

/// Among how many of the first words a forgotten `--` is looked for. Each costs a parse.
const SEPARATOR_WITHIN: usize = 128;

/// Show the help of a command
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "Example:\n  dos-cluster help journal append"
)]
pub(super) struct Help {
    /// The command, such as `journal append`
    #[arg(value_name = "COMMAND")]
    words: Vec<OsString>,
}

impl Help {
    pub(super) fn run(self, context: &Context) -> Result<Exit, Failure> {
        let mut words = vec![OsString::from("dos-cluster")];
        words.extend(self.words);
        words.push("--help".into());
        let Err(error) = help::parse(words) else {
            return Err(Failure::error("there is no help for that command"));
        };
        if error.kind() != ErrorKind::DisplayHelp {
            return Err(failure(&error));
        }
        let shown = error.render();
        let shown = if context.output.is_json() {
            shown.to_string()
        } else {
            return match error.print() {
                Ok(()) => Ok(Exit::Done),
                Err(error) => Err(stdout_failure(&error)),
            };
        };
        context.output.raw(shown.as_bytes())?;
        Ok(Exit::Done)
    }
}

/// Reports clap's message: help, version, or what is wrong with the command line.
pub(super) fn report(words: &[OsString], error: clap::Error) -> Exit {
    let error = without_variables(words, error);
    let exit = Exit::of_usage(error.exit_code());
    if wants_json_log(words) {
        log::set_format(LogFormat::Json);
    }
    let for_programs = exit == Exit::Usage && wants_json(words);
    let known = match going_back::is_guessed(words, &error) {
        true => Some(going_back::for_anybody(failure(&error))),
        false => missing_separator(words, &error),
    };
    let is_known = known.is_some();
    let failure = || known.unwrap_or_else(|| failure(&error));
    if for_programs {
        Output::new(Format::Json).failure(&failure());
    } else if is_known
        || error.kind() == ErrorKind::MissingSubcommand
        || (exit == Exit::Usage && !log::is_plain())
    {
        // clap would list all commands, even hidden ones, and knows nothing of the log's format.
        Output::new(Format::Table).failure(&failure());
    } else if let Err(cause) = error.print()
        && !error.use_stderr()
    {
        // The help or the version was not written. A failed write to stderr cannot be reported.
        let failure = stdout_failure(&cause);
        Output::new(Format::Table).failure(&failure);
        return failure.exit;
    }
    exit
}

/// The failure for a command line that would be right with a `--` before its program.
fn missing_separator(words: &[OsString], error: &clap::Error) -> Option<Failure> {
    if !error.use_stderr() || words.iter().any(|word| word == "--") {
        return None;
    }

    let mut command = help::command();
    let separator = [OsString::from("--")];
    let is_program = |&at: &usize| {
        if words[at].as_encoded_bytes().starts_with(b"-") {
            return false;
        }
        let line = words[..at].iter().chain(&separator).chain([&words[at]]);
        let parsed = command.try_get_matches_from_mut(line);
        parsed.is_ok_and(|it| matches!(it.subcommand_name(), Some("run" | "exec" | "deploy")))
    };
    // The last place that fits: at an earlier one, the worker's name could pass for the program.
    let at = (1..words.len().min(SEPARATOR_WITHIN)).rfind(is_program)?;

    let right = words[1..at].iter().chain(&separator).chain(&words[at..]);
    let right: Vec<_> = right.map(|word| quoted(&word.to_string_lossy())).collect();
    let message = format!(
        "`--` is missing before the program `{}`",
        words[at].display()
    );
    Some(Failure::usage(message).try_next(format!("dos-cluster {}", right.join(" "))))
}

/// Repeats the parse without environment variables: clap's usage lines would show options set there as if they were required. A
/// help names them.
fn without_variables(words: &[OsString], error: clap::Error) -> clap::Error {
    if error.kind() == ErrorKind::DisplayHelp {
        return error;
    }
    fn strip(command: clap::Command) -> clap::Command {
        command
            .mut_args(|argument| argument.env(None::<&str>))
            .mut_subcommands(strip)
    }
    match strip(help::command()).try_get_matches_from(words) {
        Err(plain) if plain.kind() == error.kind() => plain,
        // The error is in the variable itself.
        _ => error,
    }
}

/// Whether a command line that does not parse is that of a service with its log in JSON.
fn wants_json_log(words: &[OsString]) -> bool {
    let words: Vec<_> = words
        .iter()
        .filter_map(|word| word.to_str())
        .flat_map(|word| word.splitn(2, '='))
        .collect();
    let is_service = ["serve", "gateway", "mirror", "watch"]
        .iter()
        .any(|name| words.contains(name));
    is_service
        && match words.windows(2).rfind(|pair| pair[0] == "--log-format") {
            Some(pair) => pair[1] == "json",
            None => std::env::var_os(log::FORMAT_VARIABLE).is_some_and(|format| format == "json"),
        }
}

/// Whether a command line that does not parse contains `-o json`.
fn wants_json(words: &[OsString]) -> bool {
    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy()).collect();
    let words = words.iter().skip(1).take_while(|word| *word != "--");
    let mut wants = false;
    let mut expected = false;
    for word in words {
        let value = if expected {
            Some(&**word)
        } else if word.starts_with("--") {
            word.strip_prefix("--output=")
        } else {
            let value = word.strip_prefix("-o");
            value.map(|value| value.strip_prefix('=').unwrap_or(value))
        };
        expected = !expected && (word == "-o" || word == "--output");
        if let Some(value) = value.filter(|_| !expected) {
            wants = value == "json";
        }
    }
    wants
}

/// Converts clap's error to a failure, in clap's own words.
fn failure(error: &clap::Error) -> Failure {
    if matches!(
        error.kind(),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand
    ) {
        return Failure::usage("a command is missing").try_next("dos-cluster help");
    }
    let rendered = error.render().to_string();
    let message = rendered.strip_prefix("error: ").unwrap_or(&rendered);
    let end = ["\n\nUsage:", "\n\nFor more information", "\n\n  tip:"]
        .iter()
        .filter_map(|mark| message.find(mark))
        .min();
    let message = &message[..end.unwrap_or(message.len())];
    let lines: Vec<_> = message.lines().map(str::trim).collect();
    let mut failure = Failure::usage(lines.join("\n").trim_end());
    let tips = rendered
        .lines()
        .filter_map(|line| line.trim().strip_prefix("tip: "));
    for tip in tips {
        failure = failure.try_next(tip);
    }
    if let Some(ContextValue::StyledStr(usage)) = error.get(ContextKind::Usage) {
        let usage = usage.to_string();
        failure = failure.try_next(usage.trim_start_matches("Usage: ").trim());
    }
    failure
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn json_is_found_on_a_command_line_that_does_not_parse() {
        for line in [
            "x -o json nonsense",
            "x nonsense -ojson",
            "x --output json",
            "x a -o=json b",
            "x --output=json",
            "x -o table -o json",
        ] {
            assert!(wants_json(&words(line)), "{line}");
        }
        for line in [
            "x",
            "json",
            "x json",
            "x -o table",
            "x -- -o json",
            "x --offset json",
            "x -o json -o table",
        ] {
            assert!(!wants_json(&words(line)), "{line}");
        }
    }

    #[test]
    fn a_forgotten_separator_is_named_and_put_in() {
        let found = |line: &str| {
            let words = words(line);
            missing_separator(&words, &help::parse(&words).unwrap_err())
        };

        for right in [
            "dos-cluster run shop/web --dir /srv -- sqlite3 db",
            "dos-cluster run --dir /srv shop/web -- bin/rails server",
            "dos-cluster run --job shop --worker web --dir /srv -- sqlite3",
            "dos-cluster exec --dir /srv -- ls -l",
            "dos-cluster exec shop/web -- ls -l",
            "dos-cluster deploy --ssh n1 --user shop shop/web --dir /srv -- ./serve",
        ] {
            let failure = found(&right.replace(" -- ", " ")).expect(right);
            assert!(failure.message.starts_with("`--` is missing"), "{right}");
            assert_eq!(failure.tries, [right]);
        }

        for other_mistake in [
            "x run shop/web --dir /srv",
            "x run shop/web --dir /srv --stanby sqlite3",
            "x run shop/web --dir /srv extra -- sqlite3",
            "x journal append a/b/c -x",
            "x run --help",
        ] {
            assert!(found(other_mistake).is_none(), "{other_mistake}");
        }
    }

    #[test]
    fn a_help_names_the_variables_whichever_way_it_is_asked_for() {
        let words = words("dos-cluster status --help");
        let help = help::parse(&words).unwrap_err();
        let shown = without_variables(&words, help).render().to_string();
        assert!(shown.contains("[env: DOS_CLUSTER_ENDPOINTS]"), "{shown}");
    }

    #[test]
    fn a_wrong_command_line_for_programs_has_message_usage_and_tips() {
        let failure_of = |line: &str| failure(&help::parse(words(line)).unwrap_err());
        let wrong = failure_of("dos-cluster journal apend a/b/c");
        assert_eq!(wrong.exit, Exit::Usage);
        assert_eq!(wrong.message, "unrecognized subcommand 'apend'");
        assert!(wrong.tries[0].contains("'append'"), "{:?}", wrong.tries);
        let missing = failure_of("dos-cluster journal append");
        assert!(
            missing.message.contains("<JOB/WORKER/JOURNAL>"),
            "{missing:?}"
        );
        assert!(
            missing.tries[0].starts_with("dos-cluster journal append"),
            "{missing:?}"
        );
        for nothing in ["dos-cluster", "dos-cluster -o json"] {
            assert_eq!(failure_of(nothing).message, "a command is missing");
        }
    }
}
