//! Asks before what cannot be undone: the person types a word that names it.

use std::io::{self, BufRead, IsTerminal};

use crate::{
    client::Effect,
    console::{Context, Exit, Failure},
    env::task,
};

/// Longest line that is read, in bytes.
const LINE_BYTES_MAX: u64 = 1024;

/// Asks for one of `words`, after showing the first. Fails, with nothing changed, if something else is typed, or nothing.
/// Also fails if the input is no terminal: a script would hang, or lose a line of its own input.
pub(super) async fn confirm(context: &Context, what: &str, words: &[&str]) -> Result<(), Failure> {
    let word = words.first().copied().unwrap_or_default();
    if !io::stdin().is_terminal() {
        return Err(not_confirmed(&format!(
            "there is no terminal to ask \"{what}?\", and to type {word}"
        )));
    }
    context
        .output
        .talk(&format!("{what}? Type {word} to go on:"));
    let typed = task::blocking(|| {
        let mut line = String::new();
        let mut stdin = io::Read::take(io::stdin().lock(), LINE_BYTES_MAX);
        stdin.read_line(&mut line).map(|_| line)
    });
    let typed = typed.await.unwrap_or_default();
    check(typed.trim(), words)
}

fn check(typed: &str, words: &[&str]) -> Result<(), Failure> {
    if !typed.is_empty() && words.contains(&typed) {
        return Ok(());
    }
    let word = words.first().copied().unwrap_or_default();
    Err(not_confirmed(&match typed {
        "" => format!("{word} was not typed"),
        other => format!("you typed {other:?} instead of {word}"),
    }))
}

fn not_confirmed(why: &str) -> Failure {
    let message = format!("not confirmed, so nothing was changed: {why}");
    Failure {
        effect: Some(Effect::None),
        ..Failure::new(Exit::Refused, message)
            .try_next("the same with --yes, which skips the question")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_word_itself_confirms() {
        let words = ["0123abcd", "0123abcd4567"];
        assert!(words.iter().all(|word| check(word, &words).is_ok()));
        for wrong in ["", "y", "yes", "0123ABCD", "0123abc"] {
            let refused = check(wrong, &words).unwrap_err();
            assert_eq!(refused.exit, Exit::Refused);
            assert!(
                refused.message.contains("nothing was changed"),
                "{refused:?}"
            );
        }
        assert!(check("", &[""]).is_err(), "an empty name confirms nothing");
    }
}
