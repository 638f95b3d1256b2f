//! A node that gets its log and state anew from the other members.

use std::path::{Path, PathBuf};

use super::{
    DataDir, IDENTITY_FILE, StorageError, VERSION_OF_REFILL, crashsafe,
    parts::{self, SET_ASIDE, exists},
};
use crate::{env::fs, storage::wal::Vote};

const REFILL_FILE: &str = "REFILL";
/// The last word of an order that keeps the state. Releases up to 0.5.0 refill the state too.
const ONLY_LOG: &str = "only-log";

/// What becomes of the log and the state when a node is to get both anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldData {
    /// The other members have all of it.
    Removed,
    /// It is damaged, and may still be needed.
    SetAside,
}

impl DataDir {
    fn refill_path(&self) -> PathBuf {
        self.path.join(REFILL_FILE)
    }

    /// Whether the log and the state are to be thrown away.
    pub fn is_to_be_refilled(&self) -> Result<bool, StorageError> {
        exists(&self.refill_path())
    }

    /// What the next start does with the log and the state before it gets both anew, and the vote to begin the new log with; `None` if no
    /// refill is ordered.
    pub fn ordered_refill(&self) -> Result<Option<(OldData, Vote)>, StorageError> {
        let path = self.refill_path();
        let Some(ordered) = crashsafe::read(&path)? else {
            return Ok(None);
        };
        let ordered = String::from_utf8_lossy(&ordered).into_owned();
        let words: Vec<_> = ordered.split_whitespace().collect();
        let number = |at: usize| words.get(at).and_then(|word| word.parse().ok());
        let (Some(term), Some(node_id)) = (number(0), number(1)) else {
            return Err(StorageError::damaged(
                &path,
                0,
                "the file does not contain a valid Raft vote",
            ));
        };
        let old = match words.get(2) {
            Some(&SET_ASIDE) => OldData::SetAside,
            _ => OldData::Removed,
        };
        let vote = Vote {
            term,
            node_id,
            committed: false,
        };
        Ok(Some((old, vote)))
    }

    /// Orders that the next start begins with an empty log, which has only this vote, and an empty state. Durable on return.
    pub fn order_refill(&self, vote: Option<Vote>, old: OldData) -> Result<(), StorageError> {
        match old {
            OldData::Removed => self.write_order(vote, ""),
            OldData::SetAside => self.write_order(vote, SET_ASIDE),
        }
    }

    /// As [`Self::order_refill`], but only the log is set aside.
    pub(crate) fn order_new_log(&self, vote: Option<Vote>) -> Result<(), StorageError> {
        self.write_order(vote, &format!("{SET_ASIDE} {ONLY_LOG}"))
    }

    fn write_order(&self, vote: Option<Vote>, old: &str) -> Result<(), StorageError> {
        let vote = vote.map_or((0, 0), |vote| (vote.term, vote.node_id));
        // First, so that no older program ever finds the order.
        if let Some(identity) = self.identity() {
            let path = self.path.join(IDENTITY_FILE);
            crashsafe::replace(&path, &identity.encode(VERSION_OF_REFILL))?;
        }
        crashsafe::replace(
            &self.refill_path(),
            format!("{} {} {old}\n", vote.0, vote.1).as_bytes(),
        )
    }

    /// Removes the log, the state and the snapshots, or sets them aside, if that was ordered. Returns the vote to begin the new log
    /// with; after that, [`refill_begun`](Self::refill_begun) is to be called.
    pub fn empty_for_refill(&self) -> Result<Option<Vote>, StorageError> {
        let Some((old, vote)) = self.ordered_refill()? else {
            return Ok(None);
        };
        let order = crashsafe::read(&self.refill_path())?.unwrap_or_default();
        let emptied = match order.trim_ascii_end().ends_with(ONLY_LOG.as_bytes()) {
            true => vec![self.wal_dir()],
            false => parts::of(&self.path).to_vec(),
        };

        match old {
            OldData::SetAside => self.set_aside(&emptied)?,
            OldData::Removed => self.remove_set_aside()?,
        }
        for dir in &emptied {
            parts::clear(dir)?;
        }
        Ok(Some(vote))
    }

    fn set_aside(&self, dirs: &[PathBuf]) -> Result<(), StorageError> {
        let aside = self.set_aside_dir();
        fs::create_private_dir_all_synced(&aside)
            .map_err(StorageError::io("create directory", &aside))?;
        for dir in dirs {
            parts::set_aside(dir)?;
        }
        fs::sync_dir(&aside).map_err(StorageError::io("sync directory", &aside))?;
        fs::sync_dir(&self.path).map_err(StorageError::io("sync directory", &self.path))
    }

    pub(crate) fn remove_set_aside(&self) -> Result<(), StorageError> {
        for dir in parts::of(&self.path) {
            let inside = dir.join(SET_ASIDE);
            if exists(&inside)? {
                crashsafe::remove_dir(&inside)?;
                crashsafe::sync_parent(&inside)?;
            }
        }
        crashsafe::remove_dir(&self.set_aside_dir())
    }

    /// Where the log, the state or the snapshots are that the node had before it was emptied for a refill, or has.
    pub fn before_refill(&self, dir: PathBuf) -> Result<PathBuf, StorageError> {
        Ok(parts::find_aside(&dir)?.unwrap_or(dir))
    }

    /// Calls a refill off: what was set aside takes the place of what came since. Durable on return; may be repeated after a crash.
    pub fn take_back(&self) -> Result<(), StorageError> {
        for dir in parts::of(&self.path) {
            parts::take_back(&dir)?;
        }
        fs::sync_dir(&self.path).map_err(StorageError::io("sync directory", &self.path))?;
        self.remove_set_aside()?;
        if self.is_to_be_refilled()? {
            self.refill_begun()?;
        }
        Ok(())
    }

