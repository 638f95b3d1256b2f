//! Calls `Journals/ReadFiles`. When a member fails, the answer begins anew at another one, so parts may come twice.

use futures::StreamExt;
use prost::Message;
use tonic::Streaming;

use crate::{
    client::{
        Client, ClientError, Effect,
        call::{NodeCall, Plan, stub},
        connections::Place,
        failure::{Failure, FailureKind},
    },
    domain::{Offset, WorkerRef},
    env::time::Instant,
    pb::{self, journals_client::JournalsClient},
};

const ATTEMPTS_MAX: u32 = 5;

type Call = (Streaming<pb::ReadFilesResponse>, Option<Place>);

impl pb::ReadFilesRequest {
    /// Selects nothing yet of the files at a position.
    pub(crate) fn at(journal: &pb::JournalStat, position: Offset) -> Self {
        Self {
            journal: journal.journal.clone(),
            id: journal.id,
            end_cuts: journal.end_cuts(),
            position: position.0,
            ..Self::default()
        }
    }
}

pub(crate) enum Answer {
    Parts(pb::FileParts),
    /// The files are those at this position.
    End(Offset),
}

pub(crate) struct FilesReader<'a> {
    client: &'a Client,
    plan: Plan,
    request: pb::ReadFilesRequest,
    /// With the address of its member.
    open: Option<(Call, String)>,
    attempts: u32,
}

impl<'a> FilesReader<'a> {
    pub(crate) fn new(
        client: &'a Client,
        worker: &WorkerRef,
        request: pb::ReadFilesRequest,
    ) -> Self {
        Self {
            client,
            plan: Plan {
                is_bulk: true,
                ..client.plan(format!("read the files of worker {worker}"), true)
            },
            request,
            open: None,
            attempts: 0,
        }
    }

    /// The address of the member that has given the last answer.
    pub(super) fn member(&self) -> &str {
        self.open.as_ref().map_or("", |(_, member)| member)
    }

    pub(crate) async fn next(&mut self) -> Result<Answer, ClientError> {
        loop {
            let began = Instant::now();
            let ((mut answers, place), member) = match self.open.take() {
                Some(open) => open,
                None => {
                    Box::pin(
                        self.client
                            .call(self.plan.clone(), |it| open(it, &self.request)),
                    )
                    .await?
                }
            };
            let traffic = place
                .as_ref()
                .map(|it| it.traffic.clone())
                .unwrap_or_default();
            // One step of a server may read much from its disk, so it gets the time of a whole call.
            let answer = match traffic
                .unless_silent(self.plan.timeout, answers.next())
                .await
            {
                Some(Some(Ok(message))) => decode(message),
                Some(Some(Err(status))) => Err(Failure::of(&status)),
                Some(None) => Err(Failure::lost("the response ended early")),
                None => Err(Failure::timeout(self.plan.timeout)),
            };
            let mut failure = match answer {
                Ok(answer) => {
                    self.open = Some(((answers, place), member));
                    return Ok(answer);
                }
                Err(failure) => failure,
            };
            self.client.note_failure(&member, &failure);
            self.attempts += 1;
            if self.attempts == ATTEMPTS_MAX {
                // This counts as no outage, so a restore follows, which can resume on such a line.
                failure = Failure::new(FailureKind::Failed, Effect::None, failure.reason);
            }
            if !failure.may_retry(true) {
                return Err(failure.into_error_at(&self.plan.what, &member, began.elapsed()));
            }
        }
    }
}

async fn open(call: NodeCall, request: &pb::ReadFilesRequest) -> Result<Call, tonic::Status> {
    let request = call.request(request.clone());
    let answers = stub!(JournalsClient, call.channel)
        .read_files(request)
        .await?;
    Ok((answers.into_inner(), call.place))
}

fn decode(message: pb::ReadFilesResponse) -> Result<Answer, Failure> {
    let damaged = || {
        let why = "the file data that was received does not match its CRC-32C checksum";
        Failure::new(FailureKind::Damaged, Effect::None, why)
    };
    if let Some(position) = message.position {
        return Ok(Answer::End(Offset(position)));
    }
    let parts = Some(message.parts).filter(|it| crc32c::crc32c(it) == message.crc32c);
    let decoded = parts.and_then(|it| pb::FileParts::decode(it).ok());
    Ok(Answer::Parts(decoded.ok_or_else(damaged)?))
}
