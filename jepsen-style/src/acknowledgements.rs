//! Matches appends with their acknowledgements, to count and time them.

use std::collections::{HashMap, VecDeque};

use crate::{Event, Name, OpId};

/// Tells which appends an event acknowledges, and how long each took.
#[derive(Debug, Default)]
pub struct Acknowledgements {
    streams: HashMap<OpId, Pending>,
}

#[derive(Debug)]
struct Pending {
    journal: Name,
    /// When each append was sent, and its end.
    sent: VecDeque<(u64, u64)>,
}

/// Appends that became durable together.
#[derive(Debug, PartialEq, Eq)]
pub struct Acknowledged {
    /// Their journal.
    pub journal: Name,
    /// Of each append, in microseconds.
    pub latencies: Vec<u64>,
}

impl Acknowledgements {
    /// Takes the next event of a history, which happened at `micros`.
    pub fn take(&mut self, micros: u64, event: &Event) -> Option<Acknowledged> {
        match event {
            Event::Opening {
                stream, journal, ..
            } => {
                let pending = Pending {
                    journal: journal.clone(),
                    sent: VecDeque::new(),
                };
                self.streams.insert(*stream, pending);
                None
            }
            Event::Sent { stream, at, bytes } => {
                let end = at + bytes.len() as u64;
                self.streams.get_mut(stream)?.sent.push_back((micros, end));
                None
            }
            Event::Progress {
                stream, durable, ..
            } => {
                let pending = self.streams.get_mut(stream)?;
                let count = pending
                    .sent
                    .iter()
                    .take_while(|(_, end)| end <= durable)
                    .count();
                let latencies = pending.sent.drain(..count);
                let latencies: Vec<_> = latencies
                    .map(|(sent, _)| micros.saturating_sub(sent))
                    .collect();
                let journal = pending.journal.clone();
                (count > 0).then_some(Acknowledged { journal, latencies })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_append_is_acknowledged_once_all_of_it_is_durable() {
        let mut seen = Acknowledgements::default();
        let sent = |at| Event::Sent {
            stream: 1,
            at,
            bytes: "12345".into(),
        };
        let progress = |durable| Event::Progress {
            stream: 1,
            written: 10,
            durable,
            log_index: 1,
        };
        let opening = Event::Opening {
            stream: 1,
            worker: "w".into(),
            journal: "w/a".into(),
            epoch: 1,
        };
        assert_eq!(seen.take(0, &opening), None);
        assert_eq!(seen.take(10, &sent(0)), None);
        assert_eq!(seen.take(20, &sent(5)), None);
        assert_eq!(seen.take(30, &progress(4)), None);
        let acknowledged = seen.take(40, &progress(10)).unwrap();
        assert_eq!(acknowledged.latencies, [30, 20]);
        assert_eq!(seen.take(50, &progress(10)), None);
    }
}
