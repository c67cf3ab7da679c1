//! Gives each error of a node its code, and so its status.

use std::ops::Deref;

use axum::response::{IntoResponse, Response};
use tidings_actors::cluster::ReadStateError;
use tidings_actors::error::{CallError, CommandError};
use tidings_actors::service::asks::BadAsk;
use tidings_actors::service::steps::StepLogError;
use tidings_admin::error::{
    EditError, EraseError, FindError, ForgetError, GiveUpError, MembershipError, MoveError,
    RemoveError, RetireError, SeekError, StateError,
};
use tidings_api::error_codes::{self, ErrorCode};
use tidings_core::error::PublishError;
use tidings_http::error_response::ErrorResponse;
use tidings_node::error::ReadError;
use tidings_node::http_consumers::LeaseError;
use tidings_schema::{InvalidSchema, Refusal};
use tidings_types::cron::ScheduleRefused;
use tidings_types::effect::Refused;
use tidings_types::event::BadEvent;
use tidings_types::layout::reply::BadReply;
use tidings_types::quota::QuotaExceeded;
use tidings_types::retry::RetryClass;

/// The [`ErrorResponse`] for an error of a node. It is a type of this crate, so that `?` can convert those errors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem(ErrorResponse);

impl Problem {
    /// An error with the status and the retry advice of its code. `detail` names the cause and the limit.
    pub fn new(code: &'static ErrorCode, detail: impl Into<String>) -> Self {
        Self(ErrorResponse::new(code, detail))
    }

    /// Adds the line of the bad event in a batch, counted from 1.
    #[must_use]
    pub fn at_line(self, line: usize) -> Self {
        Self(self.0.at_line(line))
    }

    /// Says which part of the request is wrong, such as `emit 2 of users@7`.
    #[must_use]
    pub(crate) fn at_part(self, part: &str) -> Self {
        Self(self.0.at_part(part))
    }
}

impl Deref for Problem {
    type Target = ErrorResponse;

    fn deref(&self) -> &ErrorResponse {
        &self.0
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        self.0.into_response()
    }
}

impl From<ErrorResponse> for Problem {
    fn from(response: ErrorResponse) -> Self {
        Self(response)
    }
}

impl From<&PublishError> for Problem {
    fn from(error: &PublishError) -> Self {
        Self(error.into())
    }
}

impl From<QuotaExceeded> for Problem {
    fn from(exceeded: QuotaExceeded) -> Self {
        Self(exceeded.into())
    }
}

impl From<InvalidSchema> for Problem {
    fn from(invalid: InvalidSchema) -> Self {
        let response = ErrorResponse::new(error_codes::BAD_SCHEMA, invalid.to_string());
        Self(response.with_errors(vec![invalid.field_error()]))
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        let response = ErrorResponse::new(error_codes::SCHEMA_MISMATCH, refusal.to_string());
        Self(response.with_errors(refusal.errors))
    }
}

impl From<&BadEvent> for Problem {
    fn from(error: &BadEvent) -> Self {
        Self::from(&PublishError::BadEvent(error.clone()))
    }
}

impl From<BadReply> for Problem {
    fn from(error: BadReply) -> Self {
        let code = match error {
            BadReply::TooLarge { .. } => error_codes::BODY_TOO_LARGE,
            BadReply::TooManyGroups { .. } => error_codes::BAD_TICKET,
        };
        Self::new(code, error.to_string())
    }
}

impl From<BadAsk> for Problem {
    fn from(error: BadAsk) -> Self {
        match error {
            BadAsk::Event(bad) => bad.into(),
            BadAsk::Header { reason } => Self::new(error_codes::BAD_EVENT, reason),
            error => Self::new(error_codes::BAD_ASK, error.to_string()),
        }
    }
}

impl From<ReadStateError> for Problem {
    fn from(error: ReadStateError) -> Self {
        let code = match error {
            ReadStateError::NotStateful => error_codes::COMMAND_REFUSED,
            ReadStateError::Forbidden => error_codes::FORBIDDEN,
            ReadStateError::OwnerUnavailable { .. } => error_codes::CELL_UNAVAILABLE,
            ReadStateError::StaleRevision => error_codes::STALE_REVISION,
            ReadStateError::AskGone => error_codes::ASK_GONE,
            ReadStateError::NoSuchChange { .. } | ReadStateError::EventGone => {
                error_codes::NOT_FOUND
            }
            ReadStateError::BadQuery { .. } => error_codes::WRONG_SHAPE,
            _ => error_codes::NOT_PROPOSED,
        };
        Self::new(code, error.to_string())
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
        if let &Refused::QuotaExceeded(exceeded) = error {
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
            ReadError::BelowStart { start, .. } => Self(
                ErrorResponse::new(error_codes::GONE, error.to_string()).with_start(Some(*start)),
            ),
            ReadError::AtBroker { .. } => Self::new(error_codes::NOT_FOUND, error.to_string()),
            ReadError::Incomplete { .. } => Self::new(error_codes::INCOMPLETE, error.to_string()),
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
            | SeekError::SharesCopies { .. }
            | SeekError::CannotBeReset { .. }
            | SeekError::Asks { .. }
            | SeekError::HandledEventsForgotten { .. }
            | SeekError::MovedTimers { .. }
            | SeekError::Gap { .. }
            | SeekError::UnfinishedCompensation { .. }
            | SeekError::CancellationsForgotten { .. }
            | SeekError::TimerTopic { .. }
            | SeekError::CellsRefuse { .. }
            | SeekError::NotStateful { .. } => error_codes::COMMAND_REFUSED,
            SeekError::CellsNotMoved { .. } => error_codes::CELLS_NOT_MOVED,
            SeekError::Find(find) => return find.into(),
        };
        Self::new(code, error.to_string())
    }
}

