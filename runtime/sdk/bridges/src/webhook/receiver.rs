//! The interface between a webhook and its receiver, which tests replace to run in virtual time.

use std::time::Duration;

use reqwest::StatusCode;

use crate::webhook::request::Request;

/// The endpoint to which a webhook sends its requests. No text that it returns contains a credential.
pub(super) trait Receiver: Send + Sync + 'static {
    /// Names the receiver for operators.
    fn address(&self) -> String;

    /// Sends a request once.
    fn post(&self, request: Request) -> impl Future<Output = Result<Answer, NoAnswer>> + Send;
}

#[derive(Clone, Debug)]
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) retry_after: Option<Duration>,
    /// The start of the body, on one line. It can quote the event, so it must stay out of logs.
    pub(super) excerpt: String,
}

/// Why there is no answer.
#[derive(Clone, Debug)]
pub(super) enum NoAnswer {
    /// The receiver has not seen the event, so the event cannot be the cause.
    NotSent(String),
    /// The request has timed out, or its connection has ended.
    Interrupted(String),
}
