//! Typed asks, with which a workflow awaits other actors and child workflows.

use std::fmt;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tidings_actors::cluster::BoxFuture;
use tidings_types::limits::REQUEST_OPEN_MAX;
use tidings_types::workflow::{AskResult, Outcome, Record};
use tidings_workflow::changed_ask;

use super::Workflow;
use super::branches::{Branch, Erased, TypedWait, branch};
use crate::answers::NoAnswer;
use crate::codec::{DecodeError, Json};
use crate::failure::{Failure, Handled, StepFailed};
use crate::outgoing::Outgoing;
use crate::publish::Request;
use crate::workflow::ask_result::{AskFailed, RawOutcome, outcome_of};
use crate::workflow::waits::{Handle, Requests, Wait, WaitKind, unfit};

type Decode<T> = fn(Vec<RawOutcome>) -> Result<T, DecodeError>;

/// A wait for replies, from [`Workflow::ask`] and its variants. It is sent when it is first awaited, alone or as a
/// [branch](Branch).
#[must_use = "nothing is sent unless this is awaited"]
pub struct Ask<T> {
    handle: Handle,
    requests: Requests,
    /// Whether a request without a reply is a value rather than an error.
    is_settled: bool,
    decode: Decode<T>,
}

impl Workflow {
    /// Sends a request to the service with this [name](crate::service::Service::NAME), and waits for its reply without
    /// holding a worker. If a workflow handles the request, it runs as a child workflow.
    ///
    /// # Errors
    /// An [`ask_failed`](crate::failure::Failure::ask_failed) if the request gets no reply, or the run is
    /// [cancelled](crate::workflow#cancellation).
    pub fn ask<R: Request>(
        &self,
        name: impl Into<String>,
        service: &str,
        request: R,
    ) -> Ask<R::Reply> {
        self.new_ask(name.into(), service, [request], |outcomes| {
            Ok(decode_replies(outcomes)?.pop().expect("each request has a reply"))
        })
    }

    /// Scatter-gather: sends all requests at once, and returns their replies in the same order. The requests may have
    /// 1 MiB together. Without requests it returns immediately.
    ///
    /// Every replay must pass the same keys in the same order, or the run pauses. So sort what comes from a `HashMap`.
    ///
    /// # Errors
    /// As for [`ask`](Self::ask), once every request has an outcome. The error lists them all.
    pub fn ask_all<R: Request>(
        &self,
        name: impl Into<String>,
        service: &str,
        requests: impl IntoIterator<Item = R>,
    ) -> Ask<Vec<R::Reply>> {
        self.new_ask(name.into(), service, requests, decode_replies)
    }

    /// Like [`ask_all`](Self::ask_all), but returns each request's reply or failure.
    ///
    /// # Errors
    /// Only if the run is [cancelled](crate::workflow#cancellation).
    pub fn ask_all_settled<R: Request>(
        &self,
        name: impl Into<String>,
        service: &str,
        requests: impl IntoIterator<Item = R>,
    ) -> Ask<Vec<Result<R::Reply, NoAnswer>>> {
        Ask { is_settled: true, ..self.new_ask(name.into(), service, requests, decode_settled) }
    }

    fn new_ask<T>(
        &self,
        name: String,
        service: &str,
        requests: impl IntoIterator<Item: Request>,
        decode: Decode<T>,
    ) -> Ask<T> {
        let requests = requests.into_iter().map(erase).collect();
        let requests = Requests::new(service, requests, REQUEST_OPEN_MAX);
        Ask { handle: self.handle(name), requests, is_settled: false, decode }
    }
}

