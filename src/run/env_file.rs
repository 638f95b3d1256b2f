//! Reads variables in dotenv's syntax, without expansion. What its dialects read differently is refused.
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
}

impl EnvFile {
    /// The error names the file, the line and the cure.
    pub(crate) fn read(path: &Path) -> Result<Self, String> {
        let mut bytes = Vec::new();
        let read = fs::open(path)
            .and_then(|it| it.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
        let parsed = match read {
            Err(error) => Err(error.to_string()),
            Ok(length) if length > FILE_BYTES_MAX => Err("it has more than 512 KiB".into()),
            Ok(_) => Self::parse(&bytes).map_err(|(line, why)| format!("line {line}: {why}")),
        };
        parsed.map_err(|why| format!("cannot read the variables in {}: {why}", path.display()))
    }

    fn parse(bytes: &[u8]) -> Result<Self, (usize, &'static str)> {
        let line_at = |text: &[u8], at: usize| text[..at].split(|it| *it == b'\n').count();
        let text = str::from_utf8(bytes).map_err(|it| {
            (
                line_at(bytes, it.valid_up_to()),
                "it is not UTF-8; save the file as UTF-8",
            )
        })?;
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
        if let Some(at) = text.find(['\0', '\r']) {
            let why = "it has a zero byte or a lone carriage return; save the file as UTF-8, with LF or CRLF";
            return Err((line_at(text.as_bytes(), at), why));
        }
        let mut values = Vec::<(String, String)>::new();
        let mut rest = text.as_str();
        loop {
            rest = rest.trim_start();
            if rest.is_empty() {
                return Ok(Self { text, values });
            }
            let at = text.len() - rest.len();
            let fault = |why| (line_at(text.as_bytes(), at), why);
            if rest.starts_with('#') {
                take_line(&mut rest);
                continue;
            }
            let name = take_name(&mut rest).map_err(fault)?;
            let value = take_value(&mut rest).map_err(fault)?;
            if values.iter().any(|(other, _)| other == name) {
                return Err(fault(
                    "an earlier line has set this name; remove one of them",
                ));
            }
            if name.len() + value.len() > VARIABLE_BYTES_MAX {
                return Err(fault(
                    "the variable has 128 KiB or more; put the value into a file",
                ));
            }
            values.push((name.into(), value));
        }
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

/// Takes a value, and the rest of its last line.
fn take_value(rest: &mut &str) -> Result<String, &'static str> {
    let mut chars = rest.trim_start_matches(BLANKS).chars();
    let Some(quote @ ('\'' | '"')) = chars.next() else {
        return unquoted(take_line(rest));
    };
    let mut value = String::new();
    let mut next = || chars.next().ok_or("the value has no closing quote");
    let mut follows_dollar = false;
    loop {
        let c = next()?;
        value.push(match c {
            _ if c == quote => break,
            _ if quote == '\'' => c,
            '{' if follows_dollar => return Err("`${...}` is not expanded; write the value out, or put it in single quotes"),
            '\\' => match next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                plain @ ('"' | '\\' | '$') => plain,
                _ => return Err(r#"double quotes know only \n, \r, \t, \", \$ and \\; double the backslash, or use single quotes"#),
            },
            _ => c,
        });
        follows_dollar = c == '$';
    }
    *rest = chars.as_str();
    let after = take_line(rest).trim_start_matches(BLANKS);
    match after.is_empty() || after.starts_with('#') {
        true => Ok(value),
        false => Err(
            r#"there is text after the closing quote; for a quote in a value, use double quotes, and \" within them"#,
        ),
    }
}

fn unquoted(line: &str) -> Result<String, &'static str> {
    let comment = [" #", "\t#"]
        .into_iter()
        .filter_map(|it| line.find(it))
        .min();
    let value = line[..comment.unwrap_or(line.len())].trim_matches(BLANKS);
    if value.contains('$') {
        return Err(
            "`$` is not expanded; write the value out, or put it in single quotes if the `$` belongs to it",
        );
    }
    if value.ends_with('\\') || value.starts_with(['`', '\u{2018}', '\u{201c}', '\u{201e}']) {
        return Err(
            "the value ends with a backslash, or begins with another kind of quote; put it in single quotes",
        );
    }
    Ok(value.into())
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
            (b"B=\"${A}\"", "not expanded"),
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
            let (line, why) = EnvFile::parse(&[b"A='1\n'\n", bad].concat()).err().unwrap();
            assert!(line == 3 && why.contains(word), "{word}: {line} {why}");
        }
    }
}
