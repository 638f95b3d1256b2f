//! Makes a call: chooses the node, repeats attempts, and explains a failure.

use std::{future::Future, time::Duration};

use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use tonic::{Request, Status};

use super::{
    Client, ClientError, Effect, Floor, Tried,
    connections::{BulkChannel, Guarded, Place},
    failure::{Failure, FailureKind},
    patience::Wait,
    retry::Backoff,
};
use crate::{
    domain::Offset,
    env::time::{self, Instant},
    pb,
};

/// How often a client at work asks who the members are: between two failures all of them may be replaced, or a second cluster appear.
pub(super) const KEEP_UP_EVERY: Duration = Duration::from_secs(5);

/// A node's address, and its status.
pub(super) type StatusAnswer = (String, Result<pb::StatusResponse, Failure>);

/// How to make a call.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// Verb and object, for error messages: "open worker j/w".
    pub(super) what: String,
    /// Whether the call may be repeated, because doing it twice has the same effect as doing it once.
    pub(super) repeatable: bool,
    /// How long the whole call may take.
    pub(super) timeout: Duration,
    /// How long a node may be silent before another one is tried, unless it is seen to work on the call.
    pub(super) attempt_timeout: Duration,
    /// The only nodes to ask; empty: all known nodes.
    pub(super) only: Vec<String>,
    /// Whether another node may answer sooner than one that is seen to work on the call.
    pub(super) is_served_anywhere: bool,
    /// Whether the answer is a stream that carries much.
    pub(super) is_bulk: bool,
    /// Whether the node may be of any cluster, or of none.
    pub(super) is_for_any_node: bool,
}

/// One attempt at one node.
#[derive(Debug)]
pub(crate) struct NodeCall {
    pub(crate) channel: Guarded,
    /// For an answer in bulk: to be kept as long as that is read.
    pub(super) place: Option<Place>,
    /// How long the attempt may take.
    pub(super) limit: Duration,
    beginning: Option<Offset>,
}

impl NodeCall {
    /// Wraps the message in a request that tells the node its deadline.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = super::beginning::named(message, self.beginning);
        request.set_timeout(self.limit);
        request
    }
}

/// Sets the size limits that both sides agree on.
macro_rules! stub {
    ($client:ident, $channel:expr) => {
        $client::new($channel)
            .max_decoding_message_size($crate::domain::limits::MESSAGE_BYTES_MAX)
            .max_encoding_message_size($crate::domain::limits::MESSAGE_BYTES_MAX)
    };
}
pub(crate) use stub;

type AnyResponse = Box<dyn std::any::Any + Send>;
type Attempt<'a> = dyn Fn(NodeCall) -> BoxFuture<'a, Result<AnyResponse, Status>> + Sync + 'a;

fn erase(response: impl Send + 'static) -> AnyResponse {
    Box::new(response)
}

/// The attempts of one call so far.
struct Attempts {
    plan: Plan,
    began: Instant,
    tried: Tried,
    /// Whether some attempt may have been carried out.
    effect: Effect,
    worst: Option<Failure>,
    /// Whether an attempt of this round has timed out.
    is_slow: bool,
}

impl Client {
    /// The default: any node, until the client's timeout.
    pub(crate) fn plan(&self, what: impl Into<String>, repeatable: bool) -> Plan {
        let options = self.options();
        let attempt_timeout = if repeatable {
            options.attempt_timeout
        } else {
            options.timeout
        };
        Plan {
            what: what.into(),
            repeatable,
            timeout: options.timeout,
            attempt_timeout,
            only: Vec::new(),
            is_served_anywhere: false,
            is_bulk: false,
            is_for_any_node: false,
        }
    }

    /// The same for a read. What need not be the newest is served by any member that has it.
    pub(super) fn plan_read(&self, what: impl Into<String>, floor: Floor) -> Plan {
        Plan {
            is_served_anywhere: floor != Floor::Linearizable,
            ..self.plan(what, true)
        }
    }

    /// Makes a call, at the leader if it is known, else at any node. Repeats it while that can do no harm and there is time. Also
    /// returns the address that answered.
    pub(crate) async fn call<T, F, A>(
        &self,
        plan: Plan,
        attempt: F,
    ) -> Result<(T, String), ClientError>
    where
        T: Send + 'static,
        F: Fn(NodeCall) -> A + Sync,
        A: Future<Output = Result<T, Status>> + Send,
    {
        let attempt = |call| attempt(call).map_ok(erase).boxed();
        let (response, address) = self.call_erased(plan, &attempt).await?;
        Ok((
            *response.downcast().expect("the attempt returns this type"),
            address,
        ))
    }

