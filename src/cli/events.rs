//! `dos-cluster events`.

use std::time::Duration;

use clap::Args;
use serde::Serialize;

use crate::{
    client::{Client, ClientError, ErrorKind},
    console::{
        Column, Context, Exit, Failure,
        arguments::FloorArguments,
        moment, or_dash,
        output::{output_closed, plain},
        stop_signal, table,
    },
    domain::{JobName, WorkerRef},
    env::time,
    health::events::{EventRow, completeness},
    pb,
    volume::history::When,
};

const ASK_EVERY: Duration = Duration::from_millis(500);

/// Show what has happened, such as failovers, and why
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster events
  dos-cluster events shop/db --since 2h
  dos-cluster events shop --follow -o json

The oldest event comes first. OUTAGE is how long the program did not serve, the writes waited, or
the cluster had no leader. With --follow, an event is printed again when its outage ends, and
-o json prints one object on each line.

An event that repeats within an hour is listed once, at its last time, with a count and its first
time. The first line says from when no event is missing.")]
pub(super) struct Events {
    /// Only the events of this job, or of this worker and its job as a whole
    #[arg(value_name = "JOB[/WORKER]", value_parser = subject)]
    subject: Option<(String, String)>,
    /// Only the events since then, and outages that had not ended by then: 2h, 09:14 or
    /// 2026-12-26T09:14:30Z
    #[arg(long, value_name = "TIME", value_parser = super::when::since)]
    since: Option<When>,
    /// Keep printing new events, also through outages
    #[arg(short, long)]
    follow: bool,
    #[command(flatten)]
    floor: FloorArguments,
}

fn subject(text: &str) -> Result<(String, String), String> {
    if text.contains('/') {
        let name = text.parse::<WorkerRef>().map_err(|why| why.to_string())?;
        return Ok((name.job.to_string(), name.worker.to_string()));
    }
    let job = text.parse::<JobName>().map_err(|why| why.to_string())?;
    Ok((job.to_string(), String::new()))
}

const COLUMNS: &[Column<EventRow>] = &[
    ("time", |it| moment(it.at_unix_ms)),
    ("concerns", |it| it.subject().into()),
    ("event", |it| it.kind.clone()),
    ("outage", |it| or_dash(it.outage())),
    ("what has happened", EventRow::story),
];

#[derive(Serialize)]
struct Listed {
    applied_index: u64,
    stale: bool,
    /// No event from this time on is missing; `null` if the server does not say.
    complete_since_unix_ms: Option<u64>,
    events: Vec<EventRow>,
}

fn show(context: &Context, listed: &pb::ListEventsResponse) -> Result<(), Failure> {
    let rows = listed.events.iter();
    let listed = Listed {
        applied_index: listed.applied_index,
        stale: listed.stale,
        complete_since_unix_ms: listed.complete_since_unix_ms,
        events: rows
            .map(|it| EventRow::of(it, listed.now_unix_ms))
            .collect(),
    };
    context.output.show(&listed, |it| {
        let header = it.complete_since_unix_ms.map(|it| completeness(it) + "\n");
        header.unwrap_or_default() + &table(&it.events, COLUMNS)
    })?;
    context
        .output
        .say_if_stale(listed.stale, listed.applied_index);
    Ok(())
}

impl Events {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let (job, worker) = self.subject.unwrap_or_default();
        let request = pb::ListEventsRequest {
            job,
            worker,
            floor: Some(self.floor.floor().into()),
            after_revision: 0,
        };
        let client = context.client()?;
        let mut listed = client
            .events(&request)
            .await
            .map_err(|error| match error.kind() {
                ErrorKind::Unhealthy => {
                    Failure::from(error).try_next("--stale, for the events that one server has")
                }
                _ => error.into(),
            })?;
        let since_ms = match self.since {
            Some(When::Ago(ago)) => listed.now_unix_ms.saturating_sub(time::millis(ago)),
            Some(When::At(unix_ms)) => unix_ms,
            _ => 0,
        };
        listed.events.retain(|it| {
            let end = it.outage.map_or(0, |it| it.to_unix_ms.unwrap_or(u64::MAX));
            it.unix_ms.max(end) >= since_ms
        });

        // Some events are reported only after their end.
        listed.events.sort_by_key(|it| it.unix_ms);

        if !self.follow {
            return show(context, &listed).map(|()| Exit::Done);
        }
        if let Some(since) = listed.complete_since_unix_ms {
            context.output.talk(&completeness(since));
        }
        tokio::select! {
            failed = follow(context, &client, request, listed) => failed,
            () = stop_signal()? => Ok(Exit::Done),
            () = output_closed() => Ok(Exit::Done),
        }
    }
}

/// Prints the events that are `listed`, and then asks again and again.
async fn follow(
    context: &Context,
    client: &Client,
    mut request: pb::ListEventsRequest,
    mut listed: pb::ListEventsResponse,
) -> Result<Exit, Failure> {
    let (mut last_id, mut cluster) = (0, client.cluster_id());
    loop {
        // An event that has only passed its outage on is no news.
        for event in (listed.events.iter()).filter(|it| it.id > last_id || it.outage.is_some()) {
            let row = EventRow::of(event, listed.now_unix_ms);
            let line = match context.output.is_json() {
                true => serde_json::json!(row).to_string(),
                false => Vec::from_iter(
                    COLUMNS
                        .iter()
                        .map(|(_, cell)| plain(&cell(&row)).to_string()),
                )
                .join("  "),
            };
            context.output.stream((line + "\n").as_bytes()).await?;
        }
        last_id = listed.events.iter().map(|it| it.id).fold(last_id, u64::max);
        request.after_revision = request.after_revision.max(listed.revision);

        listed = ask_again(context, client, &request).await?;
        // A restored cluster counts its events anew.
        if std::mem::replace(&mut cluster, client.cluster_id()) != cluster {
            (last_id, request.after_revision) = (0, 0);
            listed = pb::ListEventsResponse::default();
        }
    }
}

async fn ask_again(
    context: &Context,
    client: &Client,
    request: &pb::ListEventsRequest,
) -> Result<pb::ListEventsResponse, ClientError> {
    let mut was_told = false;
    loop {
        time::sleep(ASK_EVERY).await;
        match client.events(request).await {
            Err(error) if error.kind().is_outage() => {
                if !std::mem::replace(&mut was_told, true) {
                    context
                        .output
                        .warn(&format!("waiting for the cluster: {error}"));
                }
            }
            answer => return answer,
        }
    }
}
