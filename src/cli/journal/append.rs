//! `journal append`: appends a file, or stdin, to a journal.

use std::{
    io::IsTerminal,
    path::{Path, PathBuf},
};

use bytes::BytesMut;
use clap::Args;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{
    super::worker::say_new,
    is_unknown,
    records::{self, NoRecords, WholeRecords},
};
use crate::{
    client::{
        AppendOptions, AppendStream, Client, ClientError, Effect, Floor, OpenOptions,
        volume::format::is_volume,
    },
    console::{Context, Exit, Failure, Progress, arguments, exit},
    domain::{Epoch, JournalKind, JournalRef, Offset, Rejected, journal::is_fold_copy},
    env::fs,
};

/// Bytes read at a time.
const READ_BYTES: usize = 256 * 1024;

/// Append a file or stdin to a journal; prints the journal's end once a majority has fsynced everything
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  echo hello | dos-cluster journal append tour/w1/notes
  dos-cluster journal append tour/w1/notes ./notes.txt --at 6
  dos-cluster journal append tour/w1/notes ./more.txt --epoch 1

Creates the worker and the journal if they do not exist. Fences anybody else who has the journal open for writing: if
that writer is alive, only with --yes or --epoch. An ops
journal, from which a worker's files are restored, accepts only whole records, and only with --kind ops.
Exit code 4 if --at is not the journal's end, or --epoch not the worker's epoch; 8 if it is unknown how much arrived: then
`journal stat` shows the end.")]
pub(in super::super) struct Append {
    /// The journal
    #[arg(value_name = "JOB/WORKER/JOURNAL")]
    journal: JournalRef,
    /// File to append; `-` is stdin
    #[arg(value_name = "FILE", default_value = "-")]
    file: PathBuf,
    /// How a restore treats the journal: `ops` replays file operations, `raw` writes one file [default: raw]
    #[arg(long, value_parser = arguments::journal_kind, value_name = "ops|raw")]
    kind: Option<JournalKind>,
    /// Refuse unless the journal ends at this offset
    #[arg(long, value_name = "OFFSET")]
    at: Option<u64>,
    /// Refuse if the worker was taken over or rolled back since `worker open` or `restore` printed
    /// this epoch
    #[arg(long, value_name = "EPOCH")]
    epoch: Option<u64>,
    /// Fence the journal's present writer even if it is alive
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, Serialize)]
struct Appended {
    journal: String,
    from: u64,
    durable: u64,
    /// Any member that has applied this index serves everything appended.
    log_index: u64,
}

impl Append {
    /// Opens the input, after all checks that need no cluster.
    fn open_input(&self) -> Result<(Input, Option<u64>), Failure> {
        if is_volume(&self.journal.journal) {
            let message = format!(
                "cannot append to {}: only `dos-cluster run` writes a journal of this name, and \
                 any other data in it would destroy the worker's files",
                self.journal
            );
            return Err(Failure {
                effect: Some(Effect::None),
                ..Failure::refused(message).try_next("write to the files in the mount of `run`")
            });
        }
        if is_fold_copy(self.journal.journal.as_str().as_bytes()) {
            let message = format!(
                "cannot append to {}: dos-cluster reserves this name, and a restore would leave \
                 the journal out",
                self.journal
            );
            return Err(Failure {
                effect: Some(Effect::None),
                ..Failure::refused(message).try_next("another name for the journal")
            });
        }
        let (input, bytes) = open(&self.file)?;
        if self.kind == Some(JournalKind::Ops) && bytes.is_some() {
            self.check_records()?;
        }
        Ok((input, bytes))
    }

    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let (mut input, bytes) = self.open_input()?;

