//! Fills the log, so that snapshots are made and the log behind them is purged: the other clients write too little for that.
//!
//! Its journals are not in the history, but members compare the hash of all they have in the end.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use dos_cluster::{
    client::{AppendOptions, AppendStream, Client, ClientError},
    domain::{JournalKind, JournalRef},
};
use dos_jepsen::workload::Load;
use tokio::time::sleep;

/// A job of its own: what a round's job holds is read whole in the end.
const WORKER: &str = "bulk/w";
const PIECE_BYTES: usize = 64 << 10;
/// About 1 MB/s.
const PAUSE: Duration = Duration::from_millis(60);
/// A journal is removed then, for the disks are small.
const JOURNAL_PIECES: usize = 512;

/// Writes and removes journals until the round drains. What fails is tried again.
pub(super) async fn run(load: Load) -> Result<()> {
    let mut journals = (0_u64..).map(|number| format!("{WORKER}/{}-{number}", load.job).parse());
    let mut dice = load.dice(WORKER);
    while !load.drains()
        && let Some(journal) = journals.next()
    {
        let journal: JournalRef = journal?;
        while !load.drains() {
            match fill_and_remove(&load, &journal, load.client(&mut dice)).await {
                Ok(()) => break,
                Err(_) => sleep(PAUSE).await,
            }
        }
    }
    Ok(())
}

async fn fill_and_remove(
    load: &Load,
    journal: &JournalRef,
    client: Client,
) -> Result<(), ClientError> {
    let (epoch, _) = client.open_worker(&journal.owner, None).await?;
    let mut options = AppendOptions::of(&client);
    options.give_up_after = Some(Duration::from_secs(8));
    let mut appends =
        AppendStream::open(&client, journal, JournalKind::Raw, epoch, None, options).await?;
    let piece = Bytes::from(vec![b'x'; PIECE_BYTES]);
    for _ in 0..JOURNAL_PIECES {
        if load.drains() {
            break;
        }
        appends.append(piece.clone()).await?;
        sleep(PAUSE).await;
    }
    appends.close().await?;
    client.delete_journal(journal).await
}
