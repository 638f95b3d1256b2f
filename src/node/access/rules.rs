//! The rule of each gRPC call. A call without one is refused.

use std::fmt;

use prost::Message;

use crate::{
    domain::{JobName, NodeId},
    env::tls::Role,
    pb,
};

/// Who may make a call, besides nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// Everybody, also without a certificate.
    Nothing,
    AnyRole,
    /// Admins, viewers, and all writers within the job.
    View,
    /// Admins, and writers of the job or of that worker.
    Write,
    /// Admins, and the role `backup`.
    Backup,
    Admin,
    Node,
    /// Not even nodes.
    NoRule,
}

/// Reads what a request is about, given the job of a caller who is a writer.
type Read = fn(&[u8], Option<&JobName>) -> Option<Object>;

#[derive(Debug, Clone, Copy)]
pub(super) struct Rule {
    pub(super) need: Need,
    pub(super) read: Option<Read>,
    pub(super) is_audited: bool,
}

/// A row is `PATHS => NEED`, then `audited` if each call is logged, then how to find its object in the request.
macro_rules! rules {
    ($($($path:literal)|+ => $need:ident $($audited:ident)? $(, |$request:ident: $type:ident $(, $own:ident)?| $object:expr)?;)*) => {
        pub(super) fn of(path: &str) -> Rule {
            match path.strip_prefix("/dos.v1.").unwrap_or(path) {
                $($($path)|+ => Rule {
                    need: Need::$need,
                    is_audited: rules!(@is $($audited)?),
                    read: rules!(@some $(|bytes, _own| {
                        let $request = &pb::$type::decode(bytes).ok()?;
                        $(let $own = _own;)?
                        Some($object)
                    })?),
                },)*
                _ => Rule { need: Need::NoRule, read: None, is_audited: false },
            }
        }
    };
    (@is audited) => { true };
    (@is) => { false };
    (@some $read:expr) => { Some($read) };
    (@some) => { None };
}

