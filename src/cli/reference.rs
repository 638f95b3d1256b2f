//! Generates the manual's references of commands and settings, and checks that they are current.

use clap::{Arg, Command};

use crate::node::config::FLAGS;

const GENERATED: &str = "<!-- Generated from the code by `make fix`. -->";

#[expect(clippy::disallowed_methods, reason = "a file of the checkout")]
pub(super) fn assert_current(path: &str, expected: &str) {
    if std::env::var_os("DOS_TEST_REWRITE").is_some() {
        std::fs::write(path, expected).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == expected,
        "{path} is outdated; run `make fix`"
    );
}

/// The help of a command and its subcommands. Only the topmost one lists the global options.
fn sections(command: &Command, path: &str) -> String {
    let depth = path.split(' ').count().max(2);
    let hide_global = |it: Arg| match it.get_help_heading() {
        Some("Global options") if path.contains(' ') => it.hide(true),
        _ => it.hide_env_values(true),
    };
    let help = command
        .clone()
        .mut_args(hide_global)
        .term_width(100)
        .render_long_help()
        .to_string();
    let lines = Vec::from_iter(help.lines().map(str::trim_end));
    let mut text = format!(
        "\n{} {path}\n\n```text\n{}\n```\n",
        "#".repeat(depth),
        lines.join("\n")
    );

    for child in command
        .get_subcommands()
        .filter(|it| !it.is_hide_set() && it.get_name() != "help")
    {
        text += &sections(child, &format!("{path} {}", child.get_name()));
    }
    text
}

#[test]
fn the_generated_command_reference_is_current() {
    let mut command = super::help::command();
    command.build();
    let intro = "This page has the `--help` of each command. The options in the first section apply to all commands.";
    let page = format!(
        "# Command reference\n\n{GENERATED}\n\n{intro}\n{}",
        sections(&command, "dos-cluster")
    );
    assert_current("src/docs/commands.md", &page);
}

#[test]
fn the_generated_configuration_reference_is_current() {
    let mut page = format!(
        "# Configuration reference

{GENERATED}

These are the settings of a server. Each has three forms: the flag `--peer-listen` overrides the environment variable
`DOS_CLUSTER_PEER_LISTEN`, which overrides `peer_listen` in the file of `serve --config`. Restart the server after a change.

| setting | default | meaning | value |
| --- | --- | --- | --- |
"
    );
    for (setting, _, default) in FLAGS {
        let default = default.map(|it| format!("`{it}`")).unwrap_or_default();
        page += &format!(
            "| `{setting}` | {default} | {} | {} |\n",
            setting.meaning, setting.allowed
        );
    }
    assert_current("src/docs/configuration.md", &page);
}
