//! For tests of the commands: a state to try them on, and commands in few words.

pub(in crate::rules) use bytes::Bytes;

pub(in crate::rules) use super::{
    Member, State, StoreChange, commands::*, recovery_line::JobCheckpoints, state::Counters,
};
pub(in crate::rules) use crate::domain::{
    Addresses, CheckpointId, ClusterVersion, Consent, Endpoint, Epoch, FencingToken, JournalId,
    JournalKind, NodeId, Offset, OffsetRange, Rejected, RestorePoint, Retention, TakenOver,
    TakeoverInfo, WorkerId, Writer, limits::*, rejected::what,
};

/// A state, and the log index it is at.
#[derive(Debug, Clone, Default)]
pub(in crate::rules) struct Bench {
    pub(in crate::rules) state: State,
    pub(in crate::rules) index: u64,
}

impl Bench {
    /// Applies a command; a refused one must change nothing but the hash.
    pub(in crate::rules) fn apply(
        &mut self,
        command: &Command,
    ) -> (Result<Outcome, Rejected>, Vec<StoreChange>) {
        self.index += 1;
        let before = self.state.clone();
        let mut changes = Vec::new();
        let answer = self.state.execute(self.index, 7, command, &mut changes);
        assert_ne!(self.state.counters.hash, before.counters.hash);
        for job in self.state.jobs.values() {
            let workers = job.workers.values().map(|id| &self.state.workers[id]);
            let mut anew = JobCheckpoints::of(workers);
            anew.recorded = job.checkpoints.recorded;
            assert_eq!(job.checkpoints, anew, "{command:?}");
        }
        if answer.is_err() {
            assert_eq!(changes, [], "{command:?}");
            let mut after = self.state.clone();
            after.counters.hash = before.counters.hash;
            assert_eq!(after, before, "{command:?}");
        }
        (answer, changes)
    }

    pub(in crate::rules) fn accept(&mut self, command: &Command) -> Outcome {
        let (answer, _) = self.apply(command);
        answer.unwrap_or_else(|rejected| panic!("{command:?}: {rejected}"))
    }

    pub(in crate::rules) fn refuse(&mut self, command: &Command) -> Rejected {
        let (answer, _) = self.apply(command);
        answer.expect_err("a refusal")
    }

    /// Brings all commands and rules into force.
    pub(in crate::rules) fn raise_to_newest(&mut self) {
        let nodes = self.state.members().map(|member| member.node);
        let raise = Command::RaiseVersion(RaiseVersion {
            to: ClusterVersion::NEWEST,
            members: nodes.collect(),
            skip_epochs: 0,
        });
        self.accept(&raise);
    }

    pub(in crate::rules) fn open_worker(&mut self, worker: &str) -> Epoch {
        match self.accept(&open_worker(worker, None)) {
            Outcome::WorkerOpened { epoch, .. } => epoch,
            other => panic!("{other:?}"),
        }
    }

    pub(in crate::rules) fn open(&mut self, journal: &str, epoch: u64) -> OpenedJournal {
        match self.accept(&open_journal(journal, epoch, None)) {
            Outcome::JournalOpened(opened) => opened,
            other => panic!("{other:?}"),
        }
    }

    pub(in crate::rules) fn append(
        &mut self,
        opened: &OpenedJournal,
        at: u64,
        data: &str,
    ) -> Result<Appended, Rejected> {
        match self.accept(&append(opened, at, data)) {
            Outcome::Appended(answers) => answers.into_iter().next().expect("one answer"),
            other => panic!("{other:?}"),
        }
    }

    pub(in crate::rules) fn take_over(&mut self, worker: &str, point: RestorePoint) -> TakenOver {
        match self.accept(&take_over(worker, None, point)) {
            Outcome::TakenOver(taken) => taken,
            other => panic!("{other:?}"),
        }
    }

    pub(in crate::rules) fn tail(&self, journal: &str) -> u64 {
        self.state
            .journal(&journal.parse().unwrap())
            .unwrap()
            .tail
            .0
    }

    pub(in crate::rules) fn checkpoints(&self, worker: &str) -> Vec<u64> {
        let worker = self.state.worker(&worker.parse().unwrap()).unwrap();
        worker.checkpoints.keys().map(|id| id.number).collect()
    }
}

pub(in crate::rules) fn open_worker(worker: &str, epoch: Option<u64>) -> Command {
    Command::OpenWorker(OpenWorker::new(
        worker.parse().unwrap(),
        epoch.map(Epoch),
        1000,
    ))
}

pub(in crate::rules) fn open_journal(journal: &str, epoch: u64, expected: Option<u64>) -> Command {
    Command::OpenJournal(OpenJournal {
        journal: journal.parse().unwrap(),
        kind: JournalKind::Ops,
        epoch: Epoch(epoch),
        expected: expected.map(Offset),
        expected_writer: None,
        open_id: 0,
    })
}

pub(in crate::rules) fn append(opened: &OpenedJournal, at: u64, data: &str) -> Command {
    batch(vec![Append {
        journal: opened.journal,
        token: opened.token,
        at: Offset(at),
        data: Bytes::copy_from_slice(data.as_bytes()),
    }])
}

pub(in crate::rules) fn batch(appends: Vec<Append>) -> Command {
    Command::Append(AppendBatch {
        appends,
        at_unix_ms: 1500,
    })
}

pub(in crate::rules) fn checkpoint(number: u64) -> CheckpointId {
    CheckpointId {
        rollback_epoch: 0,
        number,
    }
}

