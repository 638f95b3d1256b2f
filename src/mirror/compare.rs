//! Makes sure that a file begins with what its journal has: before it is followed, and when it has changed.

use std::{io, sync::Arc};

use super::{
    fault::MirrorFault,
    file::{FileMirror, History, RemoteJournal},
    recheck::find,
};
use crate::{
    client::{
        ClientError, Floor,
        mirror::content::{Checksum, Sent, compare},
    },
    domain::Offset,
    env::fs::File,
};

/// Most threads that read one file while the mirror waits for the result.
const THREADS: usize = 4;

impl FileMirror {
    /// Makes sure that the file begins with everything that the cluster has. What this mirror has sent or compared before is not
    /// compared again: [`Recheck`](super::recheck::Recheck) reads it again.
    pub(super) async fn compare(
        &mut self,
        file: &Arc<File>,
        found: &RemoteJournal,
    ) -> Result<Sent, MirrorFault> {
        let (history, tail) = (found.history, found.tail);
        let local = self
            .recheck
            .latest()
            .map_or(Offset::ZERO, |seen| seen.length);
        if local < tail {
            return Err(MirrorFault::Shorter {
                path: self.path.clone(),
                journal: self.journal.clone(),
                local,
                tail,
            });
        }
        let known = match self.sent.take() {
            None => self.recall(file, found).await,
            known => known,
        };
        let known = known.filter(|(known, sent)| *known == history && sent.checksum.end <= tail);
        let (_, sent) = self
            .sent
            .insert(known.unwrap_or((history, Sent::default())));
        if sent.checksum.end == tail {
            return Ok(sent.clone());
        }
        let floor = Floor::LogIndex(found.log_index);
        let (from, name) = (sent.checksum.end, &self.journal.journal);
        let journal = self.client.read(&self.journal, from, Some(tail), floor);
        let same = |bytes: &[u8]| {
            sent.add(bytes);
            self.board.compared(name, sent.checksum.end, tail);
        };
        match compare(journal.await?, file, &self.path, same).await? {
            None => Ok(sent.clone()),
            Some(difference) => Err(MirrorFault::Different {
                path: self.path.clone(),
                journal: self.journal.clone(),
                bytes: tail.since(difference.at),
                tail,
                here: difference.here,
                there: difference.there,
            }),
        }
    }

    /// What an earlier mirror has sent of the file, if the file still begins with it.
    async fn recall(&self, file: &Arc<File>, found: &RemoteJournal) -> Option<(History, Sent)> {
        let name = &self.journal.journal;
        let known = self.sums.get(name, found.history).map(|line| line.sent);
        let known = known.filter(|known| known.end <= found.tail)?;
        let done = |end| self.board.compared(name, end, found.tail);
        // Whatever is wrong with the file, the comparison with the journal will tell.
        let sent = find(file, known, THREADS, done).await.ok().flatten()?;
        Some((found.history, sent))
    }

    /// Makes sure at the mirror's end that what was sent is in the file, and not made of bytes of different times.
    pub(super) async fn check_copy(&mut self, sent: Checksum) -> Result<(), MirrorFault> {
        let (file, name) = (self.open_file()?, &self.journal.journal);
        let done = |end| self.board.compared(name, end, sent.end);
        let found = find(&file, sent, THREADS, done).await;
        self.hold_to(found.map(|found| found.is_some()))
    }

    /// Handles the end of a check whether what was sent is still in the file.
    pub(super) fn hold_to(&self, is_same: io::Result<bool>) -> Result<(), MirrorFault> {
        match is_same {
            Ok(true) => Ok(()),
            Ok(false) => Err(self.replaced()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(self.replaced()),
            Err(error) => Err(ClientError::local("read", &self.path, error).into()),
        }
    }
}
