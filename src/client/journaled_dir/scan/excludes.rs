//! The paths that the scan leaves out, as in a `.gitignore`.

use gix_glob::{Pattern, pattern::Case, wildmatch::Mode};

use crate::client::ClientError;

#[derive(Debug, Clone, Default)]
pub(in crate::client) struct Excludes(Vec<Pattern>);

impl Excludes {
    pub(in crate::client) fn new(patterns: &[String]) -> Result<Self, ClientError> {
        let parse = |given: &String| {
            let text = given.strip_prefix('.').filter(|it| it.starts_with('/'));
            let text = text.unwrap_or(given);
            let mut names = text.trim_matches('/').split('/');
            Pattern::from_bytes(text.as_bytes())
                .filter(|_| !text.contains(['\n', '\r']))
                .filter(|_| !names.any(|name| matches!(name, "" | "." | "..")))
                .ok_or_else(|| ClientError::BadRequest {
                    what: format!("exclude {given:?}"),
                    why: "a pattern must be a file name or a path within the worker's directory, \
                          without a line break"
                        .into(),
                })
        };
        let parsed: Result<_, _> = patterns.iter().map(parse).collect();
        parsed.map(Self)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a path is excluded itself. The last pattern that matches decides.
    pub(super) fn has(&self, path: &[u8], is_directory: bool) -> bool {
        let name_at = path.iter().rposition(|it| *it == b'/').map(|at| at + 1);
        let matches = |it: &&Pattern| {
            let (is_dir, mode) = (Some(is_directory), Mode::NO_MATCH_SLASH_LITERAL);
            it.matches_repo_relative_path(path.into(), name_at, is_dir, Case::Sensitive, mode)
        };

        // The library's own files are saved whatever the patterns say.
        let is_own = name_at.is_none() && path.starts_with(b".dos-");
        !is_own
            && self
                .0
                .iter()
                .rfind(matches)
                .is_some_and(|it| !it.is_negative())
    }

    /// Whether a file is excluded, or one of the directories above it.
    pub(in crate::client) fn covers(&self, path: &[u8]) -> bool {
        let mut ends = (0..path.len()).filter(|at| path[*at] == b'/');
        self.has(path, false) || ends.any(|end| self.has(&path[..end], true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_mean_what_they_mean_to_git() {
        for (patterns, excluded, kept) in [
            ("run/[^k]*", "run/scratch", "run/keep"),
            ("run/[!k]*", "run/scratch", "run/keep"),
            ("[[:digit:]].tmp", "d/7.tmp", "x.tmp"),
            (r"\#*", "#x#", "x#"),
            ("**.tmp", "d/x.tmp", "x.tmpl"),
            ("{a,b}", "{a,b}", "a"),
            ("./cache", "cache/a", "sub/cache/a"),
            ("cache/", "sub/cache/a", "cache"),
            ("logs/**/*.gz", "logs/1.gz", "d/logs/1.gz"),
            ("*.log !keep.log", "a.log", "d/keep.log"),
            (".*", ".hidden", ".dos-removed-journals"),
        ] {
            let all = Vec::from_iter(patterns.split(' ').map(String::from));
            let excludes = Excludes::new(&all).unwrap();
            assert!(excludes.covers(excluded.as_bytes()), "{patterns}");
            assert!(!excludes.covers(kept.as_bytes()), "{patterns}");
        }
    }
}
