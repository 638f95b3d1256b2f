//! Decides by name which files of a directory are mirrored.

use std::{ffi::OsStr, fmt, os::unix::ffi::OsStrExt, str::FromStr};

use super::epoch;
use crate::{
    client::{identity, volume::format::is_volume},
    domain::{JournalKind, JournalName, legacy, text::plain},
};

/// Longest pattern, in bytes: the same as for names.
const PATTERN_BYTES_MAX: usize = 255;

/// A pattern for file names: `*` matches any characters, `?` matches one, everything else matches itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamePattern {
    text: String,
    glob: glob::Pattern,
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Why a pattern was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PatternError {
    /// The pattern is empty.
    #[error("the pattern is empty: give a file name, with * for any characters")]
    Empty,
    /// The pattern is longer than any name.
    #[error(
        "the pattern has more than {PATTERN_BYTES_MAX} bytes, which is longer than any file name"
    )]
    TooLong,
    /// The pattern contains a slash, but only files in the directory itself are mirrored.
    #[error("the pattern contains a /, but only files directly in DIR are mirrored")]
    Slash,
}

impl FromStr for NamePattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        match text {
            "" => Err(PatternError::Empty),
            _ if text.len() > PATTERN_BYTES_MAX => Err(PatternError::TooLong),
            _ if text.contains('/') => Err(PatternError::Slash),
            _ => {
                // Only `*` and `?` are special here. To `glob`, so are `[` and `**`.
                let mut chars: Vec<char> = text.replace('[', "[[]").chars().collect();
                chars.dedup_by(|a, b| (*a, *b) == ('*', '*'));
                let glob = glob::Pattern::new(&String::from_iter(chars));
                Ok(Self {
                    text: text.to_owned(),
                    glob: glob.expect("all else is escaped"),
                })
            }
        }
    }
}

impl NamePattern {
    /// Whether the whole name matches.
    #[must_use]
    pub(crate) fn matches(&self, name: &str) -> bool {
        self.glob.matches(name)
    }
}

/// The meaning of a file name for the mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Named {
    /// The file is not mirrored.
    Other,
    /// The file of a journal.
    Journal(JournalName, JournalKind),
    /// The file matches, but no journal can have this name, for this reason.
    Refused(String),
}

/// Finds out what a file's name means.
pub(super) fn named(pattern: &NamePattern, name: &OsStr) -> Named {
    // A name that is not valid text is matched in its escaped form, so that it can be reported and is not silently skipped.
    let is_ours = |name| identity::is_identity_name(name) || epoch::is_epoch_file(name);
    if !pattern.matches(&name.to_string_lossy()) || is_ours(name.as_bytes()) || name == "lost+found"
    {
        return Named::Other;
    }
    let Some(text) = name.to_str() else {
        return Named::Refused("it is not UTF-8".into());
    };
    match JournalName::new(text) {
        Ok(journal) if is_volume(&journal) || identity::is_own_name(name.as_bytes()) => {
            Named::Refused("dos-cluster reserves this name, so no restore would return it".into())
        }
        Ok(journal) => Named::Journal(journal, legacy::kind_by_name(text)),
        Err(error) => Named::Refused(error.to_string()),
    }
}

/// Escapes a name so that it can be shown and kept, whatever bytes it has.
pub(super) fn shown(name: &OsStr) -> String {
    match name.to_str() {
        Some(text) => plain(text).into_owned(),
        None => name.as_bytes().escape_ascii().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::{ffi::OsString, os::unix::ffi::OsStringExt};

    use super::*;

    fn matches(pattern: &str, name: &str) -> bool {
        pattern.parse::<NamePattern>().unwrap().matches(name)
    }

    #[test]
    fn stars_are_any_text_and_question_marks_one_character() {
        for (pattern, name) in [
            ("*", ""),
            ("*", "x"),
            ("a.journal", "a.journal"),
            ("*.journal", ".journal"),
            ("*.journal", "a.journal.journal"),
            ("a*b*c", "a-bb-b-c"),
            ("?.j", "ö.j"),
            ("**?", "ab"),
            ("[a]", "[a]"),
        ] {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [
            ("a.journal", "b.journal"),
            ("*.journal", "a.journal2"),
            ("?", ""),
            ("?", "ab"),
            ("a*b*c", "a-b-b"),
            ("[a]", "a"),
        ] {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
        for bad in ["", "a/b", &"x".repeat(256)] {
            assert!(bad.parse::<NamePattern>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_pattern_of_many_stars_ends_soon() {
        let pattern = format!("{}b", "a*".repeat(120));
        assert!(!matches(&pattern, &"a".repeat(255)));
    }

    #[test]
    fn a_file_is_the_journal_of_its_name_or_is_refused() {
        let named = |name: &str| named(&"*".parse().unwrap(), OsStr::new(name));
        let journal = |name: &str, kind| Named::Journal(name.parse().unwrap(), kind);
        assert_eq!(
            named("a b.journal"),
            journal("a b.journal", JournalKind::Ops)
        );
        assert_eq!(
            named("a.evlog.journal"),
            journal("a.evlog.journal", JournalKind::Raw)
        );
        assert_eq!(named(identity::IDENTITY_FILE), Named::Other);
        assert_eq!(named(".dos-mirror-w@job"), Named::Other);
        assert_eq!(named(".dos-mirror-w@x.journal"), Named::Other);
        assert_eq!(named(".dos-mirror-w@job.new"), Named::Other);
        assert_eq!(named(".dos-mirror-%sent-w@job"), Named::Other);
        for name in ["a\nb", "dos-run.store", ".dos-fold.a"] {
            assert!(matches!(named(name), Named::Refused(_)), "{name}");
        }
        let no_text = OsString::from_vec(b"a\xff".to_vec());
        let refused = super::named(&"*".parse().unwrap(), &no_text);
        assert!(matches!(refused, Named::Refused(_)), "{refused:?}");
        assert_eq!(shown(&no_text), "a\\xff");
        assert_eq!(shown(OsStr::new("ö\nb")), "ö\\nb");
    }
}
