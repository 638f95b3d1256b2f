//! The process of a host.

use std::{
    fs::OpenOptions,
    io::{Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::{Child, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::Host;
use crate::shell::sh;

const POLL: Duration = Duration::from_millis(5);
/// How long a process may take to stop in order.
pub const STOPS_WITHIN: Duration = Duration::from_secs(20);

pub const CLIENT_PORT: u16 = 7420;

/// Waits until a look gives something.
pub fn await_some<T>(
    what: &str,
    within: Duration,
    mut look: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let began = Instant::now();
    loop {
        if let Some(found) = look()? {
            return Ok(found);
        }
        if began.elapsed() > within {
            bail!("not within {within:?}: {what}");
        }
        std::thread::sleep(POLL);
    }
}

/// A node's program, its log, and its process while it has one.
#[derive(Debug)]
pub struct Node {
    program: PathBuf,
    log: PathBuf,
    process: Option<Child>,
    /// How much of the log was searched for bugs.
    searched: usize,
    may_lose: bool,
    has_bad_sector: bool,
    /// Whether it would be wrong to say that the leader's process is gone.
    leader_lives: bool,
    /// Lines that were found and not returned yet.
    found: Vec<String>,
    planted_bug: Option<String>,
}

impl Node {
    pub fn new(program: &Path, log: PathBuf) -> Self {
        Self {
            program: program.to_owned(),
            log,
            process: None,
            searched: 0,
            may_lose: false,
            has_bad_sector: false,
            leader_lives: false,
            found: Vec::new(),
            planted_bug: None,
        }
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let process = self.process.as_ref().context("the node does not run")?;
        kill_process(Pid::from_child(process), signal).context("cannot signal the node")
    }

    /// kill -9; returns when the process is gone. It may have ended by itself before.
    pub fn kill(&mut self) -> Result<()> {
        let Some(mut process) = self.process.take() else {
            return Ok(());
        };
        process.kill().context("cannot kill the node")?;
        process.wait().context("cannot wait for the node")?;
        Ok(())
    }

    /// How it ended, if it did.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        let Some(process) = &mut self.process else {
            return Ok(None);
        };
        let ended = process.try_wait().context("cannot wait for the node")?;
        if ended.is_some() {
            self.process = None;
        }
        Ok(ended)
    }

    /// Whether all of its threads are in this state, as `/proc` has it; or any of them.
    pub fn threads_in_state(&self, state: char) -> Result<(usize, usize)> {
        let pid = self.pid().context("the node does not run")?;
        let (mut in_state, mut all) = (0, 0);
        for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            // A thread may end before it is looked at.
            let Ok(stat) = std::fs::read_to_string(thread?.path().join("stat")) else {
                continue;
            };
            // The name, in parentheses, may hold anything.
            let found = stat
                .rsplit(") ")
                .next()
                .and_then(|rest| rest.chars().next());
            all += 1;
            in_state += usize::from(found == Some(state));
        }
        Ok((in_state, all))
    }

    /// Gives the program a bug on purpose, from its next start on.
    pub fn plant(&mut self, bug: &str) {
        self.planted_bug = Some(bug.to_owned());
    }

    /// From now on the node may find less on its disk than it has acknowledged, or damage, until it says that it has everything again.
    pub fn loses_synced_data(&mut self) {
        self.search(); // what it said before
        self.may_lose = true;
    }

    /// While it has one, the node may report corruption.
    pub fn has_bad_sector(&mut self, has: bool) {
        self.search(); // what it said before
        self.has_bad_sector = has;
    }

    /// Until this is called again, no process ends, so the node must not stand against a leader that it finds gone.
    pub fn knows_a_leader_that(&mut self, lives: bool) {
        self.search(); // what it said before
        self.leader_lives = lives;
    }

    /// Lines about bugs in the log since the last look, about damage, and about acknowledged data that the node does not have.
    pub fn bugs(&mut self) -> Vec<String> {
        self.search();
        std::mem::take(&mut self.found)
    }

    fn search(&mut self) {
        let log = std::fs::read(&self.log).unwrap_or_default();
        let new = String::from_utf8_lossy(&log[self.searched.min(log.len())..]).into_owned();
        self.searched = log.len();
        let signs = ["met a bug", "panicked at"];
        // A disk that fails damages nothing: it gives nothing back.
        let is_loss = |line: &str| {
            let says_corrupt = line.contains("is corrupt") || line.contains("is damaged");
            let is_damage = says_corrupt && !line.contains("Input/output error");
            is_damage
                || line.contains("is shorter than")
                || line.contains("its disk lost synced data")
        };
        let is_wrong =
            |line: &str| self.leader_lives && line.contains("the leader's process is gone");
        // It may do so for its disk only.
        let ends = |line: &str| {
            let causes = ["os error", "Input/output error", "the disk is full"];
            line.contains("this node stops itself") && !causes.iter().any(|why| line.contains(why))
        };
        let lines = new.lines().filter(|line| {
            self.may_lose &= !line.contains("has everything again");
            signs.iter().any(|sign| line.contains(sign))
                || is_wrong(line)
                || (!self.has_bad_sector && ends(line))
                || (!self.may_lose && !self.has_bad_sector && is_loss(line))
        });
        let lines = lines.map(|line| line.chars().take(400).collect::<String>());
        self.found.extend(lines);
    }
}

