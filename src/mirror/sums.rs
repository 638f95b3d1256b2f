//! Remembers, in the state directory, what of the files is in the cluster. So a mirror that is started again reads only the files to
//! compare them, and not also their journals; and it knows which files were here, whose journals `--delete` may remove.
//!
//! ```text
//! # ...                      comments
//! format 2
//! cluster 0123456789abcdef   the cluster's id
//! directory ID               the mirrored directory; earlier releases wrote no such line
//! sent JOURNAL CUTS END CRC32C WRITER NAME
//! ```
//!
//! There is one line for each file: the number of its journal and how often that was cut, which tell whether the journal still has the
//! same bytes; then how many bytes are known to be durable, their checksum, and the mirror's writer number, or 0. The file is safe to
//! lose: a file that is not listed, or that does not fit, is compared with its journal, and a journal that is not listed is never
//! removed. Format 1 has no `WRITER`, and may have `open` for `sent`.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::UNIX_EPOCH,
};

use super::{epoch, file::History};
use crate::{
    client::{ClientError, mirror::content::Checksum, small_file},
    domain::{
        JournalName, Offset, WorkerRef, Writer,
        limits::{JOURNALS_PER_WORKER_MAX, NAME_BYTES_MAX},
    },
    env::{fs, sync::Mutex, task},
};

/// Longest file that is read, in bytes.
const FILE_BYTES_MAX: usize = 1 << 20;
/// Longest line, in bytes, without the name.
const NUMBERS_BYTES_MAX: usize = 100;
const _: () = assert!(
    (JOURNALS_PER_WORKER_MAX + 1) * (NAME_BYTES_MAX + NUMBERS_BYTES_MAX) < FILE_BYTES_MAX,
    "a line for each journal fits"
);
const FORMAT: &str = "2";

type Lines = BTreeMap<JournalName, Line>;

/// What of a file is durable in its journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Line {
    pub(super) history: History,
    pub(super) sent: Checksum,
    /// The mirror's last writer of the journal, which may have sent more.
    pub(super) writer: Option<Writer>,
}

/// What of a directory's files is in the cluster.
#[derive(Debug)]
pub(super) struct SentSums {
    directory: PathBuf,
    pub(super) directory_id: String,
    path: PathBuf,
    cluster: String,
    known: Mutex<Known>,
    /// Held during a save.
    saving: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Known {
    /// The lines of earlier mirrors.
    earlier: Lines,
    /// The lines of this mirror. `None`: to be removed from the file.
    own: BTreeMap<JournalName, Option<Line>>,
    /// Whether a journal was opened or forgotten since the last save.
    has_news: bool,
}

impl SentSums {
    /// Reads what earlier mirrors of this worker have sent from this directory to this cluster.
    pub(super) async fn read(
        directory: &Path,
        state_dir: &Path,
        worker: &WorkerRef,
        cluster: String,
    ) -> Arc<Self> {
        let (directory, path) = (
            directory.to_owned(),
            state_dir.join(epoch::sums_file_name(worker)),
        );
        task::blocking(move || {
            let sums = Self {
                directory_id: directory_id(&directory),
                directory,
                path,
                cluster,
                known: Mutex::default(),
                saving: tokio::sync::Mutex::default(),
            };
            sums.known.lock().earlier = sums.saved().1;
            Arc::new(sums)
        })
        .await
    }

    /// The text of the file and its lines; none, if it is missing, damaged, or about another cluster or directory.
    fn saved(&self) -> (String, Lines) {
        let text = small_file::read(&self.path, FILE_BYTES_MAX as u64, "")
            .ok()
            .flatten()
            .unwrap_or_default();
        let lines = parse(&text, &self.cluster, &self.directory_id).unwrap_or_default();
        (text, lines)
    }