pub(in crate::rules) fn commit(
    worker: &str,
    epoch: u64,
    number: u64,
    offsets: &[(&str, u64)],
) -> Command {
    let offsets = offsets.iter();
    Command::CommitCheckpoint(CommitCheckpoint {
        released: std::collections::BTreeMap::new(),
        worker: worker.parse().unwrap(),
        epoch: Epoch(epoch),
        id: checkpoint(number),
        offsets: offsets
            .map(|(name, at)| (name.parse().unwrap(), Offset(*at)))
            .collect(),
        at_unix_ms: 2000,
        is_complete: false,
    })
}

pub(in crate::rules) fn take_over(
    worker: &str,
    expected: Option<u64>,
    point: RestorePoint,
) -> Command {
    Command::Takeover(Takeover {
        worker: worker.parse().unwrap(),
        expected_epoch: expected.map(Epoch),
        point,
        by: "a test".to_owned(),
        at_unix_ms: 3000,
        endpoint: None,
        consent: Some(Consent::ALL),
    })
}

pub(in crate::rules) fn addresses(port: u64) -> Addresses {
    Addresses::new([("control".to_owned(), format!("h:{port}"))].into()).unwrap()
}

pub(in crate::rules) fn set_endpoint(worker: &str, expected: Option<u64>, port: u64) -> Command {
    Command::SetEndpoint(SetEndpoint {
        worker: worker.parse().unwrap(),
        expected_generation: expected,
        addresses: addresses(port),
        by: "a test".to_owned(),
        at_unix_ms: 4000,
    })
}

pub(in crate::rules) fn truncate(journal: &str, epoch: u64, at: u64) -> Command {
    Command::Truncate(Truncate {
        journal: journal.parse().unwrap(),
        epoch: Epoch(epoch),
        at: Offset(at),
    })
}

pub(in crate::rules) fn set_retention(
    job: Option<&str>,
    checkpoints: Option<u32>,
    time_ms: Option<u64>,
) -> Command {
    Command::SetRetention(SetRetention {
        job: job.map(|job| job.parse().unwrap()),
        checkpoints,
        time_ms,
    })
}

pub(in crate::rules) fn token(epoch: u64, writer: u64) -> FencingToken {
    FencingToken {
        epoch: Epoch(epoch),
        writer: Writer(writer),
    }
}

pub(in crate::rules) fn member(node: u64, incarnation: u64, address: &str) -> Member {
    Member {
        node: NodeId(node),
        incarnation,
        client_address: address.to_owned(),
        peer_address: address.to_owned(),
        http_address: address.to_owned(),
    }
}

pub(in crate::rules) fn appended(from: u64, to: u64, tail: u64) -> Result<Appended, Rejected> {
    let range = OffsetRange {
        from: Offset(from),
        to: Offset(to),
    };
    Ok(Appended {
        range,
        tail: Offset(tail),
    })
}

/// Job `j`: worker `a` in epoch 2 with journals `x` (10 bytes, of which writer 4 wrote the last 4) and `y` (5 bytes), and
/// checkpoint 3, which covers 6 bytes of `x` and none of `y`; worker `b` without anything. Member 1.
pub(in crate::rules) fn prepared() -> Bench {
    let mut bench = Bench::default();
    bench.open_worker("j/a");
    bench.open_worker("j/b");
    bench.open("j/a/x", 1);
    bench.take_over("j/a", RestorePoint::Latest); // at log index 4
    let x = bench.open("j/a/x", 2);
    bench.append(&x, 0, "012345").unwrap();
    bench.accept(&commit("j/a", 2, 3, &[("x", 6)]));
    let x = bench.open("j/a/x", 2);
    assert_eq!(x.token, token(2, 4));
    bench.append(&x, 6, "6789").unwrap();
    let y = bench.open("j/a/y", 2);
    bench.append(&y, 0, "01234").unwrap();
    let Bench { state, index } = &mut bench;
    state.apply_membership(*index, &[member(1, 11, "a:1")], &mut Vec::new());
    bench
}

pub(in crate::rules) fn fenced(held: u64) -> Rejected {
    Rejected::EpochFenced {
        worker: "j/a".parse().unwrap(),
        held: Epoch(held),
        current: Epoch(2),
        succession: TakeoverInfo {
            by: "a test".to_owned(),
            at_unix_ms: 3000,
            log_index: 4,
        },
    }
}

pub(in crate::rules) fn unknown_job() -> Rejected {
    Rejected::UnknownJob {
        job: "nope".parse().unwrap(),
    }
}

pub(in crate::rules) fn unknown_worker() -> Rejected {
    Rejected::UnknownWorker {
        worker: "j/nope".parse().unwrap(),
    }
}

pub(in crate::rules) fn unknown_journal() -> Rejected {
    Rejected::UnknownJournal {
        journal: "j/a/nope".parse().unwrap(),
    }
}

pub(in crate::rules) fn wrong_offset(journal: u64, at: u64, tail: u64) -> Rejected {
    Rejected::WrongOffset {
        journal: JournalId(journal),
        at: Offset(at),
        tail: Offset(tail),
    }
}

pub(in crate::rules) fn check(table: impl IntoIterator<Item = (Command, Rejected)>) {
    let mut bench = prepared();
    for (command, expected) in table {
        assert_eq!(bench.refuse(&command), expected, "{command:?}");
    }
}
