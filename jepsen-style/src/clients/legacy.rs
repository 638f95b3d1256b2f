//! A worker of Wallaroo: it speaks the old protocol with a gateway beside it, which is killed now and then.
//!
//! Its journal is a file of its own that only grows. After a lost connection it asks how much the cluster has, and sends the rest.

use std::{
    io::{self, ErrorKind},
    process::Stdio,
    rc::Rc,
    time::Duration,
};

use anyhow::{Context, Result};
use dos_jepsen::{
    Event, Name, OpId,
    dice::Dice,
    workload::{Known, Load, Phase, name_of},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::TcpStream,
    process::{Child, Command},
    time::{sleep, timeout},
};

use super::Clients;

const WORKER: &str = "l1";
const JOURNAL: &str = "log";
/// The gateway's epochs are its own: for the checkers all streams are of one.
const EPOCH: u64 = 0;
const PAUSE: Duration = Duration::from_millis(100);
const ANSWERS_WITHIN: Duration = Duration::from_secs(3);
const STARTS_WITHIN: Duration = Duration::from_secs(10);
const FRAME_BYTES_MAX: u32 = 1 << 20;

pub(super) fn journal() -> Name {
    name_of(WORKER, JOURNAL)
}

/// Works until the round drains.
pub(super) async fn run(clients: Rc<Clients>, load: Load) -> Result<()> {
    let mut dice = load.dice(WORKER);
    let mut file = Vec::new();
    while !load.drains() {
        let (mut gateway, address) = start_gateway(&clients, &load.job).await?;
        let healed = timeout(dice.millis(3_000, 15_000), load.reaches(Phase::Healed));
        // A kill is a fault, so there is none after the last repair, while the time to the next acknowledgement counts.
        let lifetime = async {
            if healed.await.is_ok() {
                load.reaches(Phase::Drain).await;
            }
        };
        tokio::select! {
            () = lifetime => {}
            () = work(&load, &address, &mut file, &mut dice) => {}
        }
        gateway.kill().await.context("cannot kill the gateway")?;
    }
    Ok(())
}

/// Starts a gateway that knows where the nodes are now; returns its address.
async fn start_gateway(clients: &Clients, job: &str) -> Result<(Child, String)> {
    let mut gateway = Command::new(&clients.program)
        .args(["gateway", "--listen", "127.0.0.1:0", "--job", job])
        .args(["--endpoints", &clients.endpoints()])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(clients.log("gateway")?)
        .kill_on_drop(true)
        .spawn()
        .context("cannot start a gateway")?;
    let output = gateway.stdout.take().context("a gateway's output")?;
    let mut line = String::new();
    let mut output = BufReader::new(output);
    timeout(STARTS_WITHIN, output.read_line(&mut line))
        .await
        .with_context(|| format!("a gateway does not listen within {STARTS_WITHIN:?}"))??;
    let address = line.trim().strip_prefix("listening on ");
    let address = address.with_context(|| format!("a gateway says {line:?}"))?;
    Ok((gateway, address.to_owned()))
}

/// Connects again and again, as the original does when it is refused or disconnected.
async fn work(load: &Load, address: &str, file: &mut Vec<u8>, dice: &mut Dice) {
    while connect(load, address, file, dice).await.is_err() {
        sleep(PAUSE).await;
    }
}

/// One connection: asks how much the cluster has, then sends what is missing and what comes new.
async fn connect(
    load: &Load,
    address: &str,
    file: &mut Vec<u8>,
    dice: &mut Dice,
) -> io::Result<()> {
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    expect_ok(&ask(&mut socket, &format!("u{WORKER}")).await?)?;
    let list = ask(&mut socket, "l").await?;
    let at = length_in(&list)?;
    let stream = load.run.next_op();
    load.run.push(Event::Opening {
        stream,
        worker: WORKER.into(),
        journal: journal(),
        epoch: EPOCH,
    });
    expect_ok(&ask(&mut socket, &format!("a{JOURNAL}\t{at}")).await?)?;
    load.run.push(Event::Opened { stream, at });
    let (answers, requests) = socket.split();
    tokio::select! {
        ended = hear(load, stream, answers) => ended,
        ended = send(load, (stream, at), requests, file, dice) => ended,
    }
}

