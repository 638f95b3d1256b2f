//! Mirrors one file.

use std::{io, os::unix::fs::MetadataExt, path::PathBuf, sync::Arc};

use tokio::sync::watch;

use super::{
    epoch,
    fault::{MirrorFault, is_stop},
    recheck::Recheck,
    records::Records,
    slots::Slots,
    status::{Board, FilePhase},
    stopped,
    sums::{Line, SentSums},
};
use crate::{
    client::{
        AppendOptions, AppendPhase, AppendStream, AppendWatch, Client, ClientError, Effect,
        mirror::{
            content::{Checksum, Sent, stat},
            feed::{Feed, FeedError},
        },
        retry::Backoff,
    },
    codec::wire,
    domain::{Epoch, JournalKind, JournalRef, Offset, Rejected, Writer},
    env::{
        fs::{self, File, Metadata},
        task,
        time::{self, Duration, Instant},
    },
    pb,
};

/// Most bytes of a file that are sent and not durable yet.
const WINDOW_BYTES: usize = 1 << 20;
/// How long to wait before looking again at a journal that somebody else writes.
const LOOK_AGAIN: Duration = Duration::from_millis(250);
/// How long a file that grows all the time may keep its stream when another file is waiting for one.
const TURN: Duration = Duration::from_secs(10);

/// Identifies a file, whatever its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    pub(super) fn of(metadata: &Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
        }
    }
}

/// A file as the system describes it. Whoever changes its content changes one of these, except through a mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) id: FileId,
    pub(super) length: Offset,
    /// When its content was changed. A program can set this.
    modified: (i64, i64),
    /// When its content or these data were changed. No program can set this.
    changed: (i64, i64),
}

impl Seen {
    pub(super) fn of(metadata: &Metadata) -> Self {
        Self {
            id: FileId::of(metadata),
            length: Offset(metadata.len()),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

/// The mirror of one file.
#[derive(Debug)]
pub(super) struct FileMirror {
    pub(super) client: Client,
    pub(super) journal: JournalRef,
    pub(super) kind: JournalKind,
    pub(super) epoch: Epoch,
    pub(super) path: PathBuf,
    pub(super) once: bool,
    pub(super) steal: bool,
    pub(super) patience: Duration,
    /// The result of the last scan; `None`: there is no file of this name.
    pub(super) seen: watch::Receiver<Option<Seen>>,
    pub(super) stop: watch::Receiver<bool>,
    pub(super) slots: Arc<Slots>,
    pub(super) board: Arc<Board>,
    /// The journal, if it need not be opened unless the file has changed.
    pub(super) complete: Option<RemoteJournal>,
    /// The file that was opened first. If another one takes its name, that is not mirrored.
    pub(super) id: Option<FileId>,
    /// What of the file is in the journal.
    pub(super) sent: Option<(History, Sent)>,
    pub(super) recheck: Recheck,
    pub(super) records: Records,
    pub(super) sums: Arc<SentSums>,
    /// Whether the file may go: its journal follows it.
    pub(super) may_go: bool,
}

/// Tells a journal from one that was deleted or cut since: while this is the same, its bytes are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct History {
    pub(super) journal: u64,
    pub(super) cuts: u64,
}

/// The state of a journal in the cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct RemoteJournal {
    pub(super) history: History,
    /// `None` if the journal does not exist.
    pub(super) kind: Option<JournalKind>,
    pub(super) tail: Offset,
    pub(super) writer: Writer,
    pub(super) appending: bool,
    pub(super) log_index: u64,
}

impl RemoteJournal {
    pub(super) fn of(stat: &pb::JournalStat, log_index: u64) -> Self {
        Self {
            history: History {
                journal: stat.id,
                cuts: stat.cuts,
            },
            kind: wire::kind_from_pb(stat.kind).ok(),
            tail: Offset(stat.tail),
            writer: Writer(stat.token.map_or(0, |token| token.writer)),
            appending: stat.appending,
            log_index,
        }
    }
}

/// Why a stream was closed.
#[derive(Debug, PartialEq, Eq)]
enum Closed {
    /// The mirror was stopped, or has finished.
    Done,
    /// Another file is waiting for a stream.
    GaveBack,
}

impl FileMirror {
    /// Mirrors the file until the content that it has at the mirror's stop is durable; with `once`, the present content. The reason
    /// for a failure is also in the status.
    pub(super) async fn run(mut self) -> Result<(), MirrorFault> {
        let ended = self.take_turns().await;
        if matches!(ended, Err(MirrorFault::Replaced { .. })) && self.may_go && self.is_gone().await
        {
            self.board.gone(&self.journal.journal);
            return Ok(());
        }
        if let Err(fault) = &ended {
            if self.is_by_stop(fault).await {
                let phase = FilePhase::Waiting { reason: None };
                self.board.phase(&self.journal.journal, phase, None);
                return Err(MirrorFault::Paused);
            }
            if fault.is_other_content() {
                // The journal may be the only copy of what it has: it must stay when this file is removed.
                self.sums.forget(&self.journal.journal);
                self.sums.save_news().await;
            }
            let phase = FilePhase::Stopped(fault.clone());
            self.board.phase(&self.journal.journal, phase, None);
        }
        ended
    }

