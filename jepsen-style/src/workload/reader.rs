//! Reads of any journal from any one node.

use dos_cluster::pb;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::{Known, Load};
use crate::{
    Event, Floor, Name,
    dice::Dice,
    nodes::{BadAnswer, NodeClient},
};

/// A read of a journal's end begins at most this far before what is known to be durable.
const KNOWN_BYTES_MAX: u64 = 4096;

/// Reads at random until the run drains.
pub async fn run(load: &Load, name: &str, journals: &[Name]) {
    let mut reader = Reader::new(load, name);
    while !load.drains() {
        sleep(reader.dice.millis(10, load.mix.read_pause_ms_max)).await;
        let journal = reader.dice.pick(journals);
        let known = load.known.borrow().get(journal).copied();
        let known = known.unwrap_or_default();
        let floors = [Floor::Stale, Floor::Linearizable, floor_of(known)];
        let floor = *reader.dice.pick(&floors);
        reader.read(journal, known.durable, floor).await;
    }
}

/// Reads what was acknowledged just now, from a node that may not have it yet.
pub(super) async fn read_acknowledged(load: Load, journal: Name, told: Known) {
    let mut reader = Reader::new(&load, &format!("{journal} {}", told.durable));
    reader.read(&journal, told.durable, floor_of(told)).await;
}

/// The weakest floor with which a read must contain what was acknowledged.
fn floor_of(known: Known) -> Floor {
    match known.log_index {
        0 => Floor::Linearizable,
        index => Floor::LogIndex(index),
    }
}

struct Reader<'a> {
    load: &'a Load,
    dice: Dice,
    client: NodeClient,
}

impl<'a> Reader<'a> {
    fn new(load: &'a Load, name: &str) -> Self {
        Self {
            load,
            dice: load.dice(&format!("reader {name}")),
            client: NodeClient::default(),
        }
    }

    async fn read(&mut self, name: &Name, durable: u64, floor: Floor) {
        let (load, dice) = (self.load, &mut self.dice);
        let from = match dice.percent(load.mix.whole_read_percent) {
            true => 0,
            false => durable.saturating_sub(dice.between(0, KNOWN_BYTES_MAX)),
        };
        let nodes: Vec<_> = load.run.nodes().into_iter().collect();
        let (node, address) = dice.pick(&nodes);
        let read = load.run.next_op();
        load.run.push(Event::ReadBegan {
            read,
            journal: name.clone(),
            node: node.clone(),
            floor,
        });
        let (worker, journal) = name.split_once('/').expect("a name from `name_of`");
        let journal = pb::JournalRef {
            job: load.job.to_string(),
            worker: worker.into(),
            journal: journal.into(),
        };
        match self.client.read(address, journal, from, floor).await {
            Ok(bytes) => load.run.push(Event::ReadEnded {
                read,
                from,
                bytes: bytes.into(),
            }),
            Err(error) => {
                // Everything up to `from` was acknowledged before the read began.
                let is_short = error.downcast_ref().map(Status::code) == Some(Code::OutOfRange);
                let is_broken = error.is::<BadAnswer>() || is_short && floor != Floor::Stale;
                let what = format!("{node}: a read of {name} at {from} with {floor:?}: {error}");
                load.report(what, is_broken);
            }
        }
    }
}
