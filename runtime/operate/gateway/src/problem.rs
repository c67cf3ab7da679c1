//! The format of all HTTP errors: problem+json (RFC 9457) with a stable code.

use std::time::Duration;

use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tidings_actors::error::{CallError, CommandError};
use tidings_admin::error::{
    EditError, EraseError, FindError, ForgetError, MembershipError, RemoveError, SeekError,
    StateError,
};
use tidings_api::FieldError;
use tidings_api::routes::ExplainCode;
use tidings_core::error::PublishError;
use tidings_node::error::ReadError;
use tidings_node::http_consumers::LeaseError;
use tidings_schema::{InvalidSchema, Refusal};
use tidings_types::cron::ScheduleRefused;
use tidings_types::effect::Refused;
use tidings_types::event::BadEvent;
use tidings_types::retry::RetryClass;
use tidings_types::share::ShareExceeded;

use crate::error_codes::{self, ErrorCode};

pub const PROBLEM_JSON: &str = "application/problem+json";

/// Value of `retry-after` when the node is busy.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    code: &'static ErrorCode,
    status: u16,
    retry: RetryClass,
    detail: String,
    line: Option<usize>,
    start: Option<u64>,
    errors: Vec<FieldError>,
}

impl Problem {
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
        self.detail = format!("line {line}: {}", self.detail);
        self.line = Some(line);
        self
    }

    /// Says which part of the request is wrong, such as `emit 2 of users@7`.
    #[must_use]
    pub(crate) fn at_part(mut self, part: &str) -> Self {
        self.detail = format!("{part}: {}", self.detail);
        self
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

    pub fn detail(&self) -> &str {
        &self.detail
    }

    fn retry_after(&self) -> Option<Duration> {
        matches!(self.status, 429 | 503).then_some(RETRY_AFTER)
    }

    fn body(&self) -> Vec<u8> {
        let body = tidings_api::Problem {
            kind: ExplainCode::path(self.code.code),
            title: self.code.title.to_owned(),
            status: self.status,
            detail: self.detail.clone(),
            code: self.code.code.to_owned(),
            retry: self.retry.as_str().to_owned(),
            help: Some(self.code.help.to_owned()),
            retry_after_ms: self.retry_after().map(|wait| wait.as_secs() * 1_000),
            line: self.line.map(|line| line as u64),
            start: self.start,
            errors: self.errors.clone(),
        };
        serde_json::to_vec(&body).expect("a struct of text and numbers is always JSON")
    }
}

impl IntoResponse for Problem {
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
        response
    }
}

