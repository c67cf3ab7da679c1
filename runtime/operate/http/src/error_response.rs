//! The format of all HTTP errors: problem+json (RFC 9457) with a stable code.

use std::time::Duration;

use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tidings_api::FieldError;
use tidings_api::error_codes::{self, ErrorCode};
use tidings_api::routes::ExplainCode;
use tidings_core::error::PublishError;
use tidings_types::effect::Refused;
use tidings_types::event::BadEvent;
use tidings_types::quota::QuotaExceeded;
use tidings_types::retry::RetryClass;

pub(crate) const PROBLEM_JSON: &str = "application/problem+json";

/// Value of `retry-after` when the node is busy.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The errors of requests that have waited in vain for a leader or a commit.
const MISSED_COMMIT: [&ErrorCode; 5] = [
    error_codes::UNAVAILABLE,
    error_codes::OUTCOME_UNKNOWN,
    error_codes::NO_ANSWER,
    error_codes::NOT_PROPOSED,
    error_codes::COMMAND_UNKNOWN,
];

/// An extension of the response to a request that has waited in vain for a leader or a commit. A node that knows the
/// cause can answer with this error again, and add the cause.
#[derive(Clone, Debug)]
pub struct MissedCommit(pub ErrorResponse);

/// An error, with the status and the headers of its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorResponse {
    code: &'static ErrorCode,
    status: u16,
    retry: RetryClass,
    detail: String,
    line: Option<usize>,
    start: Option<u64>,
    errors: Vec<FieldError>,
}

impl ErrorResponse {
    /// An error with the status and the retry advice of its code. `detail` names the cause and the limit.
    pub fn new(code: &'static ErrorCode, detail: impl Into<String>) -> Self {
        let status = code.status;
        let retry = code.retry;
        Self {
            code,
            status,
            retry,
            detail: detail.into(),
            line: None,
            start: None,
            errors: Vec::new(),
        }
    }

    /// Adds the line of the bad event in a batch, counted from 1.
    #[must_use]
    pub fn at_line(mut self, line: usize) -> Self {
        self.line = Some(line);
        self
    }

    /// Says which part of the request is wrong, such as `emit 2 of users@7`.
    #[must_use]
    pub fn at_part(mut self, part: &str) -> Self {
        self.detail = format!("{part}: {}", self.detail);
        self
    }

    /// Adds sentences to the detail.
    #[must_use]
    pub fn explained_by(mut self, explanation: &str) -> Self {
        self.detail = format!("{}. {explanation}", self.detail);
        self
    }

    /// Adds the offset at which the client can begin again, if there is one.
    #[must_use]
    pub fn with_start(self, start: Option<u64>) -> Self {
        Self { start, ..self }
    }

    /// Adds the fields that are wrong.
    #[must_use]
    pub fn with_errors(self, errors: Vec<FieldError>) -> Self {
        Self { errors, ..self }
    }

    /// An error of a user's route, which keeps its own status.
    pub(crate) fn of_service(status: StatusCode, detail: String) -> Self {
        let retry = match status.as_u16() {
            429 | 503 => RetryClass::SameRequest,
            400..500 => RetryClass::Never,
            _ => RetryClass::Unknown,
        };
        Self { status: status.as_u16(), retry, ..Self::new(error_codes::SERVICE_ERROR, detail) }
    }

