//! Joins the output of a worker's unit from the journals of its hosts.

use std::{collections::VecDeque, ffi::OsString, process::Stdio};

use futures::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    process::{Child, ChildStdout},
};

use super::{
    deploy::Service,
    helper,
    remote::{self, Route},
};
use crate::{
    console::{Context, Exit, Failure},
    domain::WorkerRef,
    env::{
        task,
        time::{self, Duration},
    },
};

/// A host that is down delays the output of all others by this.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
const RECONNECT_AFTER: Duration = Duration::from_secs(5);
/// journald splits lines at 48 KiB, and JSON may make them several times as long.
const LINE_BYTES_MAX: u64 = 1 << 20;
const SAID_BYTES_MAX: u64 = 64 << 10;

/// Which lines are shown.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Selection {
    /// So many of the last ones; `None`: all.
    pub(crate) lines: Option<usize>,
    pub(crate) since_unix_ms: Option<u64>,
    pub(crate) follows: bool,
}

/// One line of output.
#[derive(Debug, Serialize)]
pub(crate) struct Entry {
    /// By its host's clock.
    pub(crate) unix_us: u64,
    pub(crate) host: String,
    pub(crate) message: String,
}

/// The same as journalctl prints it.
#[derive(Deserialize)]
struct Exported {
    #[serde(rename = "__CURSOR")]
    cursor: String,
    #[serde(rename = "__REALTIME_TIMESTAMP")]
    unix_us: String,
    /// Text, or else a list of bytes.
    #[serde(rename = "MESSAGE", default)]
    message: serde_json::Value,
}

/// The journal of one host.
struct Journal<'a> {
    host: String,
    destination: String,
    unit: &'a str,
    selection: Selection,
    /// That of the last line that was read.
    cursor: Option<String>,
    /// Whether the last connection has failed.
    is_lost: bool,
}

struct Reading {
    ssh: Child,
    lines: BufReader<ChildStdout>,
    said: task::JoinSet<Vec<u8>>,
}

impl Journal<'_> {
    /// The flags by which journalctl selects the next lines. In systemd 252, `--lines` would give the first ones after `--since`.
    fn range(&self, follows: bool) -> Vec<String> {
        let mut flags = match (
            &self.cursor,
            self.selection.lines,
            self.selection.since_unix_ms,
        ) {
            (Some(cursor), ..) => vec![format!("--after-cursor={cursor}"), "--no-tail".into()],
            // One line gives the cursor from which to follow.
            (_, Some(lines), _) => vec![format!("--lines={}", lines.max(1))],
            (_, _, Some(since)) => vec![format!("--since=@{}", since / 1000), "--no-tail".into()],
            _ => vec!["--no-tail".into()],
        };
        flags.extend(follows.then(|| "--follow".into()));
        flags
    }

    async fn open(&self, follows: bool) -> Result<Reading, String> {
        let fixed = [
            "journalctl",
            "--quiet",
            "--all",
            "--output=json",
            "--output-fields=MESSAGE",
            "--unit",
            self.unit,
        ];
        let words = fixed
            .map(String::from)
            .into_iter()
            .chain(self.range(follows));
        let words: Vec<_> = words.map(OsString::from).collect();
        let mut ssh = remote::ssh(&self.destination, &words, false, CONNECT_WITHIN)
            .await
            .map_err(|it| format!("{it:#}"))?;
        ssh.stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut ssh = ssh
            .spawn()
            .map_err(|it| format!("cannot start ssh: {it}"))?;
        let mut stderr = ssh.stderr.take().expect("it is piped").take(SAID_BYTES_MAX);
        let mut said = task::JoinSet::new();
        said.spawn(async move {
            let mut said = Vec::new();
            stderr.read_to_end(&mut said).await.ok();
            said
        });
        Ok(Reading {
            lines: BufReader::new(ssh.stdout.take().expect("it is piped")),
            ssh,
            said,
        })
    }

    /// The next line that is selected; `None` at the end.
    async fn next(&mut self, reading: &mut Reading) -> Result<Option<Entry>, String> {
        loop {
            let mut line = Vec::new();
            let read = (&mut reading.lines)
                .take(LINE_BYTES_MAX)
                .read_until(b'\n', &mut line)
                .await;
            if read.map_err(|it| it.to_string())? == 0 {
                return reading.end().await.map(|()| None);
            }
            // A login script may print lines of its own, also without an end.
            let json = &line[line.iter().position(|it| *it == b'{').unwrap_or(0)..];
            let Ok(exported) = serde_json::from_slice::<Exported>(json) else {
                continue;
            };
            self.cursor = Some(exported.cursor);
            self.is_lost = false;
            let message = match exported.message {
                serde_json::Value::String(text) => text,
                other => String::from_utf8_lossy(
                    &serde_json::from_value::<Vec<u8>>(other).unwrap_or_default(),
                )
                .into(),
            };
            let unix_us = exported.unix_us.parse().unwrap_or(0);
            if unix_us / 1000 >= self.selection.since_unix_ms.unwrap_or(0) {
                return Ok(Some(Entry {
                    unix_us,
                    host: self.host.clone(),
                    message,
                }));
            }
        }
    }

    fn report_loss(&mut self, context: &Context, why: &str) {
        if !std::mem::replace(&mut self.is_lost, true) {
            context.output.warn(&format!(
                "warning: the output of {} is missing: {why}",
                self.host
            ));
        }
    }

    /// Goes on after a lost connection where that has ended. Returns only if a line cannot be shown.
    async fn follow(
        &mut self,
        context: &Context,
        show: &impl Fn(&Entry) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        loop {
            let why = match self.open(true).await {
                Err(why) => why,
                Ok(mut reading) => loop {
                    match self.next(&mut reading).await {
                        Ok(Some(entry)) => show(&entry)?,
                        Ok(None) => break "journalctl has ended".into(),
                        Err(why) => break why,
                    }
                },
            };
            self.report_loss(context, &format!("{why}; trying again"));
            time::sleep(RECONNECT_AFTER).await;
        }
    }
}