/// The length of the journal in the reply to `l`; 0 if it is not there.
fn length_in(list: &[u8]) -> io::Result<u64> {
    let list = String::from_utf8_lossy(list);
    let mut lines = list.lines().map(|line| line.split('\t'));
    let found = lines.find_map(|mut fields| {
        (fields.next() == Some(JOURNAL)).then(|| fields.next().map(str::parse))
    });
    match found {
        None => Ok(0),
        Some(Some(Ok(length))) => Ok(length),
        Some(_) => Err(bad(format!("a list without a length: {list:?}"))),
    }
}

async fn send(
    load: &Load,
    (stream, mut at): (OpId, u64),
    mut to: impl AsyncWrite + Unpin,
    file: &mut Vec<u8>,
    dice: &mut Dice,
) -> io::Result<()> {
    loop {
        let from = usize::try_from(at).unwrap_or(usize::MAX);
        let Some(rest) = file.get(from..) else {
            load.run.push(Event::Broken {
                what: format!(
                    "{}: {at} bytes are there, {} were written",
                    journal(),
                    file.len()
                ),
            });
            return Err(bad("the cluster has too much".into()));
        };
        if !rest.is_empty() {
            let bytes = bytes::Bytes::copy_from_slice(rest);
            load.run.push(Event::Sent { stream, at, bytes });
            to.write_all(rest).await?;
            at += rest.len() as u64;
        }
        sleep(dice.millis(0, 50)).await;
        let noise = "x".repeat(dice.place(200));
        file.extend(format!("<{WORKER} {}:{noise}>", file.len()).bytes());
    }
}

/// Takes in how far the journal is durable, until the connection ends.
async fn hear(load: &Load, stream: OpId, mut from: impl AsyncRead + Unpin) -> io::Result<()> {
    loop {
        let status = read_frame(&mut from).await?;
        let status = String::from_utf8_lossy(&status);
        let offsets = status
            .split_once('\t')
            .and_then(|(written, durable)| Some((written.parse().ok()?, durable.parse().ok()?)));
        let (written, durable) = offsets.ok_or_else(|| bad(format!("a status of {status:?}")))?;
        load.run.push(Event::Progress {
            stream,
            written,
            durable,
            // The protocol does not tell it.
            log_index: u64::MAX,
        });
        let log_index = 0;
        load.learn(&journal(), Known { durable, log_index });
    }
}

async fn ask(socket: &mut TcpStream, request: &str) -> io::Result<Vec<u8>> {
    let length = u32::try_from(request.len()).unwrap_or(u32::MAX);
    let frame = [&length.to_be_bytes(), request.as_bytes()].concat();
    let answer = async {
        socket.write_all(&frame).await?;
        read_frame(socket).await
    };
    timeout(ANSWERS_WITHIN, answer).await?
}

async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = from.read_u32().await?;
    if length > FRAME_BYTES_MAX {
        return Err(bad(format!("a frame of {length} bytes")));
    }
    let mut frame = vec![0; length as usize];
    from.read_exact(&mut frame).await?;
    Ok(frame)
}

fn expect_ok(answer: &[u8]) -> io::Result<()> {
    if answer == b"ok" {
        Ok(())
    } else {
        Err(bad(String::from_utf8_lossy(answer).into_owned()))
    }
}

fn bad(what: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_length_of_a_journal_is_found_among_others() {
        let list = b"a.log\t5\tno\nlog\t17\tyes\n";
        assert_eq!(length_in(list).unwrap(), 17);
        assert_eq!(length_in(b"a.log\t5\tno\n").unwrap(), 0);
        assert!(length_in(b"log\tx\tno\n").is_err());
    }
}
