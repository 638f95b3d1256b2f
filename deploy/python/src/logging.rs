//! Passes the client's log to Python's `logging`.
//!
//! The client's thread must never wait for the GIL. So it queues its records, and the threads of
//! Python log them during their calls.

use std::{
    fmt::{Debug, Write},
    sync::{Mutex, MutexGuard, PoisonError},
};

use pyo3::prelude::*;
use tracing::{Event, Level, Subscriber, field::Field};
use tracing_subscriber::{
    filter::Targets,
    layer::{Context, Layer, SubscriberExt},
    util::SubscriberInitExt,
};

const QUEUED_MAX: usize = 1000;
const INFO: u8 = 20;
const WARNING: u8 = 30;
const ERROR: u8 = 40;

struct Queue {
    /// Python's level, and the message.
    records: Vec<(u8, String)>,
    dropped: u64,
}

fn queue() -> MutexGuard<'static, Queue> {
    static QUEUE: Mutex<Queue> = Mutex::new(Queue {
        records: Vec::new(),
        dropped: 0,
    });
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Enqueue;

impl<S: Subscriber> Layer<S> for Enqueue {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let (mut message, mut fields) = (String::new(), String::new());
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => message = format!("{value:?}"),
            name => write!(fields, " {name}={value:?}").unwrap_or_default(),
        });
        let level = match *event.metadata().level() {
            Level::ERROR => ERROR,
            Level::WARN => WARNING,
            _ => INFO,
        };

        let mut queue = queue();
        match queue.records.len() < QUEUED_MAX {
            true => queue.records.push((level, message + &fields)),
            false => queue.dropped += 1,
        }
    }
}

pub(crate) fn start() {
    let levels = Targets::new()
        .with_target("dos_cluster", Level::INFO)
        .with_default(Level::WARN);
    tracing_subscriber::registry()
        .with(levels)
        .with(Enqueue)
        .init();
}

/// Logs the queued records.
pub(crate) fn flush(py: Python<'_>) -> PyResult<()> {
    let (mut records, dropped) = {
        let mut queue = queue();
        (
            std::mem::take(&mut queue.records),
            std::mem::take(&mut queue.dropped),
        )
    };
    if dropped > 0 {
        records.push((
            WARNING,
            format!("{dropped} more messages between two calls were dropped"),
        ));
    }

    for record in records {
        let logger = py
            .import("logging")?
            .call_method1("getLogger", ("dos_cluster",))?;
        logger.call_method1("log", record)?;
    }
    Ok(())
}
