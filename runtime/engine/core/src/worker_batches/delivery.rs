//! One delivery of an event, and its outcome.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::disk_quota::Emission;
use tidings_types::id::TopicId;
use tidings_types::layout::acks::{FailureClass, cut_message};
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::entries::{EntryWrites, Revision};
use tidings_types::layout::records::{Event, emitted_bytes};
use tidings_types::layout::row::row_bytes;
use tidings_types::offset::{EventPosition, GroupEpoch, Offset, TopicOffset};
use tidings_types::priority::Priority;
use tidings_types::stack_trace::StackTrace;

/// One delivery of an event to a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    pub topic: TopicId,
    pub offset: Offset,
    /// The group's epoch at the delivery. A claimed event keeps the epoch of its original delivery.
    pub epoch: GroupEpoch,
    /// Number of the attempt, from 1.
    pub attempt: u32,
    /// How many of the earlier attempts do not count against the retry policy.
    pub n_uncounted: u32,
    /// Whether the event returns to the client that has [claimed](tidings_types::claim) it, alone in its batch.
    pub is_claimed: bool,
    /// Tells an event's redrives apart: 0 if it was never redriven, and otherwise derived from the redrive's number.
    pub redrive_tag: u8,
    /// Time since the first failure; zero at the first attempt.
    pub failing_for: Duration,
    /// The number of processes that crashed while they handled the event. If there are any, the
    /// event is delivered alone.
    pub n_crashes: u32,
    /// The final error, if the event is given up. It is not to be handled again, but the service can react. The result
    /// must be [`DeliveryResult::Reacted`], or [`FailureClass::Unavailable`] to repeat the reaction at once.
    /// After crashes, it can also be a pause with [`FailureClass::ProcessCrashed`].
    pub given_up: Option<Arc<FinalError>>,
    pub event: Event,
    /// In a stateful group, the encoded [row](tidings_types::layout::row) of the event's key. The leader sets
    /// it for the first event of each key in a batch, and the worker for the other events when they start.
    pub row: Option<Arc<Bytes>>,
    /// Whether earlier attempts have recorded steps. The worker's own copy also has it once this attempt opens them.
    pub has_steps: bool,
    /// The priority of the event, which the requests of its asks inherit.
    pub priority: Priority,
}

const _: () = assert!(size_of::<Delivery>() <= 128, "each move of a larger value calls `memcpy`");

impl Delivery {
    /// The first attempt of an event with normal priority and without a row.
    pub const fn first_attempt(at: TopicOffset, epoch: GroupEpoch, event: Event) -> Self {
        Self {
            topic: at.topic,
            offset: at.offset,
            epoch,
            attempt: 1,
            n_uncounted: 0,
            is_claimed: false,
            redrive_tag: 0,
            failing_for: Duration::ZERO,
            n_crashes: 0,
            given_up: None,
            event,
            row: None,
            has_steps: false,
            priority: Priority::Normal,
        }
    }

    /// The position by which users know the event. [`Self::offset`] is its place in the log.
    pub fn position(&self) -> EventPosition {
        self.event.position(self.offset)
    }

    /// The place of the event in the log.
    pub const fn address(&self) -> TopicOffset {
        TopicOffset::new(self.topic, self.offset)
    }

    /// Whether earlier attempts have recorded steps.
    pub const fn has_steps(&self) -> bool {
        self.has_steps
    }

    /// The attempts that count against the retry policy, including this one.
    pub const fn n_counted(&self) -> u32 {
        self.attempt.saturating_sub(self.n_uncounted)
    }

    /// Makes this attempt the first one for the retry policy, because it has recorded a step.
    pub const fn renew_attempts(&mut self) {
        self.n_uncounted = self.attempt.saturating_sub(1);
        self.failing_for = Duration::ZERO;
    }

    /// Describes the events of `n_bytes` that the handler of this delivery has emitted.
    pub fn emission<'a>(&self, group: &'a str, n_bytes: usize) -> Emission<'a> {
        Emission {
            group,
            n_bytes,
            cause_topic: self.topic,
            cause_bytes: self.event.encoded_bytes(),
        }
    }

    /// The fencing token, which grows whenever the event may have moved to another process.
    pub fn fence(&self) -> u64 {
        self.event.fence(self.epoch)
    }

    /// The revision from which its key counts if this event gives it its first entries.
    pub fn revision_origin(&self) -> Revision {
        Revision::origin(self.epoch, TopicOffset::new(self.topic, self.offset))
    }
}

/// Why an event becomes a dead letter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FinalError {
    pub reason: DeadReason,
    /// Text of the last error; empty if it is not known any more.
    pub message: String,
}

impl FinalError {
    /// How the message of [`DeadReason::ProcessCrashed`] ends. A paused event has only its message to show the reason.
    #[doc(hidden)]
    pub const PROCESSES_CRASHED: &str = "processes crashed or hung while handling the event";

    pub const fn new(reason: DeadReason, message: String) -> Self {
        Self { reason, message }
    }
}

impl fmt::Display for FinalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reason, message } = self;
        write!(f, "{}: {message}", reason.as_str())
    }
}