impl From<&PublishError> for Problem {
    fn from(error: &PublishError) -> Self {
        let code = error_codes::find(error.code()).unwrap_or(error_codes::PUBLISH_REFUSED);
        let status = match error {
            PublishError::BadEvent(BadEvent::TooLarge { .. }) => 413,
            &PublishError::Refused(Refused::ShareExceeded(exceeded)) => return exceeded.into(),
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

impl From<ShareExceeded> for Problem {
    fn from(exceeded: ShareExceeded) -> Self {
        let code = match exceeded.share.retry() {
            RetryClass::SameRequest => error_codes::SHARE_EXCEEDED,
            _ => error_codes::SHARE_FULL,
        };
        Self::new(code, exceeded.to_string())
    }
}

impl From<InvalidSchema> for Problem {
    fn from(invalid: InvalidSchema) -> Self {
        let problem = Self::new(error_codes::BAD_SCHEMA, invalid.to_string());
        Self { errors: vec![invalid.field_error()], ..problem }
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        let problem = Self::new(error_codes::SCHEMA_MISMATCH, refusal.to_string());
        Self { errors: refusal.errors, ..problem }
    }
}

impl From<&BadEvent> for Problem {
    fn from(error: &BadEvent) -> Self {
        Self::from(&PublishError::BadEvent(error.clone()))
    }
}

impl From<ScheduleRefused> for Problem {
    fn from(refused: ScheduleRefused) -> Self {
        let code = match refused {
            ScheduleRefused::Missing { .. } => error_codes::NOT_FOUND,
            ScheduleRefused::Invalid { .. }
            | ScheduleRefused::TooLarge { .. }
            | ScheduleRefused::Broadcast => error_codes::WRONG_SHAPE,
            _ => error_codes::COMMAND_REFUSED,
        };
        Self::new(code, refused.to_string())
    }
}

impl From<&Refused> for Problem {
    fn from(error: &Refused) -> Self {
        if let Refused::Cron(refused) = error {
            return ScheduleRefused::clone(refused).into();
        }
        if let &Refused::ShareExceeded(exceeded) = error {
            return exceeded.into();
        }
        let code = match error.retry() {
            RetryClass::Unknown => error_codes::COMMAND_UNKNOWN,
            RetryClass::SameRequest => error_codes::NOT_PROPOSED,
            RetryClass::AfterRefresh => error_codes::NOT_FOUND,
            RetryClass::Never if matches!(error, Refused::Forbidden(_)) => error_codes::FORBIDDEN,
            RetryClass::Never => error_codes::COMMAND_REFUSED,
        };
        Self::new(code, error.to_string())
    }
}

impl From<&CallError> for Problem {
    fn from(error: &CallError) -> Self {
        let code = match error {
            CallError::Stopped => error_codes::STOPPED,
            CallError::NoAnswer { .. } => error_codes::NO_ANSWER,
        };
        Self::new(code, error.to_string())
    }
}

impl From<&CommandError> for Problem {
    fn from(error: &CommandError) -> Self {
        let code = match error {
            CommandError::Refused(refused) => return refused.into(),
            CommandError::Call(call) => return call.into(),
            CommandError::NotProposed => error_codes::NOT_PROPOSED,
            CommandError::Unknown => error_codes::COMMAND_UNKNOWN,
        };
        Self::new(code, error.to_string())
    }
}

impl From<&ReadError> for Problem {
    fn from(error: &ReadError) -> Self {
        match error {
            ReadError::NoSuchTopic { .. } => {
                Self::new(error_codes::UNKNOWN_TOPIC, error.to_string())
            }
            ReadError::BelowStart { start, .. } => {
                Self { start: Some(*start), ..Self::new(error_codes::GONE, error.to_string()) }
            }
            ReadError::AtBroker { .. } => Self::new(error_codes::NOT_FOUND, error.to_string()),
            ReadError::OutOfDescriptors => {
                Self::new(error_codes::OUT_OF_DESCRIPTORS, error.to_string())
            }
            ReadError::Log { .. } | ReadError::Store { .. } => {
                Self::new(error_codes::LOG_UNREADABLE, error.to_string())
            }
            ReadError::Call(call) => call.into(),
        }
    }
}

impl From<&SeekError> for Problem {
    fn from(error: &SeekError) -> Self {
        let code = match error {
            SeekError::NoSuchOffset { .. } => error_codes::NOT_FOUND,
            SeekError::HandlersRunning { .. } => error_codes::NOT_PROPOSED,
            SeekError::AppliesTwice { .. }
            | SeekError::HandlesOwnEvents { .. }
            | SeekError::TimerTopic { .. }
            | SeekError::NotStateful { .. } => error_codes::COMMAND_REFUSED,
            SeekError::Find(find) => return find.into(),
        };
        Self::new(code, error.to_string())
    }
}

impl From<&StateError> for Problem {
    fn from(error: &StateError) -> Self {
        let code = match error {
            StateError::NotStateful { .. } => error_codes::COMMAND_REFUSED,
            StateError::ForeignKey(_) => error_codes::FOREIGN_KEY,
            StateError::BadKey { .. } => error_codes::BAD_QUERY,
            StateError::TooLarge { .. } | StateError::BadJson { .. } => error_codes::BAD_STATE,
            StateError::NotSettled { .. } => error_codes::TOO_EARLY,
            StateError::Find(find) => return find.into(),
        };
        Self::new(code, error.to_string())
    }
}

impl From<&RemoveError> for Problem {
    fn from(error: &RemoveError) -> Self {
        match error {
            RemoveError::HasState { .. } => {
                Self::new(error_codes::COMMAND_REFUSED, error.to_string())
            }
            RemoveError::Find(find) => find.into(),
        }
    }
}

impl From<&ForgetError> for Problem {
    fn from(error: &ForgetError) -> Self {
        let code = match error {
            ForgetError::NoSuchType { .. } => error_codes::NOT_FOUND,
            ForgetError::StillHandled { .. } | ForgetError::BuiltIn { .. } => {
                error_codes::COMMAND_REFUSED
            }
            ForgetError::Find(find) => return find.into(),
        };
        Self::new(code, error.to_string())
    }
}

impl From<&EraseError> for Problem {
    fn from(error: &EraseError) -> Self {
        let code = match error {
            EraseError::KeyCount { .. }
            | EraseError::BadKey { .. }
            | EraseError::EmptyList { .. } => error_codes::WRONG_SHAPE,
            EraseError::Unhandled { .. } => error_codes::UNHANDLED_EVENTS,
            EraseError::Busy { .. } => error_codes::TOO_MANY_REQUESTS,
            EraseError::Interrupted { .. } => error_codes::ERASURE_INTERRUPTED,
            EraseError::Find(find) => return find.into(),
        };
        Self::new(code, error.to_string())
    }
}

impl From<&EditError> for Problem {
    fn from(error: &EditError) -> Self {
        match error {
            EditError::Bad(bad) => bad.into(),
            EditError::Find(find) => find.into(),
        }
    }
}

impl From<&MembershipError> for Problem {
    fn from(error: &MembershipError) -> Self {
        match error {
            MembershipError::Refused(refused) => match refused.retry() {
                RetryClass::SameRequest => Self::new(error_codes::TOO_EARLY, refused.to_string()),
                _ => Self::new(error_codes::COMMAND_REFUSED, refused.to_string()),
            },
            MembershipError::SuccessorVotes { .. } => {
                Self::new(error_codes::COMMAND_REFUSED, error.to_string())
            }
            MembershipError::Call(call) => call.into(),
            MembershipError::Command(command) => command.into(),
        }
    }
}

impl From<&FindError> for Problem {
    fn from(error: &FindError) -> Self {
        match error {
            FindError::NotFound { .. } => Self::new(error_codes::NOT_FOUND, error.to_string()),
            FindError::Ambiguous { .. } => Self::new(error_codes::AMBIGUOUS_ID, error.to_string()),
            &FindError::OtherHistory { start, .. } => {
                Self { start, ..Self::new(error_codes::OTHER_HISTORY, error.to_string()) }
            }
            FindError::Incomplete { .. } => Self::new(error_codes::INCOMPLETE, error.to_string()),
            FindError::Call(call) => call.into(),
            FindError::Read(read) => read.into(),
            FindError::Command(command) => command.into(),
        }
    }
}

impl From<&LeaseError> for Problem {
    fn from(error: &LeaseError) -> Self {
        let code = match error {
            LeaseError::NoSuchTopic { .. } => error_codes::UNKNOWN_TOPIC,
            LeaseError::AtBroker { .. } | LeaseError::GroupOfService { .. } => {
                error_codes::COMMAND_REFUSED
            }
            LeaseError::TooManyRequests { .. } => error_codes::TOO_MANY_REQUESTS,
            LeaseError::Draining => error_codes::STOPPING,
            LeaseError::Ended => error_codes::LEASE_ENDED,
            LeaseError::HostedBy(_) => error_codes::NOT_PROPOSED,
            LeaseError::Command(command) => return command.into(),
        };
        Self::new(code, error.to_string())
    }
}

macro_rules! owned {
    ($($error:ty),*) => {$(
        impl From<$error> for Problem {
            fn from(error: $error) -> Self {
                Self::from(&error)
            }
        }
    )*};
}

owned!(
    BadEvent,
    Refused,
    CallError,
    CommandError,
    ReadError,
    EditError,
    EraseError,
    FindError,
    ForgetError,
    LeaseError,
    RemoveError,
    SeekError,
    StateError,
    MembershipError,
    PublishError
);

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
            let problem = Problem::from(&error);
            assert_eq!(problem.status(), status, "{error}");
            assert_eq!(problem.code().code, error.code(), "{error}");
            assert_eq!(status == 504, error.retry() == RetryClass::Unknown, "{error}");
        }
    }

    #[tokio::test]
    async fn a_problem_says_all_that_a_script_needs() {
        let below = ReadError::BelowStart { name: "users".to_owned(), from: 1, start: 7 };
        for (problem, status, field, value) in [
            (Problem::from(&PublishError::Busy).at_line(7), 429, "line", 7),
            (Problem::from(&PublishError::Busy), 429, "retry_after_ms", 1_000),
            (Problem::from(&below), 410, "start", 7),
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
