//! This program at the other end of ssh. It answers requests, each a line of JSON, until its input ends. So no name, argument or key
//! passes a shell, and a list of steps is finished even if the connection is lost. Empty lines show that the command is still there.

use std::{
    fmt,
    io::{self, Read},
    net::SocketAddr,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, bail};
use clap::Args;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Stdin},
    process::Command,
};

use super::{
    program,
    transfer::{self, Entry, Incoming},
};
use crate::{
    console::{
        Context, Exit, Failure,
        replace::{replace, replace_secret},
    },
    env::{fs, net, time, tls},
    quote::quoted,
};

/// The helper's first line. A login script may print others before it.
pub(super) const READY: &str = "dos-cluster: ready";
/// Written when the helper begins.
pub(super) const LOCK: &str = "/run/dos-cluster-ssh.lock";
/// After so long without a byte the helper ends, and frees its lock. The machine's sshd may take hours to notice a dead connection.
const SILENCE_MAX: Duration = Duration::from_secs(30);
pub(super) const HEARTBEAT_EVERY: Duration = Duration::from_secs(5);
/// The helper of an interrupted command may still be finishing its steps, or waiting for a line.
const LOCK_WITHIN: Duration = Duration::from_secs(40);
const CONNECT_WITHIN: Duration = Duration::from_secs(4);
pub(super) const RESOLVE_WITHIN: Duration = Duration::from_secs(15);
const FILE_BYTES_MAX: u64 = 1 << 20;
const NO_COPY: &str = "a request over ssh continues a file transfer that was never started";

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Answers with the stdout of a command that has succeeded.
    Run(Vec<String>),
    /// Answers with a file's text, which is empty if the file is missing.
    Read(String),
    /// Listens at an address until the next `Apply`.
    Listen(SocketAddr),
    Connect {
        address: String,
        is_own: bool,
    },
    Apply(Vec<Step>),
    /// Begins the copy of an application. Answers with the places of the entries whose content the machine lacks, as JSON.
    BeginCopy {
        path: PathBuf,
        entries: Vec<Entry>,
    },
    /// So many bytes of that content follow the line.
    Content(usize),
    EndCopy,
}

pub(super) type Reply = Result<String, String>;

/// A change of a machine. Each is safe to repeat.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Step {
    InstallProgram,
    /// Only the `owner` can read the file, if it has one.
    Write {
        path: String,
        text: String,
        owner: Option<String>,
    },
    Run(Vec<String>),
    /// Gives this date to the files of an application that differ from those of another version
    /// beside it, and are not newer. Otherwise `If-Modified-Since` would keep the other content.
    Redate {
        app: String,
        unix_s: u64,
    },
    /// Removes the entries of a directory, except those that are `needed`, and so many of the newest others.
    Prune {
        dir: String,
        needed: Vec<String>,
        keep: usize,
    },
}

impl Step {
    pub(super) fn run(words: &[&str]) -> Self {
        Self::Run(words.iter().map(|&it| it.into()).collect())
    }

    pub(super) fn write(path: &str, text: &str, owner: Option<&str>) -> Self {
        Self::Write {
            path: path.into(),
            text: text.into(),
            owner: owner.map(Into::into),
        }
    }

    async fn take(&self) -> anyhow::Result<()> {
        match self {
            Self::InstallProgram => Ok(program::install()?),
            Self::Redate { app, unix_s } => {
                Ok(transfer::redate(app.as_ref(), unix_s.cast_signed())?)
            }
            Self::Run(words) => run(words).await.map(drop),
            Self::Prune { dir, needed, keep } => Ok(transfer::prune(dir.as_ref(), needed, *keep)?),
            Self::Write { path, text, owner } => {
                let file = Path::new(path);
                fs::create_dir_all_synced(file.parent().unwrap_or(file))?;
                let failed = |it: Failure| anyhow::Error::msg(it.message);
                let Some(owner) = owner else {
                    return replace(file, text.as_bytes()).map(drop).map_err(failed);
                };
                let user = nix::unistd::User::from_name(owner)?
                    .context("the user who should own the file does not exist")?;
                replace_secret(file, text.as_bytes()).map_err(failed)?;
                fs::give_to(file, user.uid.as_raw(), user.gid.as_raw())?;
                Ok(fs::open(file)?.sync_all()?)
            }
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InstallProgram => write!(f, "install {}", program::INSTALLED),
            Self::Write {
                path, owner: None, ..
            } => write!(f, "write {path}"),
            Self::Write {
                path,
                owner: Some(owner),
                ..
            } => write!(f, "write {path} for {owner}"),
            Self::Redate { app, .. } => write!(f, "date the changed files of {app}"),
            Self::Prune { dir, .. } => write!(f, "remove the old versions in {dir}"),
            Self::Run(words) => write!(
                f,
                "run {}",
                words
                    .iter()
                    .map(|it| quoted(it))
                    .collect::<Vec<_>>()
                    .join(" ")
            ),
        }
    }
}

/// The other end of --ssh
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct SshHelper;