/// The result of a delivery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeliveryResult {
    /// The event succeeded.
    Done,
    /// The event succeeded, and these events are published in one transaction with its ack.
    ///
    /// Each item is a records section without a producer, one per topic.
    DoneEmitting(Vec<Bytes>),
    /// The handler found that there was nothing to do. It counts as a success.
    Skipped { reason: String },
    /// The service has no handler for the type of the event, so no handler ran. This result settles
    /// the event.
    Ignored,
    /// The attempt failed, and the event is retried.
    Retry {
        /// Back-off before the next attempt.
        after: Duration,
        /// Kind of failure.
        class: FailureClass,
        message: String,
    },
    /// The attempt failed, and the event becomes a dead letter.
    DeadLetter { reason: DeadReason, message: String, trace: Option<StackTrace> },
    /// The attempt failed, and the event is given up. Before it becomes a dead letter, it is
    /// delivered once more, so that the service can react.
    GiveUp { reason: DeadReason, class: FailureClass, message: String, trace: Option<StackTrace> },
    /// The event becomes a dead letter, and these events are published in one transaction with it.
    /// Only for an event that was [given up](Delivery::given_up).
    Reacted(Vec<Bytes>),
    /// No attempt was made.
    NotStarted,
    /// The outcome's [change](Outcome::change) is committed, and the event is redelivered without using an attempt.
    /// A handler uses it to store more entries than fit into one transaction.
    Checkpoint,
}

impl DeliveryResult {
    /// Whether it settles the event without a dead letter.
    pub const fn is_success(&self) -> bool {
        matches!(self, Self::Done | Self::DoneEmitting(_) | Self::Skipped { .. } | Self::Ignored)
    }

    /// Whether the attempt has failed and no further attempt follows: the event becomes a dead letter, or pauses its key.
    pub fn is_last_failure(&self) -> bool {
        matches!(
            self,
            Self::DeadLetter { .. }
                | Self::GiveUp { .. }
                | Self::Retry { after: Duration::MAX, .. }
        )
    }

    /// Adds the stack trace of the attempt, if the event becomes a dead letter. Other results carry none.
    #[must_use]
    pub fn with_trace(mut self, new_trace: Option<StackTrace>) -> Self {
        if let Self::DeadLetter { trace, .. } | Self::GiveUp { trace, .. } = &mut self {
            *trace = new_trace;
        }
        self
    }

    /// The sections that are published with it.
    pub fn emitted(&self) -> &[Bytes] {
        match self {
            Self::DoneEmitting(emitted) | Self::Reacted(emitted) => emitted,
            _ => &[],
        }
    }

    /// The stack trace for the dead letter.
    pub const fn trace(&self) -> Option<&StackTrace> {
        match self {
            Self::DeadLetter { trace, .. } | Self::GiveUp { trace, .. } => trace.as_ref(),
            _ => None,
        }
    }

    /// The size of its texts, or of its uncompressed emitted events with their lengths.
    pub fn n_bytes(&self) -> usize {
        match self {
            Self::DoneEmitting(emitted) | Self::Reacted(emitted) => {
                emitted.len() * size_of::<u32>() + emitted_bytes(emitted)
            }
            Self::Skipped { reason: text } | Self::Retry { message: text, .. } => text.len(),
            Self::DeadLetter { message, trace, .. } | Self::GiveUp { message, trace, .. } => {
                message.len() + trace.as_ref().map_or(0, StackTrace::n_bytes)
            }
            Self::Done | Self::Ignored | Self::NotStarted | Self::Checkpoint => 0,
        }
    }
}

/// The outcome of one delivered event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    pub topic: TopicId,
    pub offset: Offset,
    pub epoch: GroupEpoch,
    pub attempt: u32,
    pub result: DeliveryResult,
    /// How long the handler ran.
    pub duration: Duration,
    /// In a stateful group, the change of the run that ends with this success. The member shares it with the leader
    /// until the outcome is confirmed.
    pub change: Option<Arc<StateChange>>,
}

impl Outcome {
    /// The outcome of a delivery with this result. An error text is cut here, at its source: a report must fit into a
    /// message between nodes.
    pub(super) fn new(delivery: &Delivery, mut result: DeliveryResult, duration: Duration) -> Self {
        let text = match &mut result {
            DeliveryResult::Skipped { reason: text }
            | DeliveryResult::Retry { message: text, .. }
            | DeliveryResult::DeadLetter { message: text, .. }
            | DeliveryResult::GiveUp { message: text, .. } => Some(text),
            _ => None,
        };
        if let Some(text) = text {
            text.truncate(cut_message(text).len());
            text.shrink_to_fit();
        }
        let &Delivery { topic, offset, epoch, attempt, .. } = delivery;
        Self { topic, offset, epoch, attempt, result, duration, change: None }
    }
}

/// The effect of consecutive successes of one key, a *run*, on its row and entries. It is part of the run's last outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateChange {
    pub key: Bytes,
    /// The [hash](tidings_types::layout::row::row_hash) of the row that the first handler has seen.
    pub seen: u64,
    /// The number of events in the run.
    pub n_events: u32,
    /// The new row; `None` if no handler has changed it.
    pub row: Option<Bytes>,
    /// The writes of all its handlers to the entries of the key. They need a new row.
    pub entries: EntryWrites,
}

impl StateChange {
    /// Its size with the uncompressed row, approximately.
    pub fn n_bytes(&self) -> usize {
        size_of::<Self>()
            + self.key.len()
            + self.row.as_deref().map_or(0, row_bytes)
            + self.entries.n_bytes(&self.key)
    }
}
