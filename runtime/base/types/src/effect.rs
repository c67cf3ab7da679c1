//! Effects: the changes that applying a log entry made, for producers and the dispatcher.
//!
//! Effects come in log order and cover only the changes that event processing needs. Operators'
//! queries read the state itself.

mod refused;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::answer::Answer;
use crate::claim::{Claim, UntakenAttempts};
use crate::duplicate::Duplicate;
use crate::erasure::Erasure;
use crate::filter::EventFilters;
use crate::id::{GroupId, Incarnation, NodeId, ProcessId, ProducerId, Sequence, TopicId};
use crate::layout::acks::AckRange;
use crate::layout::cancellation::{CancelCounts, CancelledTimer};
use crate::layout::catch_up::TopicType;
use crate::layout::command::PoisonEvent;
use crate::layout::records::{Event, Records, StoredSection};
use crate::name::{CredentialName, FormerNames, GroupName, TopicName};
use crate::offset::{GroupEpoch, LogIndex, Offset, TopicOffset};
use crate::ownership::{CellFilter, Ownership};
use crate::quota::QuotaExceeded;
use crate::step::{OpenSteps, Step};
use crate::store::StoreWrite;

pub use crate::effect::refused::{OutcomeRefused, Refused, RenameRefused};
pub use crate::layout::acks::FailureRecord;

/// One change that an applied entry made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The result of a producer's batch. A refusal consumes the sequence too.
    BatchReply(BatchReply),
    /// Events got their offsets. Sent for each accepted records section that is not scheduled,
    /// including sections in a transaction. If a section has duplicates, it is sent for each run of events
    /// between them.
    Accepted(Accepted),
    /// The link of a cell has work other than events: a note to send, or a partition with another role.
    CellChanged,
    /// Another cell has answered the request at this position.
    AnswerArrived { request: TopicOffset },
    /// A topic was created.
    TopicCreated { topic: TopicId, name: TopicName },
    /// A group was created, or its topics or event types changed.
    GroupChanged(GroupSnapshot),
    /// A group's members changed, and with them its epoch.
    MembersChanged {
        group: GroupId,
        /// The new epoch.
        epoch: GroupEpoch,
        /// The current members.
        members: Vec<ProcessId>,
        /// For each node the incarnation that was removed last, and how often.
        removals: Vec<RemovalCount>,
    },
    /// A group settled events: they were acked or, with `dead`, became dead letters.
    Settled { group: GroupId, topic: TopicId, range: AckRange, dead: bool },
    /// An attempt failed; `failures` includes it.
    Failed { group: GroupId, topic: TopicId, offset: Offset, failures: FailureRecord },
    /// A process crashed while it handled the event, which is delivered alone from now on.
    CrashCounted {
        group: GroupId,
        topic: TopicId,
        offset: Offset,
        /// The number of processes that have crashed while they handled the event.
        n_crashes: u32,
        failures: FailureRecord,
    },
    /// An outcome was refused and changed nothing.
    OutcomeRefused { group: GroupId, topic: TopicId, offset: Offset, why: OutcomeRefused },
    /// A dead letter is delivered again.
    Redriven { group: GroupId, dead_letter: RedrivenEvent },
    /// An operator retries an event without waiting for its back-off.
    RetryNow { group: GroupId, topic: TopicId, offset: Offset },
    /// Dead letters were deleted permanently or their quota was changed, so there may be capacity for more.
    Discarded { group: GroupId },
    /// The result of a command.
    CommandApplied {
        /// Index of the command's section in its entry.
        section: u16,
        reply: Result<CommandReply, Refused>,
    },
    /// An operator moved a group. The snapshot replaces all earlier state; outcomes of earlier
    /// deliveries no longer count.
    SeekApplied(GroupSnapshot),
    /// An operator paused or resumed a group.
    Paused { group: GroupId, is_paused: bool },
    /// Every replica writes a checkpoint of the state after this entry.
    Checkpoint,
    /// A group was deleted. It had no members.
    GroupRemoved { group: GroupId },
    /// A group without members was renamed, together with its internal topics. [`Effect::GroupChanged`] follows.
    GroupRenamed { group: GroupId },
    /// A topic was deleted. No group read it.
    TopicRemoved { topic: TopicId },
    /// Retention deletes events that the group has not settled. They count as settled now.
    Lost { group: GroupId, topic: TopicId, n_events: u64 },
    /// A group starts with the earliest retained event of a topic, and retention has deleted the `n_events`
    /// before it.
    Missed { group: GroupId, topic: TopicId, n_events: u64 },
    /// A group reached its first gap in a compacted topic. It is stateful, or the removed events were waiting for it.
    MissedCompacted { group: GroupId, topic: TopicId },
    /// The starts or the retention settings of topics have changed.
    RetentionChanged,
    /// Schemas were registered or removed.
    SchemasChanged,
    /// A command of this credential was refused. Operators are told.
    QuotaExceeded(CredentialName, QuotaExceeded),
    /// Entries up to `index` may be deleted, once the archive has their retained events.
    Purge { index: LogIndex },
    /// A change to the store. The replica has made it before other parts see this effect.
    Write(StoreWrite),
    /// An event that a handler of the group has emitted to the topic is a duplicate, and was not stored.
    DuplicateEmitted { group: GroupId, topic: TopicId, event: Event },
    /// Events were erased, so their copies in memory must go.
    Erased(Arc<Erasure>),
    /// A request to this group, whose handler had taken a ticket, has its answer. It comes once for each request.
    TicketClosed { group: GroupId, request: TopicOffset, answer: Answer },
    /// A handler of this group has answered a ticket, and that has done nothing. The second answer to a request that
    /// the cluster still remembers has no effect at all.
    TicketMissed { group: GroupId, why: MissedTicket },
    /// A transaction of the key with this hash was refused only because its group has no capacity for a further ask.
    AskDeferred { group: GroupId, key_hash: u64 },
    /// A new step has renewed the attempts of an event that had failed or crashed before. No crash counts any more.
    AttemptsRenewed { group: GroupId, event: TopicOffset, failures: FailureRecord },
    /// Events were cancelled, and these timers must leave their rows. [`Effect::Settled`] follows for the same events.
    Cancelled { group: GroupId, events: Vec<TopicOffset>, timers: Vec<CancelledTimer> },
    /// These events are cancelling, and their running attempts do not know it. They stay unsettled.
    Cancelling { group: GroupId, events: Vec<TopicOffset> },
    /// Another cell will handle these events, so their handlers must end. [`Effect::Settled`] follows for the same events.
    MovedAway { group: GroupId, events: Vec<TopicOffset> },
    /// These events and their keys are kept for the clients that run them.
    Claimed { group: GroupId, claims: Vec<Claim> },
    /// These claims have ended, unless later ones have replaced them.
    ClaimsEnded { group: GroupId, claims: Vec<Claim> },
}

