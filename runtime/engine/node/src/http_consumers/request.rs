//! The requests of consumers that lease events, and their results.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;
use tidings_actors::delivery::activity::Activity;
use tidings_actors::error::CommandError;
use tidings_actors::service::row_edits::RowEdits;
use tidings_actors::service::steps::{StepClient, StepLogError};
use tidings_actors::status::condition::Condition;
use tidings_api::{ClientState, CrashRequest};
use tidings_core::worker_batches::Delivery;
use tidings_link::instances::Secret;
use tidings_types::hand_over::ClientKey;
use tidings_types::id::{NodeId, WorkerId};
use tidings_types::layout::entries::EntryWrites;
use tidings_types::layout::row::Row;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tidings_types::stack_trace::StackTrace;
use tokio::sync::mpsc::Sender;
use tokio::sync::oneshot;

use crate::http_consumers::hosted_instance::ClientIdentity;
use crate::http_consumers::notice::Notifier;
use crate::http_consumers::plan::Plan;

/// The most lease requests of one client and group that wait at one node.
pub const WAITING_REQUESTS_MAX: usize = 256;

/// One service of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    pub client: ClientIdentity,
    /// The group of the service. For a broadcast service, it is the client's own group.
    pub group: GroupName,
    pub plan: Plan,
    /// Whether it takes only the events that were handed over to its client, because that client is stopping.
    pub only_resumes: bool,
}

impl Consumer {
    /// Its client, if that can resume events after a hand-over.
    pub(super) fn resuming_client(&self) -> Option<ClientKey> {
        let id = self.client.id.filter(|_| self.plan.workers.is_some())?;
        Some(ClientKey::new(self.client.credential.as_ref(), id))
    }
}

/// Where the instance of a client with an id may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hosting {
    /// Another node may have it already.
    AnyNode,
    ThisNode,
}

/// The terms on which a client asks for events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTerms {
    /// The most events of the lease; at least 1.
    pub n_events_max: usize,
    /// How long the request waits for an event.
    pub wait: Duration,
    /// How long the lease lasts after the grant, and after each report.
    pub duration: Duration,
    /// `None` if the client does not number its requests.
    pub number: Option<RequestNumber>,
}

/// The place of a request among the requests of a consumer that sends one at a time.
///
/// A response can be lost where its node cannot see that, as in a proxy or in a node that forwards it. Only the client
/// knows, and says so with its next request. A request that arrives late cannot name later requests, so it does no harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestNumber {
    pub own: u64,
    /// The first request since the last response that the client has read. It equals `own` if no response was lost.
    pub unanswered_from: u64,
}

impl RequestNumber {
    /// The earlier requests whose responses the client will never read.
    pub(super) const fn abandoned(self) -> Range<u64> {
        self.unanswered_from..self.own
    }
}

/// Identifies a lease. Its text is `NODE.RANDOM.GROUP`, such as `1.9f2c….billing`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseId {
    /// The node that holds the events.
    pub node: NodeId,
    pub group: GroupName,
    /// The task that has granted it. Both numbers are random, so that an id from before a restart matches no lease.
    pub(super) task: u64,
    pub(super) number: u64,
}

/// The answer to a request for a lease.
#[derive(Debug)]
pub struct Grant {
    pub instance: NodeId,
    /// Whether a broadcast service has yet to settle the events from before its start, or from an absence of its
    /// client.
    pub is_catching_up: bool,
    /// The granted lease; `None` if no event came in time.
    pub lease: Option<Arc<Lease>>,
    pub guard: GrantGuard,
}

/// Gives a granted lease back when it is dropped, as when its request is cancelled. Its events lose no attempt.
#[derive(Debug, Default)]
pub struct GrantGuard(Option<(Sender<Request>, u64)>);

impl GrantGuard {
    /// Guards the lease with this number of the task with this queue.
    pub(super) const fn new(queue: Sender<Request>, number: u64) -> Self {
        Self(Some((queue, number)))
    }

