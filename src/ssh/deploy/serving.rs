//! Decides from successive looks at the lease whether a deployed program serves.

use crate::env::time::Duration;

/// Many programs listen first, and fail a moment later.
const SERVES_FOR: Duration = Duration::from_secs(3);

/// What one look has found. A number is the place of the changed host that holds the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Seen {
    /// The worker was stopped on purpose.
    Stopped,
    /// Nobody holds the lease, or the previous holder still does.
    HandingOver,
    /// A host with the old unit has newly got the lease.
    OtherHolder,
    /// The same, but that unit is as good as the new one.
    EqualHolder,
    /// The program has not been started yet, as during a restore.
    Preparing(usize),
    Started(usize),
    Serving(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait,
    Done,
    TakenByOther,
    TooSlow,
}

pub(super) struct Watch {
    /// How long the program may take from its start until it serves.
    wait: Duration,
    started: Option<Since>,
    serving: Option<Since>,
}

/// When a condition began to hold on a host.
#[derive(Clone, Copy)]
struct Since {
    host: usize,
    at: Duration,
}

impl Watch {
    pub(super) fn new(wait: Duration) -> Self {
        Self {
            wait,
            started: None,
            serving: None,
        }
    }

    /// `now` is the time since the watch began.
    pub(super) fn judge(&mut self, seen: Seen, now: Duration) -> Verdict {
        let continued = |since: Option<Since>, host| {
            since
                .filter(|it| it.host == host)
                .unwrap_or(Since { host, at: now })
        };
        self.started = match seen {
            Seen::Started(host) | Seen::Serving(host) => Some(continued(self.started, host)),
            _ => None,
        };
        self.serving = match seen {
            Seen::Serving(host) => Some(continued(self.serving, host)),
            _ => None,
        };
        let has_lasted =
            |since: Option<Since>, long| since.is_some_and(|it| now.saturating_sub(it.at) >= long);
        match seen {
            Seen::Stopped | Seen::EqualHolder => Verdict::Done,
            Seen::OtherHolder => Verdict::TakenByOther,
            Seen::Serving(_) if has_lasted(self.serving, SERVES_FOR) => Verdict::Done,
            Seen::Started(_) if has_lasted(self.started, self.wait) => Verdict::TooSlow,
            _ => Verdict::Wait,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Seen::*, Verdict::*, *};

    #[test]
    fn a_program_must_serve_in_time_and_without_a_break() {
        let cases: &[(&[(u64, Seen)], Verdict)] = &[
            (&[(0, Stopped)], Done),
            (&[(0, HandingOver), (9, EqualHolder)], Done),
            (&[(0, HandingOver), (900, OtherHolder)], TakenByOther),
            (&[(0, Serving(0)), (2, Serving(0)), (3, Serving(0))], Done),
            (
                &[(0, Started(0)), (9, Started(0)), (10, Started(0))],
                TooSlow,
            ),
            // A restore has no time limit, and does not count.
            (
                &[(0, Preparing(0)), (900, Preparing(0)), (901, Started(0))],
                Wait,
            ),
            // The time for which it must serve may end after the limit.
            (&[(0, Started(0)), (9, Serving(0)), (11, Serving(0))], Wait),
            (
                &[(0, Started(0)), (9, Serving(0)), (11, Started(0))],
                TooSlow,
            ),
            // After a break, or on another host, the count begins anew.
            (&[(0, Serving(0)), (1, Started(0)), (3, Serving(0))], Wait),
            (&[(0, Serving(0)), (1, HandingOver), (3, Serving(0))], Wait),
            (&[(0, Serving(0)), (3, Serving(1))], Wait),
            (&[(0, Started(0)), (10, Started(1))], Wait),
        ];
        for (looks, expected) in cases {
            let mut watch = Watch::new(Duration::from_secs(10));
            let mut verdict = Wait;
            for (second, seen) in *looks {
                assert_eq!(verdict, Wait, "{looks:?}");
                verdict = watch.judge(*seen, Duration::from_secs(*second));
            }
            assert_eq!(verdict, *expected, "{looks:?}");
        }
    }
}