impl Host {
    /// The address for clients.
    pub fn address(&self) -> String {
        format!("{}:{CLIENT_PORT}", self.ip)
    }

    /// Whether the node's `/readyz` gives 200.
    pub fn is_ready(&self) -> bool {
        let ask = || -> std::io::Result<bool> {
            let within = Duration::from_secs(2);
            let mut http = TcpStream::connect_timeout(&(self.ip, CLIENT_PORT + 2).into(), within)?;
            http.set_read_timeout(Some(within))?;
            http.write_all(
                format!("GET /readyz HTTP/1.1\r\nHost: {}\r\n\r\n", self.ip).as_bytes(),
            )?;
            let mut status = [0; 12];
            http.read_exact(&mut status)?;
            Ok(status.ends_with(b" 200"))
        };
        ask().unwrap_or(false)
    }

    /// Stops the process in order, as an operator does.
    pub fn terminate(&mut self) -> Result<()> {
        self.node.signal(Signal::TERM)?;
        let ended = await_some("the node stops", STOPS_WITHIN, || self.node.ended())?;
        ensure!(
            ended.success(),
            "{} was asked to stop, and ended with {ended}",
            self.name
        );
        Ok(())
    }

    /// Starts the process. It has the same addresses each time, unless the host got another one.
    pub fn start(&mut self) -> Result<()> {
        let node = &mut self.node;
        if node.process.is_some() {
            bail!("{} runs already", self.name);
        }
        let log = OpenOptions::new().create(true).append(true).open(&node.log);
        let log = log.with_context(|| format!("cannot open {}", node.log.display()))?;
        let mut command = self.namespace.command(&node.program);
        self.preload.apply(&mut command);
        command
            .arg("serve")
            .arg("--data-dir")
            .arg(self.disk.data_dir());
        for (flag, port) in [("--listen", 0), ("--peer-listen", 1), ("--http-listen", 2)] {
            command
                .arg(flag)
                .arg(format!("{}:{}", self.ip, CLIENT_PORT + port));
        }
        // Small files, so that segments, snapshots and purges are many.
        command.args([
            "--legacy-listen",
            "off",
            "--piece-bytes",
            "16KiB",
            "--segment-bytes",
            "4MiB",
            "--snapshot-log-bytes",
            "4MiB",
        ]);
        command
            .arg("--scrub-every=2m")
            .args(
                super::certs::folder_of(&self.name)
                    .is_none()
                    .then_some("--insecure"),
            )
            .args(crate::archive::flags(&node.log))
            .envs(node.planted_bug.iter().map(|bug| ("PLANTED_BUG", bug)))
            .envs(super::certs::folder_of(&self.name).map(|folder| ("DOS_CLUSTER_CERTS", folder)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        node.process = Some(
            command
                .spawn()
                .with_context(|| format!("cannot start {}", self.name))?,
        );
        Ok(())
    }

    /// Starts the process again if there is none: it may have ended for good reason.
    pub fn restart_if_ended(&mut self) -> Result<()> {
        self.node.ended()?;
        if self.node.is_running() {
            Ok(())
        } else {
            self.start()
        }
    }

    /// Takes the host's address away, and gives it one that no other has. Its node must be down.
    pub fn move_to_next_address(&mut self) -> Result<()> {
        let last = self.ip.octets()[3];
        let next = super::network::address(if last > 200 {
            last % 10 + 10
        } else {
            last + 10
        });
        let name = self.namespace.name();
        sh(&format!("ip -n {name} addr del {}/24 dev eth0", self.ip))?;
        sh(&format!("ip -n {name} addr add {next}/24 dev eth0"))?;
        self.ip = next;
        Ok(())
    }
}