rules! {
    "Journals/Append" => Write, |r: AppendRequest| opened(r)?;
    "Journals/Read" => Write, |r: ReadRequest| journal(r.journal.as_ref()?);
    "Journals/ReadFiles" => Write, |r: ReadFilesRequest| journal(r.journal.as_ref()?);
    "Journals/Truncate" => Write audited, |r: Truncate| journal(r.journal.as_ref()?).and(format!(" at {}", r.at));
    "Journals/Delete" => Write audited, |r: DeleteJournal| journal(r.journal.as_ref()?);
    "Journals/Prune" => Write audited, |r: PruneJournal| journal(r.journal.as_ref()?);
    "Journals/BeginFold" => Write audited, |r: BeginFold| fold(r)?;
    "Journals/Stat" => View, |r: StatRequest| journal(r.journal.as_ref()?);
    "Journals/List" | "Journals/Scan" => View, |r: ListJournalsRequest, own| job(&r.job, own);

    "Workers/Open" => Write, |r: OpenWorker| worker(r.worker.as_ref()?);
    "Workers/Takeover" => Write audited, |r: Takeover| worker(r.worker.as_ref()?);
    "Workers/ChangeLease" => Write audited, |r: ChangeLease| lease(r)?;
    "Workers/ReportCopy" => Write, |r: ReportCopy| worker(r.worker.as_ref()?);
    "Workers/ControlProgram" => Write audited, |r: ControlProgram| worker(r.worker.as_ref()?).and(if r.stopped { " stops" } else { " starts" });
    "Workers/SetEndpoint" => Write, |r: SetEndpoint| worker(r.worker.as_ref()?);
    "Workers/Remove" => Admin audited, |r: RemoveWorker| worker(r.worker.as_ref()?);
    "Workers/Stat" | "WorkerWatches/Watch" => View, |r: WorkerRef| worker(r);
    "Workers/Bookmark" => Write audited, |r: ChangeTimeline| bookmark(r)?;
    "Workers/NoteDeploy" => Write audited, |r: NoteDeploy| worker(r.worker.as_ref()?).and(if r.runner.is_some() { " of a host" } else { " is current" });
    "Workers/RecordDeploy" => Write audited, |r: RecordDeploy| worker(r.worker.as_ref()?);
    "Workers/ReportRepair" => Write, |r: ReportRepair| worker(r.worker.as_ref()?);
    "Workers/ReportUsage" => Write, |r: ReportUsage| worker(r.worker.as_ref()?);
    "Workers/ReportSpace" => Write, |r: ChangeTimeline| worker(r.worker.as_ref()?);
    "Workers/LocateTimes" => View, |r: LocateTimesRequest| worker(r.worker.as_ref()?);
    "Workers/Locate" => View, |r: LocateRequest| worker(r.worker.as_ref()?);
    "Workers/List" | "Workers/Scan" => View, |r: ListWorkersRequest, own| job(&r.job, own);
    "Workers/ListEndpoints" | "Workers/ScanEndpoints" => View, |r: ListEndpointsRequest, own| job(&r.job, own);
    "Workers/WatchEndpoints" => View, |r: WatchEndpointsRequest| job(&r.job, None);

    "Checkpoints/Commit" => Write, |r: CommitCheckpoint| worker(r.worker.as_ref()?);
    "Checkpoints/List" | "Checkpoints/Scan" => View, |r: ListCheckpointsRequest| job(&r.job, None);
    "Checkpoints/Line" => View, |r: LineRequest| job(&r.job, None);
    "Checkpoints/AwaitLine" => View, |r: AwaitLineRequest| job(&r.job, None);

    "Jobs/List" | "Jobs/Scan" => View, |r: ListJobsRequest, own| job(&r.job, own);
    "Jobs/Events" => View, |r: ListEventsRequest, own| job(&r.job, own);
    "Jobs/Stat" => View, |r: JobDetailsRequest| job(&r.job, None);
    "Jobs/RollBack" => Write audited, |r: RollBackRequest| Object { is_routine: r.dry_run, ..job(&r.job, None) };
    "Jobs/JoinRollback" => Write audited, |r: JoinRollback| worker(r.worker.as_ref()?);
    "Jobs/Change" => Write audited, |r: ChangeJob| job_change(r);
    "Jobs/Administer" => Admin audited, |r: ChangeJob| job_change(r);
    "Jobs/SetRetention" => Admin audited, |r: SetRetention| other(r.job());
    "Jobs/SetKeepBytes" => Admin audited, |r: SetKeepBytes| other(r.job());
    "Jobs/SetMaxBytes" => Admin audited, |r: SetMaxBytes| other(r.job());
    "Jobs/ResetRetention" => Admin audited, |r: ResetRetention| other(&r.job);

    "Backups/Begin" => Backup audited;
    "Backups/Read" | "Backups/Check" | "Backups/End" | "Backups/Record" => Backup;

    "Cluster/Status" => AnyRole;
    "Cluster/Init" => Admin audited, |r: InitRequest| other(r.addresses.join(","));
    "Cluster/Join" => Admin audited, |r: JoinRequest| other(&r.address);
    "Cluster/RemoveMember" => Admin audited, |r: RemoveMemberRequest| other(NodeId(r.node_id));
    "Cluster/TransferLeader" => Admin audited;
    "Cluster/Revoke" => Admin audited, |r: RevokeCertificate| other(&r.serial);

    "/grpc.health.v1.Health/Check" => Nothing;
    "/grpc.health.v1.Health/Watch" => AnyRole;
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo" => AnyRole;
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" => AnyRole;

    "Raft/Heartbeat" | "Raft/Vote" | "Raft/PreVote" | "Raft/TransferLeader" | "Raft/Ping" | "Raft/Greet" => Node;
    "Raft/LookForLeader" | "Raft/OfferSnapshot" | "Raft/SendSnapshot" => Node;
    "Forward/Propose" | "Forward/Append" | "Forward/ReadIndex" | "Forward/Writers" | "Forward/Readers" | "Forward/ChangeMembers" => Node;
    "Bootstrap/Probe" | "Bootstrap/Adopt" => Node;
}

impl Need {
    pub(super) fn allows(self, role: &Role, object: &Object) -> bool {
        match (self, role) {
            (Self::NoRule, _) => false,
            (Self::Nothing | Self::AnyRole, _) | (_, Role::Node) => true,
            (Self::Node, _) => false,
            (_, Role::Admin) | (Self::View, Role::Viewer) | (Self::Backup, Role::Backup) => true,
            (Self::View, Role::Writer(job, _)) | (Self::Write, Role::Writer(job, None)) => {
                job.as_str() == object.job
            }
            (Self::Write, Role::Writer(job, Some(worker))) => {
                job.as_str() == object.job && worker.as_str() == object.worker
            }
            _ => false,
        }
    }

