//! Typed asks, with which a workflow awaits other actors and child workflows.

use std::fmt;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tidings_actors::cluster::BoxFuture;
use tidings_types::limits::REQUEST_OPEN_MAX;
use tidings_types::workflow::{AskResult, Outcome, Record};

use super::Workflow;
use crate::answers::NoAnswer;
use crate::codec::{DecodeError, Json};
use crate::failure::{Handled, StepFailed};
use crate::outgoing::Outgoing;
use crate::publish::Request;
use crate::workflow::activation::{Activation, unfit};
use crate::workflow::ask_result::{AskFailed, RawOutcome, outcome_of};
use crate::workflow::new_ask::NewAsk;

type Decode<T> = fn(Vec<RawOutcome>) -> Result<T, DecodeError>;

/// A wait for replies, from [`Workflow::ask`] and its variants.
#[must_use = "nothing is sent unless this is awaited"]
pub struct Ask<'a, T> {
    activation: &'a mut Activation,
    ask: NewAsk,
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
        &mut self,
        name: impl Into<String>,
        service: &str,
        request: R,
    ) -> Ask<'_, R::Reply> {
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
        &mut self,
        name: impl Into<String>,
        service: &str,
        requests: impl IntoIterator<Item = R>,
    ) -> Ask<'_, Vec<R::Reply>> {
        self.new_ask(name.into(), service, requests, decode_replies)
    }

    /// Like [`ask_all`](Self::ask_all), but returns each request's reply or failure.
    ///
    /// # Errors
    /// Only if the run is [cancelled](crate::workflow#cancellation).
    pub fn ask_all_settled<R: Request>(
        &mut self,
        name: impl Into<String>,
        service: &str,
        requests: impl IntoIterator<Item = R>,
    ) -> Ask<'_, Vec<Result<R::Reply, NoAnswer>>> {
        Ask { is_settled: true, ..self.new_ask(name.into(), service, requests, decode_settled) }
    }

    fn new_ask<T>(
        &mut self,
        name: String,
        service: &str,
        requests: impl IntoIterator<Item: Request>,
        decode: Decode<T>,
    ) -> Ask<'_, T> {
        let requests = requests.into_iter().map(erase).collect();
        let ask = NewAsk { name, service: service.to_owned(), requests, timeout: REQUEST_OPEN_MAX };
        Ask { activation: &mut self.activation, ask, is_settled: false, decode }
    }
}

impl<T> Ask<'_, T> {
    /// Stops waiting after `timeout`. The default and maximum is 90 days. A request that times out is still handled,
    /// and its late reply is dropped.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.ask.timeout = timeout.min(REQUEST_OPEN_MAX);
        self
    }
}

impl<'a, T: Send + 'a> IntoFuture for Ask<'a, T> {
    type Output = Handled<T>;
    type IntoFuture = BoxFuture<'a, Handled<T>>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { activation, mut ask, is_settled, decode } = self;
        Box::pin(async move {
            let outcomes = wait(activation, &mut ask, is_settled).await?;
            let decoded = decode(outcomes).map_err(|error| unfit(&ask.name, &error.reason));
            Ok(activation.leave(decoded).await)
        })
    }
}

impl<T> fmt::Debug for Ask<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ask").field("name", &self.ask.name).finish_non_exhaustive()
    }
}

fn erase(request: impl Request) -> Box<dyn Outgoing + Send> {
    Box::new(request)
}

/// Returns one outcome for each request, or the failure that the function sees.
async fn wait(
    activation: &mut Activation,
    ask: &mut NewAsk,
    is_settled: bool,
) -> Handled<Vec<RawOutcome>> {
    let asked = activation.ask(ask);
    let record = activation.leave(asked).await;
    let results = recorded_outcomes(&record, ask);
    let results = activation.leave(results).await;
    let is_cancelled = record.outcome == Outcome::Cancelled;
    let outcome = match results.iter().find_map(|result| result.as_ref().err()) {
        _ if is_cancelled => NoAnswer::Cancelled,
        Some(outcome) if !is_settled => outcome.clone(),
        failure => {
            // What follows a failed request may be its compensation.
            activation.replay().is_shielded |= failure.is_some();
            return Ok(results);
        }
    };
    let cause = AskFailed { name: ask.name.clone(), outcome, results };
    let failed = StepFailed {
        name: record.name,
        text: cause.outcome.to_string(),
        is_outcome_unknown: cause.is_outcome_unknown(),
        is_cancelled,
    };
    Err(activation.raise(failed, cause.into()))
}

fn recorded_outcomes(record: &Record, ask: &NewAsk) -> Handled<Vec<RawOutcome>> {
    let results =
        serde_json::from_str::<Option<Vec<AskResult>>>(record.json())?.unwrap_or_default();
    if record.outcome != Outcome::Cancelled && results.len() != ask.requests.len() {
        return Err(ask.changed_requests());
    }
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