        let client = context.client()?;
        let kind = match self.kind {
            Some(kind) => kind,
            None => kind_by_default(&client, &self.journal).await?,
        };
        let epoch = self.open_worker(context, &client).await?;
        let expected = self.at.map(Offset);
        let options = AppendOptions::of(&client);
        let stream = AppendStream::open(&client, &self.journal, kind, epoch, expected, options);
        let mut stream = stream
            .await
            .map_err(|error| not_opened(&self.journal, error))?;
        let (from, watch) = (stream.opened_at(), stream.watch());
        let what = format!("append to {}", self.journal);
        let progress = match bytes {
            Some(bytes) => Some(Progress::bytes(bytes, what)),
            // A person who types the input sees it without a progress bar.
            None => (!self.is_typed()).then(|| Progress::byte_counter(what)),
        };
        let mut sending = Sending {
            append: &self,
            stream: &mut stream,
            records: (kind == JournalKind::Ops).then(WholeRecords::new),
            progress: progress.as_ref(),
            from,
        };
        let sent = sending.run(&mut input).await;
        // Close in order even if the input failed, so that everything read so far is appended.
        let closed = match &sent {
            Ok(()) | Err(Stopped::Input(_)) => stream.close().await,
            Err(Stopped::Stream(error)) => Err(error.clone()),
        };
        drop(progress);
        let so_far = || {
            let durable = watch.progress().durable;
            let arrived = durable.since(from);
            format!(
                "{arrived} bytes of the input are durable, and the journal is durable up to \
                offset {durable}"
            )
        };
        let told = |effect| match watch.progress().durable.since(from) {
            0 => effect,
            _ => Some(Effect::Unknown), // a part of it has happened
        };
        let ended = closed.map_err(|error| {
            let step = format!("dos-cluster journal stat {}", self.journal);
            let failure = Failure::from(error).after(&so_far()).try_next(step);
            Failure {
                effect: told(failure.effect),
                ..failure
            }
        })?;
        if let Err(Stopped::Input(failure)) = sent {
            return Err(Failure {
                effect: told(failure.effect),
                ..failure.after(&so_far())
            });
        }
        let appended = Appended {
            journal: self.journal.to_string(),
            from: from.0,
            durable: ended.durable.0,
            log_index: ended.log_index,
        };
        context
            .output
            .show(&appended, |appended| appended.durable.to_string())?;
        Ok(Exit::Done)
    }

    /// Checks a whole file before anything is sent, so that no part arrives of a file that is not made of records.
    fn check_records(&self) -> Result<(), Failure> {
        let file =
            fs::open(&self.file).map_err(|error| exit::cannot("open", &self.file, &error))?;
        let checked = records::check(file);
        let checked = checked.map_err(|error| exit::cannot("read", &self.file, &error))?;
        checked.map_err(|error| self.no_records(&error))
    }

    fn no_records(&self, error: &NoRecords) -> Failure {
        let input = match self.file.to_str() {
            Some("-") => "stdin".to_owned(),
            _ => self.file.display().to_string(),
        };
        let message = format!(
            "cannot append {input} to ops journal {}: it is not a sequence of complete records: {error}",
            self.journal
        );
        Failure::refused(message)
            .try_next("dos-cluster journal dump FILE -v, to see the records of a file")
    }

    /// Whether a person is typing the input.
    fn is_typed(&self) -> bool {
        self.file == Path::new("-") && std::io::stdin().is_terminal()
    }

    /// Opens the worker, which is registered if it is new; returns its epoch.
    async fn open_worker(&self, context: &Context, client: &Client) -> Result<Epoch, Failure> {
        let worker = &self.journal.owner;
        let options = OpenOptions {
            epoch: self.epoch.map(Epoch),
            spares_live_writer: self.epoch.is_none() && !self.yes,
            ..OpenOptions::plain_writer(&self.journal)
        };
        let (epoch, is_new) = client.reopen_worker(worker, options).await?;
        if is_new {
            say_new(context, client, worker).await;
        }
        if self.is_typed() {
            context.output.talk("reading stdin; end with Ctrl-D");
        }
        Ok(epoch)
    }
}

/// The failure to open the journal, with the journal's name and not its number, which nobody knows.
fn not_opened(journal: &JournalRef, error: ClientError) -> Failure {
    let at_tail = match error.rejected() {
        Some(Rejected::WrongOffset { at, tail, .. }) => Some((*at, *tail)),
        _ => None,
    };
    let failure = Failure::from(error);
    match at_tail {
        Some((at, tail)) => Failure {
            message: format!(
                "cannot append to journal {journal} at offset {at}: the journal ends at offset \
                 {tail}"
            ),
            ..failure
        },
        None if failure.message.contains(&journal.to_string()) => failure,
        None => failure.before(&format!("cannot append to journal {journal}")),
    }
}

/// Why the sending stopped.
enum Stopped {
    Input(Failure),
    Stream(ClientError),
}

