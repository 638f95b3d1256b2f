//! Proves that a follower has the same archive as the leader. Equal settings do not: each server may have its own directory of that name.

use std::{fmt, sync::Arc};

use super::{Pace, explain, receipt::Receipt};
use crate::{
    backup::archive::{
        Archive,
        chain::{Chain, ChainId},
        format::Segment,
    },
    client::Client,
    console::nodes::ask_all,
    domain::JournalId,
    env::time::{self, Instant},
    node::ArchiveFeed,
    pb,
};

/// A segment that the leader has uploaded, and names in its status.
#[derive(Clone)]
pub(super) struct Witness {
    pub(super) chain: ChainId,
    pub(super) segment: Segment,
}

impl fmt::Display for Witness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/segments/{}", self.chain, self.segment)
    }
}

impl Witness {
    fn parse(name: &str) -> Option<Self> {
        let (chain, segment) = name.split_once("/segments/")?;
        Some(Self {
            chain: ChainId::parse(chain)?,
            segment: Segment::parse(segment)?,
        })
    }

    /// Fails with the reason unless the archive has this segment, or a later one: this one may have been pruned.
    async fn find(&self, archive: &Archive) -> Result<(), String> {
        match Chain::new(archive, self.chain.clone()).newest().await {
            Ok(newest) if newest.iter().any(|it| it.0 >= self.segment) => Ok(()),
            Ok(_) => Err(format!("its own {archive} lacks them")),
            Err(error) => Err(explain(&error.for_server())),
        }
    }
}

/// Looks for the leader's uploads whenever this member follows, until the process ends.
pub(super) async fn watch(
    archive: Archive,
    pace: Pace,
    feed: ArchiveFeed,
    client: Client,
    receipt: Arc<Receipt>,
) {
    let mut missed = None::<Witness>;
    let mut due = Instant::now();
    loop {
        time::sleep(pace.witness).await;
        let uploads = Box::pin(leaders_uploads(&feed, &client))
            .await
            .unwrap_or_default();
        let mut why = None;
        match Witness::parse(&uploads.newest_object) {
            None => missed = None,
            Some(newest) => {
                receipt
                    .raise(newest.chain.cluster, JournalId(uploads.archived_journal))
                    .await;
                if Instant::now() < due {
                    continue;
                }
                let earlier = missed.take();
                if newest.find(&archive).await.is_ok() {
                    due = Instant::now() + pace.survey.saturating_sub(pace.witness);
                } else {
                    missed = Some(newest);
                    // A network file system shows new names late, so only the miss of an earlier round counts.
                    if let Some(earlier) = earlier {
                        why = earlier.find(&archive).await.err();
                    }
                }
            }
        }
        feed.report(|stat| stat.unshared = why.unwrap_or_default());
    }
}

/// `None` unless another member leads, has the same settings, and can write its archive.
async fn leaders_uploads(feed: &ArchiveFeed, client: &Client) -> Option<pb::ArchiveUploadStat> {
    let own = feed.reported().filter(|it| it.uploads.is_none())?;
    let cluster = feed.cluster()?.to_string();
    let members = ask_all(client)
        .await
        .into_iter()
        .filter_map(|(_, answer)| answer.ok());
    members
        .filter(|it| it.cluster_id == cluster)
        .filter_map(|it| it.archive)
        .filter(|it| it.location == own.location && it.key_id == own.key_id)
        .find_map(|it| it.uploads.filter(|it| it.problem.is_empty()))
}
