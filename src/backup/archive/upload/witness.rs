//! Proves that a follower has the same archive as the leader. Equal settings do not: each server may have its own directory of that name.

use std::{fmt, sync::Arc};

use super::{Pace, explain, receipt::Receipt};
use crate::{
    backup::archive::{
        Archive,
        chain::{Chain, ChainId},
        format::Segment,
        job::{JobChainId, manifest::ManifestName},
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
}

/// Fails with the reason unless the archive has this segment or manifest, or a later one: this one
/// may have been pruned.
async fn find(archive: &Archive, name: &str) -> Result<(), String> {
    let manifest = name.split_once("/manifests/");
    let manifest =
        manifest.and_then(|(id, name)| JobChainId::parse(id).zip(ManifestName::parse(name)));
    let is_there = match (Witness::parse(name), manifest) {
        (Some(Witness { chain, segment }), _) => {
            let newest = Chain::new(archive, chain).newest().await;
            newest.map(|it| it.iter().any(|it| it.0 >= segment))
        }
        (_, Some((id, name))) => {
            let newest = Chain::new(archive, id).manifests(|_| true).await;
            newest.map(|it| it.iter().any(|it| it.number >= name.number))
        }
        // A later release may name other objects.
        _ => Ok(true),
    };
    match is_there {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!(
            "they are missing from {archive} as that member sees it"
        )),
        Err(error) => Err(explain(&error.for_server())),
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
    let mut missed = None::<String>;
    let mut due = Instant::now();
    loop {
        time::sleep(pace.witness).await;
        let uploads = Box::pin(leaders_uploads(&feed, &client))
            .await
            .unwrap_or_default();
        let mut why = None;
        if let Some(newest) = Witness::parse(&uploads.newest_object) {
            receipt
                .raise(newest.chain.cluster, JournalId(uploads.archived_journal))
                .await;
        }
        match Some(uploads.newest_object).filter(|it| !it.is_empty()) {
            None => missed = None,
            Some(newest) => {
                if Instant::now() < due {
                    continue;
                }
                let earlier = missed.take();
                if find(&archive, &newest).await.is_ok() {
                    due = Instant::now() + pace.survey.saturating_sub(pace.witness);
                } else {
                    missed = Some(newest);
                    // A network file system shows new names late, so only the miss of an earlier round counts.
                    if let Some(earlier) = earlier {
                        why = find(&archive, &earlier).await.err();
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
