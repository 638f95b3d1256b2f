//! `journal read`: writes the bytes of a journal to stdout, and those that are appended later.

use clap::Args;

use super::follow::Follower;
use crate::{
    client::{Client, ClientError, consumer::check_cursor},
    console::{Context, Exit, Failure, Progress, arguments::FloorArguments, output, signals},
    domain::{Cursor, JournalRef, Offset},
    pb,
};

/// Write the verified bytes of a journal to stdout
///
/// Of a raw journal of a job with checkpoints, these are the confirmed bytes, which the recovery line covers. Of any other, they are all
/// that were acknowledged so far.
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
Exit code 4 if an offset is beyond the journal's end or was released, or if confirmed bytes before --from may have been discarded.
`journal stat` shows a cursor, which stays valid unless they were.")]
pub(in super::super) struct Read {
    /// The journal
    #[arg(value_name = "JOB/WORKER/JOURNAL")]
    journal: JournalRef,
    /// Offset of the first byte, or a cursor
    #[arg(long, value_name = "OFFSET", default_value = "0")]
    from: Cursor,
    /// Offset after the last byte, or a cursor [default: the journal's end]
    #[arg(long, value_name = "OFFSET")]
    to: Option<Cursor>,
    /// Also print the bytes that are not confirmed yet, and that a rollback may discard
    #[arg(long)]
    unconfirmed: bool,
    /// Keep printing new data as it is appended, polling four times a second
    #[arg(long, conflicts_with_all = ["to", "stale", "min_index"])]
    follow: bool,
    #[command(flatten)]
    floor: FloorArguments,
}

impl Read {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let (from, to) = self.range();
        if let Some(to) = to.filter(|to| *to < from) {
            return Err(Failure::usage(format!(
                "cannot read from offset {from} to offset {to}: the end is before the start"
            )));
        }
        let client = context.client()?;
        if self.follow {
            return self.follow(context, &client).await;
        }
        let opened = client
            .read(&self.journal, from, to, self.floor.floor())
            .await;
        let mut reader = match opened {
            Ok(reader) => reader,
            Err(error) => return Err(self.not_opened(&client, error).await),
        };
        let stat = reader.header().and_then(|it| it.stat.clone());
        let last = self.end(context, &stat.unwrap_or_default())?;
        if let Some(header) = reader.header() {
            context
                .output
                .say_if_stale(header.stale, header.applied_index);
        }
        let progress = output::stdout_is_a_file()
            .then(|| Progress::bytes(last.since(from), format!("read {}", self.journal)));
        let mut end = from;
        while end < last {
            let piece = reader.next().await.map_err(|error| {
                Failure::from(error).after(&format!("the output is correct up to offset {end}"))
            })?;
            let Some((at, mut bytes)) = piece else {
                break;
            };
            bytes.truncate(usize::try_from(last.since(at)).unwrap_or(usize::MAX));
            context.output.raw(&bytes)?;
            end = at.advance(bytes.len()).unwrap_or(at);
            if let Some(progress) = &progress {
                progress.set(end.since(from));
            }
        }
        Ok(Exit::Done)
    }

    fn range(&self) -> (Offset, Option<Offset>) {
        (self.from.offset(), self.to.as_ref().map(Cursor::offset))
    }

    /// Where the output ends. Refuses a range with bytes that may not belong together.
    fn end(&self, context: &Context, stat: &pb::JournalStat) -> Result<Offset, Failure> {
        let (journal, (from, to)) = (&self.journal, self.range());
        let only_confirmed = !self.unconfirmed && stat.awaits_checkpoints();
        if only_confirmed || !self.from.is_plain() {
            check_cursor(journal, stat, &self.from)?;
        }
        if let Some(to) = self.to.as_ref().filter(|it| !it.is_plain()) {
            check_cursor(journal, stat, to)?;
        }
        let Some(confirmed) = stat.confirmed.as_ref().filter(|_| only_confirmed) else {
            return Ok(to.unwrap_or(Offset(stat.tail)));
        };

        let end = Offset(confirmed.end);
        let pending = format!(
            "journal {journal} is confirmed up to offset {end}, and a rollback may discard the rest"
        );
        if to.unwrap_or(from) > end {
            let failure = Failure::refused(format!("cannot read that range: {pending}"));
            return Err(failure.try_next("--unconfirmed, to read it all the same"));
        }
        if to.is_none() && stat.tail > end.0 {
            let note = format!("note: {pending}; --unconfirmed prints that too");
            context.output.talk(&note);
        }
        Ok(to.unwrap_or(end))
    }

    async fn follow(&self, context: &Context, client: &Client) -> Result<Exit, Failure> {
        let stop = signals::stop_signal()?;
        let mut journal = Follower::new(
            context,
            client,
            &self.journal,
            self.from.clone(),
            self.unconfirmed,
        );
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

    /// The failure to open the read. For a range beyond the end, a node only says that the request is bad; this adds where the
    /// journal ends.
    async fn not_opened(&self, client: &Client, error: ClientError) -> Failure {
        if matches!(error, ClientError::BadRequest { .. })
            && let Ok(answer) = client.stat(&self.journal, self.floor.floor()).await
            && let Some(stat) = answer.stat
        {
            let (from, to) = self.range();
            let to = to.map(|it| it.0);
            if stat.awaits_checkpoints()
                && let Err(rewound) = check_cursor(&self.journal, &stat, &self.from)
            {
                return rewound.into();
            }
            if let Some(failure) = behind_the_end(&self.journal, from.0, to, stat.tail) {
                return failure;
            }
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
