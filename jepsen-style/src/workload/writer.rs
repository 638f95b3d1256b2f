//! One writer of one journal: opens, appends unique records, closes or breaks off, opens again.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use dos_cluster::{
    client::{AppendOptions, AppendProgress, AppendStream, ClientError},
    domain::{JournalKind, JournalName},
};
use tokio::{task::JoinSet, time::sleep};

use super::{Known, Load, name_of, reader, worker::Incarnation};
use crate::{Event, Name, OpId, dice::Dice};

/// How long a stream goes without progress before it fails.
const GIVE_UP_AFTER: Duration = Duration::from_secs(8);

pub(super) async fn run(life: &Incarnation, journal: &str) -> Result<()> {
    let (load, name) = (&life.worker.load, name_of(life.worker.name, journal));
    let mut writer = Writer {
        load,
        life,
        dice: load.dice(&format!("{name} {}", life.epoch.0)),
        journal: journal.parse()?,
        name,
        told: AppendProgress::default(),
        reads: JoinSet::new(),
    };
    while !life.ends() {
        if let Err(error) = writer.write(load.run.next_op()).await {
            life.failed("append", &error);
            sleep(writer.dice.millis(10, 300)).await;
        }
    }
    writer.reads.join_all().await;
    Ok(())
}

struct Writer<'a> {
    load: &'a Load,
    life: &'a Incarnation,
    dice: Dice,
    journal: JournalName,
    /// The journal, as the history has it.
    name: Name,
    /// What the current stream was told last.
    told: AppendProgress,
    reads: JoinSet<()>,
}

impl Writer<'_> {
    async fn open(&mut self, stream: OpId) -> Result<AppendStream, ClientError> {
        let (worker, epoch) = (&self.life.worker, self.life.epoch);
        self.load.run.push(Event::Opening {
            stream,
            worker: worker.name.into(),
            journal: self.name.clone(),
            epoch: epoch.0,
        });
        let client = if self.dice.percent(50) {
            self.life.client.clone()
        } else {
            self.load.client(&mut self.dice)
        };
        let mut options = AppendOptions::of(&client);
        options.window_bytes = 64 << 10;
        options.give_up_after = Some(GIVE_UP_AFTER);
        let journal = worker.id.journal(self.journal.clone());
        let appends =
            AppendStream::open(&client, &journal, JournalKind::Raw, epoch, None, options).await?;
        let at = appends.opened_at().0;
        self.load.run.push(Event::Opened { stream, at });
        self.told = AppendProgress::default();
        Ok(appends)
    }

    /// Opens a stream and appends some records, then closes it, or leaves it as it is.
    async fn write(&mut self, stream: OpId) -> Result<(), ClientError> {
        let mut appends = self.open(stream).await?;
        let mut watch = appends.watch();
        self.hear(stream, watch.progress());
        let (mut sent, records) = (0, self.dice.between(1, self.load.mix.records_max));
        while sent < records && !self.life.ends() {
            tokio::select! {
                biased;
                alive = watch.changed() => {
                    if !alive {
                        break; // the close below says why
                    }
                }
                () = sleep(self.dice.millis(0, self.load.mix.think_ms_max)) => {
                    sent += 1;
                    let (at, bytes) = (appends.end().0, self.record(stream, sent));
                    self.load.run.push(Event::Sent { stream, at, bytes: bytes.clone() });
                    appends.append(bytes).await?;
                }
            }
            self.hear(stream, watch.progress());
        }
        if sent == records && !self.load.drains() && self.dice.percent(25) {
            // Broken off, as by a crash of the worker: what was on its way may arrive or not.
            return Ok(());
        }
        self.hear(stream, appends.close().await?);
        Ok(())
    }

    /// A record that occurs once: who, which, and noise.
    fn record(&mut self, stream: OpId, number: u64) -> Bytes {
        let head = format!("<{} e{} s{stream} #{number}:", self.name, self.life.epoch.0);
        let length = if self.dice.percent(1) {
            self.load.mix.long_record_bytes
        } else {
            self.dice.between(0, self.load.mix.record_bytes_max)
        };
        let noise = (0..length).map(|_| *self.dice.pick(b"abcdefghijklmnopqrstuvwxyz"));
        head.bytes().chain(noise).chain(*b">").collect()
    }

    /// Takes in what the stream was told.
    fn hear(&mut self, stream: OpId, told: AppendProgress) {
        let before = std::mem::replace(&mut self.told, told);
        if told == before {
            return;
        }
        let (written, durable, log_index) = (told.written.0, told.durable.0, told.log_index);
        self.load.run.push(Event::Progress {
            stream,
            written,
            durable,
            log_index,
        });
        let (journal, known) = (self.journal.clone(), Known { durable, log_index });
        self.life.durable.borrow_mut().insert(journal, told.durable);
        self.load.learn(&self.name, known);
        // More is durable by an older index: what a re-open found, and so what is easily promised wrongly.
        let chance = if log_index == before.log_index { 50 } else { 2 };
        if told.durable > before.durable && self.dice.percent(chance) {
            let read = reader::read_acknowledged(self.load.clone(), self.name.clone(), known);
            self.reads.spawn_local(read);
        }
    }
}
