//! The recorded results of a workflow's ask, and the error for those without a reply.

use thiserror::Error;
use tidings_types::workflow::AskResult;

use crate::answers::NoAnswer;
use crate::codec::Json;
use crate::failure::Failure;
use crate::publish::Request;

/// A reply as JSON, or why there is none.
pub(super) type RawOutcome = Result<String, NoAnswer>;

/// A workflow's ask in which at least one request got no reply, or that was cancelled. See [`Failure::ask_failed`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the ask {name:?} failed: {outcome}")]
pub struct AskFailed {
    /// The ask's name.
    pub name: String,
    /// Why the first failed request has no reply.
    pub outcome: NoAnswer,
    pub(super) results: Vec<RawOutcome>,
}

impl AskFailed {
    /// Each request's outcome, in order, so that you can undo those that succeeded. It is empty if the run was
    /// cancelled before the ask was sent.
    pub fn results<R: Request>(&self) -> Vec<Result<R::Reply, NoAnswer>> {
        let decode =
            |json: String| Json::decode(json.as_bytes()).map_err(|_| NoAnswer::Undecodable);
        self.results.iter().cloned().map(|result| result.and_then(decode)).collect()
    }

    /// Whether a request without a reply may have taken effect, or still may.
    pub fn is_outcome_unknown(&self) -> bool {
        use NoAnswer::{Cancelled, Expired, Timeout, Unavailable};
        self.results.iter().any(|it| matches!(it, Err(Timeout | Expired | Unavailable | Cancelled)))
    }
}

impl Failure {
    /// The details of a workflow's failed or cancelled ask, if this is one. Such a failure is also a
    /// [`step_failed`](Self::step_failed), so one branch can compensate for both.
    pub fn ask_failed(&self) -> Option<&AskFailed> {
        self.error()?.downcast_ref()
    }
}

pub(super) fn outcome_of(result: &AskResult) -> RawOutcome {
    let error = || result.error.clone().unwrap_or_default();
    match result.outcome.as_str() {
        "replied" => Ok(result.reply.as_ref().map_or("null", |json| json.get()).to_owned()),
        "failed" => Err(NoAnswer::Failed(error())),
        "dead_letter" => Err(NoAnswer::DeadLetter(error())),
        "no_reply" => Err(NoAnswer::NoReply),
        "expired" => Err(NoAnswer::Expired),
        "cancelled" => Err(NoAnswer::Cancelled),
        "timeout" => Err(NoAnswer::Timeout),
        _ => Err(NoAnswer::Unavailable),
    }
}
