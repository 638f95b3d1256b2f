//! Leads from a command for going back that does not fit to the one that does.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::console::Failure;

const GUESSES: [&str; 6] = [
    "rollback",
    "roll-back",
    "rewind",
    "revert",
    "undo",
    "restore",
];

/// Adds the commands for the workers of `run`.
pub(super) fn for_programs(failure: Failure) -> Failure {
    failure
        .try_next("to undo a deploy: dos-cluster deploy --ssh HOST,HOST JOB/WORKER --rollback")
        .try_next(
            "to return one program's files to an earlier time: \
             dos-cluster worker rewind JOB/WORKER --at TIME",
        )
        .try_next("to do that for all programs of a job: dos-cluster job rewind JOB --at TIME")
}

/// Adds the commands for all kinds of workers.
pub(super) fn for_anybody(failure: Failure) -> Failure {
    for_programs(failure)
        .try_next("for workers that make checkpoints: dos-cluster job rollback JOB")
        .try_next(
            "to get a copy and change nothing: \
             dos-cluster restore JOB/WORKER --copy --to DIR, with --at for an earlier state",
        )
}

/// Whether a wrong command line looks for a way to go back, as `worker rollback` does.
pub(super) fn is_guessed(words: &[OsString], error: &clap::Error) -> bool {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.as_str(),
        _ => "",
    };
    let has_guess_after = |noun: &str| {
        let is_guess = |word: &OsString| GUESSES.iter().any(|it| word == it);
        words.windows(2).any(|it| it[0] == noun && is_guess(&it[1]))
    };
    match (error.kind(), text(ContextKind::InvalidArg)) {
        (ErrorKind::InvalidSubcommand, _) => {
            GUESSES.contains(&text(ContextKind::InvalidSubcommand))
        }
        // A worker was named in place of a job, or a job in place of a worker.
        (ErrorKind::ValueValidation, "<JOB>") => has_guess_after("job"),
        (ErrorKind::ValueValidation, "<JOB/WORKER>") if has_guess_after("worker") => true,
        _ => error.use_stderr() && has_guess_after("deploy"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::help;

    #[test]
    fn a_guess_at_a_way_to_go_back_is_recognised() {
        for (line, expected) in [
            ("x worker rollback shop/web", true),
            ("x rollback shop/web", true),
            ("x rewind shop/web", true),
            ("x worker undo", true),
            ("x job restore shop", true),
            ("x deploy rollback shop/web", true),
            ("x job rollback shop/web", true),
            ("x worker rewind shop --at 09:14", true),
            ("x worker rewind shop/web --at %", false),
            ("x job show shop/web", false),
            ("x job rollback", false),
            ("x worker nonsense", false),
        ] {
            let words: Vec<_> = line.split(' ').map(OsString::from).collect();
            let error = help::parse(&words).unwrap_err();
            assert_eq!(is_guessed(&words, &error), expected, "{line}");
        }
    }
}
