//! Units of systemd: their files, their states and their output.

use std::fmt::Write;

use super::{
    helper::{LOCK, Step},
    machine::Machine,
};
use crate::console::Failure;

const STAMP: &str =
    "# dos-cluster has written this file. To change the unit, use `systemctl edit`. Checksum: ";

/// The name of a service.
#[derive(Debug, Clone)]
pub(super) struct Unit(pub(super) String);

#[derive(Debug, Default)]
pub(super) struct UnitState {
    pub(super) exists: bool,
    pub(super) is_masked: bool,
    /// `None`: it does not run.
    pub(super) pid: Option<u32>,
    /// What its process has last said of itself.
    pub(super) status: String,
}

impl Unit {
    pub(super) fn server() -> Self {
        Self("dos-cluster.service".into())
    }

    pub(super) fn path(&self) -> String {
        format!("/etc/systemd/system/{}", self.0)
    }

    pub(super) fn step(&self, verb: &str) -> Step {
        Step::run(&["systemctl", verb, &self.0])
    }

    /// Makes it start with the machine, even after a loss of power, and has systemd read its file.
    pub(super) fn enable(&self) -> [Step; 2] {
        [
            self.step("enable"),
            Step::run(&["sync", "/etc/systemd/system/multi-user.target.wants"]),
        ]
    }

    pub(super) async fn state(&self, machine: &Machine) -> Result<UnitState, Failure> {
        let shown = machine
            .output(&[
                "systemctl",
                "show",
                "--property=LoadState,MainPID,StatusText",
                &self.0,
            ])
            .await?;
        let shown =
            shown.map_err(|why| machine.failure(format!("systemd does not answer: {why}")))?;
        let field = |name| {
            shown
                .lines()
                .find_map(|it| it.strip_prefix(name))
                .unwrap_or_default()
        };
        Ok(UnitState {
            exists: field("LoadState=") != "not-found",
            is_masked: field("LoadState=") == "masked",
            pid: field("MainPID=").parse().ok().filter(|it| *it != 0),
            status: field("StatusText=").into(),
        })
    }

    /// Its last output since this command began, as lines to add to a message.
    pub(super) async fn last_output(&self, machine: &Machine) -> String {
        // With --since, the --lines of systemd 252 gives the first lines.
        let script = r#"journalctl --sync; journalctl --unit "$0" --since "@$(stat -c %Y "$1")" --output cat --no-pager | tail -n 30 | cut -c -500"#;
        let read = machine
            .output(&["sh", "-c", script, &self.0, LOCK])
            .await
            .unwrap_or_else(|it| Err(it.message));
        let lines = read.unwrap_or_else(|why| format!("(it cannot be read: {why})"));
        if lines.is_empty() {
            return lines;
        }
        format!(
            "\nthe last output on {}:\n  | {}",
            machine.name,
            lines.replace('\t', "    ").replace('\n', "\n  | ")
        )
    }
}

/// A unit's text with a first line by which edits are recognised.
pub(super) fn stamped(text: &str) -> String {
    format!("{STAMP}{:08x}\n{text}", crc32c::crc32c(text.as_bytes()))
}

pub(super) fn is_unedited(file: &str) -> bool {
    file.split_once('\n')
        .is_some_and(|(_, text)| stamped(text) == file)
}

/// One word of a setting that lists paths. It must have no control character.
pub(super) fn path_word(path: &str) -> String {
    let escaped = path
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('%', "%%");
    format!("\"{escaped}\"")
}

/// One argument of `ExecStart`, in which systemd expands nothing.
pub(super) fn argument(word: &[u8]) -> String {
    let mut text = String::from('"');
    for &byte in word {
        match byte {
            b'%' | b'$' | b'\\' => text.extend([char::from(byte); 2]),
            b'"' => text.push_str("\\\""),
            b' '..=b'~' => text.push(byte.into()),
            _ => write!(text, "\\x{byte:02x}").expect("a string takes all"),
        }
    }
    text + "\""
}

/// The flags of `run` in a unit that `deploy` has written. This undoes [`argument`].
fn flags(unit: &str) -> Vec<String> {
    let line = unit
        .lines()
        .find_map(|it| it.strip_prefix("ExecStart=dos-cluster run "));
    let mut rest = line.unwrap_or_default().as_bytes();
    let mut flags = Vec::new();
    // The `--` before the program is the only word without quotes.
    while let Some(quoted) = rest.strip_prefix(b"\"") {
        rest = quoted;
        let mut word = Vec::new();
        loop {
            let (byte, length) = match rest {
                [] | [b'"', ..] => break,
                [b'\\', b'x', high, low, ..] => {
                    let digits = String::from_utf8_lossy(&[*high, *low]).into_owned();
                    (u8::from_str_radix(&digits, 16).unwrap_or(b'?'), 4)
                }
                [b'\\', byte, ..] | [b'%', byte @ b'%', ..] | [b'$', byte @ b'$', ..] => (*byte, 2),
                [byte, ..] => (*byte, 1),
            };
            word.push(byte);
            rest = &rest[length..];
        }
        rest = rest.get(2..).unwrap_or_default();
        flags.push(String::from_utf8_lossy(&word).into());
    }
    flags
}

/// The values that one of those flags has.
pub(super) fn values(unit: &str, flag: &str) -> Vec<String> {
    let value = |word: &String| Some(word.strip_prefix(flag)?.strip_prefix('=')?.to_owned());
    flags(unit).iter().filter_map(value).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_of_a_unit_are_read_as_they_were_given() {
        let given = ["--dir=/a \"b\" -- \\x41 %H $$ é\n", "--standby"];
        let words = given.map(|it| argument(it.as_bytes())).join(" ");
        let unit = format!("[Service]\nExecStart=dos-cluster run {words} -- \"--dir=other\"\n");
        assert_eq!(flags(&unit), given);
        assert_eq!(values(&unit, "--dir"), [&given[0][6..]]);
    }
}