impl SshHelper {
    pub(crate) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let _lock = lock().await?;
        context.output.raw(format!("\n{READY}\n").as_bytes())?;
        let mut input = BufReader::with_capacity(1 << 18, tokio::io::stdin());
        let mut session = Session::default();
        while let Some(line) = receive(&mut input, |_, more| {
            Some(more.iter().position(|it| *it == b'\n')? + 1)
        })
        .await?
        {
            if line == b"\n" {
                continue;
            }
            let request = serde_json::from_slice(&line)
                .context("a request that came over ssh is incomplete")?;
            let data = match request {
                Request::Content(bytes @ 1..) => {
                    let end = |has, more: &[u8]| Some(bytes - has).filter(|it| *it <= more.len());
                    receive(&mut input, end)
                        .await?
                        .context("a request that came over ssh is incomplete")?
                }
                _ => Vec::new(),
            };
            let reply: Reply = session
                .answer(request, &data)
                .await
                .map_err(|it| format!("{it:#}"));
            context
                .output
                .raw(format!("{}\n", serde_json::json!(reply)).as_bytes())?;
        }
        Ok(Exit::Done)
    }
}

/// Reads until `end` finds the end in the next bytes, after so many; `None` if the input ends before.
async fn receive(
    input: &mut BufReader<Stdin>,
    end: impl Fn(usize, &[u8]) -> Option<usize>,
) -> anyhow::Result<Option<Vec<u8>>> {
    let mut received = Vec::new();
    loop {
        let more = time::timeout(SILENCE_MAX, input.fill_buf()).await;
        let more = more
            .context("timed out waiting for the next request over ssh")?
            .context("cannot read a request that came over ssh")?;
        if more.is_empty() {
            return Ok(None);
        }
        let found = end(received.len(), more);
        let bytes = found.unwrap_or(more.len());
        received.extend(&more[..bytes]);
        input.consume(bytes);
        if found.is_some() {
            return Ok(Some(received));
        }
    }
}

async fn lock() -> anyhow::Result<fs::File> {
    let file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(LOCK)
        .context(LOCK)?;
    let deadline = time::deadline(LOCK_WITHIN);
    while !fs::lock_exclusive(&file)? {
        if time::Instant::now() >= deadline {
            bail!(
                "another command with --ssh is running on this machine (pid {}), or --ssh names \
                 the machine twice",
                read(LOCK)?.trim()
            );
        }
        time::sleep(Duration::from_millis(100)).await;
    }
    fs::write_all_at(&file, format!("{:10}", std::process::id()).as_bytes(), 0)?;
    Ok(file)
}

/// What lasts from one request to the next.
#[derive(Default)]
struct Session {
    listeners: Vec<net::TcpListener>,
    incoming: Option<Incoming>,
}

impl Session {
    async fn answer(&mut self, request: Request, data: &[u8]) -> anyhow::Result<String> {
        match request {
            Request::Run(words) => return run(&words).await,
            Request::Read(path) => return Ok(read(&path)?),
            Request::Listen(address) => self
                .listeners
                .push(net::bind_families(address, true).await?),
            Request::Connect { address, is_own } => connect(&address, is_own).await?,
            Request::BeginCopy { path, entries } => {
                self.incoming = None;
                let incoming = self.incoming.insert(Incoming::begin(path, entries)?);
                return Ok(serde_json::to_string(incoming.lacking())?);
            }
            Request::Content(_) => self.incoming.as_mut().context(NO_COPY)?.write(data)?,
            Request::EndCopy => self.incoming.take().context(NO_COPY)?.end()?,
            Request::Apply(steps) => {
                self.listeners.clear();
                for step in steps {
                    step.take()
                        .await
                        .with_context(|| format!("cannot {step}"))?;
                }
            }
        }
        Ok(String::new())
    }
}

/// A file's text, which is empty if the file is missing.
pub(super) fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let mut text = String::new();
    match fs::open(path.as_ref()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Ok(file) if file.metadata()?.len() > FILE_BYTES_MAX => {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        file => drop(file?.take(FILE_BYTES_MAX).read_to_string(&mut text)?),
    }
    Ok(text)
}

pub(super) async fn run(words: &[String]) -> anyhow::Result<String> {
    let (name, arguments) = words
        .split_first()
        .context("the request over ssh names no command to run")?;
    let mut command = Command::new(name);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .env("DEBIAN_FRONTEND", "noninteractive");
    let output = command
        .output()
        .await
        .with_context(|| format!("cannot start {name}"))?;
    if !output.status.success() {
        bail!(last_words(&output.stderr).unwrap_or_else(|| output.status.to_string()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().into())
}

/// The last lines of what a command has written, as one.
pub(super) fn last_words(said: &[u8]) -> Option<String> {
    let said = String::from_utf8_lossy(said);
    let lines = said
        .lines()
        .map(|it| it.trim().trim_start_matches("error: "))
        .filter(|it| !it.is_empty());
    lines
        .rev()
        .take(3)
        .map(String::from)
        .reduce(|later, line| format!("{line}; {later}"))
}

/// `is_own`: whether the address may be this machine's.
pub(super) async fn connect(address: &str, is_own: bool) -> anyhow::Result<()> {
    let name = tls::host_of(address);
    let found = net::resolve(address, RESOLVE_WITHIN)
        .await
        .ok()
        .and_then(|it| Some(it.first()?.ip()));
    let Some(ip) = found else {
        bail!(
            "the name {name} is unknown to this machine; add it to DNS or /etc/hosts, or use \
             IP addresses"
        );
    };
    if ip.is_loopback() && !is_own {
        bail!(
            "{name} resolves to {ip}, a loopback address; use a name that resolves to the other \
             machine's address"
        );
    }
    match time::timeout(CONNECT_WITHIN, net::connect(address)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => bail!("{error}; check the firewalls, and that {ip} is the right address"),
        Err(_) => bail!("{ip} does not answer; open that port in the firewalls"),
    }
}
