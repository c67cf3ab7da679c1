//! Cancellations of the events of one group, as any process asks for them.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_api::AuditRecord;
use tidings_types::limits::KEY_CANCELLATIONS_MAX;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::Offset;
use tidings_types::retry::RetryClass;

/// A request to cancel events in one group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CancelRequest {
    pub group: GroupName,
    pub target: CancelTarget,
    /// An event that stays as it is, such as the event of the calling handler.
    pub except: Option<SparedEvent>,
    /// The credential of the caller. Without one, the caller may use every topic.
    pub by: Option<CredentialName>,
    /// Whether the caller operates the group. Other callers reach only the events of cancellable handlers, in the topics
    /// to which they may publish, or which they consume in this group.
    pub is_operator: bool,
    /// Whether runs, and events with steps, end without their compensation. It counts only for an operator.
    pub is_forced: bool,
    /// The record of an operator's request, for the audit topic of another cell that cancels events for it.
    #[serde(skip)]
    pub audit: Option<Box<AuditRecord>>,
}

/// A request to delete the scheduled events of a topic that have this id, in the outboxes and in the other cells.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CancelScheduled {
    pub topic: TopicName,
    pub id: String,
    /// Only the events of the credential with this name.
    pub by: Option<CredentialName>,
}

/// The events that a request cancels.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CancelTarget {
    Offset {
        topic: TopicName,
        offset: Offset,
    },
    /// The newest event of the topic with this id.
    Id {
        topic: TopicName,
        id: String,
    },
    /// All unsettled events and unfinished workflow runs with this key, in one topic or in all topics of the group.
    Key {
        topic: Option<TopicName>,
        key: String,
    },
    /// The key's workflow run with this ID.
    Run {
        key: String,
        id: String,
    },
    /// The key's runs and unsettled requests that the workflow ask with this token has sent.
    Parent {
        key: String,
        token: String,
    },
}

/// The position of an event that a request leaves out.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SparedEvent {
    pub topic: String,
    pub offset: Offset,
}

/// The result of a cancellation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Cancelled {
    /// Whether any event is cancelled.
    pub outcome: CancelOutcome,
    /// The number of cancelled events, including the cancelling ones.
    pub count: u64,
    /// Whether an instance had one of these events. Its handler may have done a part of its work.
    pub was_running: bool,
    /// The number of the key's events and of open ask requests that go on, because they are not cancellable.
    pub refused: u64,
    /// How many of the `refused` requests were sent to other cells. Cancel those by their own keys.
    pub in_other_cells: u64,
    /// The number of cancelling events and requests that already have a failed step. If the handler caught that
    /// failure, its later steps may be a compensation, so they all run unless an operator forces the cancellation.
    pub may_continue: u64,
    /// Whether an outbox is paused, failing or behind, so matching rows in it were not cancelled. Repeat the
    /// cancellation once it has caught up.
    pub is_outbox_behind: bool,
}

/// Whether a cancellation has come in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CancelOutcome {
    /// No further result of a handler is committed for these events.
    Cancelled,
    /// A workflow run, or an event or request with steps, stays open while its handler compensates. If that handler
    /// succeeds instead, its result is committed.
    Cancelling,
    /// Nothing was cancelled: the event was handled or is a dead letter, or the key has no event to cancel.
    #[default]
    TooLate,
    /// Nothing was cancelled, and the event may still be in an outbox that is paused, failing or behind. Such an
    /// event will run unless you cancel it again after it is published.
    OutboxBehind,
}

