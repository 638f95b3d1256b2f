//! Sends a growing file into a journal, block by block.

use std::{io, path::PathBuf, sync::Arc};

use bytes::Bytes;

use super::content::Sent;
use crate::client::AppendWatch;
use crate::{
    client::{
        AppendProgress, AppendStream, ClientError,
        local_journal::{ReadAt, read_block},
    },
    domain::Offset,
    env::{fs::File, task},
};

/// Bytes read at a time.
const BLOCK_BYTES: u64 = 256 * 1024;

/// A file on its way into its journal.
#[derive(Debug)]
pub(crate) struct Feed<F = File> {
    stream: AppendStream,
    file: Arc<F>,
    path: PathBuf,
    sent: Sent,
    /// Bytes behind `sent` that were read, and of which the stream may have taken some already.
    block: Bytes,
    /// Whether the task reads the file itself. That saves two thread switches, but may block a runtime, which must not be a user's.
    pub(super) reads_inline: bool,
}

/// Why no more of a file can be sent.
#[derive(Debug)]
pub(crate) enum FeedError {
    /// The last bytes that were sent are not in the file any more.
    Changed,
    Client(ClientError),
}

impl From<ClientError> for FeedError {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl<F: ReadAt> Feed<F> {
    /// Sends what follows `sent`, which ends where the stream was opened.
    pub(crate) fn new(stream: AppendStream, file: Arc<F>, path: PathBuf, sent: Sent) -> Self {
        Self {
            stream,
            file,
            path,
            sent,
            block: Bytes::new(),
            reads_inline: false,
        }
    }

    /// Everything before this offset was given to the stream.
    pub(crate) fn end(&self) -> Offset {
        self.stream.end()
    }

    pub(crate) fn file(&self) -> Arc<F> {
        self.file.clone()
    }

    pub(crate) fn watch(&self) -> AppendWatch {
        self.stream.watch()
    }

    /// What was given to the stream.
    pub(crate) fn sent(&mut self) -> &Sent {
        let taken = self.stream.end().since(self.sent.checksum.end);
        let taken = usize::try_from(taken).map_or(self.block.len(), |n| n.min(self.block.len()));
        self.sent.add(&self.block.split_to(taken));
        &self.sent
    }

    /// Sends the next bytes before `to`, at most one block. Cancelling this loses nothing.
    ///
    /// # Errors
    /// `Changed`; or the error that ended the stream for good, or of the file.
    pub(crate) async fn send(&mut self, to: Offset) -> Result<(), FeedError> {
        self.sent();
        if self.block.is_empty() {
            self.block = self.read(to).await?;
        }
        self.stream.append(self.block.clone()).await?;
        self.sent();
        Ok(())
    }

    /// Reads the next block. The last bytes before it must be those that were sent: a file that was cut and written anew would
    /// otherwise get an old beginning and a new end.
    async fn read(&self, to: Offset) -> Result<Bytes, FeedError> {
        let (end, before) = (self.sent.checksum.end, self.sent.last.len());
        let next = usize::try_from(to.since(end).min(BLOCK_BYTES)).unwrap_or(0);
        let from = Offset(end.0.saturating_sub(before as u64));
        let file = self.file.clone();
        let read = move || read_block(&file, from, before + next);
        let block = if self.reads_inline {
            read()
        } else {
            task::blocking(read).await
        };
        let mut block = match block {
            Ok(block) => block,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(FeedError::Changed);
            }
            Err(error) => return Err(ClientError::local("read", &self.path, error).into()),
        };
        if block.split_to(before) != self.sent.last {
            return Err(FeedError::Changed);
        }
        Ok(block)
    }

    /// Waits until everything sent is durable, and closes the stream.
    ///
    /// # Errors
    /// The error that ended the stream for good.
    pub(crate) async fn close(mut self) -> Result<(AppendProgress, Sent), ClientError> {
        self.sent();
        Ok((self.stream.close().await?, self.sent))
    }
}