impl<T> Ask<T> {
    /// Stops waiting after `timeout`. The default and maximum is 90 days. A request that times out is still handled,
    /// unless the run fails or is cancelled, and its late reply is dropped. To undo its work, race it against a sleep
    /// and [`cancel`](Self::cancel) it instead.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.requests.timeout = timeout.min(REQUEST_OPEN_MAX);
        self
    }

    /// Cancels an ask that has lost a [`select`](Workflow::select), and waits until its requests have ended. A child
    /// workflow compensates first. Await the ask afterwards to learn whether it replied after all.
    ///
    /// The run pauses if a request has timed out, because its end can no longer be seen.
    pub async fn cancel(&self) {
        let Handle { waits, name, .. } = &self.handle;
        let wait = Wait { handle: &self.handle, kind: WaitKind::Ask(&self.requests) };
        let cancelled = waits.cancel(&wait).and_then(|()| {
            let outcomes = waits.record(name).map(|record| recorded_outcomes(&record)).transpose()?;
            if outcomes.unwrap_or_default().contains(&Err(NoAnswer::Timeout)) {
                return Err(Failure::unstorable(format!(
                    "the ask {name:?} has timed out, so `cancel` cannot wait for its requests; race it against a sleep \
                     in `select` instead of giving it a timeout"
                )));
            }
            Ok(())
        });
        waits.leave(cancelled).await;
    }
}

impl<T: Send> TypedWait for Ask<T> {
    type Value = T;

    fn wait(&self) -> Wait<'_> {
        Wait { handle: &self.handle, kind: WaitKind::Ask(&self.requests) }
    }

    async fn decode(&self) -> Handled<T> {
        let outcomes = outcomes(&self.handle, self.requests.keys.len(), self.is_settled).await?;
        let decoded =
            (self.decode)(outcomes).map_err(|error| unfit(&self.handle.name, &error.reason));
        Ok(self.handle.waits.leave(decoded).await)
    }
}

branch!(impl[T: Send + 'static] Ask<T> => T, 'static);

impl<T> fmt::Debug for Ask<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ask").field("name", &self.handle.name).finish_non_exhaustive()
    }
}

fn erase(request: impl Request) -> Box<dyn Outgoing + Send> {
    Box::new(request)
}

/// Returns one outcome for each request, or the failure that the function sees.
async fn outcomes(
    handle: &Handle,
    n_requests: usize,
    is_settled: bool,
) -> Handled<Vec<RawOutcome>> {
    let Handle { waits, name, .. } = handle;
    let record = handle.record().await;
    let results = recorded_outcomes(&record).and_then(|results| {
        let is_complete = record.outcome == Outcome::Cancelled || results.len() == n_requests;
        if is_complete { Ok(results) } else { Err(Failure::diverged(changed_ask(name))) }
    });
    let results = waits.leave(results).await;
    let is_cancelled = record.outcome == Outcome::Cancelled;
    let outcome = match results.iter().find_map(|result| result.as_ref().err()) {
        _ if is_cancelled => NoAnswer::Cancelled,
        Some(outcome) if !is_settled => outcome.clone(),
        failure => {
            // What follows a failed request may be its compensation.
            waits.replay().is_shielded |= failure.is_some();
            return Ok(results);
        }
    };
    let cause = AskFailed { name: name.clone(), outcome, results };
    let failed = StepFailed {
        name: record.name,
        text: cause.outcome.to_string(),
        is_outcome_unknown: cause.is_outcome_unknown(),
        is_cancelled,
    };
    Err(waits.raise(failed, cause.into()))
}

fn recorded_outcomes(record: &Record) -> Handled<Vec<RawOutcome>> {
    let results =
        serde_json::from_str::<Option<Vec<AskResult>>>(record.json())?.unwrap_or_default();
    Ok(results.iter().map(outcome_of).collect())
}

/// Decodes an ask in which every request got a reply.
fn decode_replies<T: DeserializeOwned>(outcomes: Vec<RawOutcome>) -> Result<Vec<T>, DecodeError> {
    outcomes.into_iter().flatten().map(|json| Json::decode(json.as_bytes())).collect()
}

fn decode_settled<T: DeserializeOwned>(
    outcomes: Vec<RawOutcome>,
) -> Result<Vec<Result<T, NoAnswer>>, DecodeError> {
    let decode = |outcome: RawOutcome| match outcome {
        Ok(json) => Json::decode(json.as_bytes()).map(Ok),
        Err(no_answer) => Ok(Err(no_answer)),
    };
    outcomes.into_iter().map(decode).collect()
}