/// Why a cancellation has no result.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CancelError {
    /// The service or the event does not exist, or the service does not read the topic.
    #[error("{what} was not found")]
    NotFound {
        /// The thing that is missing.
        what: String,
    },
    /// The credential may neither publish to the topic, nor consume it in that service.
    #[error(
        "the credential {credential} may not cancel these events of {service}, because it may not publish them"
    )]
    Forbidden {
        /// The name of the credential.
        credential: String,
        /// The name of the service.
        service: String,
    },
    /// The handler of the event does not have the option `cancellable`.
    #[error(
        "{service} has no cancellable handler for this event, so only its operators can cancel it"
    )]
    NotCancellable {
        /// The name of the service.
        service: String,
    },
    /// The key is empty.
    #[error("the key is empty; cancel an event without a key by its offset or ID")]
    EmptyKey,
    /// Another broker stores the topic. It keeps only a position for each partition, so a cancelled event would return
    /// after a restart.
    #[error(
        "a broker stores the topic {topic}, so its events cannot be cancelled; have the handler \
         check whether its work is still needed, or give up on a running or failing event with \
         `tidings service dead-letter`"
    )]
    AtBroker {
        /// The name of the topic.
        topic: String,
    },
    /// Another cell handles the key, and has not answered. It may have cancelled the events. Repeating the request is
    /// safe.
    #[error("the owner of partition {partition} does not answer: {reason}")]
    OwnerUnavailable {
        /// The partition of the key.
        partition: u16,
        /// The cause.
        reason: String,
    },
    /// The request has not come to its end. Repeating it is safe.
    #[error("the cancellation may or may not have taken effect: {reason}")]
    Unfinished {
        /// The cause.
        reason: String,
    },
    /// The event is a workflow's signal, timer or answers. Dropping it would strand its run.
    #[error(
        "the event belongs to a workflow of {service}; cancel the run by its key and ID instead"
    )]
    PartOfRun {
        /// The name of the service.
        service: String,
    },
    /// The service has not yet handled the key's earlier cancellations. Some of the requested runs may be cancelling.
    #[error(
        "{n_left} of the requested runs could not be cancelled, because a key can have only {KEY_CANCELLATIONS_MAX} pending \
         cancellations; check that {service} is running and the key is not paused, and repeat the request"
    )]
    TooManyPending {
        /// The name of the service.
        service: String,
        /// The number of runs that were not cancelled.
        n_left: usize,
    },
}

impl CancelTarget {
    /// The only topic that it reaches, if it names one.
    pub const fn topic(&self) -> Option<&TopicName> {
        match self {
            Self::Offset { topic, .. } | Self::Id { topic, .. } => Some(topic),
            Self::Key { topic, .. } => topic.as_ref(),
            Self::Run { .. } | Self::Parent { .. } => None,
        }
    }
}

impl Cancelled {
    /// The result of deleting this number of scheduled events.
    #[doc(hidden)]
    pub fn of_scheduled(n_events: u32) -> Self {
        let mut result = Self::default();
        result.add_events(n_events.into(), false);
        result
    }

    /// The result of a cancellation that was tried in several places. An error counts only if no event was cancelled.
    ///
    /// # Errors
    /// The first error among the results.
    #[doc(hidden)]
    pub fn combine<E>(results: impl IntoIterator<Item = Result<Self, E>>) -> Result<Self, E> {
        let mut all = Self::default();
        let mut first_error = None;
        for result in results {
            match result {
                Ok(part) => all.merge(part),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        match first_error {
            Some(error) if all.count == 0 => Err(error),
            _ => Ok(all),
        }
    }

    /// Marks the result as incomplete if an outbox could not be flushed.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_outbox_behind(mut self, is_behind: bool) -> Self {
        self.is_outbox_behind |= is_behind;
        if is_behind && self.count == 0 {
            self.outcome = CancelOutcome::OutboxBehind;
        }
        self
    }

    /// Adds the result of another part of the same cancellation.
    #[doc(hidden)]
    pub fn merge(&mut self, part: Self) {
        *self = self.with_outbox_behind(part.is_outbox_behind);
        self.add_events(part.count, part.was_running);
        self.refused += part.refused;
        self.in_other_cells += part.in_other_cells;
        self.may_continue += part.may_continue;
        if part.outcome == CancelOutcome::Cancelling {
            self.outcome = CancelOutcome::Cancelling;
        }
    }

    /// Counts further cancelled events.
    #[doc(hidden)]
    pub const fn add_events(&mut self, n_events: u64, was_running: bool) {
        self.count += n_events;
        self.was_running |= was_running;
        if self.count > 0 && !matches!(self.outcome, CancelOutcome::Cancelling) {
            self.outcome = CancelOutcome::Cancelled;
        }
    }
}

impl CancelError {
    /// The error of a request that this cause has ended.
    #[doc(hidden)]
    pub fn unfinished(cause: impl ToString) -> Self {
        Self::Unfinished { reason: cause.to_string() }
    }

    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::Unfinished { .. } | Self::OwnerUnavailable { .. } => RetryClass::SameRequest,
            Self::NotFound { .. } | Self::TooManyPending { .. } => RetryClass::AfterRefresh,
            Self::Forbidden { .. }
            | Self::NotCancellable { .. }
            | Self::EmptyKey
            | Self::PartOfRun { .. }
            | Self::AtBroker { .. } => RetryClass::Never,
        }
    }
}
