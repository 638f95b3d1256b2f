//! Keeps advice for a running cluster out of the errors of an opened backup.
//!
//! A backup is read by the usual server and client, whose errors suggest commands. The operator's
//! shell would send those to the live cluster, where they show other data, or delete it.

use std::ops::Range;

use crate::console::Failure;

const COMMAND: &str = "`dos-cluster ";
/// This one names a kind of worker, and is no advice.
const RUN: &str = "`dos-cluster run`";

/// The failure of an opened backup, without the commands for a cluster.
pub(super) fn of_backup(mut failure: Failure) -> Failure {
    failure.message = without_commands(failure.message);
    failure
        .tries
        .retain(|it| !it.contains("dos-cluster ") && !it.contains("--endpoints"));
    failure
}

/// Removes each remark or clause that suggests a command.
pub(super) fn without_commands(mut message: String) -> String {
    loop {
        let mut commands = message.rmatch_indices(COMMAND).map(|(at, _)| at);
        let Some(at) = commands.find(|at| !message[*at..].starts_with(RUN)) else {
            return message;
        };

        // The words around a removal advise it too, so its whole clause goes.
        let command = message[at + 1..].split('`').next().unwrap_or_default();
        let advice = remark_around(&message, at)
            .filter(|_| !command.contains(" rm "))
            .unwrap_or_else(|| clause_around(&message, at));
        message.replace_range(advice, "");
    }
}

/// The parentheses around this place, with the space before them.
fn remark_around(message: &str, at: usize) -> Option<Range<usize>> {
    let from = message[..at].rfind(" (")?;
    let to = at + message[at..].find(')')?;
    (!message[from..at].contains(')')).then_some(from..to + 1)
}

/// From the colon or semicolon before this place to the next semicolon.
fn clause_around(message: &str, at: usize) -> Range<usize> {
    let from = message[..at].rfind("; ").max(message[..at].rfind(": "));
    let to = message[at..].find("; ").map_or(message.len(), |it| at + it);
    from.unwrap_or(at)..to
}

#[cfg(test)]
mod tests {
    use super::without_commands;

    #[test]
    fn the_cause_stays_and_the_commands_go() {
        for (message, left) in [
            (
                "it has no such bookmark (`dos-cluster worker bookmark --list`), and that is not a time",
                "it has no such bookmark, and that is not a time",
            ),
            (
                "journal a (ops) is bad: why; `dos-cluster journal dump` shows it (all); it has none",
                "journal a (ops) is bad: why; it has none",
            ),
            (
                "it is torn; choose one (`dos-cluster checkpoint list j/a` shows them), or remove \
                 its journals (`dos-cluster journal rm a`, `dos-cluster journal rm b`) and start it",
                "it is torn",
            ),
            (
                "only for workers of `dos-cluster run`",
                "only for workers of `dos-cluster run`",
            ),
        ] {
            assert_eq!(without_commands(message.into()), left);
        }
    }
}