/// Why the answer to a ticket has done nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissedTicket {
    /// Its deadline has passed.
    Expired,
    /// The cluster has no such request: it was answered and forgotten, was erased, or has never existed.
    Unknown,
    /// The ticket does not name the group.
    NotNamed,
}

/// How often a process was removed from a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovalCount {
    pub process: ProcessId,
    pub n_removals: u32,
    /// No other member can have taken the events that the process received in this epoch or later.
    pub untaken_from: Option<GroupEpoch>,
}

/// The result of a producer's batch.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct BatchReply {
    pub producer: ProducerId,
    pub sequence: Sequence,
    /// The offsets of its events without the duplicates, or why it was refused.
    pub result: Result<OffsetRange, Refused>,
    /// The events that were not stored because they are duplicates, in the order of the batch.
    pub duplicates: Vec<Duplicate>,
}

/// The offsets of a batch: consecutive offsets of one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct OffsetRange {
    pub topic: TopicId,
    pub first: Offset,
    pub n_events: u32,
}

impl OffsetRange {
    pub fn contains(&self, offset: Offset) -> bool {
        self.first <= offset && offset < self.end()
    }

    /// The offset after its last event.
    pub fn end(&self) -> Offset {
        self.first.plus(self.n_events.into())
    }
}

/// Events that became readable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accepted {
    pub offset_range: OffsetRange,
    /// The entry that contains them.
    pub index: LogIndex,
    /// Start of their records section in the entry's data.
    pub at: u32,
    /// Size of the events that precede them in that section; 0 unless the section has duplicates.
    pub n_skipped_bytes: u32,
    /// That section as a whole.
    pub stored: StoredSection,
    /// Exactly these events. Without duplicates, they share the entry's memory.
    pub records: Records,
}

