//! A network link that is slow, and can be broken: a TCP proxy on loopback in front of one port.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
};

use crate::{ports, wait::eventually};

/// Bytes that pass at a time.
const PIECE: usize = 16 << 10;

/// How much time that a link did not use it makes up for. A timer wakes a millisecond or more too late; without this, each
/// piece would pay for that, and no link would carry more than 10 MB/s.
const MADE_UP: Duration = Duration::from_millis(20);

/// The link. It carries connections until it is dropped.
#[derive(Debug, Clone)]
pub struct Link {
    address: String,
    state: Arc<State>,
}

#[derive(Debug)]
struct State {
    bytes_per_second: AtomicU64,
    piece_bytes_max: AtomicU64,
    passed: AtomicU64,
    round_trip: Mutex<Duration>,
    pace: Mutex<Pace>,
    /// How often it was broken; odd while it is.
    breaks: watch::Sender<u64>,
}

impl Link {
    /// Opens a link to an address. What goes there is slowed down, the answers are not.
    pub async fn open(to: &str, bytes_per_second: u64) -> Self {
        let address = ports::free_address();
        let listener = TcpListener::bind(&address).await.unwrap();
        let state = Arc::new(State {
            bytes_per_second: AtomicU64::new(bytes_per_second),
            piece_bytes_max: AtomicU64::new(u64::MAX),
            passed: AtomicU64::new(0),
            round_trip: Mutex::default(),
            pace: Mutex::new(Pace::from(Instant::now())),
            breaks: watch::Sender::new(0),
        });
        let (weak, to) = (Arc::downgrade(&state), to.to_owned());
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Some(state) = weak.upgrade() else { return };
                if *state.breaks.borrow() % 2 == 0 {
                    tokio::spawn(carry(near, to.clone(), state));
                }
            }
        });
        Self { address, state }
    }

    /// The address that leads over this link.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// From now on so many bytes pass in a second.
    pub fn limit(&self, bytes_per_second: u64) {
        let limit = &self.state.bytes_per_second;
        limit.store(bytes_per_second, Ordering::Relaxed);
    }

    /// From now on a connection hangs at the first longer piece, as on a path with a wrong MTU.
    pub fn lose_pieces_over(&self, bytes: u64) {
        self.state.piece_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// From now on each answer, and each new connection, takes this much longer.
    pub fn delay(&self, round_trip: Duration) {
        *self.state.round_trip.lock().unwrap() = round_trip;
    }

    /// How many bytes have passed.
    #[must_use]
    pub fn passed(&self) -> u64 {
        self.state.passed.load(Ordering::Relaxed)
    }

    /// Waits until `bytes` more than now have passed.
    pub async fn passes(&self, bytes: u64, within: Duration) {
        let until = self.passed() + bytes;
        eventually("bytes pass the link", within, async || {
            let passed = self.passed();
            crate::wait::check(passed >= until, || format!("{passed} of {until}"))
        })
        .await;
    }

    /// Ends all connections, and takes no new ones until [`Link::mend`].
    pub fn cut(&self) {
        self.state.breaks.send_modify(|breaks| *breaks += 1);
    }

    /// Takes connections again.
    pub fn mend(&self) {
        self.cut(); // the other way round
    }
}

async fn carry(near: TcpStream, to: String, state: Arc<State>) {
    let mut breaks = state.breaks.subscribe();
    breaks.mark_unchanged();
    let round_trip = || *state.round_trip.lock().unwrap();
    tokio::time::sleep(round_trip()).await;
    let Ok(far) = TcpStream::connect(&to).await else {
        return;
    };
    let _ = (near.set_nodelay(true), far.set_nodelay(true));
    let (mut near_reads, mut near_writes) = near.into_split();
    let (mut far_reads, mut far_writes) = far.into_split();
    let there = async {
        let mut piece = vec![0; PIECE];
        while let Ok(bytes @ 1..) = near_reads.read(&mut piece).await {
            if bytes as u64 > state.piece_bytes_max.load(Ordering::Relaxed) {
                return std::future::pending().await;
            }
            state.wait_for_room(bytes as u64).await;
            if far_writes.write_all(&piece[..bytes]).await.is_err() {
                return;
            }
        }
        // Nothing more to say on this side; the answers are still to come.
        if far_writes.shutdown().await.is_ok() {
            std::future::pending().await
        }
    };
    let (under_way, mut arriving) = mpsc::channel(256);
    let answer = async move {
        let mut piece = vec![0; PIECE];
        while let Ok(bytes @ 1..) = far_reads.read(&mut piece).await {
            let _ = under_way
                .send((Instant::now() + round_trip(), piece[..bytes].to_vec()))
                .await;
        }
        drop(under_way);
        std::future::pending().await
    };
    let back = async {
        while let Some((due, piece)) = arriving.recv().await {
            tokio::time::sleep_until(due.into()).await;
            if near_writes.write_all(&piece).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        _ = breaks.changed() => {}
        () = there => {}
        () = answer => {}
        () = back => {}
    }
}

impl State {
    async fn wait_for_room(&self, bytes: u64) {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        let takes = Duration::from_nanos(bytes * 1_000_000_000 / rate);
        let until = self.pace.lock().unwrap().passes(Instant::now(), takes);
        tokio::time::sleep_until(until.into()).await;
        self.passed.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// When pieces pass that take a while each.
#[derive(Debug)]
struct Pace {
    /// When the last piece is through.
    free_at: Instant,
}

impl Pace {
    fn from(start: Instant) -> Self {
        Self { free_at: start }
    }

    /// When a piece that comes now is through.
    fn passes(&mut self, now: Instant, takes: Duration) -> Instant {
        let earliest = now.checked_sub(MADE_UP).unwrap_or(now);
        self.free_at = self.free_at.max(earliest) + takes;
        self.free_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets 1,000 pieces of 0.4 ms pass, each of which comes when the one before is through and a timer has woken for it.
    fn thousand_pieces(late: Duration) -> Duration {
        let start = Instant::now();
        let (mut pace, mut now) = (Pace::from(start), start);
        for _ in 0..1000 {
            let through = pace.passes(now, Duration::from_micros(400));
            if through > now {
                now = through + late;
            }
        }
        now - start
    }

    #[test]
    fn a_link_carries_what_it_says_though_timers_wake_late() {
        assert_eq!(thousand_pieces(Duration::ZERO), Duration::from_millis(400));
        let late = thousand_pieces(Duration::from_millis(2));
        let expected = Duration::from_millis(398)..=Duration::from_millis(404);
        assert!(expected.contains(&late), "{late:?}");
    }

    #[test]
    fn a_link_that_was_idle_has_no_more_than_a_moment_to_make_up_for() {
        let start = Instant::now();
        let mut pace = Pace::from(start);
        let now = start + Duration::from_secs(10);
        let through = pace.passes(now, Duration::from_millis(50));
        assert_eq!(through, now + Duration::from_millis(50) - MADE_UP);
    }
}
