//! Predicts an `fsync`, so that its changes are on their way to the cluster before the program asks for it.
//!
//! A database makes the same number of writes to its log for most commits. A wrong prediction costs one more append.

/// The writes to the file that was synced last.
#[derive(Debug, Default)]
pub(super) struct Rhythm {
    last: Commit,
    /// Whether the commit before the last one was the same.
    is_steady: bool,
    writes: u64,
}

/// Some writes to a file, and the `fsync` after them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Commit {
    inode: usize,
    writes: u64,
    pub(super) only_data: bool,
}

impl Rhythm {
    /// Notes a write; returns the commit that it probably completes.
    pub(super) fn wrote(&mut self, inode: usize) -> Option<Commit> {
        if inode != self.last.inode {
            return None;
        }
        self.writes += 1;
        (self.is_steady && self.writes == self.last.writes).then_some(self.last)
    }

    pub(super) fn synced(&mut self, inode: usize, only_data: bool) {
        let commit = Commit {
            inode,
            writes: std::mem::take(&mut self.writes),
            only_data,
        };
        self.is_steady = std::mem::replace(&mut self.last, commit) == commit;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays writes to the log (`w`) and to another file (`o`), and their syncs (`S`, `O`); marks the writes that predict one with `!`.
    fn predicted(steps: &str) -> String {
        let mut rhythm = Rhythm::default();
        let play = |step| {
            let inode = if "wS".contains(step) { 2 } else { 3 };
            if "SO".contains(step) {
                rhythm.synced(inode, true);
            } else if rhythm.wrote(inode).is_some() {
                return '!';
            }
            step
        };
        steps.chars().map(play).collect()
    }

    #[test]
    fn an_fsync_is_predicted_after_two_equal_commits_only() {
        assert_eq!(predicted("SwwSwwSwwSwoowS"), "SwwSwwSw!Swoo!S");
        assert_eq!(predicted("SwSwSwwwSwSwSwS"), "SwSwS!wwSwSwS!S");
        assert_eq!(predicted("wSoOwSoOwSoOwS"), "wSoOwSoOwSoOwS");
        assert_eq!(predicted("SSSwww"), "SSSwww");
    }
}
