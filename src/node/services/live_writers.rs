//! Refuses to fence a writer that is alive, unless the request has consent for that.
//!
//! A writer is alive if a member hears from the connection of one of its append streams. Members ping
//! their clients each second, so that holds for an idle writer too. A killed process has no connection
//! any more, and a lost or paused machine is silent. The programs of `run` have a lease instead.

use std::time::Duration;

use tonic::{Status, metadata::MetadataMap};

use super::{deadline, reads};
use crate::{
    domain::{FencingToken, JournalId, JournalName, Rejected, WorkerRef, limits::WRITER_WATCH_MAX},
    env::time::{self, Instant},
    node::{append::StreamsElsewhere, context::NodeContext, status::NodeError},
    rules::State,
};

/// A client that has lost its member opens its streams again within this time.
const WATCH: Duration = Duration::from_millis(2_250);
/// The last bytes of a process that was killed just before the request may still be on their way.
const LAST_BYTES_WITHIN: Duration = Duration::from_millis(250);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The writers that have not closed their journals, each with the refusal that protects it.
fn open_writers(
    state: &State,
    (workers, only): (&[WorkerRef], Option<&JournalName>),
) -> Vec<((JournalId, FencingToken), Rejected)> {
    let workers = workers.iter().flat_map(|it| state.worker(it));
    let mut open = Vec::new();
    for worker in workers.filter(|it| !it.is_program()) {
        let journals = worker
            .journals
            .values()
            .flat_map(|id| state.journal_by_id(*id));
        open.extend(
            journals
                .filter(|it| it.writer_open && only.is_none_or(|only| it.name == *only))
                .map(|it| {
                    let (worker, kind) = (worker.name.clone(), worker.kind);
                    ((it.id, it.token), Rejected::WriterIsAlive { worker, kind })
                }),
        );
    }
    open
}

/// Returns at once unless one of the workers has an open writer: of any journal, or `only` of that one.
pub(super) async fn refuse_live(
    context: &NodeContext,
    call: &MetadataMap,
    workers: &[WorkerRef],
    only: Option<&JournalName>,
) -> Result<(), Status> {
    let until = deadline(call, context.config.request_timeout);
    let (view, _) = reads::view(context, call, None).await?;
    let (active, began) = (context.active()?, Instant::now());
    loop {
        let open = open_writers(&view.read(), (workers, only));
        if open.is_empty() {
            return Ok(());
        }
        let watched = began.elapsed();
        let mut streams = StreamsElsewhere::ask(&active).await;
        streams.open.extend(context.writers.all());

        let is_heard = |it: &Duration| *it + LAST_BYTES_WITHIN < watched;
        let mut alive = open.into_iter();
        if let Some((_, refusal)) = alive.find(|it| streams.open.get(&it.0).is_some_and(is_heard)) {
            return Err(NodeError::Rejected(refusal).into());
        }
        // The clients of a member that hangs need some seconds to notice that.
        if watched
            >= if streams.is_incomplete {
                WRITER_WATCH_MAX
            } else {
                WATCH
            }
        {
            return Ok(());
        }
        if Instant::now() + LOOK_EVERY * 2 >= until {
            let why = "the worker has an open append stream, and the request's timeout is too \
                short to tell whether its writer is alive; repeat it with a longer one, or give --yes";
            return Err(NodeError::Refused(why.into()).into());
        }
        time::sleep(LOOK_EVERY).await;
    }
}