    pub(super) fn in_words(self, Object { job, worker, .. }: &Object) -> String {
        let role = match self {
            Self::NoRule => return "no rule allows this call".to_owned(),
            Self::Nothing | Self::AnyRole => "viewer, writer, backup or admin",
            Self::View if job.is_empty() => "viewer, writer or admin",
            Self::View => &format!("viewer, writer of {job} or admin"),
            Self::Write if job.is_empty() => "writer or admin",
            Self::Write if worker.is_empty() => &format!("writer of {job} or admin"),
            Self::Write => &format!("writer of {job}/{worker} or admin"),
            Self::Backup => "backup or admin",
            Self::Admin => "admin",
            Self::Node => "node",
        };
        format!("the role {role} is needed")
    }
}

/// What a call is about, in the caller's words.
#[derive(Debug, Default)]
pub(super) struct Object {
    job: String,
    worker: String,
    /// The rest, for the log.
    more: String,
    /// This call is not logged, although others of its kind are.
    pub(super) is_routine: bool,
}

impl Object {
    fn and(mut self, more: impl fmt::Display) -> Self {
        self.more += &more.to_string();
        self
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.worker.is_empty() { "" } else { "/" };
        write!(f, "{}{slash}{}{}", self.job, self.worker, self.more)
    }
}

fn other(name: impl fmt::Display) -> Object {
    Object::default().and(name)
}

/// With `own`, a list of all jobs is about the writer's. Its handler must confine it to that, by `Scope::of`.
fn job(job: &str, own: Option<&JobName>) -> Object {
    let own = own.filter(|_| job.is_empty());
    Object {
        job: own.map_or(job, JobName::as_str).to_owned(),
        ..Object::default()
    }
}

fn worker(name: &pb::WorkerRef) -> Object {
    Object {
        job: name.job.clone(),
        worker: name.worker.clone(),
        ..Object::default()
    }
}

fn journal(name: &pb::JournalRef) -> Object {
    Object {
        job: name.job.clone(),
        worker: name.worker.clone(),
        ..other("/").and(&name.journal)
    }
}

/// A stream stays with the journal that its first message opens.
fn opened(request: &pb::AppendRequest) -> Option<Object> {
    match request.request.as_ref()? {
        pb::append_request::Request::Open(open) => open.journal.as_ref().map(journal),
        pb::append_request::Request::Data(_) => None,
    }
}

fn bookmark(request: &pb::ChangeTimeline) -> Option<Object> {
    use pb::change_timeline::Change;
    let object = worker(request.worker.as_ref()?);
    Some(match &request.change {
        Some(Change::AddBookmark(it)) => object.and(format!(" adds {:.64}", it.name)),
        Some(Change::RemoveBookmark(it)) => object.and(format!(" removes {:.64}", it.name)),
        _ => object,
    })
}

fn job_change(request: &pb::ChangeJob) -> Object {
    use pb::change_job::Step;
    job(&request.job, None).and(match &request.step {
        Some(Step::AddSavepoint(name)) => format!(" adds {name:.64}"),
        Some(Step::RemoveSavepoint(name)) => format!(" removes {name:.64}"),
        Some(Step::Rewind(step)) => format!(" step {step} of a rewind"),
        Some(Step::Independent(is)) => format!(" sets independent to {is}"),
        Some(Step::Stopped(true)) => " is stopped".into(),
        Some(Step::Stopped(false)) => " is started".into(),
        Some(Step::Retire(true)) => " is removed".into(),
        _ => String::new(),
    })
}

fn fold(request: &pb::BeginFold) -> Option<Object> {
    let object = journal(request.journal.as_ref()?);
    Some(match &request.rewind {
        Some(rewind) => object.and(format!(" rewound to unix ms {}", rewind.to_unix_ms)),
        None => object,
    })
}

fn lease(request: &pb::ChangeLease) -> Option<Object> {
    use pb::change_lease::Action;
    Some(Object {
        is_routine: !matches!(request.action, Some(Action::Acquire(_) | Action::Seize(_))),
        ..worker(request.worker.as_ref()?)
    })
}
