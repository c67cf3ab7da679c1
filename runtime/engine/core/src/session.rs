//! Messages between group members and the leader.
//!
//! ```text
//!   member                                leader
//!     │ ── Resume, in parts ──────────────▶ │   opens each session
//!     │ ── ServiceUp, Workers … ──────────▶ │
//!     │ ◀───────────────────────── Deliver  │
//!     │ ── Report ────────────────────────▶ │   the member keeps the outcomes …
//!     │ ◀─────────────────────── Confirmed  │   … until this message
//!     │ ── Ping ──▶        ◀── Pong         │   renews the member's lease
//! ```
//!
//! A session keeps the order of messages and can break at any time. It starts with a [`Resume`],
//! which lists the events that the member holds and the outcomes that are not confirmed. Both sides
//! ignore messages of an older session.
//!
//! Messages come from another process. An invalid message is refused with a [`BadMessage`]; it must
//! never cause a panic.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_types::id::{GroupId, Incarnation, TopicId, TypeHash, WorkerId};
use tidings_types::layout::Malformed;
use tidings_types::layout::records::emitted_bytes;
use tidings_types::limits::{
    DELIVERY_EVENTS_MAX, FRAME_BYTES_MAX, GROUP_PATTERNS_MAX, GROUP_TYPES_MAX, GROUP_WORKERS_MAX,
    ID_BYTES_MAX, INSTANCE_RESUMES_BYTES_MAX, MESSAGE_BYTES_MAX, RESUME_BATCHES_MAX,
    RESUME_EVENTS_MAX,
};
use tidings_types::name::TopicName;
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::version::ClusterVersion;

use crate::declaration::Declaration;
use crate::worker_batches::{
    BatchId, BatchReport, Delivery, DeliveryResult, ListedReport, StateChange,
};

/// Identifies one session of one member. Later sessions are greater, also after the member's node
/// has restarted.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct SessionId {
    /// The member's incarnation.
    pub incarnation: Incarnation,
    /// Counts the sessions of this incarnation, from 1.
    pub number: u64,
}

/// A message from a group member to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToLeader {
    /// A part of the member's state. Opens a session.
    Resume(Resume),
    /// A service has started, or has resumed after a drain. Its process is a member of the group.
    ServiceUp { group: GroupId, declaration: Box<Declaration> },
    /// A service is stopping: deliver nothing more to its workers.
    ServiceDraining { group: GroupId },
    /// The number of workers that can take batches has changed.
    Workers { group: GroupId, n_workers: u32 },
    /// Deliveries of this many bytes have arrived since the last message of
    /// this kind.
    Received { n_bytes: u64 },
    /// A report between processes of which one has cluster version 1. Its receiver [upgrades](Self::upgraded) it first.
    ListedReport { group: GroupId, worker: WorkerId, report: ListedReport },
    /// Keeps the member in its groups and renews its lease.
    Ping {
        /// When the ping was sent, by the member's clock. Returned in the [`ToMember::Pong`].
        sent: Duration,
    },
    /// Outcomes of delivered events.
    Report { group: GroupId, worker: WorkerId, report: BatchReport },
}

impl ToLeader {
    /// The message in the form that a leader with this version reads.
    pub(crate) fn for_version(self, version: ClusterVersion) -> Self {
        match self {
            Self::Report { group, worker, report } if version < ClusterVersion::SECOND => {
                Self::ListedReport { group, worker, report: report.into() }
            }
            message => message,
        }
    }

    /// The message in the form of the newest version.
    #[must_use]
    pub fn upgraded(self) -> Self {
        match self {
            Self::ListedReport { group, worker, report } => {
                Self::Report { group, worker, report: report.into() }
            }
            message => message,
        }
    }
}

