//! Reads variables in dotenv's syntax. What its dialects read differently is refused.
//!
//! The file has secrets, so no error quotes any part of it.

use std::{io::Read, path::Path};

use crate::env::fs;

/// Linux starts no program with a variable of 128 KiB, or by default with 2 MiB of them.
const VARIABLE_BYTES_MAX: usize = (128 << 10) - 2;
const FILE_BYTES_MAX: usize = 512 << 10;

pub(crate) struct EnvFile {
    /// Without a byte order mark, and with plain ends of lines.
    pub(crate) text: String,
    pub(crate) values: Vec<(String, String)>,
    /// Names the lines whose `$NAME` stays text.
    pub(crate) warning: Option<String>,
}

/// The number of a line, and what is wrong with it.
type Fault = (usize, &'static str);

/// Most lines that one message names.
const NAMED_MAX: usize = 50;
const TOO_LONG: &str = "the variable is 128 KiB or larger; put the value into a file";

impl EnvFile {
    /// The error names the file, the line and the cure.
    pub(crate) fn read(path: &Path) -> Result<Self, String> {
        let mut bytes = Vec::new();
        let read = fs::open(path)
            .and_then(|it| it.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
        let parsed = match read {
            Err(error) => Err(error.to_string()),
            Ok(length) if length > FILE_BYTES_MAX => Err("the file is larger than 512 KiB".into()),
            Ok(_) => Self::parse(&bytes).map_err(|faults| {
                Vec::from_iter(
                    faults
                        .iter()
                        .map(|(line, why)| format!("line {line}: {why}")),
                )
                .join("\n  ")
            }),
        };
        parsed.map_err(|why| format!("cannot read the variables in {}: {why}", path.display()))
    }

    fn parse(bytes: &[u8]) -> Result<Self, Vec<Fault>> {
        let line_at = |text: &[u8], at: usize| text[..at].split(|it| *it == b'\n').count();
        let text = str::from_utf8(bytes).map_err(|it| {
            [(
                line_at(bytes, it.valid_up_to()),
                "it is not UTF-8; save the file as UTF-8",
            )]
        })?;
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
        if let Some(at) = text.find(['\0', '\r']) {
            let why = "it has a zero byte or a lone carriage return; save the file as UTF-8, with LF or CRLF";
            return Err(vec![(line_at(text.as_bytes(), at), why)]);
        }

        let (mut parser, mut faults, mut literal) = (Parser::default(), Vec::new(), Vec::new());
        let mut rest = text.trim_start();
        while !rest.is_empty() && faults.len() < NAMED_MAX {
            let at = text.len() - rest.len();
            let line = || line_at(text.as_bytes(), at);
            faults.extend(parser.take_entry(&mut rest).err().map(|why| (line(), why)));
            if std::mem::take(&mut parser.has_bare_name) && literal.len() < NAMED_MAX {
                literal.push(format!("line {}", line()));
            }
            rest = rest.trim_start();
        }
        if !faults.is_empty() {
            return Err(faults);
        }

        let why = "`$NAME` stays text, because only `${NAME}` of an earlier line is expanded; write the value out, or use single quotes if the `$` belongs to it";
        let warning =
            (!literal.is_empty()).then(|| format!("--env-file, {}: {why}", literal.join(", ")));
        Ok(Self {
            text,
            values: parser.values,
            warning,
        })
    }
}

#[derive(Default)]
struct Parser {
    values: Vec<(String, String)>,
    expanded_bytes: usize,
    /// Whether the last value has a `$NAME` in double quotes.
    has_bare_name: bool,
}

impl Parser {
    /// Takes a comment or a variable, even if it is wrong.
    fn take_entry(&mut self, rest: &mut &str) -> Result<(), &'static str> {
        if rest.starts_with('#') {
            take_line(rest);
            return Ok(());
        }
        let name = take_name(rest).inspect_err(|_| _ = take_line(rest))?;
        let value = self.take_value(rest);
        if self.values.iter().any(|(other, _)| other == name) {
            return Err("an earlier line sets this variable too; remove one of the two lines");
        }

        // Later lines that use a wrong value are not wrong themselves.
        self.values
            .push((name.into(), value.clone().unwrap_or_default()));
        (name.len() + value?.len() <= VARIABLE_BYTES_MAX)
            .then_some(())
            .ok_or(TOO_LONG)
    }

    /// Takes a value, and the rest of its last line.
    fn take_value(&mut self, rest: &mut &str) -> Result<String, &'static str> {
        let mut chars = rest.trim_start_matches(BLANKS).chars();
        let Some(quote @ ('\'' | '"')) = chars.next() else {
            return self.expand(unquoted(take_line(rest))?, false);
        };

        let (opened, mut is_escaped) = (chars.as_str(), false);
        let closed = opened.split_once(|c| {
            let closes = c == quote && !is_escaped;
            is_escaped = quote == '"' && c == '\\' && !is_escaped;
            closes
        });
        *rest = closed.map_or(opened, |(_, after)| after);
        let after = take_line(rest).trim_start_matches(BLANKS);
        let (value, _) = closed.ok_or("the value has no closing quote")?;
        if !after.is_empty() && !after.starts_with('#') {
            return Err(
                r#"there is text after the closing quote; for a quote in a value, use double quotes, and \" within them"#,
            );
        }

        match quote {
            '"' => self.expand(value, true),
            _ => Ok(value.into()),
        }
    }

    /// Replaces each `${NAME}`, and the escapes of a value that `is_quoted`.
    fn expand(&mut self, text: &str, is_quoted: bool) -> Result<String, &'static str> {
        let (mut value, mut chars) = (String::new(), text.chars());
        while let Some(c) = chars.next() {
            let after = chars.as_str();
            match c {
                '\\' if is_quoted => value.push(unescape(chars.next())?),
                '$' if after.starts_with('{') => {
                    let (name, rest) = after[1..].split_once('}').unwrap_or_default();
                    value += self.value_of(name)?;
                    chars = rest.chars();
                }
                // Parsers disagree on `$${` and on `\$` without quotes.
                '$' | '\\' if after.starts_with("${") || c == '$' && !is_quoted => {
                    return Err(
                        "the `$` on this line is ambiguous, so it is not expanded; write \
                         `${NAME}` to insert a variable, or put the value in single quotes to \
                         keep a literal `$`",
                    );
                }
                _ => {
                    self.has_bare_name |= c == '$'
                        && after.starts_with(|it: char| it.is_ascii_alphabetic() || it == '_');
                    value.push(c);
                }
            }
        }
        Ok(value)
    }

    fn value_of(&mut self, name: &str) -> Result<&str, &'static str> {
        let found = self.values.iter().find(|it| it.0 == name);
        let (_, value) = found.ok_or(
            "`${...}` names a variable that no earlier line sets; set the variable on an earlier \
             line, or write its value here",
        )?;
        self.expanded_bytes += value.len();
        (self.expanded_bytes <= FILE_BYTES_MAX)
            .then_some(value.as_str())
            .ok_or(
                "expanding `${...}` adds more than 512 KiB in total; put large values into files",
            )
    }
}

