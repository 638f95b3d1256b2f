//! One connection through the system's `ssh` to the [helper](super::helper) on a machine.

use std::{io, process::Stdio, sync::Arc, time::Duration};

use anyhow::{Context as _, anyhow, bail};
use ring::digest::{SHA256, digest};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::{Mutex, watch},
};

use super::{
    checks::Problems,
    helper::{self, READY, Reply, Request, Step},
    program, ssh_arguments,
};
use crate::{
    ca::orders,
    console::{Context, Exit, Failure, Output, Progress},
    env::{task, time},
    quote::quoted,
};

/// The line with which `connect.sh` asks for the program.
const UPLOAD: &str = "dos-cluster: upload";
pub(super) const CONNECT_WITHIN: Duration = Duration::from_secs(15);
const LINE_BYTES_MAX: u64 = 16 << 20;
const SAID_BYTES_MAX: usize = 2048;

pub(super) struct Machine {
    /// The name or address that ssh connects to. The cluster uses it, too.
    pub(super) name: String,
    /// As the user has named it.
    pub(super) destination: String,
    link: Mutex<Link>,
    output: Output,
}

struct Link {
    _ssh: Child,
    requests: Arc<Mutex<ChildStdin>>,
    /// Its task ends with the link.
    heartbeat: task::JoinSet<()>,
    replies: BufReader<ChildStdout>,
    /// The end of ssh's stderr.
    said: watch::Receiver<Vec<u8>>,
    /// The last line that the login has printed in place of the helper's, such as a cloud image's advice to use another user.
    greeting: Option<String>,
}

/// Returns the machines that have systemd, and on which this program runs as root. They are connected in turn, because ssh may ask questions.
pub(super) async fn connect_all(
    context: &Context,
    destinations: &[String],
    problems: &mut Problems,
) -> Result<Vec<Machine>, Failure> {
    let program = program::for_upload()
        .context("cannot read the dos-cluster executable, which must be copied to the machines")?;
    let (script, mut machines) = (script(&program), Vec::<Machine>::new());
    for destination in destinations {
        context.output.talk(&format!("checking {destination}"));
        let connected = async {
            let (name, mut ssh) = configure(destination, CONNECT_WITHIN).await?;
            ssh.args(["-T", "-oCompression=yes"])
                .args(ssh_arguments(destination))
                .arg("sh");
            if machines.iter().any(|it| it.name == name) {
                bail!("{name} is named twice in --ssh");
            }
            let mut link = Link::open(ssh).context("cannot start ssh")?;
            if let Err(error) = link.start_helper(&name, &script, &program).await {
                bail!(link.explain(&error).await);
            }
            Ok(Machine {
                name,
                destination: destination.clone(),
                link: Mutex::new(link),
                output: context.output.clone(),
            })
        };
        match connected.await {
            Ok(machine) if machine.has("/run/systemd/system").await? => machines.push(machine),
            Ok(_) => problems.add(
                destination,
                "it does not run systemd; set it up by hand, as the manual describes",
            ),
            Err(error) => problems.add(destination, format!("{error:#}")),
        }
    }
    Ok(machines)
}

/// The input of the remote `sh`. It is one command, so that the shell reads no further. The login shell, which may be any, sees none of it.
fn script(program: &[u8]) -> String {
    let sum = super::hex(digest(&SHA256, program).as_ref());
    format!(
        "{{ set -- sh -c {} sh {sum} {} {}; [ $(id -u) != 0 ] || exec \"$@\"; sudo -n true </dev/null && exec sudo -n \"$@\"; \
         echo 'log in as root, or as a user who may use sudo without a password' >&2; exit 1; }}\n",
        quoted(include_str!("connect.sh")),
        program.len(),
        program::VERSION
    )
}

/// The name of a machine, and an `ssh` with the options for it, to which the destination must still be added.
pub(super) async fn configure(
    destination: &str,
    within: Duration,
) -> anyhow::Result<(String, Command)> {
    let words = [
        ["ssh", "-G", "-T"].map(String::from).into(),
        ssh_arguments(destination),
    ];
    let settings = helper::run(&words.concat()).await?;
    let name = settings
        .lines()
        .find_map(|it| it.strip_prefix("hostname "))
        .unwrap_or_default();
    let name =
        orders::host(name).map_err(|why| anyhow!("{name:?} cannot be a machine's name: {why}"))?;
    let mut ssh = Command::new("ssh");
    ssh.args(["-oRemoteCommand=none", "-oClearAllForwardings=yes"]);
    // This end gives a dead connection up about when the helper does. With BatchMode, Debian's ssh would wait for 20 minutes.
    ssh.args(["-oServerAliveInterval=5", "-oServerAliveCountMax=6"]);
    if settings.lines().any(|it| it == "connecttimeout none") {
        ssh.arg(format!("-oConnectTimeout={}", within.as_secs()));
    }
    Ok((name, ssh))
}

impl Link {
    fn open(mut ssh: Command) -> io::Result<Self> {
        let mut ssh = ssh
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let (mut stderr, (saying, said)) = (
            ssh.stderr.take().expect("it is piped"),
            watch::channel(Vec::new()),
        );
        task::spawn(async move {
            let mut more = Vec::new();
            while let Ok(1..) = stderr.read_buf(&mut more).await {
                saying.send_modify(|all| {
                    all.append(&mut more);
                    all.drain(..all.len().saturating_sub(SAID_BYTES_MAX));
                });
            }
        });
        Ok(Self {
            requests: Arc::new(Mutex::new(ssh.stdin.take().expect("it is piped"))),
            heartbeat: task::JoinSet::new(),
            greeting: None,
            replies: BufReader::new(ssh.stdout.take().expect("it is piped")),
            said,
            _ssh: ssh,
        })
    }

