//! This process as one of a worker's hosts: how it reaches the cluster, and what it asks there.

use std::{sync::Arc, time::Duration};

use tokio::runtime::Handle;

use super::{Event, Status};
use crate::{
    client::{Client, ClientError},
    domain::WorkerRef,
    env::time,
    pb,
    volume::VolumeCopy,
};

/// How long the cluster is asked why a turn has ended.
const ASK_WITHIN: Duration = Duration::from_secs(3);

pub(crate) struct Host {
    pub(crate) client: Client,
    /// Renewals have connections and a thread of their own, so that neither appends nor a slow disk delay them.
    pub(crate) renewals: (Client, Handle),
    pub(crate) worker: WorkerRef,
    /// This process, as other hosts show it.
    pub(crate) whoami: String,
    pub(crate) status: Arc<Status>,
}

/// This process, for people. The name of its host is the system's, unless one is given.
pub(crate) fn whoami(host: Option<&str>) -> String {
    let system = rustix::system::uname();
    let host = host.map_or_else(|| system.nodename().to_string_lossy(), Into::into);
    runner_name(&host, std::process::id())
}

pub(crate) fn runner_name(host: &str, pid: u32) -> String {
    format!("{host} (pid {pid})")
}

impl Host {
    pub(super) fn note(&self, text: String) {
        self.status.tell(Event::Note(text));
    }

    pub(super) fn refuse(&self, why: impl Into<String>) -> ClientError {
        ClientError::Refused {
            what: format!("run worker {}", self.worker),
            why: why.into(),
        }
    }

    /// The worker, if it is known; refuses one of another program.
    pub(super) async fn stat(&self) -> Result<Option<pb::WorkerStat>, ClientError> {
        self.refuse_foreign(self.client.stat_worker(&self.worker).await?)
    }

    pub(super) fn refuse_foreign(
        &self,
        stat: Option<pb::WorkerStat>,
    ) -> Result<Option<pb::WorkerStat>, ClientError> {
        match stat {
            Some(stat) if !stat.is_program() && stat.journals > 0 => Err(self.refuse(format!(
                "a worker of that name exists, but was not made by `run`: it is {}. Choose another \
                 name. To reuse the existing worker's files, restore them and use --import",
                stat.worker_kind()
            ))),
            stat => Ok(stat),
        }
    }

    pub(super) fn held_by(&self, holder: &pb::Runner) -> ClientError {
        self.refuse(format!(
            "the `run` on {} holds it as the primary; stop that `run`, use --take-over to \
             replace it, or use --standby on another host",
            holder.host
        ))
    }

    /// Restores the local copy if it is stale; fences nobody.
    pub(super) async fn refresh(&self, copy: &mut VolumeCopy) -> Result<(), ClientError> {
        if self.stat().await?.is_none_or(|stat| stat.bytes == 0) {
            return Ok(());
        }
        let refreshed = copy
            .refresh(&|progress| self.status.tell(Event::Restoring(Some(progress))))
            .await;
        self.status.tell(Event::Restoring(None));
        refreshed
    }

    /// Whether another cluster answers now than the one with this id.
    pub(super) async fn is_restored_since(&self, cluster: Option<&String>) -> bool {
        time::timeout(ASK_WITHIN, self.stat()).await.ok();
        self.client.cluster_id().as_ref() != cluster
    }

    /// The time to which the worker was rewound, if that is the last that has happened to it.
    pub(super) async fn rewound_to(&self) -> Result<Option<u64>, ClientError> {
        let stat = self.stat().await?.unwrap_or_default();
        let rewound = stat.history.and_then(|it| it.rewound);
        Ok(rewound
            .filter(|it| it.epoch == stat.epoch)
            .map(|it| it.to_unix_ms))
    }

    /// Says who has the worker now.
    pub(super) async fn fenced(&self) -> ClientError {
        let stat = time::timeout(ASK_WITHIN, self.stat()).await;
        let stat = stat.ok().and_then(Result::ok).flatten().unwrap_or_default();
        let holder = stat
            .lease
            .and_then(|lease| lease.holder)
            .map(|holder| holder.host);
        let by = holder
            .filter(|host| *host != self.whoami)
            .or(stat.succession.map(|takeover| takeover.by));
        let why = by.map_or("it was taken over or removed".into(), |by| {
            format!("it was taken over by {by}")
        });
        self.refuse(format!(
            "{why}; this host is fenced, and the program was ended"
        ))
    }
}
