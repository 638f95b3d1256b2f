//! A program under `dos-cluster run`, which is killed, mostly loses its directory too, and is often rewound.
//!
//! The program prints the files that it finds, and then its changes as a worker with files does. An `fsync` that returns is the
//! acknowledgement. In every other life it is what arrives through the gate of a published port: then the program never syncs, or runs with
//! `--fsync at-gate`.

use std::{
    fs::{self, File},
    io::Write,
    net::{SocketAddr, TcpListener},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Stdio,
    rc::Rc,
    time::Duration,
};

use anyhow::{Context, Result};
use dos_jepsen::{
    Name,
    dice::Dice,
    files::{Change, FileEvent, RewindEnd},
    workload::{Load, files},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    process::Command,
    sync::Notify,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::Clients;
use crate::{hosts::leftovers, shell::sh, verdict::Verdict};

pub(super) const NAME: &str = "m1";
/// A `run` that has not started its program by then is killed all the same.
const START_WITHIN: Duration = Duration::from_secs(15);
const ANSWER_WITHIN: Duration = Duration::from_millis(100);
/// A rewind that takes longer is left to the servers.
const REWIND_WITHIN: Duration = Duration::from_secs(8);
/// The kernel may split a write at the end of a page, which would make two changes of it.
const PAGE_BYTES: u64 = 4096;

/// Works until the round drains, and a last program has shown its files.
pub(super) async fn run(clients: Rc<Clients>, load: Load) -> Result<()> {
    File::open("/dev/fuse").context("`dos-cluster run` needs /dev/fuse")?;
    let (job, mut dice) = (files::job(&load.job, NAME), load.dice(NAME));
    let dir = place().join(&job);
    loop {
        let drains = load.drains();
        let is_last = live(&clients, &load, &job, &mut dice).await? && drains;
        if is_last || dice.percent(70) {
            // It was not mounted if `run` did not get that far.
            let _ = sh(&format!("umount --lazy {}", dir.display()));
            if dir.exists() {
                fs::remove_dir_all(&dir)?;
            }
        }
        if is_last {
            return Ok(());
        }
        sleep(dice.millis(50, 200)).await;
        if !load.drains() && dice.percent(40) {
            let at = format!("{}ms ago", dice.between(0, 8_000));
            if let Some(end) = rewind(&clients, &job, &at, dice.percent(50)).await? {
                let worker = NAME.into();
                load.run.push_files(FileEvent::Rewound { worker, end });
            }
        }
    }
}

/// Rewinds the worker, and may undo that. Returns `None` if the rewind was refused.
async fn rewind(clients: &Clients, job: &str, at: &str, undoes: bool) -> Result<Option<RewindEnd>> {
    const REFUSED: Option<i32> = Some(4);
    let to = async |at: &str| {
        let mut command = Command::new(&clients.program);
        command
            .args(["worker", "rewind", &format!("{job}/{NAME}"), "--at", at])
            .args(["--yes", "-o", "json", "--timeout", "3s"])
            .args(["--endpoints", &clients.endpoints()])
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let Ok(output) = timeout(REWIND_WITHIN, command.output()).await else {
            return Ok((None, Vec::new()));
        };
        let output = output.context("cannot start `dos-cluster worker rewind`")?;
        clients
            .log(NAME)?
            .write_all(&[&output.stdout[..], &output.stderr].concat())?;
        anyhow::Ok((output.status.code(), output.stdout))
    };
    let said: serde_json::Value = match to(at).await? {
        (Some(0), _) if !undoes => return Ok(Some(RewindEnd::Done)),
        (Some(0), said) => serde_json::from_slice(&said)?,
        (REFUSED, _) => return Ok(None),
        _ => return Ok(Some(RewindEnd::Unknown)),
    };
    let undo = said["undo"]
        .as_str()
        .and_then(|line| line.split(' ').next_back());
    Ok(Some(match to(undo.context("a rewind's undo")?).await?.0 {
        Some(0) => RewindEnd::Undone,
        REFUSED => RewindEnd::Done,
        _ => RewindEnd::Unknown,
    }))
}

/// Where a mount is removed however the run ends.
pub(super) fn place() -> PathBuf {
    leftovers::dir_of(std::process::id())
}

/// Returns whether the program has started.
async fn live(clients: &Clients, load: &Load, job: &str, dice: &mut Dice) -> Result<bool> {
    let ports = dice.percent(50).then(free_ports).transpose()?;
    let seed = dice.number();
    let mut process = Command::new(&clients.program)
        .args(["run", "--endpoints", &clients.endpoints()])
        .args(ports.map(|[public, local]| format!("--publish={public}={local},from=loopback")))
        .args(
            ports
                .filter(|_| syncs_at_gate(seed))
                .map(|_| "--fsync=at-gate"),
        )
        .args(["--job", job, "--worker", NAME, "--dir", job])
        .args(["--lease", "2s", "--fold-from", "20000", "--"])
        .arg(std::env::current_exe()?)
        .args(["mounted", NAME, job, &seed.to_string()])
        .args(ports.map(|[_, local]| format!("--answer-at={local}")))
        .envs(clients.planted_bug.iter().map(|bug| ("PLANTED_BUG", bug)))
        .current_dir(place())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(clients.log(NAME)?)
        .kill_on_drop(true)
        .spawn()
        .context("cannot start `dos-cluster run`")?;
    let mut lines = BufReader::new(process.stdout.take().context("a program's output")?).lines();
    let (mut end, mut has_started) = (Instant::now() + START_WITHIN, false);
    let (mut told, answered) = (None, Rc::new(Notify::new()));
    loop {
        let Ok(line) = timeout_at(end, lines.next_line()).await else {
            if told.is_some() {
                // A gate that opens early is early by milliseconds, so the kill follows an answer, if one comes.
                timeout(ANSWER_WITHIN, answered.notified()).await.ok();
            }
            process.start_kill()?;
            end += START_WITHIN;
            continue;
        };
        let Some(line) = line? else { break };
        // The last line may be cut.
        if let Ok(event) = serde_json::from_str(&line) {
            if let FileEvent::Restored { .. } = event {
                (end, has_started) = (Instant::now() + dice.millis(300, 4_000), true);
                told = ports.map(|[public, _]| {
                    tokio::task::spawn_local(last_answer(public, answered.clone()))
                });
            }
            load.run.push_files(event);
        }
    }
    process.wait().await?;
    if let Some(told) = told
        && let Some(number) = told.await?
    {
        load.run.push_files(FileEvent::Answered {
            worker: NAME.into(),
            number,
        });
    }
    Ok(has_started)
}

fn syncs_at_gate(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

fn free_ports() -> std::io::Result<[SocketAddr; 2]> {
    let listeners = [
        TcpListener::bind("127.0.0.1:0")?,
        TcpListener::bind("127.0.0.1:0")?,
    ];
    Ok([listeners[0].local_addr()?, listeners[1].local_addr()?])
}

/// The number of the last change of which a client of the published port was told. `run` may have exited before the client connects;
/// the verdict says so if no client was ever answered.
async fn last_answer(public: SocketAddr, answered: Rc<Notify>) -> Option<u64> {
    let mut stream = BufReader::new(tokio::net::TcpStream::connect(public).await.ok()?);
    let mut last = None;
    while let Ok(number) = stream.read_u64().await {
        last = Some(number);
        answered.notify_waiters();
    }
    last
}

/// The program: works until it is killed.
pub fn work(name: &str, dir: &Path, seed: u64, answer_at: Option<SocketAddr>) -> Result<Verdict> {
    let listener = answer_at.map(TcpListener::bind).transpose()?;
    let print = |event: FileEvent| println!("{}", serde_json::json!(event));
    let (worker, mut dice) = (|| Name::from(name), Dice::new(seed, name));
    // Its predecessor may have been killed within a line.
    println!();
    if name == super::standbys::NAME {
        super::standbys::show_life()?;
    }
    print(FileEvent::Restoring {
        worker: worker(),
        checkpoint: None,
    });
    print(FileEvent::Restored {
        worker: worker(),
        files: files::files_in(dir)?,
    });
    let mut client = listener.map(|it| it.accept()).transpose()?;
    for number in 1.. {
        let (path, mut change) = Change::random(&mut dice, seed, number, 20_000);
        let there = dir.join(&*path);
        // Creating a file is a change by itself.
        if !there.try_exists()? {
            change = Change::SetLength(0);
        }
        if let Change::Write { at, bytes } = &mut change {
            bytes
                .0
                .truncate(usize::try_from(PAGE_BYTES - *at % PAGE_BYTES)?);
        }
        print(FileEvent::Changing {
            worker: worker(),
            number,
            path,
            change: change.clone(),
        });
        let file = dos_cluster::internals::env::fs::open_or_create(&there)?;
        match change {
            Change::Write { at, bytes } => file.write_all_at(&bytes.0, at)?,
            Change::SetLength(length) => file.set_len(length)?,
            Change::Remove => fs::remove_file(there)?,
        }
        if let Some((client, _)) = &mut client {
            if syncs_at_gate(seed) {
                file.sync_all()?;
            }
            client.write_all(&number.to_be_bytes())?;
        } else if dice.percent(30) {
            let synced = if dice.percent(50) {
                file
            } else {
                File::open(dir)?
            };
            synced.sync_all()?;
            print(FileEvent::Durable {
                worker: worker(),
                number,
            });
        }
        std::thread::sleep(dice.millis(0, 15));
    }
    Ok(Verdict::Valid)
}
