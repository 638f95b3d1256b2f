//! A stand-in for a worker of Wallaroo, with the habits of the original that hurt:
//!
//! * It measures a journal only when it connects, and exits if the cluster has more.
//! * Its checkpoints do not wait for the cluster. Nothing is sent until a test says so.
//! * A clean shutdown removes its files, but not its journals, to which the next run appends.
//! * If it joins a job, its event log begins with the job's current checkpoint.
//! * A rollback loads the first checkpoint that has the wanted number.

use std::{
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use dos_cluster::internals::codec::{
    evlog::{self, Event, EventReader},
    ops::{self, Op, OpRecord},
};
use dos_cluster_tests::{
    cluster::SETTLE_WITHIN,
    eventually,
    legacy::{LegacyClient, LegacyStream},
    wait::check,
};

use crate::legacy_restore::write_to;

pub(super) const OPS: &str = "journal";
pub(super) const LOG: &str = "evlog.journal";
const DURABLE_WITHIN: Duration = Duration::from_secs(20);
const FILES: [&str; 6] = [
    "local-topology",
    "tcp-control",
    "tcp-data",
    "workers",
    "connection-addresses",
    "checkpoint_ids",
];

/// The worker has exited, because the cluster has more of a journal than it has measured.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Exited;

pub(super) struct StandIn {
    pub(super) name: &'static str,
    dir: PathBuf,
}

/// A connection that wants to append to a journal.
pub(super) struct Attempt {
    client: LegacyClient,
    file: String,
    measured: u64,
}

impl Attempt {
    /// The size of the journal in the cluster; `None` while somebody appends to it.
    pub(super) async fn free_size(&mut self) -> Option<u64> {
        let line = self.client.find(&self.file).await;
        line.map_or(Some(0), |it| (!it.appending).then_some(it.size))
    }

    /// Waits until the journal is free, and begins the append; `None` if that is refused.
    pub(super) async fn append(mut self) -> Option<Result<LegacyStream, Exited>> {
        let size = eventually("the journal is free", SETTLE_WITHIN, async || {
            let size = self.free_size().await;
            check(size.is_some(), || "it is locked".to_owned()).map(|()| size.unwrap())
        })
        .await;
        let stream = self.client.append(&self.file, size).await.ok()?;
        Some((size <= self.measured).then_some(stream).ok_or(Exited))
    }
}

impl StandIn {
    pub(super) fn new(name: &'static str, dir: &Path) -> Self {
        std::fs::create_dir_all(dir).unwrap();
        let dir = dir.to_owned();
        Self { name, dir }
    }

    fn file(&self, suffix: &str) -> String {
        format!("App-{}.{suffix}", self.name)
    }

    fn read(&self, suffix: &str) -> Vec<u8> {
        std::fs::read(self.dir.join(self.file(suffix))).unwrap()
    }

    fn add(&self, suffix: &str, bytes: &[u8]) {
        let mut options = std::fs::File::options();
        let path = self.dir.join(self.file(suffix));
        let mut file = options.create(true).append(true).open(path).unwrap();
        file.write_all(bytes).unwrap();
    }

    fn record(&self, op: Op) {
        let mut bytes = BytesMut::new();
        ops::encode(&OpRecord { tag: 1, op }, &mut bytes).unwrap();
        self.add(OPS, &bytes);
    }

    fn write(&self, suffix: &str, offset: u64, data: &[u8]) {
        self.add(OPS, &write_to(&self.file(suffix), offset, data));
    }

    fn log(&self, event: &Event) {
        let mut bytes = BytesMut::new();
        evlog::encode(event, &mut bytes).unwrap();
        self.add(LOG, &bytes);
    }

    /// Begins a run at checkpoint `first`, with the control address `host:port`.
    pub(super) fn begin(&self, first: u64, host: &str, port: u16) {
        self.log(&Event::CheckpointId(first));
        self.call_complete(first);
        for suffix in ["local-topology", "connection-addresses"] {
            self.write(suffix, 0, b"serialised objects");
        }
        self.listen(host, port);
    }

    /// Writes its addresses line by line, over the old ones.
    pub(super) fn listen(&self, host: &str, port: u16) {
        for (suffix, port) in [("tcp-control", port), ("tcp-data", port + 1)] {
            self.write(suffix, 0, format!("{host}\n").as_bytes());
            let behind = host.len() as u64 + 1;
            self.write(suffix, behind, format!("{port}\n").as_bytes());
        }
    }

    pub(super) fn save_workers(&self, names: &[&str]) {
        let path = self.file("workers").into();
        self.record(Op::SetLength { path, length: 0 });
        self.write("workers", 0, (names.join("\n") + "\n").as_bytes());
    }

    /// Writes the state and the id of a checkpoint.
    pub(super) fn write_checkpoint(&self, number: u64, state: &str) {
        self.log(&Event::Data {
            last: true,
            resilient_id: 7,
            payload: Bytes::from(format!("{state} {number}")),
        });
        self.log(&Event::CheckpointId(number));
    }

    pub(super) fn call_complete(&self, number: u64) {
        self.call_complete_after(0, number);
    }

    pub(super) fn call_complete_after(&self, rollbacks: u64, number: u64) {
        let entry = [number, number, rollbacks].map(u64::to_be_bytes).concat();
        self.write("checkpoint_ids", 0, &entry);
    }

    pub(super) fn roll_back(&self) {
        self.log(&Event::RestartMarker);
    }

    pub(super) fn shut_down(&self) {
        for suffix in FILES {
            let path = self.file(suffix).into();
            self.record(Op::Remove { path });
        }
    }

    /// The state that a rollback loads from the restored files.
    pub(super) fn state_at(&self, number: u64) -> Option<String> {
        let (mut reader, mut state) = (EventReader::new(0), Bytes::new());
        reader.push(Bytes::from(self.read("evlog")));
        loop {
            match reader.next_entry().unwrap()?.event {
                Event::Data { payload, .. } => state = payload,
                Event::CheckpointId(id) if id == number => break,
                _ => {}
            }
        }
        Some(String::from_utf8(state.into()).unwrap())
    }

    pub(super) async fn connect(&self, gateway: &str, suffix: &str) -> Attempt {
        Attempt {
            measured: self.read(suffix).len() as u64,
            client: LegacyClient::in_dir(gateway, self.name).await,
            file: self.file(suffix),
        }
    }

    /// Sends what a stream lacks of a journal, and waits until that is durable.
    pub(super) async fn catch_up(&self, stream: &mut LegacyStream, suffix: &str) {
        let from = usize::try_from(stream.sent).unwrap();
        stream.send(&self.read(suffix)[from..]).await;
        stream.synced(DURABLE_WITHIN).await;
    }

    /// Brings the cluster's copy of both journals up to date.
    pub(super) async fn send(&self, gateway: &str) -> Result<(), Exited> {
        for suffix in [LOG, OPS] {
            let attempt = self.connect(gateway, suffix).await;
            let mut stream = attempt.append().await.expect("no other writer")?;
            let from = usize::try_from(stream.sent).unwrap();
            stream.send(&self.read(suffix)[from..]).await;
            stream.finish(DURABLE_WITHIN).await;
        }
        Ok(())
    }
}