    /// Where data is that was damaged.
    #[must_use]
    pub fn set_aside_dir(&self) -> PathBuf {
        self.path.join(SET_ASIDE)
    }

    /// Notes that the new log is there, with its vote.
    pub fn refill_begun(&self) -> Result<(), StorageError> {
        let path = self.refill_path();
        fs::remove_file(&path).map_err(StorageError::io("remove", &path))?;
        crashsafe::sync_parent(&path)
    }

    /// Whether the node was emptied, and [`end_refill`](Self::end_refill) was not called since.
    #[must_use]
    pub fn is_being_refilled(&self) -> bool {
        let identity = self.identity();
        let emptied = identity.map(|identity| identity.encode(VERSION_OF_REFILL));
        let found = crashsafe::read(&self.path.join(IDENTITY_FILE));
        found.map_or(true, |found| found.is_some() && found == emptied)
            || fs::exists(&self.set_aside_dir()).unwrap_or(true)
    }

    /// To be called once the node has everything again that it had acknowledged: removes what was set aside, and lets programs start
    /// from the directory that know nothing of refills.
    pub fn end_refill(&self) -> Result<(), StorageError> {
        self.remove_set_aside()?;
        match self.identity() {
            Some(identity) => self.write_identity(identity).map(|_| ()),
            None => Ok(()),
        }
    }
}

/// Whether the next start from a directory throws its log and state away, and gets both from the other members.
#[must_use]
pub(crate) fn begins_anew(dir: &Path) -> bool {
    fs::exists(&dir.join(REFILL_FILE)).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{
        WriteGate,
        identity::{FORMAT_VERSION, tests::IDENTITY},
        wal::{Wal, WalOptions},
    };

    fn version(dir: &Path) -> u32 {
        let identity = fs::read(dir.join(IDENTITY_FILE)).unwrap();
        let identity = String::from_utf8(identity).unwrap();
        let mut lines = identity.lines();
        let version = lines.find_map(|line| line.strip_prefix("format_version = "));
        version.unwrap().parse().unwrap()
    }

    #[tokio::test]
    async fn a_directory_is_emptied_for_a_refill_as_often_as_it_takes_and_keeps_its_identity() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("node");
        let wal = |dir: &DataDir| {
            let opened = Wal::open(&dir.wal_dir(), WalOptions::default(), WriteGate::new());
            opened.unwrap().0
        };
        let mut dir = DataDir::open(&path).unwrap();
        let log = wal(&dir);
        dir.set_identity(IDENTITY, &log).unwrap();
        let vote = Vote {
            term: 7,
            node_id: 3,
            committed: true,
        };
        log.save_vote(vote).await.unwrap();
        log.close().await.unwrap();
        assert_eq!(
            dir.empty_for_refill().unwrap(),
            None,
            "nobody has ordered it"
        );
        dir.order_refill(Some(vote), OldData::Removed).unwrap();
        for _ in 0..2 {
            drop(dir);
            dir = DataDir::open(&path).unwrap(); // also without a log
            let kept = dir.empty_for_refill().unwrap().unwrap();
            assert_eq!((kept.term, kept.node_id, kept.committed), (7, 3, false));
            assert!(!fs::exists(&dir.wal_dir()).unwrap());
            assert_eq!(
                version(&path),
                VERSION_OF_REFILL,
                "an older program stays out"
            );
        }
        let log = wal(&dir);
        log.save_vote(vote).await.unwrap();
        dir.refill_begun().unwrap();
        drop(dir);
        let dir = DataDir::open(&path).unwrap();
        assert_eq!(dir.identity(), Some(IDENTITY));
        assert_eq!(dir.empty_for_refill().unwrap(), None);
        assert!(dir.is_being_refilled());
        assert_eq!(version(&path), VERSION_OF_REFILL);
        dir.end_refill().unwrap();
        assert!(!dir.is_being_refilled());
        assert_eq!(version(&path), FORMAT_VERSION);
    }

    #[test]
    fn damaged_data_is_set_aside_once_and_stays_until_it_is_removed() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temporary.path()).unwrap();
        let state = dir.state_dir();
        let fill = |what: &str| {
            fs::create_private_dir_all(&state).unwrap();
            crashsafe::replace(&state.join("file"), what.as_bytes()).unwrap();
        };
        let aside = dir.set_aside_dir().join(state.file_name().unwrap());
        let vote = Vote {
            term: 2,
            node_id: 1,
            committed: false,
        };
        fill("damaged");
        dir.order_refill(Some(vote), OldData::SetAside).unwrap();
        for _ in 0..2 {
            assert_eq!(dir.empty_for_refill().unwrap(), Some(vote));
            assert!(!fs::exists(&state).unwrap());
            assert_eq!(fs::read(aside.join("file")).unwrap(), b"damaged");
            fill("half of what the others sent");
        }
        // A cluster that is lost for good refills nobody.
        assert_eq!(dir.before_refill(dir.state_dir()).unwrap(), aside);
        for _ in 0..2 {
            dir.take_back().unwrap();
            assert_eq!(fs::read(state.join("file")).unwrap(), b"damaged");
            assert_eq!(dir.before_refill(dir.state_dir()).unwrap(), state);
            assert_eq!(dir.ordered_refill().unwrap(), None);
            assert!(!fs::exists(&dir.set_aside_dir()).unwrap());
        }
        dir.order_refill(Some(vote), OldData::SetAside).unwrap();
        dir.empty_for_refill().unwrap().unwrap();
        dir.end_refill().unwrap();
        assert!(!fs::exists(&dir.set_aside_dir()).unwrap());
    }
}
