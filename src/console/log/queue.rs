//! The queue before stderr. A thread of its own writes the lines. So a log that nobody reads, or a disk that is full, costs lines
//! of the log, and never holds up or ends the service.

use std::{
    io,
    sync::{
        OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
        mpsc::{SyncSender, sync_channel},
    },
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, poll},
    io::Errno,
};
use tracing::Level;

use crate::env::task::{self, BatchLimits, BatchWorker, WorkerQueue};

/// Most lines that wait to be written; further ones are lost.
const QUEUE_LEN: usize = 4096;
/// Further room for warnings and errors, so that a flood of other lines does not displace them.
const RESERVE_LEN: usize = 1024;
const BATCH: BatchLimits = BatchLimits {
    items_max: 256,
    weight_max: 256 << 10,
};
/// How long [`flush`] waits for whoever reads the log.
const FLUSH_WITHIN: Duration = Duration::from_secs(1);

static QUEUE: OnceLock<WorkerQueue<Item>> = OnceLock::new();
/// Lines in the queue.
static WAITING: AtomicUsize = AtomicUsize::new(0);
/// Lines lost since this was last logged.
static LOST: AtomicU64 = AtomicU64::new(0);

/// From now on lines go through the queue.
pub(super) fn start() -> io::Result<()> {
    let queue = task::spawn_worker("log", QUEUE_LEN + RESERVE_LEN, BATCH, Writer::default())?;
    QUEUE.set(queue).ok();
    Ok(())
}

/// Waits a moment until everything logged so far is written: before the process ends.
pub(crate) fn flush() {
    let Some(queue) = QUEUE.get() else { return };
    let (written, wait) = sync_channel(1);
    if queue.try_send(Item::Flush(written)).is_ok() {
        wait.recv_timeout(FLUSH_WITHIN).ok();
    }
}

/// Queues whole lines; in a process without a queue, writes them at once.
pub(super) fn push(level: Level, lines: Vec<u8>) {
    let Some(queue) = QUEUE.get() else {
        return write_to_stderr(&lines);
    };
    let has_room = WAITING.fetch_add(1, Ordering::Relaxed) < QUEUE_LEN || level <= Level::WARN;
    if !has_room || queue.try_send(Item::Line(lines)).is_err() {
        WAITING.fetch_sub(1, Ordering::Relaxed);
        LOST.fetch_add(1, Ordering::Relaxed);
    }
}

/// Ignores failures: whether anybody can read stderr changes nothing for the command.
fn write_to_stderr(mut text: &[u8]) {
    let stderr = io::stderr().lock();
    while !text.is_empty() {
        match rustix::io::write(&stderr, text) {
            Ok(written @ 1..) => text = &text[written..],
            // Some collectors hand out pipes that do not block.
            Err(Errno::AGAIN | Errno::INTR) => {
                poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], None).ok();
            }
            _ => return,
        }
    }
}

enum Item {
    Line(Vec<u8>),
    /// Answered when everything before it is written.
    Flush(SyncSender<()>),
}

/// Writes to stderr.
#[derive(Default)]
struct Writer {
    flushed: Vec<SyncSender<()>>,
}

impl BatchWorker for Writer {
    type Item = Item;

    fn weight(item: &Item) -> usize {
        match item {
            Item::Line(line) => line.len(),
            Item::Flush(_) => 0,
        }
    }

    fn write(&mut self, items: &mut Vec<Item>) {
        let mut text = Vec::new();
        for item in items.drain(..) {
            match item {
                Item::Line(line) => {
                    WAITING.fetch_sub(1, Ordering::Relaxed);
                    text.extend(line);
                }
                Item::Flush(written) => self.flushed.push(written),
            }
        }
        let lost = LOST.swap(0, Ordering::Relaxed);
        if lost > 0 {
            let message =
                format!("{lost} lines of this log are lost: the process that reads it is too slow");
            text.extend(super::own_event(Level::WARN, &message));
        }
        write_to_stderr(&text);
    }

    fn sync(&mut self) {
        for written in self.flushed.drain(..) {
            written.send(()).ok();
        }
    }

    fn idle(&mut self) {}

    fn stop(&mut self) {}
}