    pub fn code(&self) -> &'static ErrorCode {
        self.code
    }

    pub fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.status).expect("each row has a status that HTTP knows")
    }

    /// The line of the bad event in a batch, counted from 1.
    pub fn line(&self) -> Option<usize> {
        self.line
    }

    pub fn detail(&self) -> &str {
        &self.detail
    }

    fn retry_after(&self) -> Option<Duration> {
        matches!(self.status, 429 | 503).then_some(RETRY_AFTER)
    }

    /// The problem as JSON.
    pub fn body(&self) -> Vec<u8> {
        let body = tidings_api::Problem {
            kind: ExplainCode::path(self.code.code),
            title: self.code.title.to_owned(),
            status: self.status,
            detail: self.detail.clone(),
            code: self.code.code.to_owned(),
            retry: self.retry.into(),
            help: Some(self.code.help.to_owned()),
            retry_after_ms: self.retry_after().map(|wait| wait.as_secs() * 1_000),
            line: self.line.map(|line| line as u64),
            start: self.start,
            errors: self.errors.clone(),
        };
        serde_json::to_vec(&body).expect("a struct of text and numbers is always JSON")
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let mut response = (self.status(), self.body()).into_response();
        let mut set = |name: HeaderName, value| response.headers_mut().insert(name, value);
        set(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        if let Some(wait) = self.retry_after() {
            set(header::RETRY_AFTER, wait.as_secs().into());
        }
        if self.status == StatusCode::UNAUTHORIZED.as_u16() {
            set(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if MISSED_COMMIT.contains(&self.code) {
            response.extensions_mut().insert(MissedCommit(self));
        }
        response
    }
}

impl From<&PublishError> for ErrorResponse {
    fn from(error: &PublishError) -> Self {
        let code = error_codes::find(error.code()).unwrap_or(error_codes::PUBLISH_REFUSED);
        let status = match error {
            PublishError::BadEvent(BadEvent::TooLarge { .. }) => 413,
            &PublishError::Refused(Refused::QuotaExceeded(exceeded)) => return exceeded.into(),
            PublishError::Refused(Refused::TooManyOpenRequests) => code.status,
            // Decided by the retry class, so that new kinds of refusal keep the promise about
            // statuses too.
            PublishError::Refused(refused) => match refused.retry() {
                RetryClass::Never => 422,
                RetryClass::AfterRefresh => 404,
                RetryClass::SameRequest => 503,
                RetryClass::Unknown => 504,
            },
            _ => code.status,
        };
        Self { status, retry: error.retry(), ..Self::new(code, error.to_string()) }
    }
}

impl From<QuotaExceeded> for ErrorResponse {
    fn from(exceeded: QuotaExceeded) -> Self {
        let code = match exceeded.quota.retry() {
            RetryClass::SameRequest => error_codes::QUOTA_EXCEEDED,
            _ => error_codes::QUOTA_FULL,
        };
        Self::new(code, exceeded.to_string())
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::TopicId;
    use tidings_types::name::TopicName;

    use super::*;

    fn publish_errors() -> Vec<(PublishError, u16)> {
        vec![
            (BadEvent::KeyTooLong { n_bytes: 2_000 }.into(), 422),
            (BadEvent::TooLarge { n_bytes: 2 << 20 }.into(), 413),
            (PublishError::TooLarge { n_bytes: 2 << 20 }, 413),
            (PublishError::NoSuchTopic { name: TopicName::new("users").unwrap() }, 404),
            (Refused::NoSuchTopic { topic: TopicId::new(1) }.into(), 404),
            (PublishError::Busy, 429),
            (Refused::TooManyOpenRequests.into(), 429),
            (PublishError::StorageFull, 503),
            (PublishError::Unavailable, 503),
            (PublishError::Stopping, 503),
            (PublishError::Unknown, 504),
            (Refused::ProducerExpired.into(), 504),
            (Refused::Malformed.into(), 422),
        ]
    }

    /// The status is 504 if, and only if, an event may be stored.
    #[test]
    fn statuses_of_a_publish_keep_the_promise() {
        for (error, status) in publish_errors() {
            let problem = ErrorResponse::from(&error);
            assert_eq!(problem.status(), status, "{error}");
            assert_eq!(problem.code().code, error.code(), "{error}");
            assert_eq!(status == 504, error.retry() == RetryClass::Unknown, "{error}");
        }
    }

    #[tokio::test]
    async fn a_problem_says_all_that_a_script_needs() {
        let gone = ErrorResponse::new(error_codes::GONE, "gone").with_start(Some(7));
        for (problem, status, field, value) in [
            (ErrorResponse::from(&PublishError::Busy).at_line(7), 429, "line", 7),
            (ErrorResponse::from(&PublishError::Busy), 429, "retry_after_ms", 1_000),
            (gone, 410, "start", 7),
        ] {
            let response = problem.clone().into_response();
            assert_eq!(response.status(), status);
            assert_eq!(response.headers()[header::CONTENT_TYPE], PROBLEM_JSON);
            assert_eq!(response.headers().contains_key(header::RETRY_AFTER), status == 429);
            let body: serde_json::Value = serde_json::from_slice(&problem.body()).unwrap();
            assert_eq!(body[field], value);
            assert_eq!(body["type"], format!("/v1/problems/{}", problem.code().code));
            assert_eq!(body["status"], status);
            assert_eq!(body["detail"], problem.detail());
        }
    }
}