const BLANKS: [char; 2] = [' ', '\t'];

fn take_line<'a>(rest: &mut &'a str) -> &'a str {
    let line;
    (line, *rest) = rest.split_once('\n').unwrap_or((rest, ""));
    line
}

/// Takes all up to and with the `=`.
fn take_name<'a>(rest: &mut &'a str) -> Result<&'a str, &'static str> {
    let (name, after) = rest
        .split_once('=')
        .filter(|(name, _)| !name.contains('\n'))
        .ok_or("expected NAME=VALUE; a value with several lines needs quotes")?;
    *rest = after;
    let name = name.trim_end_matches(BLANKS);
    let exported = name
        .strip_prefix("export")
        .filter(|it| it.starts_with(BLANKS));
    let name = exported.map_or(name, |it| it.trim_start_matches(BLANKS));
    let is_name = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    is_name
        .then_some(name)
        .ok_or("expected a name of letters, digits and `_` before the `=`")
}

fn unescape(escaped: Option<char>) -> Result<char, &'static str> {
    match escaped {
        Some('n') => Ok('\n'),
        Some('r') => Ok('\r'),
        Some('t') => Ok('\t'),
        Some(plain @ ('"' | '\\' | '$')) => Ok(plain),
        _ => Err(
            r#"double quotes allow only the escapes \n, \r, \t, \", \$ and \\; double the backslash, or use single quotes"#,
        ),
    }
}

