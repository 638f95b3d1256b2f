//! The hosts' network: a switch, a cable to each host, and each host's firewall.
//!
//! The switch is in the namespace of the clients, so that nothing at all is in the machine's own.

use std::{
    io::{ErrorKind, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use super::{Host, leftovers, namespace::Namespace};
use crate::shell::{run_with_input, sh};

/// The hosts are 10.83.0.1 and so on: addresses that exist in the run's namespaces only.
const SUBNET: [u8; 3] = [10, 83, 0];
pub const CLIENTS: u8 = 254;
const CONNECTS_WITHIN: Duration = Duration::from_secs(3);
/// How long a packet may take to a host that it reaches.
const ARRIVES_WITHIN: Duration = Duration::from_millis(250);

/// The `number`th address of the network.
pub fn address(number: u8) -> Ipv4Addr {
    let [a, b, c] = SUBNET;
    Ipv4Addr::new(a, b, c, number)
}

/// Makes the switch, with the clients at it.
pub fn make_switch(clients: &Namespace) -> Result<()> {
    let name = clients.name();
    sh(&format!("ip -n {name} link add switch type bridge"))?;
    sh(&format!(
        "ip -n {name} addr add {}/24 dev switch",
        address(CLIENTS)
    ))?;
    sh(&format!("ip -n {name} link set switch up"))?;
    Ok(())
}

/// Lays a cable from the switch to a host.
pub fn connect(clients: &Namespace, host: &Namespace, cable: &str, ip: Ipv4Addr) -> Result<()> {
    let (clients, host) = (clients.name(), host.name());
    sh(&format!(
        "ip -n {clients} link add {cable} type veth peer name eth0 netns {host}"
    ))?;
    sh(&format!(
        "ip -n {clients} link set {cable} master switch up"
    ))?;
    sh(&format!("ip -n {host} addr add {ip}/24 dev eth0"))?;
    sh(&format!("ip -n {host} link set eth0 up"))?;
    Ok(())
}

/// Limits the rate at which the switch sends to a host, or lifts that limit.
pub fn limit_towards(host: &Host, megabits: Option<u64>) -> Result<()> {
    let (prefix, cable) = (leftovers::prefix_of(std::process::id()), &host.name);
    let change = match megabits {
        Some(rate) => format!("add dev {cable} root tbf rate {rate}mbit burst 256kb latency 100ms"),
        None => format!("del dev {cable} root"),
    };
    sh(&format!("tc -n {prefix}clients qdisc {change}"))?;
    Ok(())
}

/// What a host's firewall does with what arrives.
#[derive(Debug, Clone, Copy)]
pub enum Rule {
    /// Loses everything from there.
    Drop(Ipv4Addr),
    /// Answers every connection from there with a reset, as a firewall that rejects does.
    Reject(Ipv4Addr),
    /// Loses this many of a hundred packets.
    Lose(u8),
}

/// Replaces the rules of a host's firewall.
pub fn filter(host: &Namespace, rules: &[Rule]) -> Result<()> {
    let rules = rules.iter().map(|rule| match rule {
        Rule::Drop(from) => format!("ip saddr {from} drop\n"),
        Rule::Reject(from) => {
            format!("ip saddr {from} tcp flags & rst != rst reject with tcp reset\n")
        }
        Rule::Lose(percent) => format!("iifname eth0 numgen random mod 100 < {percent} drop\n"),
    });
    let rules: String = rules.collect();
    let table = format!(
        "flush ruleset\ntable inet faults {{ chain arrives {{ type filter hook input priority 0;\n{rules}}}\n}}\n"
    );
    run_with_input(host.command("nft").args(["-f", "-"]), &table)?;
    Ok(())
}

/// A socket of a host, to look at the network with.
fn socket(host: &Host) -> Result<UdpSocket> {
    let address = SocketAddr::new(IpAddr::V4(host.ip), 0);
    let socket = host
        .namespace
        .inside(|| UdpSocket::bind(address).context("cannot open a socket"))?;
    socket.set_read_timeout(Some(ARRIVES_WITHIN))?;
    Ok(socket)
}

/// How many of `count` packets from one host arrive at the other.
pub fn arriving(from: &Host, to: &Host, count: usize) -> Result<usize> {
    let (sender, receiver) = (socket(from)?, socket(to)?);
    let to = receiver.local_addr()?;
    for _ in 0..count {
        // A firewall may answer for the receiver; what counts is what it gets.
        let _ = sender.send_to(b"?", to);
    }
    let mut arrived = 0;
    let mut buffer = [0; 1];
    while arrived < count && receiver.recv_from(&mut buffer).is_ok() {
        arrived += 1;
    }
    Ok(arrived)
}

/// Whether packets from one host arrive at the other.
pub fn passes(from: &Host, to: &Host) -> Result<bool> {
    Ok(arriving(from, to, 3)? > 0)
}

/// Whether a connection from one host to a listener of the other is refused.
pub fn refuses(from: &Host, to: &Host) -> Result<bool> {
    let listener = listener(to)?;
    let address = listener.local_addr()?;
    let connected = from
        .namespace
        .inside(|| Ok(TcpStream::connect_timeout(&address, ARRIVES_WITHIN)))?;
    Ok(connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
}

/// How long a connection from one host to the other takes to open: one round trip.
pub fn round_trip(from: &Host, to: &Host) -> Result<Duration> {
    let listener = listener(to)?;
    let address = listener.local_addr()?;
    from.namespace.inside(|| {
        let began = Instant::now();
        TcpStream::connect_timeout(&address, CONNECTS_WITHIN)?;
        Ok(began.elapsed())
    })
}

fn listener(host: &Host) -> Result<TcpListener> {
    host.namespace
        .inside(|| TcpListener::bind((host.ip, 0)).context("cannot listen"))
}

/// Bytes a second that a connection from one host to the other carries.
pub fn rate(from: &Host, to: &Host, bytes: usize) -> Result<f64> {
    let listener = listener(to)?;
    let address = listener.local_addr()?;
    let mut sender = from
        .namespace
        .inside(|| Ok(TcpStream::connect_timeout(&address, CONNECTS_WITHIN)?))?;
    let (mut stream, _) = listener.accept()?;
    std::thread::scope(|scope| {
        let sending = scope.spawn(move || sender.write_all(&vec![0; bytes]));
        let began = Instant::now();
        let received = std::io::copy(&mut stream, &mut std::io::sink())?;
        let took = began.elapsed().as_secs_f64();
        sending
            .join()
            .map_err(|_| anyhow::anyhow!("the sender panicked"))??;
        ensure!(
            received == bytes as u64,
            "{received} of {bytes} bytes arrived"
        );
        #[expect(clippy::cast_precision_loss, reason = "a rate")]
        Ok(bytes as f64 / took)
    })
}