/// A message from the leader to a group member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToMember {
    /// The leader does not know the session. The member must open a new session. Valid in any
    /// session.
    RequestResume,
    /// Events for any worker of the member. No other batch in flight has one of their keys.
    Deliver {
        group: GroupId,
        /// Identifies the batch in reports.
        batch: BatchId,
        /// The events of the batch; at least one.
        deliveries: Vec<Delivery>,
        /// Position and redrive number of each event that was a dead letter before.
        redriven: Vec<(u32, u64)>,
        /// The topics of which the group gets its first event in this session. A worker chooses its handler by the name,
        /// and a topic may be newer than anything that its process has heard of.
        new_topics: Vec<(TopicId, TopicName)>,
    },
    /// These outcomes are committed or can no longer count. The member may forget them.
    Confirmed { group: GroupId, batches: Vec<(BatchId, Positions)> },
    /// The worker must not start the remaining events of a batch: they are delivered elsewhere.
    Recall { group: GroupId, batch: BatchId },
    /// The member was removed from the group. The batches that it holds for this group are in doubt.
    /// If its service is still running, the process joins again.
    Removed {
        group: GroupId,
        /// Number of removals so far, including this removal. The process needs it to join again.
        n_removals: u32,
    },
    /// The reply to a ping.
    Pong {
        /// When the ping was sent, by the member's clock.
        sent: Duration,
    },
    /// Says whether a resumed batch that was [in doubt](ResumeBatch::is_in_doubt) counts.
    Decided { group: GroupId, batch: BatchId, is_kept: bool },
    /// These events of a batch are settled, so their handlers are to be interrupted. The batch is also recalled.
    Cancel { group: GroupId, batch: BatchId, events: Vec<TopicOffset> },
}

/// The state of a member, in one or more parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    pub services: Vec<MemberService>,
    /// Batches with events that are not done, or with outcomes that are not confirmed.
    pub batches: Vec<ResumeBatch>,
    /// The highest batch id that the member has ever received. The leader must use higher ids.
    pub newest_batch: BatchId,
    /// Number of this part, from 0. The leader may have missed the first parts, because it did not
    /// lead yet. Then it requests a new resume.
    pub part_idx: u32,
    pub is_last: bool,
}

/// A service of a member and its workers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberService {
    pub group: GroupId,
    pub is_draining: bool,
    pub declaration: Declaration,
    pub n_workers: u32,
}

/// A set of positions in a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Positions(Vec<u64>);

/// A batch of which a member holds events or unconfirmed outcomes. A long batch is cut into
/// consecutive pieces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumeBatch {
    pub group: GroupId,
    /// The worker that has got the batch, for the delivery history. Arbitrary while the batch waits for a worker.
    pub worker: WorkerId,
    pub batch: BatchId,
    pub n_events: u32,
    /// The number of events at the start of the batch that have an outcome. The other events are in flight.
    pub n_reported: u32,
    /// Whether the member was removed while it held the batch, so that another member may have got its events.
    pub is_in_doubt: bool,
    /// Events in flight and events with an unconfirmed outcome, by position.
    pub events: Vec<ResumeEvent>,
}

/// An event of a [`ResumeBatch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumeEvent {
    /// Position in the batch.
    pub position: u32,
    pub topic: TopicId,
    pub offset: Offset,
    pub key_hash: u64,
    pub type_hash: TypeHash,
    pub epoch: GroupEpoch,
    pub attempt: u32,
    /// The number of the redrive, if the event was a dead letter before.
    pub redrive: Option<u64>,
    /// The result of the event; `None` while the event is in flight.
    pub result: Option<DeliveryResult>,
    /// See [`Outcome::change`](crate::worker_batches::Outcome::change).
    pub change: Option<Arc<StateChange>>,
}

