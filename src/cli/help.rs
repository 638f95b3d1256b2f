//! The help: the list of commands in groups, and the texts at its end. In the source their lines are as long as the source allows; here
//! each paragraph is joined, so that clap can break it to the width of the terminal.

use clap::{CommandFactory, FromArgMatches};

use super::Cli;

const GROUPS: [(&str, &[&str]); 4] = [
    ("Start", &["demo", "dev", "init", "deploy"]),
    (
        "Use",
        &[
            "run",
            "exec",
            "logs",
            "worker",
            "restore",
            "export",
            "job",
            "journal",
            "checkpoint",
            "endpoint",
            "mirror",
            "gateway",
        ],
    ),
    (
        "Operate",
        &[
            "serve", "join", "status", "events", "member", "leader", "certs", "backup", "recover",
            "bench",
        ],
    ),
    ("Reference", &["completions", "man-pages"]),
];

/// The command tree, with its help texts.
pub(super) fn command() -> clap::Command {
    let command = flowing(Cli::command());
    let groups = groups(&command);
    command.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}Options:\n{{options}}{{after-help}}"
    ))
}

/// The commands under their headings. clap itself has one heading for all.
fn groups(command: &clap::Command) -> String {
    let mut text = String::new();
    for (heading, names) in GROUPS {
        text += &format!("{heading}:\n");
        for child in names
            .iter()
            .filter_map(|name| command.find_subcommand(name))
        {
            text += &format!(
                "  {:12} {}\n",
                child.get_name(),
                child.get_about().unwrap_or_default()
            );
        }
        text.push('\n');
    }
    text
}

/// Parses the command line.
pub(super) fn parse<I, T>(words: I) -> Result<Cli, clap::Error>
where
    I: IntoIterator<Item = T>,
    T: Into<std::ffi::OsString> + Clone,
{
    let mut command = command();
    let mut matches = command.try_get_matches_from_mut(words)?;
    Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}

fn flowing(command: clap::Command) -> clap::Command {
    let help = command.get_after_help().map(ToString::to_string);
    let command = command.mut_subcommands(flowing);
    match help {
        Some(help) => command.after_help(in_one_line_each(&help)),
        None => command,
    }
}

/// Whether a line is part of a paragraph.
fn flows(line: &str) -> bool {
    !line.is_empty() && !line.starts_with(' ')
}

/// Joins each paragraph into one line, which clap breaks to the width of the terminal. Keeps lines that begin with a blank, which
/// are examples and tables.
fn in_one_line_each(help: &str) -> String {
    let mut text = String::new();
    let mut before = "";
    for (index, line) in help.lines().enumerate() {
        if index > 0 {
            text.push(if flows(before) && flows(line) {
                ' '
            } else {
                '\n'
            });
        }
        text.push_str(line);
        before = line;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Width of the help where there is no terminal.
    const WIDTH: usize = 100;

    fn walk(command: &clap::Command, path: &str, check: &mut impl FnMut(&clap::Command, &str)) {
        check(command, path);
        for child in command.get_subcommands() {
            walk(child, &format!("{path} {}", child.get_name()), check);
        }
    }

    fn after_help(command: &clap::Command) -> String {
        let help = command.get_after_help().map(ToString::to_string);
        help.unwrap_or_default()
    }

    #[test]
    fn each_command_is_listed_once_in_a_line_of_a_small_terminal() {
        let (command, listed) = (command(), groups(&command()));
        for child in command.get_subcommands().filter(|it| !it.is_hide_set()) {
            let name = child.get_name();
            assert_eq!(listed.matches(&format!("\n  {name} ")).count(), 1, "{name}");
        }
        assert_eq!(listed.lines().find(|line| line.len() > 80), None);
    }

    #[test]
    fn a_paragraph_is_one_line_and_an_example_stays_as_it_is() {
        let help = "Examples:\n  a\n  b\n\nOne\ntwo, then\n  c\nthree\nfour.";
        let wanted = "Examples:\n  a\n  b\n\nOne two, then\n  c\nthree four.";
        assert_eq!(in_one_line_each(help), wanted);
    }

    #[test]
    fn an_example_is_no_longer_than_a_help_is_wide() {
        walk(&command(), "dos-cluster", &mut |command, path| {
            let help = after_help(command);
            let long = help
                .lines()
                .find(|line| line.starts_with(' ') && line.chars().count() > WIDTH);
            assert_eq!(long, None, "{path}");
        });
    }

    #[test]
    fn a_line_of_a_help_ends_where_the_next_word_has_no_room() {
        for width in [80, WIDTH] {
            walk(&command(), "dos-cluster", &mut |command, path| {
                let mut command = command.clone().term_width(width);
                let shown = command.render_long_help().to_string();
                let words = after_help(&command);
                let first = words.split([' ', '\n']).next().unwrap_or_default();
                let begin = shown.rfind(&format!("\n{first}")).unwrap();
                let lines: Vec<_> = shown[begin..].lines().collect();
                for (line, next) in lines.iter().zip(&lines[1..]) {
                    if !flows(line) || !flows(next) {
                        continue;
                    }
                    let word = next.split(' ').next().unwrap();
                    let with = line.chars().count() + 1 + word.chars().count();
                    assert!(with > width, "{path}: {line:?}, then {next:?}");
                }
            });
        }
    }
}
