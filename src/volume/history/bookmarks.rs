//! The bookmarks of a worker of `run`, and what its hosts tell the servers about their disks.

use super::locate::NO_HISTORY;
use crate::{
    client::{
        Client, ClientError,
        call::{NodeCall, stub},
        calls::unary,
    },
    codec::wire::worker_to_pb,
    domain::WorkerRef,
    env::rng,
    pb::{self, Bookmark, change_timeline::Change, workers_client::WorkersClient},
};

fn request(worker: &WorkerRef, change: Change) -> pb::ChangeTimeline {
    pb::ChangeTimeline {
        worker: Some(worker_to_pb(worker)),
        at_unix_ms: 0,
        change: Some(change),
    }
}

fn with_timeline(
    mut found: pb::LocateResponse,
    what: &str,
) -> Result<(pb::Timeline, pb::LocateResponse), ClientError> {
    let timeline = found.timeline.take().ok_or_else(|| ClientError::Refused {
        what: what.into(),
        why: NO_HISTORY.into(),
    })?;
    Ok((timeline, found))
}

impl Client {
    /// A worker's history with its timeline; refuses to do `what` if it has none.
    pub(crate) async fn timeline(
        &self,
        worker: &WorkerRef,
        what: &str,
    ) -> Result<(pb::Timeline, pb::LocateResponse), ClientError> {
        with_timeline(self.ask_for(worker, 0).await?, what)
    }

    /// The bookmarks, each with about the bytes that its removal frees, if the servers count them.
    pub(crate) async fn list_bookmarks(
        &self,
        worker: &WorkerRef,
    ) -> Result<Vec<(Bookmark, Option<u64>)>, ClientError> {
        let found = self.ask_for(worker, u64::MAX).await?;
        let (timeline, found) =
            with_timeline(found, &format!("list the bookmarks of worker {worker}"))?;
        let mut bytes = found.exclusive_bytes.into_iter();
        Ok(timeline
            .bookmarks
            .into_iter()
            .map(|it| (it, bytes.next()))
            .collect())
    }

    /// Names what is durable now. A bookmark that `expires` lasts for the job's retention.
    pub(crate) async fn add_bookmark(
        &self,
        worker: &WorkerRef,
        name: &str,
        expires: bool,
    ) -> Result<Bookmark, ClientError> {
        let (what, id) = (format!("bookmark worker {worker} as {name}"), rng::u64());
        if self.find_bookmark(worker, name, &what).await?.is_none() {
            let new = Bookmark {
                name: name.into(),
                id,
                expires,
                ..Bookmark::default()
            };
            self.change_bookmark(request(worker, Change::AddBookmark(new)), &what)
                .await?;
        }
        let own = self
            .find_bookmark(worker, name, &what)
            .await?
            .filter(|it| it.id == id);
        own.ok_or_else(|| ClientError::Refused {
            what,
            why: "that name is taken; choose another, or remove the bookmark with --rm".into(),
        })
    }

    pub(crate) async fn remove_bookmark(
        &self,
        worker: &WorkerRef,
        name: &str,
    ) -> Result<Bookmark, ClientError> {
        let what = format!("remove bookmark {name} of worker {worker}");
        let Some(old) = self.find_bookmark(worker, name, &what).await? else {
            return Err(ClientError::Refused {
                what,
                why: "the worker has no such bookmark; --list shows its bookmarks".into(),
            });
        };
        self.change_bookmark(request(worker, Change::RemoveBookmark(old.clone())), &what)
            .await?;
        Ok(old)
    }

    async fn find_bookmark(
        &self,
        worker: &WorkerRef,
        name: &str,
        what: &str,
    ) -> Result<Option<Bookmark>, ClientError> {
        Ok(self
            .timeline(worker, what)
            .await?
            .0
            .bookmarks
            .into_iter()
            .find(|it| it.name == name))
    }

    async fn change_bookmark(
        &self,
        request: pb::ChangeTimeline,
        what: &str,
    ) -> Result<(), ClientError> {
        let plan = self.plan(what, true);
        unary!(self, plan, WorkersClient.bookmark(request)).map(drop)
    }

    pub(crate) async fn report_space(
        &self,
        worker: &WorkerRef,
        space: pb::HostSpace,
    ) -> Result<(), ClientError> {
        let (plan, request) = (
            self.plan("report this host's free space", true),
            request(worker, Change::HostSpace(space)),
        );
        unary!(self, plan, WorkersClient.report_space(request)).map(drop)
    }
}