    /// What was sent of a file to the journal with this history.
    pub(super) fn get(&self, name: &JournalName, history: History) -> Option<Line> {
        let known = self.known.lock();
        let line = known
            .own
            .get(name)
            .map_or(known.earlier.get(name), Option::as_ref);
        line.copied().filter(|line| line.history == history)
    }

    pub(super) fn set(&self, name: &JournalName, line: Line) {
        let writer = self.get(name, line.history).map(|it| it.writer);
        let mut known = self.known.lock();
        known.has_news |= writer != Some(line.writer);
        known.own.insert(name.clone(), Some(line));
    }

    /// Notes that the journal of this name is no copy of a file here.
    pub(super) fn forget(&self, name: &JournalName) {
        let mut known = self.known.lock();
        known.has_news = true;
        known.earlier.remove(name);
        known.own.insert(name.clone(), None);
    }

    /// Saves if a journal was opened or forgotten. Callers at the same time share a write. A failure is left to the next [`Self::save`].
    pub(super) async fn save_news(self: &Arc<Self>) {
        let _saving = self.saving.lock().await;
        if self.known.lock().has_news {
            let sums = self.clone();
            task::blocking(move || sums.write()).await.ok();
        }
    }

    /// Writes everything to the file.
    pub(super) async fn save(self: &Arc<Self>) -> Result<(), ClientError> {
        let _saving = self.saving.lock().await;
        let sums = self.clone();
        task::blocking(move || sums.write()).await
    }

    fn write(&self) -> Result<(), ClientError> {
        // Another mirror of this worker may follow other files here.
        let (saved, mut lines) = self.saved();
        let mut known = self.known.lock();
        known.has_news = false;
        known.own.retain(|name, line| match line {
            Some(line) => {
                lines.insert(name.clone(), *line);
                true
            }
            None => lines.remove(name).is_some(),
        });
        drop(known);
        let mut lines: Vec<_> = lines.into_iter().collect();
        if lines.len() > JOURNALS_PER_WORKER_MAX {
            // Some of these journals were removed by others: most likely the oldest of those without a file.
            let exists = |name: &JournalName| {
                fs::exists(&self.directory.join(name.as_str())).unwrap_or(false)
            };
            lines.sort_by_cached_key(|(name, line)| Reverse((exists(name), line.history.journal)));
            lines.truncate(JOURNALS_PER_WORKER_MAX);
        }
        let mut text = format!(
            "# What of the mirrored files is in the cluster. Written by dos-cluster mirror; do not edit.\n\
             format {FORMAT}\ncluster {}\ndirectory {}\n",
            self.cluster, self.directory_id
        );
        for (name, line) in lines {
            let writer = line.writer.map_or(0, |it| it.0);
            let History { journal, cuts } = line.history;
            let Checksum { end, crc32c } = line.sent;
            text += &format!("sent {journal} {cuts} {end} {crc32c:08x} {writer} {name}\n");
        }
        if text == saved {
            return Ok(());
        }
        let mut new = self.path.clone().into_os_string();
        new.push(epoch::NEW);
        small_file::replace(&self.path, new.as_ref(), text.as_bytes())
    }
}

/// Tells a directory from its replacement at the same path, also after a reboot, which may change device numbers: its inode and
/// its time of birth, or the id of the file system where that records no such time.
pub(super) fn directory_id(directory: &Path) -> String {
    let found = fs::metadata(directory).ok();
    let inode = found.as_ref().map_or(0, MetadataExt::ino);
    let born = found.and_then(|found| found.created().ok()?.duration_since(UNIX_EPOCH).ok());
    match born {
        // Whole seconds are what mkfs gives a root directory, and two of those may be equal.
        Some(born) if born.subsec_nanos() > 0 => format!("{inode}-{}", born.as_nanos()),
        _ => {
            let file_system = rustix::fs::statvfs(directory).map_or(0, |found| found.f_fsid);
            format!(
                "{inode}-{}-{file_system:x}",
                born.unwrap_or_default().as_secs()
            )
        }
    }
}

fn parse(text: &str, cluster: &str, directory_id: &str) -> Option<Lines> {
    let mut lines = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .peekable();
    let has_writers = match lines.next()?.strip_prefix("format ")? {
        "1" => false,
        FORMAT => true,
        _ => return None,
    };
    let is_ours = lines.next()?.strip_prefix("cluster ")? == cluster
        && lines
            .next_if(|line| line.starts_with("directory "))
            .is_none_or(|line| line == format!("directory {directory_id}"));
    let line = |line: &str| {
        let mut words = line.splitn(6 + usize::from(has_writers), ' ');
        words.next().filter(|it| matches!(*it, "sent" | "open"))?;
        let mut number = || words.next()?.parse::<u64>().ok();
        let history = History {
            journal: number()?,
            cuts: number()?,
        };
        let end = Offset(number()?);
        let crc32c = u32::from_str_radix(words.next()?, 16).ok()?;
        let writer = match has_writers {
            true => words.next()?.parse().ok()?,
            false => 0,
        };
        Some((
            words.next()?.parse().ok()?,
            Line {
                history,
                sent: Checksum { end, crc32c },
                writer: (writer > 0).then_some(Writer(writer)),
            },
        ))
    };
    is_ours.then(|| lines.map(line).collect())?
}

#[cfg(test)]
mod tests {
    use super::*;