/// A message that no member of ours sends. The leader closes the link to its sender.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadMessage {
    #[error("{group} has no event {offset} of {topic}")]
    NoSuchEvent { group: GroupId, topic: TopicId, offset: Offset },
    #[error("batch size {size} is not between 1 and {DELIVERY_EVENTS_MAX}")]
    BatchSize { size: usize },
    /// The report does not continue the batch that was delivered.
    #[error("report on batch {} does not match the delivered events", .batch.get())]
    ReportMismatch { batch: BatchId },
    #[error("batch {} is invalid: {reason}", .batch.get())]
    InvalidBatch { batch: BatchId, reason: &'static str },
    #[error("{n_workers} workers exceed the limit of {GROUP_WORKERS_MAX}")]
    TooManyWorkers { n_workers: u32 },
    /// The member claims more events than can have been delivered to it.
    #[error("resume exceeds {RESUME_EVENTS_MAX} events or {RESUME_BATCHES_MAX} batches of a group")]
    ResumeTooLarge,
    #[error("batch id exceeds the limit of {BATCHES_MAX}")]
    BatchIdTooLarge,
    #[error(
        "the resumes of all instances exceed {INSTANCE_RESUMES_BYTES_MAX} bytes, and this resume is the largest"
    )]
    ResumeTooManyBytes,
    #[error("a batch must be a records section of the sender's producer")]
    InvalidSection,
    #[error("the new row of a key is invalid: {0}")]
    InvalidRow(Malformed),
    #[error("the new entries of a key exceed the limits of maps, names or values")]
    InvalidEntries,
    #[error("the uncompressed events and rows of a message exceed {FRAME_BYTES_MAX} bytes")]
    TooLarge,
    #[error(
        "a service can declare {GROUP_TYPES_MAX} event types of {ID_BYTES_MAX} bytes with {GROUP_PATTERNS_MAX} \
         patterns, and a batch can wait for a day"
    )]
    InvalidDeclaration,
    #[error("the instance has never joined {group}")]
    ForeignGroup { group: GroupId },
    #[error("an instance may only publish, run its own commands and serve its own groups")]
    NotForInstances,
    #[error("the instance is closed, or its credential is revoked")]
    NotOpen,
    #[error("the result of a step must be JSON")]
    InvalidStep,
    #[error("the outcomes of a report are malformed")]
    InvalidOutcomes,
}

/// Limit of batch ids. No dispatcher comes near it.
pub const BATCHES_MAX: u64 = 1 << 62;

/// Bytes that a delivery adds to its event, approximately.
const DELIVERY_OVERHEAD_BYTES: usize = 64;

/// Checks the number of workers that a member names for a group.
///
/// # Errors
/// [`BadMessage::TooManyWorkers`].
pub const fn check_workers(n_workers: u32) -> Result<(), BadMessage> {
    match n_workers as usize {
        0..=GROUP_WORKERS_MAX => Ok(()),
        _ => Err(BadMessage::TooManyWorkers { n_workers }),
    }
}

/// Checks the size of a service's batches.
///
/// # Errors
/// [`BadMessage::BatchSize`].
pub const fn check_declaration(declaration: &Declaration) -> Result<(), BadMessage> {
    match declaration.batching.size {
        1..=DELIVERY_EVENTS_MAX => Ok(()),
        size => Err(BadMessage::BatchSize { size }),
    }
}

impl MemberService {
    /// Checks the number of workers and the declaration.
    ///
    /// # Errors
    /// The first limit that is exceeded.
    pub fn check(&self) -> Result<(), BadMessage> {
        check_workers(self.n_workers).and(check_declaration(&self.declaration))
    }
}

impl Resume {
    /// The memory that this part takes, approximately.
    pub fn n_bytes(&self) -> usize {
        let of_service = |service: &MemberService| {
            let filters = service.declaration.filter_sets().flat_map(|it| it.iter());
            let sizes =
                filters.map(|it| size_of_val(it) + it.topic.as_str().len() + it.kind().len());
            size_of::<MemberService>() + sizes.sum::<usize>()
        };
        let of_result = |result: &DeliveryResult| match result {
            DeliveryResult::DoneEmitting(emitted) | DeliveryResult::Reacted(emitted) => {
                emitted_bytes(emitted)
            }
            DeliveryResult::Done => 0,
            _ => MESSAGE_BYTES_MAX + result.trace().map_or(0, |trace| trace.n_bytes()),
        };
        let of_event = |event: &ResumeEvent| {
            size_of::<ResumeEvent>()
                + event.result.as_ref().map_or(0, of_result)
                + event.change.as_deref().map_or(0, StateChange::n_bytes)
        };
        let of_batch = |batch: &ResumeBatch| {
            // The leader keeps a number for each position, also for positions that are not listed.
            let n_positions = DELIVERY_EVENTS_MAX.min(batch.n_events as usize);
            size_of::<ResumeBatch>()
                + n_positions * size_of::<u32>()
                + batch.events.iter().map(of_event).sum::<usize>()
        };
        let items = self.services.iter().map(of_service).chain(self.batches.iter().map(of_batch));
        size_of::<Self>() + items.sum::<usize>()
    }
}

