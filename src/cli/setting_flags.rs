//! The flags of `serve` that follow from the [settings](crate::node::config).

use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};

use crate::node::config::{ConfigLayer, FLAGS, SETTINGS};

/// The kind of value of a setting whose flag takes none.
const SWITCH: &str = "BOOL";

/// The settings that were given as flags.
#[derive(Debug)]
pub(super) struct SettingFlags(pub(super) ConfigLayer);

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        command.args(FLAGS.iter().map(|(setting, value_name, default)| {
            let flag = Arg::new(setting.key).long(&*setting.key.replace('_', "-").leak());
            if *value_name == SWITCH {
                return flag
                    .action(ArgAction::Set)
                    .num_args(0)
                    .default_missing_value("true")
                    .help(setting.meaning);
            }
            // Only shown: as clap's own default it would beat the file and the environment.
            let default = default.map(|default| format!(" [default: {default}]"));
            flag.value_name(*value_name).help(format!(
                "{}{}",
                setting.meaning,
                default.unwrap_or_default()
            ))
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let keys = SETTINGS.iter().map(|setting| setting.key);
        let given = keys.map(|key| (key, matches.get_one::<String>(key).cloned()));
        Ok(Self(ConfigLayer::from_flags(given)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_generated_sample_configuration_has_every_setting() {
        const PATH: &str = "deploy/dos-cluster.toml";
        const REST: &str =
            "# The other settings, each with its default, or with an example where it has none.\n";
        let sample = std::fs::read_to_string(PATH).unwrap();
        let (head, _) = sample.split_once(REST).unwrap();
        let mut expected = format!("{head}{REST}");
        for (setting, kind, default) in FLAGS {
            let (_, example) = setting.allowed.rsplit_once("such as ").unwrap();
            let (meaning, value) = (setting.meaning, default.unwrap_or(example));
            if !head.contains(&format!("# {setting} = ")) {
                let quote = if *kind == SWITCH { "" } else { "\"" };
                expected += &format!("\n# {meaning}\n# {setting} = {quote}{value}{quote}\n");
            }
        }
        crate::cli::reference::assert_current(PATH, &expected);
    }
}
