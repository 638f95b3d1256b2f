//! `history.jsonl`: everything that happened in a run, one line each, in one order.
//!
//! ```json
//! {"micros":1204411,"client":{"sent":{"stream":7,"at":120,"bytes":"<w1/a e1 s7 #3:kq>"}}}
//! {"micros":1204903,"fault":{"began":{"fault":2,"kind":"kill-leader","on":"n2"}}}
//! ```
//!
//! `micros` counts from the start of the run. The other key says who it was:
//!
//! | key | is |
//! | --- | --- |
//! | `round` | a new round begins: its job, seed, nodes, and the kinds of faults that must happen |
//! | `client` | what clients of journals asked and were told: an [`Event`] |
//! | `files` | what workers with files did and got back: a [`FileEvent`] |
//! | `fault` | a fault began, was proved, ended, or failed to be one |
//! | `repaired` | nothing is broken any more: acknowledgements must follow within a bound |
//! | `node_failed` | a process ended, or met a bug, without a fault that explains it |
//! | `done` | the round is complete. Without it nothing is proven |

use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufWriter, Write},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use dos_jepsen::{Event, Name, OpId, acknowledgements::Acknowledgements, files::FileEvent};
use serde::{Deserialize, Serialize};

/// One line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Since the run began.
    pub micros: u64,
    #[serde(flatten)]
    pub entry: Entry,
}

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    Round(Round),
    Client(Event),
    Files(FileEvent),
    Fault(FaultEvent),
    Repaired(Repaired),
    NodeFailed { node: Name, what: String },
    Done {},
}

/// How a round was started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    pub job: Name,
    pub seed: u64,
    pub nodes: Vec<Name>,
    /// The kinds of faults that must happen.
    pub faults: Vec<Name>,
    /// The command that repeats the run.
    pub repeat: String,
}

/// One fault has a number, which ties its events together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultEvent {
    Began {
        fault: u64,
        kind: Name,
        on: String,
    },
    /// It was seen from outside, in this way.
    Proved {
        fault: u64,
        how: String,
    },
    Ended {
        fault: u64,
    },
    /// It could not be made, or was not seen.
    Failed {
        fault: u64,
        why: String,
    },
}

/// Each of these journals must be acknowledged anew within the time; with none named, any.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repaired {
    pub within_ms: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub journals: Vec<Name>,
}

impl From<Event> for Entry {
    fn from(event: Event) -> Self {
        Self::Client(event)
    }
}

impl From<FileEvent> for Entry {
    fn from(event: FileEvent) -> Self {
        Self::Files(event)
    }
}

impl From<FaultEvent> for Entry {
    fn from(event: FaultEvent) -> Self {
        Self::Fault(event)
    }
}

/// Writes the history, and knows how the run is going. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Recorder {
    began: Instant,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    file: BufWriter<File>,
    failure: Option<std::io::Error>,
    next_op: OpId,
    acknowledgements: Acknowledgements,
    acknowledged: u64,
    last: BTreeMap<Name, Duration>,
    /// What is broken now.
    broken: BTreeMap<u64, String>,
    faults: u64,
}

impl Recorder {
    pub fn create(path: &Path) -> Result<Self> {
        let file =
            File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
        let state = State {
            file: BufWriter::with_capacity(1 << 18, file),
            failure: None,
            next_op: 0,
            acknowledgements: Acknowledgements::default(),
            acknowledged: 0,
            last: BTreeMap::new(),
            broken: BTreeMap::new(),
            faults: 0,
        };
        Ok(Self {
            began: Instant::now(),
            state: Arc::new(Mutex::new(state)),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Time since the run began.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// A number for a new operation or stream.
    pub fn next_op(&self) -> OpId {
        let mut state = self.state();
        state.next_op += 1;
        state.next_op
    }

    /// Writes down what happened now.
    pub fn push(&self, entry: impl Into<Entry>) {
        let entry = entry.into();
        let mut state = self.state();
        // Under the lock, so that time never goes back from line to line.
        let now = self.elapsed();
        let micros = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
        if let Entry::Client(event) = &entry
            && let Some(acknowledged) = state.acknowledgements.take(micros, event)
        {
            state.acknowledged += acknowledged.latencies.len() as u64;
            state.last.insert(acknowledged.journal, now);
        }
        if let Entry::Fault(event) = &entry {
            state.take_fault(event);
        }
        let line = serde_json::to_writer(&mut state.file, &Line { micros, entry });
        let written = line
            .map_err(std::io::Error::from)
            .and_then(|()| state.file.write_all(b"\n"));
        if let Err(error) = written {
            state.failure.get_or_insert(error);
        }
    }

    /// How the run is going, in a few words.
    pub fn progress(&self) -> String {
        let state = self.state();
        let broken: Vec<_> = state.broken.values().map(String::as_str).collect();
        let broken = if broken.is_empty() {
            "nothing broken".to_owned()
        } else {
            broken.join(" + ")
        };
        let (faults, acknowledged) = (state.faults, state.acknowledged);
        format!("{broken}; {faults} faults and {acknowledged} acknowledged appends so far")
    }

    /// Whether this journal, or any, was acknowledged after `since`.
    pub fn is_acknowledged(&self, journal: Option<&Name>, since: Duration) -> bool {
        let state = self.state();
        match journal {
            Some(journal) => state.last.get(journal).is_some_and(|at| *at > since),
            None => state.last.values().any(|at| *at > since),
        }
    }

    /// Hands everything to the system, so that a killed run leaves a history too.
    pub fn flush(&self) -> Result<()> {
        let mut state = self.state();
        let flushed = state.file.flush();
        match state.failure.take().map_or(flushed, Err) {
            Ok(()) => Ok(()),
            Err(error) => bail!("cannot write the history: {error}"),
        }
    }
}

impl State {
    fn take_fault(&mut self, event: &FaultEvent) {
        match event {
            FaultEvent::Began { fault, kind, on } => {
                self.broken.insert(*fault, format!("{kind} ({on})"));
            }
            FaultEvent::Proved { .. } => self.faults += 1,
            FaultEvent::Ended { fault } | FaultEvent::Failed { fault, .. } => {
                self.broken.remove(fault);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_entry_is_read_as_it_was_written() {
        let entries = [
            Entry::Done {},
            Entry::Fault(FaultEvent::Ended { fault: 3 }),
            Entry::Repaired(Repaired {
                within_ms: 10,
                journals: vec!["w1/a".into()],
            }),
            Entry::Client(Event::Opened { stream: 1, at: 7 }),
            Entry::NodeFailed {
                node: "n1".into(),
                what: "it ended".into(),
            },
        ];
        for (micros, entry) in entries.into_iter().enumerate() {
            let line = Line {
                micros: micros as u64,
                entry,
            };
            let text = serde_json::to_string(&line).unwrap();
            assert_eq!(serde_json::from_str::<Line>(&text).unwrap(), line, "{text}");
        }
    }
}