    /// Keeps the lease, because its response is on its way.
    pub fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for GrantGuard {
    fn drop(&mut self) {
        if let Some((queue, number)) = self.0.take() {
            // If this fails, the lease expires.
            let _ = queue.try_send(Request::GiveBack { number });
        }
    }
}

/// Events that one client handles.
#[derive(Debug)]
pub struct Lease {
    pub id: LeaseId,
    pub consumer: Arc<Consumer>,
    /// The leased events; at least one. The events of one worker are adjacent, and only they can have the same key.
    pub events: Vec<LeasedEvent>,
}

/// A delivery with the name of its topic.
#[derive(Debug)]
pub struct LeasedEvent {
    pub topic: String,
    pub delivery: Delivery,
    /// The row of the event's key. In a stateful group, the first event of each key has it.
    pub row: Option<Row>,
    pub worker: WorkerId,
    /// Its position in the batch of that worker.
    pub(super) position: usize,
    /// Whether an ordinary failure would make the event a dead letter, or pause its key.
    pub is_last_attempt: bool,
}

/// An event of a lease, as its client names it.
#[derive(Clone, Debug)]
pub struct LeasedEventRef {
    pub lease: LeaseId,
    pub topic: TopicName,
    pub offset: Offset,
}

/// A request about the steps of an event, for the task of its consumer.
#[derive(Debug)]
pub(super) struct StepAccess {
    pub(super) event: LeasedEventRef,
    pub(super) purpose: StepPurpose,
    pub(super) holder: Holder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepPurpose {
    /// Takes back the later events of the run, which must not wait behind a long handler.
    Open,
    Record,
    /// A new step is recorded, so the attempt counts as the first one.
    RenewAttempts,
}

/// A leased event whose handler runs, as its client has said.
#[derive(Debug)]
pub struct RunningHandler {
    /// The index of the event in its lease.
    pub idx: usize,
    /// For how long the handler has run.
    pub duration: Duration,
    pub activity: Activity,
}

/// The outcome of one leased event.
#[derive(Debug)]
pub struct EventOutcome {
    /// The index of the event in its lease.
    pub idx: usize,
    pub outcome: Outcome,
    /// How long the handler ran, if the client has said so.
    pub duration: Option<Duration>,
    /// The stack trace of a failure. Only a dead letter keeps it.
    pub trace: Option<StackTrace>,
}

/// The result of a client's handler. Each text is the reason that operators see.
#[derive(Debug)]
pub enum Outcome {
    Ack(Ack),
    /// These entries are stored, and the event is redelivered without using an attempt.
    Checkpoint(EntryWrites),
    /// There was nothing to do.
    Skip(String),
    /// The attempt failed.
    Retry(String),
    /// The event comes again after this delay, and uses no attempt.
    RetryIn(Duration, String),
    /// As `RetryIn`, but limited by a step's policy instead of the wait limit.
    StepRetry(Duration, String),
    /// The handler did not handle a step's final failure.
    StepFailed(String),
    Timeout(String),
    /// The emitted events cannot be stored now.
    WaitForCapacity(String),
    /// A system that the handler needs is down.
    Unavailable(String),
    DeadLetter(String),
    Undecodable(String),
    /// The state, an emitted event or the reply can never be stored.
    Unstorable(String),
    UnreadableState(String),
    /// The event was not started, and is delivered again without a failed attempt.
    Release,
    /// The handler goes on after its timeout. Another outcome follows when it has ended.
    Overdue,
}

/// The effects of a success, which are stored in one transaction with its ack.
#[derive(Debug, Default)]
pub struct Ack {
    /// The asks, the emitted events and the replies, as records sections.
    pub emitted: Vec<Bytes>,
    /// The new state as JSON; `None` if it is unchanged or deleted.
    pub state: Option<Bytes>,
    pub edits: RowEdits,
}

/// The state of a lease after a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseState {
    /// The indices of the cancelled events without an outcome.
    pub cancelled: Vec<usize>,
    /// The number of events without an outcome. With 0, the lease has ended.
    pub n_open: usize,
    pub expires_in: Duration,
}

/// Why a request for a lease, or a report, has changed nothing.
#[derive(Clone, Debug, Error)]
pub enum LeaseError {
    #[error("topic {topic} does not exist")]
    NoSuchTopic { topic: TopicName },
    #[error(
        "a broker stores the topic {topic}; consume it with a client of that broker, or, for state and workflows, \
         write [cell] in place of [broker] (docs/operations/cells.md)"
    )]
    AtBroker { topic: TopicName },
    #[error("the name {group} belongs to a Rust service or a bridge; choose another name")]
    GroupOfService { group: GroupName },
    /// The request should be sent to the first of these nodes that answers.
    #[error("another node hosts the instance of this client")]
    HostedBy(Vec<NodeId>),
    #[error("{WAITING_REQUESTS_MAX} requests of the service {group} already wait at this node")]
    TooManyRequests { group: GroupName },
    #[error("this node is draining and leases no more events; ask another node")]
    Draining,
    #[error("the disk of this node is slow, so it leases no events; ask another node")]
    DiskSlow,
    #[error(
        "the lease has expired, all its events have an outcome, an operator has ended it, or its node has stopped"
    )]
    Ended,
    #[error(
        "the node of the lease has drained, and its open events wait for the next lease of this instance"
    )]
    HandedOver,
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Step(#[from] StepLogError),
}

impl LeaseError {
    /// Why a node in this condition leases no events. Its open leases go on.
    pub(super) fn of_node(condition: &Condition) -> Option<Self> {
        if condition.is_draining() {
            return Some(Self::Draining);
        }
        condition.is_disk_outlier().then_some(Self::DiskSlow)
    }
}

pub(super) type Reply<T> = oneshot::Sender<Result<T, LeaseError>>;

/// The secret with which a lease ends. `None` if the client is an operator.
pub(super) type Holder = Option<Secret>;

/// A request to the task of a consumer.
#[derive(Debug)]
pub(super) enum Request {
    Lease {
        terms: LeaseTerms,
        crash: Option<CrashRequest>,
        holder: Holder,
        notifier: Option<Notifier>,
        reply: Reply<Grant>,
    },
    Running {
        number: u64,
        handlers: Vec<RunningHandler>,
    },
    Find {
        number: u64,
        reply: Reply<Arc<Lease>>,
    },
    Report {
        number: u64,
        outcomes: Vec<EventOutcome>,
        holder: Holder,
        reply: Reply<LeaseState>,
    },
    /// Ends a lease that its client has not got.
    GiveBack {
        number: u64,
    },
    Stop(ClientState),
    Steps {
        access: StepAccess,
        reply: Reply<StepClient>,
    },
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:016x}{:016x}.{}", self.node.get(), self.task, self.number, self.group)
    }
}

impl FromStr for LeaseId {
    type Err = LeaseError;

    /// Parses the id of a lease. A text that no node has issued counts as a lease that has ended.
    fn from_str(text: &str) -> Result<Self, LeaseError> {
        let parse = || {
            let mut parts = text.splitn(3, '.');
            let node = NodeId::new(parts.next()?.parse().ok()?);
            let both = u128::from_str_radix(parts.next()?, 16).ok()?;
            let task = (both >> 64) as u64;
            let number = both as u64;
            Some(Self { node, task, number, group: GroupName::new(parts.next()?).ok()? })
        };
        parse().ok_or(LeaseError::Ended)
    }
}
