//! Replays a volume while its journal arrives, for a disk that cannot hold both. Such a restore reads from one member at a time, and
//! begins anew after an interruption.

use std::io;

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::{
    client::{
        Client, ClientError,
        local_journal::{ReadAt, Segments},
        restore::{
            fetch::Fetched,
            staging::{Staging, around},
        },
    },
    domain::{JournalRef, Offset, OffsetRange},
    env::sync::Mutex,
};

/// Most answers of a read that wait for the replay.
const PIECES_MAX: usize = 8;

pub(in crate::client::restore) type Piece = (Offset, Bytes);

/// A journal that can be read once, from front to back.
pub(in crate::client::restore) struct Arriving(Mutex<(mpsc::Receiver<Piece>, Piece)>);

impl Arriving {
    pub(in crate::client::restore) fn channel() -> (mpsc::Sender<Piece>, Self) {
        let (sender, pieces) = mpsc::channel(PIECES_MAX);
        (sender, Self(Mutex::new((pieces, Piece::default()))))
    }
}

impl ReadAt for Arriving {
    fn fill(&self, mut buffer: &mut [u8], mut at: u64) -> io::Result<()> {
        let (pieces, piece) = &mut *self.0.lock();
        while !buffer.is_empty() {
            let within = at
                .checked_sub(piece.0.0)
                .ok_or(io::ErrorKind::NotSeekable)?;
            match usize::try_from(within)
                .ok()
                .and_then(|it| piece.1.get(it..))
            {
                None | Some([]) => {
                    *piece = pieces.blocking_recv().ok_or(io::ErrorKind::UnexpectedEof)?
                }
                Some(data) => at += io::Write::write(&mut buffer, data)? as u64,
            }
        }
        Ok(())
    }
}

/// The journal of a volume in the cluster.
pub(in crate::client::restore) struct Source<'a> {
    pub(in crate::client::restore) client: &'a Client,
    pub(in crate::client::restore) journal: JournalRef,
    pub(in crate::client::restore) padding: OffsetRange,
    pub(in crate::client::restore) tail: Offset,
}

impl Source<'_> {
    /// Its bytes, which arrive while the future is awaited.
    pub(in crate::client::restore) fn stream(
        &self,
    ) -> (Arriving, impl Future<Output = Result<Fetched, ClientError>>) {
        let (sender, arriving) = Arriving::channel();
        let feed = async move {
            let mut fetched = Fetched::new();
            let members = fetched.entry(self.journal.journal.clone()).or_default();
            for part in around(self.padding, self.tail) {
                let mut read = self
                    .client
                    .read_with_base(&self.journal, self.padding.to, (part.from, part.to))
                    .await?;
                while let Some(piece) = read.next().await? {
                    if let Some(member) = read.member() {
                        *members.entry(member.to_owned()).or_default() += piece.1.len() as u64;
                    }
                    if sender.send(piece).await.is_err() {
                        return Ok(fetched); // the replay says why it has ended
                    }
                }
            }
            Ok(fetched)
        };
        (arriving, feed)
    }

    /// Fetches its last records, with which the local journal begins.
    pub(in crate::client::restore) async fn fetch_end(
        &self,
        staging: &Staging,
        from: Offset,
    ) -> Result<(), ClientError> {
        let failed = |e| ClientError::local("write", staging.journal(&self.journal.journal), e);
        let file = Segments::open(&staging.journals(), &self.journal.journal).map_err(failed)?;
        let mut read = self
            .client
            .read_with_base(&self.journal, self.padding.to, (from, self.tail))
            .await?;
        while let Some((at, data)) = read.next().await? {
            file.write_all_at(&data, at).map_err(failed)?;
        }
        Ok(())
    }
}