/// The input while it is being sent.
struct Sending<'a> {
    append: &'a Append,
    stream: &'a mut AppendStream,
    /// Set for an ops journal, which accepts only whole records.
    records: Option<WholeRecords>,
    progress: Option<&'a Progress>,
    from: Offset,
}

impl Sending<'_> {
    async fn run(&mut self, input: &mut (dyn AsyncRead + Unpin + Send)) -> Result<(), Stopped> {
        let append = self.append;
        let no_records = |error: NoRecords| Stopped::Input(append.no_records(&error));
        loop {
            let mut buffer = BytesMut::with_capacity(READ_BYTES);
            let read = input.read_buf(&mut buffer).await;
            let read =
                read.map_err(|error| Stopped::Input(exit::cannot("read", &append.file, &error)))?;
            if read == 0 {
                let records = self.records.take();
                return records.map_or(Ok(()), |records| records.finish().map_err(no_records));
            }
            let bytes = buffer.freeze();
            let bytes = match &mut self.records {
                Some(records) => records.next(bytes).map_err(no_records)?,
                None => bytes,
            };
            self.stream.append(bytes).await.map_err(Stopped::Stream)?;
            if let Some(progress) = self.progress {
                progress.set(self.stream.durable().since(self.from));
            }
        }
    }
}

type Input = Box<dyn AsyncRead + Unpin + Send>;

/// Opens the input; also returns its length, if it has one.
fn open(file: &Path) -> Result<(Input, Option<u64>), Failure> {
    if file == Path::new("-") {
        return Ok((Box::new(tokio::io::stdin()), None));
    }
    let opened = fs::open(file).map_err(|error| exit::cannot("open", file, &error))?;
    let metadata = opened.metadata();
    let metadata = metadata.map_err(|error| exit::cannot("inspect", file, &error))?;
    if metadata.is_dir() {
        return Err(Failure::usage(format!(
            "cannot append {}: it is a directory",
            file.display()
        )));
    }
    let bytes = metadata.is_file().then_some(metadata.len());
    Ok((Box::new(tokio::fs::File::from_std(opened)), bytes))
}

/// The kind for an append without `--kind`. Workers' files are made from ops journals, so appending to one must be asked for.
async fn kind_by_default(client: &Client, journal: &JournalRef) -> Result<JournalKind, Failure> {
    let answer = match client.stat(journal, Floor::Linearizable).await {
        Ok(answer) => answer,
        Err(ClientError::Rejected { rejected, .. }) if is_unknown(&rejected) => {
            return Ok(JournalKind::Raw);
        }
        Err(error) => return Err(error.into()),
    };
    let kind = answer.stat.map_or(0, |stat| stat.kind);
    match arguments::kind_name(kind) {
        "ops" => Err(is_ops(journal)),
        "raw" => Ok(JournalKind::Raw),
        _ => Err(Failure::error(format!(
            "journal {journal} is neither `ops` nor `raw`, the only kinds that this release knows"
        ))),
    }
}

fn is_ops(journal: &JournalRef) -> Failure {
    let message = format!(
        "journal {journal} is a worker's ops journal, and an append from here would stop that worker"
    );
    Failure::refused(message).try_next("the same with --kind ops, to append anyway")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::JournalId;

    fn journal() -> JournalRef {
        "tour/w1/notes".parse().unwrap()
    }

    #[test]
    fn another_offset_than_the_tail_names_the_journal_and_not_its_number() {
        let rejected = Rejected::WrongOffset {
            journal: JournalId(1),
            at: Offset(9),
            tail: Offset(6),
        };
        let error = ClientError::Rejected {
            rejected: Box::new(rejected),
            effect: Effect::None,
        };
        let failure = not_opened(&journal(), error);
        assert_eq!(failure.exit, Exit::Refused);
        assert_eq!(
            failure.message,
            "cannot append to journal tour/w1/notes at offset 9: the journal ends at offset 6"
        );
    }

    #[test]
    fn an_ops_journal_is_refused_with_what_it_would_do_and_how_it_is_meant() {
        let failure = is_ops(&journal());
        assert_eq!(
            (failure.exit, failure.effect),
            (Exit::Refused, Some(Effect::None))
        );
        assert!(failure.message.ends_with("would stop that worker"));
        assert!(failure.tries[0].contains("--kind ops"));
    }
}