    /// Whether a stop of the job has caused a fault, which the mirror then waits out.
    async fn is_by_stop(&self, fault: &MirrorFault) -> bool {
        match fault {
            MirrorFault::TakenOver { .. } => {
                epoch::may_be_stopped(&self.client, &self.journal.owner, self.epoch).await
            }
            MirrorFault::Client(error) => !self.once && is_stop(error),
            _ => false,
        }
    }

    async fn is_gone(&self) -> bool {
        let path = self.path.clone();
        let found = task::blocking(move || fs::symlink_metadata(&path)).await;
        found.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Whether the mirror copies only what the file has now, and not what is added meanwhile.
    pub(super) fn is_ending(&self) -> bool {
        self.once || *self.stop.borrow()
    }

    /// Whether the file has exactly the bytes of its complete journal.
    async fn is_unchanged(&mut self) -> Result<bool, MirrorFault> {
        let Some(found) = self.complete else {
            return Ok(false);
        };
        let _slot = self.slots.take().await; // bounds the open files
        self.board.durable(&self.journal.journal, found.tail);
        let (_, _, length) = self.check_against(&found).await?;
        Ok(length == found.tail && !self.recheck.looks_changed())
    }

    async fn take_turns(&mut self) -> Result<(), MirrorFault> {
        if self.is_unchanged().await? {
            self.board.unchanged(&self.journal.journal);
            return Ok(());
        }
        loop {
            let slot = self.slots.take().await;
            let feed = self.open().await?;
            let name = &self.journal.journal;
            let watch = feed.watch();
            self.board
                .phase(name, FilePhase::Streaming, Some(watch.clone()));
            let ended = self.stream(feed).await?;
            let durable = watch.progress().durable;
            drop(slot);
            let local = self.seen.borrow().map_or(durable, |seen| seen.length);
            let phase = if durable >= local || ended == Closed::Done {
                FilePhase::Durable
            } else {
                FilePhase::Waiting { reason: None }
            };
            self.board.phase(&self.journal.journal, phase, None);
            if ended == Closed::Done || !self.has_grown(durable).await? {
                return Ok(());
            }
        }
    }

    /// Waits until the file is longer than what was sent; false when the mirror was stopped, and the journal has all of the file.
    async fn has_grown(&mut self, sent: Offset) -> Result<bool, MirrorFault> {
        let checksum = self.sent.as_ref().map(|(_, sent)| sent.checksum);
        let checksum = checksum.unwrap_or_default();
        loop {
            self.seen.mark_unchanged();
            let is_ending = self.is_ending();
            let length = self.look_at().await?;
            if length < sent {
                return Err(self.cut(length, sent));
            }
            if length > sent {
                let file = self.open_file()?;
                if self.sendable(&file, length).await? > sent {
                    return Ok(true);
                }
            }
            if is_ending {
                let _slot = self.slots.take().await; // bounds the open files
                self.check_copy(checksum).await?;
                self.board
                    .phase(&self.journal.journal, FilePhase::Durable, None);
                return Ok(false);
            }
            tokio::select! {
                biased;
                () = stopped(&mut self.stop) => {}
                same = self.recheck.next(&self.path, checksum) => self.hold_to(same)?,
                changed = self.seen.changed() => if changed.is_err() {
                    return Ok(false);
                },
            }
        }
    }

    /// Opens the file and the journal. Waits through any outage, unless `once` is set.
    async fn open(&mut self) -> Result<Feed, MirrorFault> {
        let mut backoff = Backoff::of_streams();
        loop {
            match self.try_open().await {
                Err(fault) if fault.is_outage() && !self.once => {
                    let reason = Some(fault.to_string());
                    let phase = FilePhase::Waiting { reason };
                    self.board.phase(&self.journal.journal, phase, None);
                    time::sleep(backoff.pause()).await;
                }
                ended => return ended,
            }
        }
    }

    async fn try_open(&mut self) -> Result<Feed, MirrorFault> {
        let deadline = time::deadline(self.patience);
        let mut effect = Effect::None;
        loop {
            let found = self.look().await?;
            self.board.durable(&self.journal.journal, found.tail);
            if !found.appending || self.steal {
                let (file, sent, _) = self.check_against(&found).await?;
                match self.open_stream(&found).await {
                    Ok(stream) => {
                        self.note_new_journal(&found).await;
                        self.note_durable(sent.checksum, &stream.watch());
                        self.sums.save_news().await;
                        return Ok(Feed::new(stream, file, self.path.clone(), sent));
                    }
                    // Another writer came, or the last bytes of the previous one. It may also be an earlier open of this mirror
                    // that was given up.
                    Err(error) if has_moved(&error) => {
                        if error.effect() == Effect::Unknown {
                            effect = Effect::Unknown;
                        }
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            if Instant::now() >= deadline {
                return Err(MirrorFault::InUse {
                    journal: self.journal.clone(),
                    writer: found.writer,
                    effect,
                });
            }
            time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Opens the file, which must be able to continue the journal. Also returns what the journal has of it, and its length.
    async fn check_against(
        &mut self,
        found: &RemoteJournal,
    ) -> Result<(Arc<File>, Sent, Offset), MirrorFault> {
        let file = self.open_file()?;
        let sent = self.compare(&file, found).await?;
        let length = self.look_at().await?;
        self.sendable(&file, length).await?;
        Ok((file, sent, length))
    }

    /// The current state of the journal in the cluster, and whether somebody is writing it.
    async fn look(&self) -> Result<RemoteJournal, ClientError> {
        let found = stat(&self.client, &self.journal).await?;
        let stat = found.stat.unwrap_or_default();
        Ok(RemoteJournal::of(&stat, found.applied_index))
    }

    pub(super) fn open_file(&mut self) -> Result<Arc<File>, MirrorFault> {
        let failed = |what| move |error| (what, error);
        // To open a pipe would be to wait for its writer.
        if fs::metadata(&self.path).is_ok_and(|found| !found.is_file()) {
            return Err(self.replaced());
        }
        let opened = fs::open(&self.path).map_err(failed("open"));
        let opened = opened.and_then(|file| {
            let metadata = file.metadata().map_err(failed("inspect"))?;
            Ok((file, Seen::of(&metadata)))
        });
        match opened {
            Ok((file, seen)) if *self.id.get_or_insert(seen.id) == seen.id => {
                self.recheck.saw(seen);
                Ok(Arc::new(file))
            }
            Ok(_) => Err(self.replaced()),
            Err((_, error)) if error.kind() == io::ErrorKind::NotFound => Err(self.replaced()),
            Err((what, error)) => Err(ClientError::local(what, &self.path, error).into()),
        }
    }

    async fn open_stream(&self, found: &RemoteJournal) -> Result<AppendStream, ClientError> {
        let options = AppendOptions {
            window_bytes: WINDOW_BYTES,
            give_up_after: self.once.then(|| self.client.options().timeout),
            over: Some(found.writer),
        };
        let (journal, kind, expected) = (&self.journal, self.kind, Some(found.tail));
        AppendStream::open(&self.client, journal, kind, self.epoch, expected, options).await
    }

    /// Learns the number of a journal that did not exist before its stream was opened, to know it again.
    async fn note_new_journal(&mut self, found: &RemoteJournal) {
        if found.history.journal == 0
            && let Ok(new) = self.look().await
            && let Some((history, _)) = &mut self.sent
        {
            *history = new.history;
        }
    }

    /// Streams the present content and what is added, and closes the stream once everything is durable.
    async fn stream(&mut self, mut feed: Feed) -> Result<Closed, MirrorFault> {
        let (from, watch) = (feed.end(), feed.watch());
        let closed = self.send(&mut feed).await?;
        let (_, sent) = feed.close().await?;

        // With `once`, a file of which nothing was sent has been compared just now.
        let is_compared = self.once && sent.checksum.end == from && !self.recheck.looks_changed();
        if closed == Closed::Done && !is_compared {
            self.check_copy(sent.checksum).await?;
        }
        self.note_durable(sent.checksum, &watch);
        if let Some((_, known)) = &mut self.sent {
            *known = sent;
        }
        Ok(closed)
    }

    /// Sends until there is a reason to close the stream.
    async fn send(&mut self, feed: &mut Feed) -> Result<Closed, MirrorFault> {
        let (mut stop, mut watch) = (self.stop.clone(), feed.watch());
        let (began, slots) = (Instant::now(), self.slots.clone());
        let mut goal = None;
        let mut marked = feed.sent().checksum;
        let (mut noted, mut writer) = (marked, None);
        loop {
            if watch.progress().durable >= marked.end {
                noted = std::mem::replace(&mut marked, feed.sent().checksum);
            }
            self.note_durable(noted, &watch);
            if writer.replace(watch.writer()) != Some(watch.writer()) {
                self.sums.save_news().await;
            }

            self.seen.mark_unchanged();
            let is_ending = self.is_ending();
            let length = self.look_at().await?;
            let end = match is_ending {
                true => *goal.get_or_insert(length),
                false => length,
            };
            if length < end.max(feed.end()) {
                return Err(self.cut(length, feed.end()));
            }
            let end = self.sendable(&feed.file(), end).await?;
            let has_more = feed.end() < end;
            if is_ending && !has_more {
                return Ok(Closed::Done);
            }
            if !is_ending && slots.are_wanted() && began.elapsed() >= TURN {
                return Ok(Closed::GaveBack);
            }
            if let AppendPhase::Failed(error) = watch.phase() {
                return Err(error.into());
            }
            let is_idle = !has_more && watch.progress().durable >= feed.end();
            let sent = feed.sent().checksum;
            tokio::select! {
                biased;
                () = stopped(&mut stop), if !is_ending => {}
                same = self.recheck.next(&self.path, sent), if !is_ending => self.hold_to(same)?,
                taken = feed.send(end), if has_more => match taken {
                    Ok(()) => {}
                    Err(FeedError::Changed) => return Err(self.replaced()),
                    Err(FeedError::Client(error)) => return Err(error.into()),
                },
                changed = self.seen.changed(), if !has_more => if changed.is_err() {
                    return Ok(Closed::Done);
                },
                _ = watch.changed(), if !has_more => {}
                () = slots.wanted(), if is_idle => return Ok(Closed::GaveBack),
                () = time::sleep_until(began + TURN), if !has_more && slots.are_wanted() => {}
            }
        }
    }

    fn note_durable(&self, sent: Checksum, stream: &AppendWatch) {
        if let Some((history, _)) = self.sent {
            let line = Line {
                history,
                sent,
                writer: stream.writer(),
            };
            self.sums.set(&self.journal.journal, line);
        }
    }

    /// Looks at the file, which must still be the same one; returns its length.
    async fn look_at(&mut self) -> Result<Offset, MirrorFault> {
        let path = self.path.clone();
        let seen = match task::blocking(move || fs::metadata(&path)).await {
            Ok(metadata) => Seen::of(&metadata),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(self.replaced()),
            Err(error) => return Err(ClientError::local("inspect", &self.path, error).into()),
        };
        if Some(seen.id) != self.id {
            return Err(self.replaced());
        }
        self.recheck.saw(seen);
        Ok(seen.length)
    }

    fn cut(&self, local: Offset, sent: Offset) -> MirrorFault {
        MirrorFault::Cut {
            path: self.path.clone(),
            journal: self.journal.clone(),
            local,
            sent,
        }
    }

    pub(super) fn replaced(&self) -> MirrorFault {
        MirrorFault::Replaced {
            path: self.path.clone(),
            journal: self.journal.clone(),
        }
    }
}

/// Whether the journal has changed since it was looked at.
fn has_moved(error: &ClientError) -> bool {
    matches!(
        error.rejected(),
        Some(Rejected::OpenedMeanwhile { .. } | Rejected::WrongOffset { .. })
    )
}
