//! Delays the packets that a host gets from the other hosts. Not every kernel has netem, so the firewall queues them for a thread.

use std::{
    collections::VecDeque,
    io::{self, ErrorKind},
    sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use nfq::{Queue, Verdict};

use super::{Host, network};
use crate::shell::run;

const TICK: Duration = Duration::from_millis(2);
/// Most packets that are held; further ones are lost.
const PACKETS_MAX: u32 = 16_384;

/// A delay in force.
#[derive(Debug)]
pub struct Delay {
    running: Sender<()>,
    thread: JoinHandle<io::Result<()>>,
}

impl Delay {
    pub fn start(host: &Host, delay: Duration) -> Result<Self> {
        let mut queue = host
            .namespace
            .inside(|| Queue::open().context("cannot open a packet queue"))?;
        queue.bind(0)?;
        queue.set_copy_range(0, 0)?;
        queue.set_recv_gso(0, true)?;
        queue.set_queue_max_len(0, PACKETS_MAX)?;
        queue.set_nonblocking(true);
        let (running, stopped) = channel();
        let thread = std::thread::spawn(move || hold(queue, delay, &stopped));
        rule(host, "-A")?;
        Ok(Self { running, thread })
    }

    pub fn stop(self, host: &Host) -> Result<()> {
        rule(host, "-D")?;
        drop(self.running);
        let held = self
            .thread
            .join()
            .map_err(|_| anyhow!("the delay panicked"))?;
        held.context("cannot delay packets")
    }
}

/// Adds or deletes the rule. With iptables: some kernels lack the queue statement of nftables.
fn rule(host: &Host, action: &str) -> Result<()> {
    let clients = network::address(network::CLIENTS);
    let rule = format!("{action} INPUT -i eth0 ! -s {clients} -j NFQUEUE --queue-bypass");
    run(host.namespace.command("iptables").args(rule.split(' '))).map(drop)
}

fn hold(mut queue: Queue, delay: Duration, stopped: &Receiver<()>) -> io::Result<()> {
    let mut held = VecDeque::new();
    let mut is_running = true;
    while is_running {
        is_running = stopped.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout);
        loop {
            match queue.recv() {
                Ok(packet) => held.push_back((Instant::now(), packet)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        let due = held.partition_point(|(since, _)| !is_running || since.elapsed() >= delay);
        for (_, mut packet) in held.drain(..due) {
            packet.set_verdict(Verdict::Accept);
            queue.verdict(packet)?;
        }
    }
    // Closing the socket is not enough: a node that was started meanwhile has inherited it.
    queue.unbind(0)
}
