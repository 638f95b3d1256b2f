//! Reads again what was sent of a file, because it may have been changed in place.
//!
//! The system tells that a file has changed, but not where. If it has only grown, its beginning still has the checksum of what was
//! sent. One file is read at a time, and a file at most 2 % of the time, however large it is.
//!
//! A write through a mapping may change no timestamp: on tmpfs none does, and elsewhere only the first to a clean page. So a file
//! that looks unchanged is read too, with pauses that double.

use std::{io, ops::Range, path::Path, sync::Arc};

use futures::{StreamExt, stream};

use super::{file::Seen, slots::Slots};
use crate::{
    client::mirror::content::{Checksum, Sent},
    domain::Offset,
    env::{
        fs::{self, File},
        task::{self, JoinSet},
        time::{self, Duration, Instant},
    },
};

/// Shortest pause between two checks of a file.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// How many times as long as a check the pause after it is.
const PAUSE_FACTOR: u32 = 50;
/// How often the pause doubles while a file looks unchanged. The shortest one then reaches 17 minutes.
const DOUBLINGS_MAX: u32 = 10;
/// Bytes read at a time.
const BLOCK_BYTES: usize = 256 * 1024;
/// Bytes read before other work gets the thread.
const VISIT_BYTES: usize = 16 * 1024 * 1024;

/// The checks of one file.
#[derive(Debug)]
pub(super) struct Recheck {
    turns: Arc<Slots>,
    /// The file as it was before its content was last compared.
    compared: Option<Seen>,
    /// The file as it was last seen.
    latest: Option<Seen>,
    /// The end of the last check, and the least pause after it.
    ended: Instant,
    pause: Duration,
    /// How often that pause is doubled if the file looks unchanged.
    doublings: u32,
    running: JoinSet<Checked>,
}

/// The end of a check.
#[derive(Debug)]
struct Checked {
    began: Instant,
    file: Option<Seen>,
    is_same: io::Result<bool>,
}

impl Recheck {
    pub(super) fn new(turns: Arc<Slots>) -> Self {
        Self {
            turns,
            compared: None,
            latest: None,
            ended: Instant::now(),
            pause: PAUSE_MIN,
            doublings: 1,
            running: JoinSet::new(),
        }
    }

    /// Notes how the file looks now. After the first time, the caller compares its content.
    pub(super) fn saw(&mut self, file: Seen) {
        self.compared.get_or_insert(file);
        self.latest = Some(file);
    }

    /// The file as it was last seen.
    pub(super) fn latest(&self) -> Option<Seen> {
        self.latest
    }

    /// Whether the file's metadata have changed since its content was last compared.
    pub(super) fn looks_changed(&self) -> bool {
        self.compared != self.latest
    }

    /// Waits until the file is due to be read again; then returns whether it still begins with `sent`. Cancelling this
    /// loses nothing.
    ///
    /// # Errors
    /// The system's error, when the file cannot be read.
    pub(super) async fn next(&mut self, path: &Path, sent: Checksum) -> io::Result<bool> {
        if self.running.is_empty() {
            if self.looks_changed() {
                self.doublings = 0;
            }
            time::sleep_until(self.ended + self.pause.saturating_mul(1 << self.doublings)).await;
            let (path, turns, file) = (path.to_owned(), self.turns.clone(), self.latest);
            self.running.spawn(async move {
                let _turn = turns.take().await;
                let began = Instant::now();
                let opened = task::blocking(move || fs::open(&path)).await;
                let is_same = match opened {
                    Ok(file) => {
                        let found = find(&Arc::new(file), sent, 1, |_| {}).await;
                        found.map(|found| found.is_some())
                    }
                    Err(error) => Err(error),
                };
                Checked {
                    began,
                    file,
                    is_same,
                }
            });
        }
        let checked = match self.running.join_next().await {
            Some(Ok(checked)) => checked,
            Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            _ => return std::future::pending().await, // the runtime goes down
        };
        let pause = checked.began.elapsed().saturating_mul(PAUSE_FACTOR);
        (self.ended, self.pause) = (Instant::now(), pause.max(PAUSE_MIN));
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        self.compared = checked.file;
        checked.is_same
    }
}

/// Reads the beginning of a file; `None` if it is not what was sent. `done` is told how far this is.
///
/// # Errors
/// The system's error, when the file cannot be read.
pub(super) async fn find(
    file: &Arc<File>,
    sent: Checksum,
    threads: usize,
    done: impl Fn(Offset) + Send,
) -> io::Result<Option<Sent>> {
    let parts = (0..sent.end.0).step_by(VISIT_BYTES).map(|from| {
        let (file, to) = (file.clone(), sent.end.0.min(from + VISIT_BYTES as u64));
        task::blocking(move || read_part(&file, from..to))
    });
    let (mut parts, mut read) = (stream::iter(parts).buffered(threads), Sent::default());
    while let Some(part) = parts.next().await {
        match part {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            part => read.join(part?),
        }
        done(read.checksum.end);
    }
    Ok(Some(read).filter(|read| read.checksum == sent))
}

fn read_part(file: &File, part: Range<u64>) -> io::Result<Sent> {
    let (mut read, mut block) = (Sent::default(), Vec::new());
    for at in part.clone().step_by(BLOCK_BYTES) {
        let rest = usize::try_from(part.end - at).unwrap_or(usize::MAX);
        block.resize(rest.min(BLOCK_BYTES), 0);
        fs::read_exact_at(file, &mut block, at)?;
        read.add(&block);
    }
    Ok(read)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "the tests write real files")]

    use super::*;

    #[tokio::test]
    async fn a_beginning_is_told_from_one_that_was_changed_or_cut() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        // More than is read at once.
        let mut bytes = vec![7; (16 << 20) + 5];
        let mut sent = Sent::default();
        sent.add(&bytes);
        let holds = async |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            let file = Arc::new(fs::open(&path).unwrap());
            let found = find(&file, sent.checksum, 2, |_| {}).await.unwrap();
            found.is_some_and(|found| found.last == sent.last)
        };
        assert!(holds(&bytes).await);
        assert!(holds(&[&bytes[..], b"more"].concat()).await);
        assert!(!holds(&bytes[1..]).await);
        bytes[99] = 8;
        assert!(!holds(&bytes).await);
        let nothing = Checksum::default();
        let file = Arc::new(fs::open(&path).unwrap());
        assert!(find(&file, nothing, 2, |_| {}).await.unwrap().is_some());
    }
}
