//! `dos-cluster completions`: for shells.

use clap::Args;
use clap_complete::Shell;

use crate::console::{Context, Exit, Failure};

/// Print a completion script for a shell
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  dos-cluster completions bash > ~/.local/share/bash-completion/completions/dos-cluster")]
pub(super) struct Completions {
    /// Which shell
    #[arg(value_enum)]
    shell: Shell,
}

impl Completions {
    pub(super) fn run(self, context: &Context, command: clap::Command) -> Result<Exit, Failure> {
        context
            .output
            .raw(script(self.shell, &command).as_bytes())?;
        Ok(Exit::Done)
    }
}

fn script(shell: Shell, command: &clap::Command) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut visible(command), "dos-cluster", &mut script);
    // For bash, clap_complete 4.6 takes the hyphen of the program's name for the beginning of a
    // subcommand in some places only. Nothing after a subcommand would then be completed.
    String::from_utf8_lossy(&script).replace("dos__subcmd__cluster", "dos__cluster")
}

/// The command without what the help does not show either. Its words are leaked: clap wants them for ever, which is until
/// the script is printed.
fn visible(command: &clap::Command) -> clap::Command {
    let arguments = command.get_arguments();
    let commands = command.get_subcommands();
    let mut shown = clap::Command::new(&*command.get_name().to_owned().leak())
        .disable_help_subcommand(true)
        .allow_missing_positional(command.is_allow_missing_positional_set())
        .args(
            arguments
                .filter(|argument| !argument.is_hide_set())
                .cloned(),
        )
        .subcommands(commands.filter(|child| !child.is_hide_set()).map(visible));
    if let Some(about) = command.get_about() {
        shown = shown.about(about.clone());
    }
    if let Some(version) = command.get_version() {
        shown = shown.version(&*version.to_owned().leak());
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;
    use std::io::Write;

    #[test]
    fn bash_completes_after_a_subcommand() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        write!(file, "{}", script(Shell::Bash, &Cli::command())).unwrap();
        let complete = r#"source "$0"; COMP_WORDS=(dos-cluster job rollback --allow) COMP_CWORD=3
            _dos__cluster dos-cluster --allow rollback; echo "${COMPREPLY[*]}""#;
        let mut bash = std::process::Command::new("bash");
        let output = bash.args(["-c", complete]).arg(file.path()).output();
        let output = output.unwrap();
        assert_eq!(output.stdout, b"--allow-empty\n", "{output:?}");
    }

    #[test]
    fn hidden_commands_are_not_completed_and_the_others_are() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = script(shell, &Cli::command());
            for there in ["checkpoint", "takeover", "endpoints"] {
                assert!(script.contains(there), "{shell}: {there}");
            }
            for hidden in ["demo-worker", "demo-legacy-worker", "until-stdin-closes"] {
                assert!(!script.contains(hidden), "{shell}: {hidden}");
            }
        }
    }
}
