//! `journal read`: writes the bytes of a journal to stdout, and those that are appended later.

use clap::Args;

use super::follow::Follower;
use crate::{
    client::{Client, ClientError, JournalReader},
    console::{Context, Exit, Failure, Progress, arguments::FloorArguments, output, signals},
    domain::{JournalRef, Offset},
};

/// Write the verified bytes of a journal to stdout; by default, everything acknowledged so far
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster journal read tour/w1/notes
  dos-cluster journal read tour/w1/notes --from 6 --to 12
  dos-cluster journal read tour/w1/notes --stale
  dos-cluster journal read tour/w1/notes --follow | grep --line-buffered world

With --follow it ends, with exit code 0, at Ctrl-C or when nobody reads its output any more. It waits for a journal that is not
there yet, and through outages. Exit code 1 if the journal's end is cut off meanwhile, by a takeover, a truncation or the
restore of a backup: part of what was written may be gone.
Exit code 4 if an offset is beyond the journal's end.")]
pub(in super::super) struct Read {
    /// The journal
    #[arg(value_name = "JOB/WORKER/JOURNAL")]
    journal: JournalRef,
    /// Offset of the first byte
    #[arg(long, value_name = "OFFSET", default_value_t = 0)]
    from: u64,
    /// Offset after the last byte [default: the journal's end]
    #[arg(long, value_name = "OFFSET")]
    to: Option<u64>,
    /// Keep printing new data as it is appended, polling four times a second
    #[arg(long, conflicts_with_all = ["to", "stale", "min_index"])]
    follow: bool,
    #[command(flatten)]
    floor: FloorArguments,
}

impl Read {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        if let Some(to) = self.to.filter(|to| *to < self.from) {
            let from = self.from;
            return Err(Failure::usage(format!(
                "cannot read from offset {from} to offset {to}: the end is before the start"
            )));
        }
        let client = context.client()?;
        if self.follow {
            return self.follow(context, &client).await;
        }
        let (from, to) = (Offset(self.from), self.to.map(Offset));
        let opened = client
            .read(&self.journal, from, to, self.floor.floor())
            .await;
        let mut reader = match opened {
            Ok(reader) => reader,
            Err(error) => return Err(self.not_opened(&client, error).await),
        };
        if let Some(header) = reader.header() {
            context
                .output
                .say_if_stale(header.stale, header.applied_index);
        }
        let progress = self.progress(&reader);
        let mut end = from;
        loop {
            let piece = reader.next().await.map_err(|error| {
                Failure::from(error).after(&format!("the output is correct up to offset {end}"))
            })?;
            let Some((at, bytes)) = piece else {
                return Ok(Exit::Done);
            };
            context.output.raw(&bytes)?;
            end = at.advance(bytes.len()).unwrap_or(at);
            if let Some(progress) = &progress {
                progress.set(end.since(from));
            }
        }
    }

    async fn follow(&self, context: &Context, client: &Client) -> Result<Exit, Failure> {
        let stop = signals::stop_signal()?;
        let mut journal = Follower::new(context, client, &self.journal, Offset(self.from));
        let print = async {
            loop {
                match journal.next().await {
                    Ok(bytes) => context.output.stream(&bytes).await?,
                    Err(error) => return Err(self.not_opened(client, error).await),
                }
            }
        };
        tokio::select! {
            ended = print => ended,
            () = stop => Ok(Exit::Done),
            () = output::output_closed() => Ok(Exit::Done),
        }
    }

    /// A progress bar, if stdout goes to a file: anywhere else it would be mixed with the bytes, or with the output of their
    /// reader.
    fn progress(&self, reader: &JournalReader) -> Option<Progress> {
        let tail = reader.header()?.stat.as_ref()?.tail;
        let total = self.to.unwrap_or(tail).saturating_sub(self.from);
        output::stdout_is_a_file().then(|| Progress::bytes(total, format!("read {}", self.journal)))
    }

    /// The failure to open the read. For a range beyond the end, a node only says that the request is bad; this adds where the
    /// journal ends.
    async fn not_opened(&self, client: &Client, error: ClientError) -> Failure {
        if matches!(error, ClientError::BadRequest { .. })
            && let Ok(answer) = client.stat(&self.journal, self.floor.floor()).await
            && let Some(stat) = answer.stat
            && let Some(failure) = behind_the_end(&self.journal, self.from, self.to, stat.tail)
        {
            return failure;
        }
        error.into()
    }
}

fn behind_the_end(journal: &JournalRef, from: u64, to: Option<u64>, tail: u64) -> Option<Failure> {
    let behind = [Some(from), to].into_iter().flatten();
    let behind = behind.filter(|offset| *offset > tail).min()?;
    let message = format!(
        "cannot read journal {journal}: offset {behind} is beyond the end, which is at offset \
         {tail}"
    );
    Some(Failure::refused(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_behind_the_end_is_refused_and_named() {
        let journal = "tour/w1/notes".parse().unwrap();
        let refused = |from, to| behind_the_end(&journal, from, to, 32);
        assert!(refused(32, None).is_none() && refused(0, Some(32)).is_none());
        for (from, to, named) in [(500, None, 500), (0, Some(33), 33), (40, Some(50), 40)] {
            let failure = refused(from, to).unwrap();
            assert_eq!(failure.exit, Exit::Refused);
            assert_eq!(
                failure.message,
                format!(
                    "cannot read journal tour/w1/notes: offset {named} is beyond the end, which is at offset 32"
                )
            );
        }
    }
}