    /// Not generic, and boxed, so that the retries are compiled once instead of in each caller.
    fn call_erased<'a>(
        &'a self,
        plan: Plan,
        attempt: &'a Attempt<'a>,
    ) -> BoxFuture<'a, Result<(AnyResponse, String), ClientError>> {
        self.call_with_retries(plan, attempt).boxed()
    }

    async fn call_with_retries(
        &self,
        plan: Plan,
        attempt: &Attempt<'_>,
    ) -> Result<(AnyResponse, String), ClientError> {
        let mut attempts = Attempts::new(plan);
        let mut backoff = Backoff::of_calls();
        let mut queue = Vec::new();
        loop {
            if queue.is_empty() {
                attempts.begin_round();
                queue = self.candidates(&attempts.plan).await;
                queue.reverse();
            }
            let Some(address) = queue.pop() else {
                return Err(self.give_up(attempts).await);
            };
            let plan = &attempts.plan;
            let wait = Wait::new(
                plan.attempt_timeout,
                attempts.remaining(),
                plan.is_served_anywhere,
            );
            let answer = async {
                let call = self.node_call(&address, wait.limit, plan)?;
                let answer = self.answer_of(&address, wait, attempt(call)).await?;
                answer.map_err(|status| Failure::of(&status))
            };
            let failure = match answer.await {
                Ok(value) => {
                    self.directory().succeeded(&address);
                    return Ok((value, address));
                }
                Err(failure) => failure,
            };
            self.note_failure(&address, &failure);
            // No effect, and no time lost: ask the next node at once.
            let at_once = failure.kind == FailureKind::Connect && !queue.is_empty();
            let is_final = self.is_misdirected(&failure);
            if !attempts.note(&address, failure) || is_final {
                return Err(self.give_up(attempts).await);
            }
            if !at_once {
                time::sleep(backoff.pause().min(attempts.remaining())).await;
            }
            if attempts.remaining().is_zero() {
                return Err(self.give_up(attempts).await);
            }
        }
    }

    fn node_call(&self, address: &str, limit: Duration, plan: &Plan) -> Result<NodeCall, Failure> {
        let connected = if plan.is_bulk {
            let bulk = self.connections().for_bulk(address);
            bulk.map(|BulkChannel { channel, place }| (channel, Some(place)))
        } else if plan.is_for_any_node {
            let channel = self.connections().for_any_node(address);
            channel.map(|channel| (channel, None))
        } else {
            let channel = self.connections().for_calls(address);
            channel.map(|channel| (channel, None))
        };
        let (channel, place) = connected.map_err(|e| Failure::no_channel(&e))?;
        Ok(NodeCall {
            channel,
            place,
            limit,
            beginning: self.beginning,
        })
    }

    /// Remembers that `address` failed, so that other nodes are asked first.
    pub(super) fn note_failure(&self, address: &str, failure: &Failure) {
        match failure.kind {
            FailureKind::Rejected(_) | FailureKind::BadRequest => {
                self.directory().succeeded(address);
                return;
            }
            FailureKind::OtherCluster => self.choice().doubt(),
            FailureKind::Timeout => self.connections().replace_silent(address),
            // The connection may be older than the certificate.
            FailureKind::Denied => self.connections().forget(address),
            _ => {}
        }
        self.directory().failed(address, Instant::now());
    }

    /// Whether the endpoints have led to two clusters from the beginning, or to none that TLS works with. Waiting does not help then; a
    /// client that was at work waits for the operator, as in any outage.
    pub(super) fn is_misdirected(&self, failure: &Failure) -> bool {
        matches!(
            failure.kind,
            FailureKind::TwoClusters | FailureKind::Untrusted
        ) && self.choice().cluster().is_none()
    }

    /// The nodes to ask, in order. If the cluster or its leader is not known, first asks all of them.
    pub(super) async fn candidates(&self, plan: &Plan) -> Vec<String> {
        if plan.is_for_any_node {
            return plan.only.clone();
        }
        let lacks_leader = plan.only.is_empty() && self.directory().leader().is_none();
        // Servers that are too slow for a survey that somebody waits for get more time in the background.
        let is_known = !lacks_leader && self.choice().is_settled();
        if is_known
            || self
                .refresh()
                .await
                .iter()
                .all(|(_, answer)| answer.is_err())
        {
            self.keep_up();
        }
        let mut nodes = match plan.only.is_empty() {
            true => self.directory().candidates(),
            false => plan.only.clone(),
        };
        nodes.sort_by_cached_key(|address| self.choice().foreign(address).is_some());
        nodes
    }

    /// The error of a call that has failed for good.
    async fn give_up(&self, attempts: Attempts) -> ClientError {
        let after = attempts.began.elapsed();
        let Attempts {
            plan,
            tried,
            effect,
            worst,
            ..
        } = attempts;
        match worst {
            Some(worst) => self.explain(worst, plan.what, tried, after, effect).await,
            None => ClientError::CannotConnect {
                what: plan.what,
                tried,
            },
        }
    }
}

impl Attempts {
    fn new(plan: Plan) -> Self {
        Self {
            plan,
            began: Instant::now(),
            tried: Tried::default(),
            effect: Effect::None,
            worst: None,
            is_slow: false,
        }
    }

    /// If a node has not answered in time, each gets twice as long in the next round.
    fn begin_round(&mut self) {
        if std::mem::take(&mut self.is_slow) {
            self.plan.attempt_timeout = self.plan.attempt_timeout.saturating_mul(2);
        }
    }

    fn remaining(&self) -> Duration {
        self.plan.timeout.saturating_sub(self.began.elapsed())
    }

    /// Records a failed attempt; returns whether another one may follow.
    fn note(&mut self, address: &str, failure: Failure) -> bool {
        self.tried.record(address, &failure.reason);
        self.is_slow |= failure.kind == FailureKind::Timeout;
        let may_retry = failure.may_retry(self.plan.repeatable);
        // A refusal decided by the cluster is final, whatever other nodes say.
        let decided = matches!(failure.kind, FailureKind::Rejected(_));
        if failure.effect == Effect::Unknown && !decided {
            self.effect = Effect::Unknown;
        }
        // Of the same kind the first tells most: it had the most time.
        let heavier = |worst: &Failure| failure.weight() > worst.weight();
        if self.worst.as_ref().is_none_or(heavier) {
            self.worst = Some(failure);
        }
        may_retry
    }
}