fn unquoted(line: &str) -> Result<&str, &'static str> {
    let comment = [" #", "\t#"]
        .into_iter()
        .filter_map(|it| line.find(it))
        .min();
    let value = line[..comment.unwrap_or(line.len())].trim_matches(BLANKS);

    if value.ends_with('\\') || value.starts_with(['`', '\u{2018}', '\u{201c}', '\u{201e}']) {
        return Err(
            "the value ends with a backslash, or begins with a backtick or a typographic quote; \
             put the value in single quotes",
        );
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_arrive_byte_for_byte_however_the_file_was_saved() {
        let lines = [
            ("A=plain", "plain"),
            ("export B = two words  # a comment", "two words"),
            ("export=", ""),
            ("C= # nothing", ""),
            (r#"FROM="${A} <${B}>""#, "plain <two words>"),
            ("URL2=${A}/x", "plain/x"),
            (r#"PATH="/opt:$PATH""#, "/opt:$PATH"),
            (
                r"URL=pg://u:p%40ss@h/db?a=1#top\x",
                r"pg://u:p%40ss@h/db?a=1#top\x",
            ),
            (r#"JSON={"a": "it's"}"#, r#"{"a": "it's"}"#),
            (
                r#"D='${x} \n "é" # ' # it's a comment"#,
                r#"${x} \n "é" # "#,
            ),
            (r#"E="pa$$ \${x} \"'\\\t\n""#, "pa$$ ${x} \"'\\\t\n"),
            ("\tcluster.name=\"one\n# two\n\nF=3\"", "one\n# two\n\nF=3"),
        ];
        let text = format!("# Comment\n\n{}", lines.map(|it| it.0).join("\n"));
        for saved in [format!("\u{feff}{text}\n").replace('\n', "\r\n"), text] {
            let file = EnvFile::parse(saved.as_bytes()).unwrap();
            assert!(file.warning.unwrap().starts_with("--env-file, line 9:"));
            assert_eq!(
                Vec::from_iter(file.values.iter().map(|it| &it.1)),
                lines.map(|it| it.1)
            );
            assert_eq!(
                Vec::from_iter(file.values[..3].iter().map(|it| &it.0)),
                ["A", "B", "export"]
            );
            assert_eq!(
                EnvFile::parse(file.text.as_bytes()).unwrap().values,
                file.values
            );
        }
    }

    #[test]
    fn what_is_ambiguous_is_refused_with_its_line_and_a_cure() {
        let long = [b"B=", &[b'x'; 128 << 10][..]].concat();
        for (bad, word) in [
            (&b"B=pa$word"[..], "single quotes"),
            (b"B=\"${LATER}\"", "no earlier line"),
            (b"B=\"$${A}\"", "not expanded"),
            (b"B=\"C:\\dir\"", "backslash"),
            (b"B='it\\'s'", "double quotes"),
            (b"B=\"open\nC=1", "no closing quote"),
            (b"B=\"open\nC=\"1\"", "after the closing quote"),
            (b"B=one \\\ntwo", "backslash"),
            (b"B=`id`", "quote"),
            (b"B\nC=1", "NAME=VALUE"),
            (b"set B=1", "name"),
            (b"A=again", "earlier line"),
            (b"B=caf\xe9", "UTF-8"),
            (b"B=1\rC=2", "carriage return"),
            (b"B\0=\0", "UTF-8"),
            (&long, "128 KiB"),
        ] {
            let (line, why) = EnvFile::parse(&[b"A='1\n'\n", bad].concat()).err().unwrap()[0];
            assert!(line == 3 && why.contains(word), "{word}: {line} {why}");
        }

        let faults = EnvFile::parse(b"A=$x\nB=${A}\nC=\"\\d\nmore\"\nD\nE=1")
            .err()
            .unwrap();
        assert_eq!(Vec::from_iter(faults.iter().map(|it| it.0)), [1, 3, 5]);
    }
}