/// Everything the dispatcher needs to start serving a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSnapshot {
    pub group: GroupId,
    pub name: GroupName,
    pub subscriptions: Vec<SubscriptionSnapshot>,
    /// The topics of the subscriptions.
    pub topic_names: BTreeMap<TopicId, TopicName>,
    /// The events that some version of the group's service handles.
    pub filters: EventFilters,
    /// Failures, transactions and dead letters of other epochs are refused.
    pub epoch: GroupEpoch,
    pub members: Vec<ProcessId>,
    /// For each node the incarnation that was removed last, and how often.
    pub removals: Vec<RemovalCount>,
    /// Redriven events that are not settled yet, oldest first.
    pub redriven: Vec<RedrivenEvent>,
    /// Possible poison events: events that were running when a process crashed, each with its
    /// number of crashes.
    pub poison_events: Vec<PoisonEvent>,
    /// The events that are kept for the clients that run them.
    pub claims: Vec<Claim>,
    pub untaken: Box<UntakenAttempts>,
    /// Whether an operator paused the group.
    pub is_paused: bool,
    /// Whether it gets no events yet, because its cell was restored and does not know which partitions it still owns.
    pub awaits_cell: bool,
    /// The topic to which its timers fire. Only a stateful group has one.
    pub timer_topic: Option<TopicId>,
    /// The partitions of its cell, if the cells divide its keys.
    pub ownership: Option<Arc<Ownership>>,
    /// The topics of which the group gets only some events, because the cluster is a cell.
    pub cell_filters: BTreeMap<TopicId, CellFilter>,
    /// The timers that must still leave their rows.
    pub cancelled_timers: Vec<CancelledTimer>,
    /// The types whose passed-over events wait for a [catch-up](crate::layout::catch_up).
    pub due_types: Box<[TopicType]>,
}

/// A group's position on one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionSnapshot {
    pub topic: TopicId,
    /// The ack floor: the first offset that is not settled.
    pub floor: Offset,
    /// Ranges settled above the ack floor, in ascending order.
    pub acked: Vec<AckRange>,
    /// Events with failed attempts that are not settled yet.
    pub failed: Vec<FailedEvent>,
    /// The topic's next offset; all existing events are below it.
    pub end: Offset,
}

/// An event with failed attempts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedEvent {
    pub offset: Offset,
    pub failures: FailureRecord,
}

/// A dead letter that is delivered again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedrivenEvent {
    pub topic: TopicId,
    pub offset: Offset,
    /// Counts the group's redrives: tells repeated redrives of one event apart.
    pub number: u64,
    /// The failed attempts since the redrive.
    pub failures: FailureRecord,
    /// A records section with only this event.
    pub records: Bytes,
}

/// The result of an accepted command.
///
/// Part of messages between nodes: variants may only be added at the end.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum CommandReply {
    /// The topic exists now.
    Topic {
        topic: TopicId,
        /// Whether this command created it.
        is_new: bool,
    },
    /// The group exists now.
    Group(GroupId, FormerNames),
    /// Number of dead letters that are delivered again.
    Redriven(u32),
    /// Number of events that are retried now.
    Retried(u32),
    /// Number of dead letters, scheduled events or schemas that were deleted permanently.
    Discarded(u32),
    /// The command was applied.
    Done,
    /// The instance is open.
    Instance { instance: NodeId, incarnation: Incarnation },
    /// The state of a key was set or removed.
    StateEdited {
        /// Whether the key had a state or a timer before.
        had_row: bool,
    },
    /// The events are scheduled, except for these duplicates.
    Scheduled(Vec<Duplicate>),
    /// The events of a source are stored, except for this number of duplicates.
    Appended { n_duplicates: u64 },
    /// This entry has recorded the erasure.
    Erased(LogIndex),
    /// The steps of an attempt are open.
    StepsOpened(Box<OpenSteps>),
    /// The event has a step with this name.
    StepRecorded {
        /// The step that counts, if it is not the requested one.
        earlier: Option<Box<Step>>,
    },
    /// The result of a cancellation.
    Cancelled(CancelCounts),
}