    const HISTORY: History = History {
        journal: 7,
        cuts: 1,
    };

    fn sent(end: u64) -> Line {
        Line {
            history: HISTORY,
            sent: Checksum {
                end: Offset(end),
                crc32c: 0xa,
            },
            writer: Some(Writer(3)),
        }
    }

    #[tokio::test]
    async fn what_two_mirrors_have_sent_is_known_to_the_next_one_of_the_same_cluster_and_directory()
    {
        let (dir, state) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let worker = "job/worker 1".parse().unwrap();
        let open =
            |cluster: &str| SentSums::read(dir.path(), state.path(), &worker, cluster.into());
        let names: [JournalName; 3] =
            ["a b.journal", "c", "gone"].map(|name| name.parse().unwrap());
        let (one, other) = (open("0123").await, open("0123").await);
        one.set(&names[0], sent(5));
        one.set(&names[2], sent(5));
        one.save_news().await;
        other.set(&names[1], sent(6));
        other.save().await.unwrap();
        one.forget(&names[2]);
        one.save_news().await;
        let next = open("0123").await;
        let known = names.each_ref().map(|name| next.get(name, HISTORY));
        assert_eq!(known, [Some(sent(5)), Some(sent(6)), None]);
        let cut = History { cuts: 2, ..HISTORY };
        assert_eq!(next.get(&names[0], cut), None);
        assert_eq!(open("4567").await.get(&names[0], HISTORY), None);
        let elsewhere = SentSums::read(state.path(), state.path(), &worker, "0123".into()).await;
        assert_eq!(elsewhere.get(&names[0], HISTORY), None);
    }

    #[test]
    fn the_file_of_an_earlier_release_is_read() {
        for word in ["sent", "open"] {
            let text = format!("format 1\ncluster x\n{word} 7 1 5 0000000a 3 n\n");
            let line = Line {
                writer: None,
                ..sent(5)
            };
            let lines = [("3 n".parse().unwrap(), line)];
            assert_eq!(parse(&text, "x", "d"), Some(lines.into()));
        }
    }

    #[test]
    fn a_damaged_file_is_as_good_as_none() {
        for bad in [
            "",
            "format 3\ncluster x\n",
            "format 1\n",
            "format 1\ncluster x\nsent 1 2 3 0000000a\n",
            "format 1\ncluster x\nsent 1 2 -3 0000000a n\n",
            "format 1\ncluster x\nwhat\n",
        ] {
            assert_eq!(parse(bad, "x", "d"), None, "{bad:?}");
        }
    }
}
