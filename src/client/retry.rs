//! Decides how long to wait between attempts: exponential backoff with jitter, so that the clients of a leader that just died do
//! not all return at once.

use std::time::Duration;

use crate::env::rng;

/// The pauses between attempts. Each is random, between half and all of a limit that doubles up to a maximum.
#[derive(Debug, Clone)]
pub(crate) struct Backoff {
    next: Duration,
    first: Duration,
    longest: Duration,
}

impl Backoff {
    pub(crate) fn new(first: Duration, longest: Duration) -> Self {
        Self {
            next: first,
            first,
            longest,
        }
    }

    /// The pauses of a call. A leader is elected within about a second, so longer pauses would gain nothing.
    pub(super) fn of_calls() -> Self {
        Self::new(Duration::from_millis(25), Duration::from_secs(1))
    }

    /// The pauses of a stream, which reconnects for ever. A killed leader is replaced within tens of milliseconds.
    pub(crate) fn of_streams() -> Self {
        Self::new(Duration::from_millis(8), Duration::from_secs(2))
    }

    /// Returns the next pause; the one after that is longer.
    pub(crate) fn pause(&mut self) -> Duration {
        let bound = self.next;
        self.next = (bound * 2).min(self.longest);
        let half = bound / 2;
        let micros = u64::try_from(half.as_micros()).unwrap_or(u64::MAX).max(1);
        half + Duration::from_micros(rng::u64() % micros)
    }

    /// Starts again with short pauses, after a success.
    pub(crate) fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_the_longest_and_never_pass_it() {
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(80));
        let bounds = [10, 20, 40, 80, 80, 80].map(Duration::from_millis);
        for bound in bounds {
            let pause = backoff.pause();
            assert!(
                pause >= bound / 2 && pause <= bound,
                "{pause:?} of {bound:?}"
            );
        }
        backoff.reset();
        assert!(backoff.pause() <= Duration::from_millis(10));
    }
}