    async fn start_helper(&mut self, name: &str, script: &str, program: &[u8]) -> io::Result<()> {
        self.requests
            .lock()
            .await
            .write_all(script.as_bytes())
            .await?;
        loop {
            match self.line().await?.trim_end() {
                READY => {
                    self.greeting = None;
                    self.heartbeat.spawn(send_heartbeats(self.requests.clone()));
                    return Ok(());
                }
                UPLOAD => {
                    self.greeting = None;
                    let (progress, mut sent) = (
                        Progress::bytes(program.len() as u64, format!("copy to {name}")),
                        0,
                    );
                    for part in program.chunks(1 << 18) {
                        self.requests.lock().await.write_all(part).await?;
                        sent += part.len() as u64;
                        progress.set(sent);
                    }
                }
                "" => {}
                other => self.greeting = Some(other.chars().take(SAID_BYTES_MAX).collect()),
            }
        }
    }

    async fn line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        match (&mut self.replies)
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)
            .await?
        {
            0 => Err(io::Error::other("the connection was closed")),
            _ => Ok(String::from_utf8_lossy(&line).into()),
        }
    }

    async fn exchange(&mut self, request: &Request, data: &[u8]) -> io::Result<Reply> {
        let line = serde_json::to_string(request)? + "\n";
        self.requests
            .lock()
            .await
            .write_all(&[line.as_bytes(), data].concat())
            .await?;
        Ok(serde_json::from_str(&self.line().await?)?)
    }

    /// Why the connection has ended, in the words of ssh or of the machine.
    async fn explain(&mut self, error: &io::Error) -> String {
        // The master of a shared connection may keep stderr open.
        time::timeout(Duration::from_secs(1), self.said.wait_for(|_| false))
            .await
            .ok();
        let why = helper::last_words(&self.said.borrow()).unwrap_or_else(|| error.to_string());
        match &self.greeting {
            Some(greeting) => format!("{why}; the login on that machine printed: {greeting}"),
            None => why,
        }
    }
}

/// Ends when the connection is lost, which the next request reports.
async fn send_heartbeats(requests: Arc<Mutex<ChildStdin>>) {
    while requests.lock().await.write_all(b"\n").await.is_ok() {
        time::sleep(helper::HEARTBEAT_EVERY).await;
    }
}

impl Machine {
    /// Fails only if the connection is lost. Must not be cancelled.
    pub(super) async fn ask(&self, request: Request) -> Result<Reply, Failure> {
        self.ask_with(request, &[]).await
    }

    /// The same for a request that is followed by data.
    pub(super) async fn ask_with(&self, request: Request, data: &[u8]) -> Result<Reply, Failure> {
        let mut link = self.link.lock().await;
        match link.exchange(&request, data).await {
            Ok(reply) => Ok(reply),
            Err(error) => {
                let message = format!(
                    "the connection to {} is lost: {}",
                    self.name,
                    link.explain(&error).await
                );
                Err(Failure::new(Exit::CannotConnect, message)
                    .try_next("the same command, which continues where this one stopped"))
            }
        }
    }

    /// Runs a command that changes nothing.
    pub(super) async fn output(&self, words: &[&str]) -> Result<Reply, Failure> {
        self.ask(Request::Run(words.iter().map(|&it| it.into()).collect()))
            .await
    }

    pub(super) async fn succeeds(&self, words: &[&str]) -> Result<bool, Failure> {
        Ok(self.output(words).await?.is_ok())
    }

    pub(super) async fn has(&self, path: &str) -> Result<bool, Failure> {
        self.succeeds(&["test", "-e", path]).await
    }

    pub(super) async fn has_command(&self, name: &str) -> Result<bool, Failure> {
        self.succeeds(&["sh", "-c", r#"command -v "$0""#, name])
            .await
    }

    /// A file's text; `None` if it is missing or empty.
    pub(super) async fn read(&self, path: &str) -> Result<Option<String>, Failure> {
        let text = self.ask(Request::Read(path.into())).await?;
        Ok(
            Some(text.map_err(|why| self.failure(format!("cannot read {path}: {why}")))?)
                .filter(|it| !it.is_empty()),
        )
    }

    /// Takes the steps, up to the first that fails.
    pub(super) async fn apply(&self, steps: Vec<Step>) -> Result<(), Failure> {
        let _progress = Progress::spinner(format!("working on {}", self.name));
        self.ask(Request::Apply(steps))
            .await?
            .map(drop)
            .map_err(|why| self.failure(why))
    }

    pub(super) fn say(&self, text: &str) {
        self.output.talk(&format!("{}: {text}", self.name));
    }

    pub(super) fn failure(&self, why: impl std::fmt::Display) -> Failure {
        Failure::error(format!("{}: {why}", self.name))
    }

    pub(super) fn address(&self, port: u16) -> String {
        match self.name.contains(':') {
            true => format!("[{}]:{port}", self.name),
            false => format!("{}:{port}", self.name),
        }
    }
}
