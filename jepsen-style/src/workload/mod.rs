//! What clients do during a run, on a real cluster and in the simulation alike.
//!
//! | module | does |
//! | --- | --- |
//! | [`worker`] | a worker's incarnations: they append, commit checkpoints, and race each other to take over |
//! | `writer` | one writer of one journal |
//! | [`reader`] | reads of any journal from any node |
//! | [`files`] | a worker with files, which dies and is restored |
//!
//! Workloads run in a [`tokio::task::LocalSet`]. A simulation must repeat from its seed, so they take randomness only from
//! [`Load::dice`], time only from tokio, and files and sockets only from `dos_cluster::internals::env`.

pub mod files;
pub mod reader;
pub mod worker;
mod writer;

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use dos_cluster::{
    client::{Client, ClientError, ClientOptions},
    domain::Rejected,
};
use tokio::time::sleep;

use crate::{Event, Name, OpId, dice::Dice, files::FileEvent, nodes::Addresses};

/// Before a failed call is repeated.
const PAUSE: Duration = Duration::from_millis(200);
const POLL: Duration = Duration::from_millis(50);

/// Where a run stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The cluster is being formed.
    Forming,
    /// Clients work, and faults happen.
    Faults,
    /// Everything is repaired; work goes on.
    Healed,
    /// Clients finish.
    Drain,
}

/// What workloads need of the run around them.
pub trait Surroundings {
    /// Where the run stands.
    fn phase(&self) -> Phase;
    /// Where the nodes are now.
    fn nodes(&self) -> Addresses;
    /// A number for a new operation or stream.
    fn next_op(&self) -> OpId;
    /// Records what a client did or heard.
    fn push(&self, event: Event);
    /// Records what a worker with files did or heard.
    fn push_files(&self, event: FileEvent);
    /// Notes a failed call for the trace, if the run keeps one.
    fn trace(&self, _what: String) {}
}

/// How hard writers and readers work.
#[derive(Debug, Clone, Copy)]
pub struct Mix {
    /// Between two records of a writer.
    pub think_ms_max: u64,
    /// Records in one stream.
    pub records_max: u64,
    /// Of most records.
    pub record_bytes_max: u64,
    /// Of one record in a hundred.
    pub long_record_bytes: u64,
    /// Between two reads of a reader.
    pub read_pause_ms_max: u64,
    /// Reads of a whole journal; the others read its end.
    pub whole_read_percent: u64,
    /// Clients that are given one node only.
    pub one_node_percent: u64,
}

/// What all clients of a run share. Cheap to clone.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "it holds the whole run")]
pub struct Load {
    /// The run around the clients.
    pub run: Rc<dyn Surroundings>,
    /// The job of the workers.
    pub job: Name,
    seed: u64,
    mix: Mix,
    known: Rc<RefCell<BTreeMap<Name, Known>>>,
}

/// What an acknowledgement of a journal has said.
#[derive(Debug, Clone, Copy, Default)]
pub struct Known {
    /// Everything before this is durable.
    pub durable: u64,
    /// A node that has applied this has everything before `durable`; 0 if it was not said.
    pub log_index: u64,
}

impl Load {
    /// The load of one job.
    pub fn new(run: Rc<dyn Surroundings>, job: &str, seed: u64, mix: Mix) -> Self {
        Self {
            run,
            job: job.into(),
            seed,
            mix,
            known: Rc::default(),
        }
    }

    /// The random choices for one purpose.
    pub fn dice(&self, purpose: &str) -> Dice {
        Dice::new(self.seed, &format!("{} {purpose}", self.job))
    }

    /// Whether clients are to finish.
    pub fn drains(&self) -> bool {
        self.run.phase() == Phase::Drain
    }

    /// Waits until the run is in this phase, or a later one.
    pub async fn reaches(&self, phase: Phase) {
        while self.run.phase() < phase {
            sleep(POLL).await;
        }
    }

    /// A new client, which begins with any node.
    pub fn client(&self, dice: &mut Dice) -> Client {
        let mut endpoints: Vec<_> = self.run.nodes().into_values().collect();
        dice.shuffle(&mut endpoints);
        if dice.percent(self.mix.one_node_percent) {
            endpoints.truncate(1);
        }
        Client::new(ClientOptions::new(endpoints)).expect("the endpoints are addresses")
    }

    /// Lets readers know of an acknowledgement.
    pub fn learn(&self, journal: &Name, told: Known) {
        let mut known = self.known.borrow_mut();
        let of = known.entry(journal.clone()).or_default();
        if told.durable > of.durable {
            *of = told;
        }
    }

    /// Notes a failed call. An error that no fault explains is recorded as a broken promise.
    pub fn failed(&self, who: &str, call: &str, error: &ClientError) {
        let is_broken = match error {
            ClientError::Rejected { rejected, .. } => !matches!(
                **rejected,
                Rejected::EpochFenced { .. }
                    | Rejected::WriterFenced { .. }
                    | Rejected::CheckpointNotNewer { .. }
                    | Rejected::CheckpointBeforeLine { .. }
                    | Rejected::WrongOffset { .. }
            ),
            ClientError::TailMismatch { .. }
            | ClientError::Verification { .. }
            | ClientError::BadAnswer { .. } => true,
            _ => false,
        };
        self.report(format!("{who} {call}: {error}"), is_broken);
    }

    fn report(&self, what: String, is_broken: bool) {
        if is_broken {
            self.run.push(Event::Broken { what });
        } else {
            self.run.trace(what);
        }
    }
}

/// A journal's name, as the history has it.
pub fn name_of(worker: &str, journal: &str) -> Name {
    format!("{worker}/{journal}").into()
}
