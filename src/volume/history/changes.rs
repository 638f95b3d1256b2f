//! Finds when files were created, written, renamed and removed, in the kept records.

use std::{
    collections::{HashMap, VecDeque},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use bytes::Bytes;

use super::names::Names;
use crate::{
    client::{
        Client, ClientError, Floor,
        read_files::{Answer, FilesReader},
        volume::format::{self, Name, Slot},
    },
    codec::ops::{OpReader, OpenGroup, Record},
    domain::{Offset, WorkerRef},
    pb::{self, file_part::Content},
    rules::history::Marks,
};

/// A name that was created (no `from`), removed (no `to`) or renamed, or a new version of the file `to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileChange {
    /// The positions just before it and just after it.
    pub(crate) before: u64,
    pub(crate) after: u64,
    pub(crate) from: Option<PathBuf>,
    pub(crate) to: Option<PathBuf>,
    /// Of a version: the time of its last write.
    pub(crate) written_unix_ms: Option<u64>,
}

impl Client {
    /// The newest `count_max` changes that concern a path, the oldest first, and how many there are in all. `on_bytes` is told how
    /// much was read.
    pub(crate) async fn file_changes(
        &self,
        worker: &WorkerRef,
        (path, count_max): (&Path, usize),
        on_bytes: impl Fn(u64),
    ) -> Result<(VecDeque<FileChange>, usize), ClientError> {
        let (_, found) = self
            .timeline(worker, &format!("list the changes of worker {worker}"))
            .await?;
        let journal = worker.journal(format::journal_name());
        let mut listing = Listing {
            path,
            count_max,
            now_unix_ms: found.now_unix_ms,
            on_bytes,
            bytes: 0,
            changes: VecDeque::new(),
            count: 0,
            span: Span::default(),
        };
        for span in found.spans.iter().filter(|it| it.from < it.to) {
            let client = self.with_beginning(Offset(span.from));
            let _hold = client.hold(journal.clone());
            let stat = client
                .stat(&journal, Floor::Linearizable)
                .await?
                .stat
                .unwrap_or_default();
            if stat.own_from().0 >= span.to {
                continue; // dropped meanwhile
            }
            let request = pb::ReadFilesRequest {
                since: Some(stat.own_from().0),
                records_of: Name::FILE.into(),
                writes_of: Some(pb::WritesOf {
                    name: Bytes::copy_from_slice(path.file_name().unwrap_or_default().as_bytes()),
                }),
                ..pb::ReadFilesRequest::at(&stat, Offset(span.to))
            };
            Box::pin(listing.read_span(&client, worker, request)).await?;
        }
        Ok((listing.changes, listing.count))
    }
}

/// The changes that were found so far.
struct Listing<'a, F> {
    path: &'a Path,
    count_max: usize,
    now_unix_ms: u64,
    on_bytes: F,
    bytes: u64,
    changes: VecDeque<FileChange>,
    count: usize,
    span: Span,
}

/// A base and the records after it, as far as they were read.
#[derive(Default)]
struct Span {
    /// The records before this offset are not listed.
    news_from: u64,
    /// The offset of the last part. A read that begins anew repeats those up to here.
    last: Option<u64>,
    names: Names,
    group: OpenGroup,
    /// For each inode, the number of its last version among all changes.
    versions: HashMap<usize, usize>,
}

impl<F: Fn(u64)> Listing<'_, F> {
    async fn read_span(
        &mut self,
        client: &Client,
        worker: &WorkerRef,
        request: pb::ReadFilesRequest,
    ) -> Result<(), ClientError> {
        self.span = Span {
            news_from: request.since.unwrap_or_default(),
            ..Span::default()
        };
        let mut reader = FilesReader::new(client, worker, request);
        while let Answer::Parts(answer) = reader.next().await? {
            for part in answer.parts {
                let is_new = self.span.last < Some(part.offset);
                self.span.last = self.span.last.max(Some(part.offset));
                match part.content {
                    Some(Content::Record(record)) if is_new => {
                        self.add_record(part.offset, record)?
                    }
                    // Another server may have joined other records into this part.
                    Some(Content::Written(it)) => {
                        self.add_writes(&part.path, (part.offset, is_new), it)
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn add_record(&mut self, before: u64, data: Bytes) -> Result<(), ClientError> {
        let malformed = |source| ClientError::MalformedJournal {
            journal: format::journal_name(),
            source,
        };
        self.bytes += data.len() as u64;
        (self.on_bytes)(self.bytes);
        let mut records = OpReader::new(before);
        records.push(data);
        while let Some(record) = records.next_record().map_err(malformed)? {
            self.span.group.note(&record);
            let Record::Op { record, .. } = record else {
                continue;
            };
            // A base and a full upload only repeat the table.
            let is_news = before >= self.span.news_from && self.span.group.0.is_none();
            for change in self.span.names.apply(&record.op, is_news) {
                self.span.versions.remove(&change.inode);
                self.add(FileChange {
                    before,
                    after: records.offset(),
                    from: change.from,
                    to: change.to,
                    written_unix_ms: None,
                });
            }
        }
        Ok(())
    }

    /// A version begins when a file is emptied, or is written after a pause.
    fn add_writes(&mut self, data_path: &[u8], (before, is_new): (u64, bool), it: pb::Written) {
        let Some(inode) = str::from_utf8(data_path).ok().and_then(format::inode_of) else {
            return;
        };
        let path = self
            .span
            .names
            .paths(inode)
            .find(|it| it.starts_with(self.path));
        let last = self.span.versions.get(&inode);
        let last = last.and_then(|nth| (nth + self.changes.len()).checked_sub(self.count));
        let goes_on = |last: &&mut FileChange| {
            let last_ms = last.written_unix_ms.unwrap_or_default();
            // Older times are coarser.
            let pause_ms = 2 * Marks::step_ms(self.now_unix_ms.saturating_sub(last_ms));
            last.to == path && !(it.is_emptied && is_new) && it.unix_ms < last_ms + pause_ms
        };
        if let Some(last) = last
            .and_then(|nth| self.changes.get_mut(nth))
            .filter(goes_on)
        {
            if it.end > last.after && before >= last.before {
                (last.after, last.written_unix_ms) = (it.end, Some(it.unix_ms));
            }
        } else if is_new && path.is_some() {
            self.span.versions.insert(inode, self.count);
            self.add(FileChange {
                before,
                after: it.end,
                from: None,
                to: path,
                written_unix_ms: Some(it.unix_ms),
            });
        }
    }

    fn add(&mut self, change: FileChange) {
        if change.concerns(self.path) {
            self.count += 1;
            self.changes.push_back(change);
            self.changes
                .drain(..self.changes.len().saturating_sub(self.count_max));
        }
    }
}

impl FileChange {
    /// Whether it is at or below a path, or moves a directory above it.
    fn concerns(&self, path: &Path) -> bool {
        let is_rename = self.from.is_some() && self.to.is_some();
        self.from
            .iter()
            .chain(&self.to)
            .any(|it| it.starts_with(path) || is_rename && path.starts_with(it))
    }
}