impl From<&StateError> for Problem {
    fn from(error: &StateError) -> Self {
        let code = match error {
            StateError::NotStateful { .. } | StateError::NotRestarted { .. } => {
                error_codes::COMMAND_REFUSED
            }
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
            EraseError::NoScope { .. }
            | EraseError::KeyedCopies { .. }
            | EraseError::OtherCopies { .. } => error_codes::COMMAND_REFUSED,
            EraseError::Unhandled { .. } => error_codes::UNHANDLED_EVENTS,
            EraseError::Busy { .. } => error_codes::TOO_MANY_REQUESTS,
            EraseError::Interrupted { .. } => error_codes::ERASURE_INTERRUPTED,
            EraseError::Cells { .. } => error_codes::CELLS_NOT_ERASED,
            EraseError::Find(find) => return find.into(),
        };
        Self::new(code, error.to_string())
    }
}

impl From<&MoveError> for Problem {
    fn from(error: &MoveError) -> Self {
        let code = match error {
            MoveError::Invalid { .. } => error_codes::WRONG_SHAPE,
            MoveError::Refused(_) if error.retry() == RetryClass::SameRequest => {
                error_codes::TOO_EARLY
            }
            MoveError::Refused(_) => error_codes::COMMAND_REFUSED,
            MoveError::Unowned { .. } | MoveError::Unavailable { .. } => {
                error_codes::CELL_UNAVAILABLE
            }
            MoveError::Find(find) => return find.into(),
        };
        Self::new(code, error.to_string())
    }
}

impl From<&RetireError> for Problem {
    fn from(error: &RetireError) -> Self {
        match error {
            RetireError::Needed { .. } | RetireError::Silent { .. } => {
                Self::new(error_codes::COMMAND_REFUSED, error.to_string())
            }
            RetireError::Find(find) => find.into(),
        }
    }
}

impl From<&EditError> for Problem {
    fn from(error: &EditError) -> Self {
        match error {
            EditError::Bad(bad) => bad.into(),
            EditError::Find(find) => find.into(),
            EditError::HasSteps => Self::new(error_codes::COMMAND_REFUSED, error.to_string()),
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

impl From<&GiveUpError> for Problem {
    fn from(error: &GiveUpError) -> Self {
        match error {
            GiveUpError::BadRanges { .. } => Self::new(error_codes::WRONG_SHAPE, error.to_string()),
            GiveUpError::NotRetained { .. } | GiveUpError::Readable { .. } => {
                Self::new(error_codes::COMMAND_REFUSED, error.to_string())
            }
            GiveUpError::Unanswered { .. } => Self::new(error_codes::TOO_EARLY, error.to_string()),
            GiveUpError::Find(find) => find.into(),
        }
    }
}

impl From<&FindError> for Problem {
    fn from(error: &FindError) -> Self {
        match error {
            FindError::NotFound { .. } | FindError::NotRunning { .. } => {
                Self::new(error_codes::NOT_FOUND, error.to_string())
            }
            FindError::Ambiguous { .. } => Self::new(error_codes::AMBIGUOUS_ID, error.to_string()),
            &FindError::OtherHistory { start, .. } => Self(
                ErrorResponse::new(error_codes::OTHER_HISTORY, error.to_string()).with_start(start),
            ),
            FindError::Incomplete { .. } => Self::new(error_codes::INCOMPLETE, error.to_string()),
            FindError::Call(call) => call.into(),
            FindError::Read(read) => read.into(),
            FindError::Command(command) => command.into(),
            FindError::Cell(cell) if cell.is_outcome_unknown => {
                Self::new(error_codes::CELL_OUTCOME_UNKNOWN, cell.to_string())
            }
            FindError::Cell(cell) => Self::new(error_codes::CELL_UNAVAILABLE, cell.to_string()),
            FindError::Forbidden { .. } => Self::new(error_codes::FORBIDDEN, error.to_string()),
            FindError::Cells { .. } => Self::new(error_codes::CELLS_NOT_CHANGED, error.to_string()),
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
            LeaseError::DiskSlow => error_codes::DISK_SLOW,
            LeaseError::Ended | LeaseError::Step(StepLogError::Fenced) => error_codes::LEASE_ENDED,
            LeaseError::MalformedToken | LeaseError::MixedTokens => error_codes::WRONG_SHAPE,
            LeaseError::HostedBy(_)
            | LeaseError::Undecided
            | LeaseError::NotConnected
            | LeaseError::HostUnreachable { .. } => error_codes::NOT_PROPOSED,
            LeaseError::Command(command) => return command.into(),
            LeaseError::Step(StepLogError::NoCapacity(_)) => error_codes::NO_CAPACITY_FOR_STEPS,
            LeaseError::Step(StepLogError::TooLarge(_)) => error_codes::STEPS_TOO_LARGE,
            // The step may be recorded, but a repeat is harmless.
            LeaseError::Step(StepLogError::Unavailable(_)) => error_codes::NOT_PROPOSED,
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
    GiveUpError,
    LeaseError,
    RemoveError,
    RetireError,
    SeekError,
    StateError,
    MembershipError,
    MoveError,
    PublishError
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_below_the_start_names_the_start() {
        let below = ReadError::BelowStart { name: "users".to_owned(), from: 1, start: 7 };
        let expected = ErrorResponse::new(error_codes::GONE, below.to_string()).with_start(Some(7));
        assert_eq!(*Problem::from(&below), expected);
    }
}
