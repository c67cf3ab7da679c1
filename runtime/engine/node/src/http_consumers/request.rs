//! The requests of consumers that lease events, and their results.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;
use tidings_api::shell_quote;
use tidings_core::worker_batches::Delivery;
use tidings_link::instances::Secret;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::sync::oneshot;

use crate::error::CommandError;

/// The most lease requests of one group that wait at one node.
pub const WAITING_REQUESTS_MAX: usize = 256;

/// The topics and event types that a client knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interest {
    pub topics: BTreeSet<TopicName>,
    /// The types that it handles or skips on purpose, each with its version. Empty if it has not named any.
    pub types: BTreeSet<String>,
}

/// The terms on which a client asks for events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTerms {
    /// At least 1.
    pub n_events_max: usize,
    /// How long the request waits for an event.
    pub wait: Duration,
    /// How long the lease lasts after the grant, and after each report.
    pub duration: Duration,
}

/// Identifies a lease. Its text is `NODE.RANDOM.GROUP`, such as `1.9f2c….billing`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseId {
    /// The node that holds the events.
    pub node: NodeId,
    pub group: GroupName,
    /// Random, so that an id from before a restart matches no lease.
    pub(super) number: u128,
}

/// Events that one client handles. No two of them have the same key.
#[derive(Debug)]
pub struct Lease {
    pub id: LeaseId,
    /// At least one event.
    pub events: Vec<LeasedEvent>,
}

/// A delivery with the name of its topic.
#[derive(Clone, Debug)]
pub struct LeasedEvent {
    pub topic: String,
    pub delivery: Delivery,
}

/// The outcome of one leased event.
#[derive(Debug)]
pub struct EventOutcome {
    pub topic: TopicName,
    pub offset: Offset,
    pub outcome: Outcome,
}

/// The result of a client's handler.
#[derive(Debug)]
pub enum Outcome {
    /// The event succeeded. The records sections are stored in one transaction with its ack.
    Ack { emitted: Vec<Bytes> },
    /// The attempt failed. With a delay, the retry uses no attempt.
    Retry { error: String, delay: Option<Duration> },
    /// The event becomes a dead letter.
    DeadLetter { error: String },
    /// There was nothing to do.
    Skip { reason: String },
    /// The client never got the event, which is delivered again without a failed attempt.
    NotStarted,
}

/// The state of a lease after a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseState {
    /// The number of events without an outcome. With 0, the lease has ended.
    pub n_open: usize,
    pub expires_in: Duration,
}

/// Why a request for a lease, or a report, has changed nothing.
#[derive(Clone, Debug, Error)]
pub enum LeaseError {
    #[error("topic {topic} does not exist")]
    NoSuchTopic { topic: TopicName },
    #[error("a broker stores the topic {topic}; consume it with a client of that broker")]
    AtBroker { topic: TopicName },
    #[error("the group {group} belongs to a Rust service or a bridge; choose another name")]
    GroupOfService { group: GroupName },
    #[error(
        "the group {group} also reads the topic {topic}, whose events this client would skip; name it in \
         `topics`, or, if no version needs it, see `tidings group unsubscribe {group} --topic {topic} --dry-run`"
    )]
    UnknownTopic { group: GroupName, topic: TopicName },
    #[error(
        "another version or service of the group {group} handles the type {event_type:?}, which this client \
         would skip; name it in `types`, or, if no version needs it, see \
         `tidings group forget {group} --type {} --dry-run`",
        shell_quote(event_type)
    )]
    UnknownType { group: GroupName, event_type: String },
    #[error("{WAITING_REQUESTS_MAX} requests of the group {group} already wait at this node")]
    TooManyRequests { group: GroupName },
    #[error("this node is draining and leases no more events; ask another node")]
    Draining,
    #[error(
        "the lease has expired, all its events have an outcome, an operator has ended it, or its node has stopped"
    )]
    Ended,
    #[error("{topic}@{offset} is not an open event of this lease, or has two outcomes")]
    NotInLease { topic: TopicName, offset: Offset },
    #[error(transparent)]
    Command(#[from] CommandError),
}

pub(super) type Reply<T> = oneshot::Sender<Result<T, LeaseError>>;

/// The secret with which a lease ends. `None` if the client is an operator.
pub(super) type Holder = Option<Secret>;

/// A request to the task of a group.
#[derive(Debug)]
pub(super) enum Request {
    Lease { group: GroupId, terms: LeaseTerms, holder: Holder, reply: Reply<Option<Lease>> },
    OpenEvents { number: u128, reply: Reply<Vec<LeasedEvent>> },
    Report { number: u128, outcomes: Vec<EventOutcome>, holder: Holder, reply: Reply<LeaseState> },
}

impl Interest {
    pub(super) fn includes(&self, event: &LeasedEvent) -> bool {
        self.topics.iter().any(|topic| topic.as_str() == event.topic)
            && (self.types.is_empty() || self.types.contains(event.delivery.event.kind()))
    }
}

impl LeasedEvent {
    /// Whether it is the event at this position.
    pub fn is_at(&self, topic: &TopicName, offset: Offset) -> bool {
        self.delivery.offset == offset && self.topic == topic.as_str()
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:032x}.{}", self.node.get(), self.number, self.group)
    }
}

impl FromStr for LeaseId {
    type Err = LeaseError;

    /// A text that no node has issued counts as a lease that has ended.
    fn from_str(text: &str) -> Result<Self, LeaseError> {
        let parse = || {
            let mut parts = text.splitn(3, '.');
            let node = NodeId::new(parts.next()?.parse().ok()?);
            let number = u128::from_str_radix(parts.next()?, 16).ok()?;
            Some(Self { node, number, group: GroupName::new(parts.next()?).ok()? })
        };
        parse().ok_or(LeaseError::Ended)
    }
}