impl Positions {
    #[inline]
    pub fn insert(&mut self, position: usize) {
        self.0.resize(self.0.len().max(position / 64 + 1), 0);
        self.0.get_mut(position / 64).into_iter().for_each(|word| *word |= 1 << (position % 64));
    }

    #[inline]
    pub fn contains(&self, position: usize) -> bool {
        self.0.get(position / 64).is_some_and(|word| word & (1 << (position % 64)) != 0)
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl ToMember {
    /// The bytes by which the leader paces this message, so that it does not overrun the link. Only
    /// deliveries are large.
    pub fn paced_bytes(&self) -> usize {
        let Self::Deliver { deliveries, .. } = self else { return 0 };
        let n_bytes = |it: &Delivery| {
            it.event.encoded_bytes()
                + it.row.as_deref().map_or(0, Bytes::len)
                + DELIVERY_OVERHEAD_BYTES
        };
        deliveries.iter().map(n_bytes).sum()
    }

    /// Checks the property that workers rely on: the size of a batch.
    ///
    /// # Errors
    /// The batch is empty or too long.
    pub(crate) fn check(&self) -> Result<(), BadMessage> {
        match self {
            Self::Deliver { batch, deliveries, .. }
                if !(1..=DELIVERY_EVENTS_MAX).contains(&deliveries.len()) =>
            {
                Err(BadMessage::InvalidBatch { batch: *batch, reason: "it is empty or too long" })
            }
            _ => Ok(()),
        }
    }
}

impl ResumeEvent {
    /// Whether this delivery is still valid once `attempts` failed attempts are recorded. The
    /// latest attempt can be the crash of another process, reported late. A failure must not be
    /// counted twice.
    pub fn counts_after(&self, attempts: u32) -> bool {
        let next = attempts.saturating_add(1);
        match &self.result {
            Some(result) if !result.is_success() => self.attempt == next,
            _ => self.attempt <= next,
        }
    }
}

impl ResumeBatch {
    /// Checks whether the batch is consistent in itself.
    ///
    /// # Errors
    /// The first inconsistency.
    pub fn check(&self) -> Result<(), BadMessage> {
        let invalid = |why| Err(BadMessage::InvalidBatch { batch: self.batch, reason: why });
        if self.n_events == 0 || self.n_events as usize > DELIVERY_EVENTS_MAX {
            return invalid("it is empty or too long");
        }
        if self.n_events < self.n_reported || self.batch.get() >= BATCHES_MAX {
            return invalid("its numbers are out of range");
        }
        let positions = self.events.iter().map(|event| event.position);
        if !positions.clone().is_sorted_by(|a, b| a < b)
            || positions.clone().any(|n| self.n_events <= n)
        {
            return invalid("its positions are out of order");
        }
        let n_in_flight = self.events.iter().filter(|event| event.result.is_none()).count();
        let is_consistent =
            |event: &ResumeEvent| event.result.is_some() == (event.position < self.n_reported);
        if n_in_flight as u32 != self.n_events - self.n_reported
            || !self.events.iter().all(is_consistent)
        {
            return invalid("events in flight must follow the reported ones");
        }
        if self.events.iter().any(|event| event.attempt == 0) {
            return invalid("attempts count from 1");
        }
        Ok(())
    }

    /// Whether both are pieces of the same batch.
    pub fn is_same_batch(&self, other: &Self) -> bool {
        let identity = |batch: &Self| {
            (batch.group, batch.worker, batch.batch, batch.n_events, batch.n_reported)
        };
        identity(self) == identity(other)
    }
}
