//! How far the snapshot has arrived that this node needs to follow: for people.

use std::{fmt, time::Duration};

use crate::{
    domain::{ByteSize, NodeId},
    env::time::Instant,
    raft::snapshot::OfferedImage,
};

/// A transfer in which nothing has arrived for this long has stalled.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// A snapshot that is being received. Displayed as what the node does, or what it needs.
#[derive(Debug, Clone)]
pub(super) struct Progress {
    pub(super) image: OfferedImage,
    pub(super) from: NodeId,
    /// Size of the whole snapshot.
    pub(super) bytes: u64,
    pub(super) step: Step,
    /// When the last step was taken.
    pub(super) at: Instant,
}

/// What happens to the snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// So many bytes are here.
    Receiving(u64),
    /// All is here and is read.
    Verifying,
    /// The disk has too little free space, by so many bytes.
    NoRoom(u64),
    /// No store made it like this.
    Damaged,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, bytes) = (self.from, ByteSize(self.bytes));
        match self.step {
            Step::Receiving(received) => {
                let received = ByteSize(received);
                write!(
                    f,
                    "it is behind and receives a snapshot from {from}: {received} of {bytes} are here"
                )?;
                let silence = self.at.elapsed();
                if silence > STALLED_AFTER {
                    let silence = silence.as_secs();
                    write!(
                        f,
                        ", and nothing has come for {silence} s: check the network between them"
                    )?;
                }
                Ok(())
            }
            Step::Verifying => write!(
                f,
                "it is behind, and checks the snapshot of {bytes} that {from} has sent"
            ),
            Step::Damaged => write!(
                f,
                "it is behind, and the snapshot of {bytes} that {from} has sent is corrupt: {from} checks its own copy and builds another; if \
                 none comes, replace {from}"
            ),
            Step::NoRoom(missing) => {
                let missing = ByteSize(missing);
                write!(
                    f,
                    "it is behind, and its disk has no room for the snapshot of {bytes} that {from} offers: free {missing} more"
                )
            }
        }
    }
}
