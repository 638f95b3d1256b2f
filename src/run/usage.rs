//! Notices a program that serves without using the files. It probably keeps its data elsewhere, as in a named volume of Docker.

use std::{convert::Infallible, time::Duration};

use tokio::sync::SetOnce;

use super::{Host, Ports, Run, engine, processes::Status};
use crate::{
    client::retry::Backoff,
    domain::Epoch,
    env::time,
    pb::{self, ProgramStage},
};

/// How long after its first answer a program must have opened a file.
const USED_WITHIN: Duration = Duration::from_secs(20);
/// The pauses after a report that has failed. Servers of earlier releases refuse every one.
const REPORT_AGAIN_AFTER: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// What has happened in one turn as the holder.
#[derive(Debug, Default)]
pub(super) struct Usage {
    answered: SetOnce<()>,
    opened: SetOnce<()>,
}

impl Usage {
    pub(super) fn note_answer(&self) {
        self.answered.set(()).ok();
    }

    /// Notes that a thread has opened a file.
    pub(super) fn note_open(&self, thread: u32, writes: bool) {
        if !self.is_used() && (writes || may_be_program(thread)) {
            self.opened.set(()).ok();
        }
    }

    /// Once this is true, no more opens need to be noted.
    pub(super) fn is_used(&self) -> bool {
        self.opened.initialized()
    }

    /// Warns the user and tells the cluster, and takes that back at the first use.
    pub(super) async fn watch(
        &self,
        run: &Run,
        host: &Host,
        ports: &Ports,
        epoch: Epoch,
    ) -> Infallible {
        // An engine publishes ports by itself, and their answers do not pass here.
        if ports.is_empty() && run.engine_client().is_some() {
            let mut stage = host.status.stage.subscribe();
            stage.wait_for(|it| *it >= ProgramStage::Serving).await.ok();
        } else {
            self.answered.wait().await;
        }
        if !run.is_stateless
            && time::timeout(USED_WITHIN, self.opened.wait())
                .await
                .is_err()
        {
            let dir = run.dir.display();
            tracing::warn!(
                "the program serves, but uses none of the files in {dir}; what it keeps elsewhere, as in a named volume, is lost with this host. \
                 Move its data into {dir}, or add --stateless if it has none"
            );
            tokio::select! {
                () = report(host, epoch, false) => {}
                _ = self.opened.wait() => {}
            }
            self.opened.wait().await;
            host.note(format!("the files in {dir} are in use now"));
            report(host, epoch, true).await;
        }
        std::future::pending().await
    }
}

/// False for an operator who looks at the files, and for an engine's client, which reads only its compose file and its variables.
fn may_be_program(thread: u32) -> bool {
    Status::of_caller(thread).is_none_or(|it| {
        !engine::is_client(it.name()) && (it.is_in_container() || it.is_descendant())
    })
}

async fn report(host: &Host, epoch: Epoch, is_used: bool) {
    let usage = pb::FileUsage {
        epoch: epoch.0,
        is_used,
    };
    let mut pauses = Backoff::new(REPORT_AGAIN_AFTER.0, REPORT_AGAIN_AFTER.1);
    while let Err(error) = host.client.report_usage(&host.worker, usage).await {
        tracing::debug!(%error, "the servers do not know whether the files are used");
        time::sleep(pauses.pause()).await;
    }
}