impl Reading {
    async fn end(&mut self) -> Result<(), String> {
        let status = self.ssh.wait().await.map_err(|it| it.to_string())?;
        if status.success() {
            return Ok(());
        }
        // The master of a shared connection may keep stderr open.
        let said = time::timeout(Duration::from_secs(1), self.said.join_next()).await;
        let said = said.ok().flatten().and_then(Result::ok).unwrap_or_default();
        Err(helper::last_words(&said).unwrap_or_else(|| status.to_string()))
    }
}

/// Shows the lines that are there in the order of their times, and then new ones as they arrive.
pub(crate) async fn logs(
    context: &Context,
    route: &Route,
    worker: &WorkerRef,
    selection: Selection,
    show: impl Fn(&Entry) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let unit = Service::of(worker.clone()).unit.0;
    let hosts = route.all(context, worker).await?.into_iter();
    let journal = |(host, destination)| Journal {
        host,
        destination,
        unit: &unit,
        selection,
        cursor: None,
        is_lost: false,
    };
    let mut journals: Vec<_> = hosts.map(journal).collect();
    let advance = async |journal: &mut Journal<'_>, reading: Result<Reading, String>| {
        let next = async {
            let mut reading = reading?;
            Ok(journal.next(&mut reading).await?.map(|it| (it, reading)))
        };
        next.await
            .inspect_err(|why: &String| journal.report_loss(context, why))
            .ok()
            .flatten()
    };
    let mut heads = join_all(journals.iter_mut().map(async |journal| {
        let reading = journal.open(false).await;
        advance(journal, reading).await
    }))
    .await;
    let mut last = VecDeque::new();
    let time = |head: &Option<(Entry, Reading)>| head.as_ref().map(|(it, _)| it.unix_us);
    while let Some((_, place)) = (0..heads.len())
        .filter_map(|it| Some((time(&heads[it])?, it)))
        .min()
    {
        let (entry, reading) = heads[place].take().expect("it has a time");
        match selection.lines {
            None => show(&entry)?,
            Some(lines) => {
                last.push_back(entry);
                last.drain(..last.len().saturating_sub(lines));
            }
        }
        heads[place] = advance(&mut journals[place], Ok(reading)).await;
    }
    last.iter().try_for_each(&show)?;
    if journals.iter().all(|it| it.is_lost) {
        return Err(Failure::new(
            Exit::CannotConnect,
            format!("no host of worker {worker} answers"),
        )
        .try_next("--ssh USER@HOST,USER@HOST, to name the worker's hosts"));
    }
    if selection.follows {
        try_join_all(journals.iter_mut().map(|it| it.follow(context, &show))).await?;
    }
    Ok(())
}
