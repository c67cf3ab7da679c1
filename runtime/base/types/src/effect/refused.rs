//! Reasons why the state machine refuses outcomes, batches and commands.

use thiserror::Error;

use crate::cell::moves::MoveRefused;
use crate::cell::{CellConflict, ForeignKey};
use crate::credential::{Forbidden, TopicPattern};
use crate::cron::ScheduleRefused;
use crate::disk_quota::{DiskQuotas, Emission, Holder};
use crate::erasure::ALL_ERASURES_BYTES_MAX;
use crate::event::EventTiming;
use crate::id::{GroupId, Sequence, TopicId};
use crate::limits::{
    ALL_CLAIMS_MAX, ALL_SCHEMA_BYTES_MAX, ALL_SOURCE_OFFSETS_BYTES_MAX, ALL_SUBSCRIPTIONS_MAX,
    ALL_TYPES_MAX, CREDENTIAL_INSTANCES_MAX, CREDENTIALS_MAX, DEAD_LETTER_BYTES_MAX,
    FORMER_NAMES_MAX, GROUP_CLAIMS_MAX, GROUP_PATTERNS_MAX, GROUP_SUBSCRIPTIONS_MAX,
    GROUP_TYPES_MAX, GROUPS_MAX, INSTANCES_MAX, OPEN_REQUESTS_BYTES_MAX, OWNER_SCHEMA_BYTES_MAX,
    PERMISSIONS_MAX, SCHEMA_BYTES_MAX, SOURCES_MAX, TOPIC_SCHEDULED_BYTES_MAX, TOPICS_MAX,
};
use crate::name::{CredentialName, GroupName, TopicName};
use crate::offset::{LogIndex, Offset};
use crate::quota::QuotaExceeded;
use crate::retry::RetryClass;
use crate::step::StepRefused;
use crate::version::ClusterVersion;

/// Why the outcome of an event was refused.
///
/// Part of [`Refused`]: variants may only be added at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error, serde::Serialize, serde::Deserialize)]
pub enum OutcomeRefused {
    /// The event was acked or dead-lettered before.
    #[error("event is already settled")]
    AlreadySettled,
    /// The group's members changed after the delivery, or an operator moved the group.
    #[error("the service's epoch changed after the delivery")]
    StaleEpoch,
    /// The group has no such subscription, or the topic has no such event.
    #[error("event does not exist in any subscription of the service")]
    NoSuchEvent,
    /// The quota for dead letters is used up. Nothing is dropped, so the event blocks its key.
    #[error("the service has used up its quota for dead letters; fix their cause and redrive them")]
    DeadLettersFull,
}

/// Why the state machine refused a batch or a command, which then changed nothing.
///
/// Checkpoints store the results of batches: variants may only be added at the end.
#[derive(Clone, Debug, PartialEq, Eq, Error, serde::Serialize, serde::Deserialize)]
pub enum Refused {
    /// An earlier batch of this producer is missing.
    #[error("batch has {sequence}, expected {expected}: an earlier batch is missing")]
    SequenceGap { sequence: Sequence, expected: Sequence },
    /// The batch is a repeat so old that its result is no longer stored.
    #[error(
        "the result of batch {} is no longer stored; its events may or may not be",
        .sequence.get()
    )]
    ResultExpired { sequence: Sequence },
    /// The producer was idle for too long. Whether the batch is stored is no longer known.
    #[error("producer expired because it was idle; the batch may or may not be stored")]
    ProducerExpired,
    #[error("{topic} does not exist")]
    NoSuchTopic { topic: TopicId },
    #[error("{group} does not exist")]
    NoSuchGroup { group: GroupId },
    #[error("limit of {TOPICS_MAX} topics reached")]
    TooManyTopics,
    #[error("limit of {GROUPS_MAX} services reached")]
    TooManyGroups,
    #[error(
        "subscription limit reached: {GROUP_SUBSCRIPTIONS_MAX} topics per service, \
         {ALL_SUBSCRIPTIONS_MAX} subscriptions over all services"
    )]
    TooManySubscriptions,
    /// The command comes from an earlier start of the node.
    #[error("a newer incarnation of this node has already joined a service")]
    StaleIncarnation,
    /// The bytes of the section do not follow its layout.
    #[error("malformed section of a log entry")]
    Malformed,
    /// A purge may only name a Checkpoint entry that is still known.
    #[error("cannot purge up to entry {index}: there is no checkpoint of it")]
    NotACheckpoint { index: LogIndex },
    /// The process does not know of its latest removal from the group.
    #[error("outdated join: the service has since removed this node ({n_removals} removals)")]
    OutdatedJoin { n_removals: u32 },
    #[error("service has no dead letter at offset {offset} of {topic}")]
    NoSuchDeadLetter { topic: TopicId, offset: Offset },
    /// An edit changed more than the payload.
    #[error("only the payload of a dead letter can be edited")]
    NotOnlyPayload,
    /// The quota has no capacity for the edited payload beside the original payload.
    #[error("the service has used up its quota for dead letters; fix their cause and redrive them")]
    DeadLettersFull,
    /// A seek must go to an existing event or to the end of the topic.
    #[error("offset {to} is out of range: {topic} has offsets {start} to {end}")]
    NoSuchOffset {
        topic: TopicId,
        to: Offset,
        /// The earliest retained event.
        start: Offset,
        /// The offset of the next event.
        end: Offset,
    },
    /// An operator's outcome of an event was refused.
    #[error(transparent)]
    Outcome(OutcomeRefused),
    #[error("the service is running; stop it and try again after 10 s")]
    GroupInUse { group: GroupId },
    #[error(
        "cannot remove the topic: services read it by its name, or have not handled all of its events; \
         `tidings topic show` lists them"
    )]
    TopicInUse { topic: TopicId, group: GroupId },
    #[error(
        "the scheduled events of the topic have reached its quota of {} GiB",
        TOPIC_SCHEDULED_BYTES_MAX >> 30
    )]
    ScheduleFull,
    #[error("scheduled events were removed after they were read")]
    ScheduleChanged,
    #[error(
        "event type limit reached: {GROUP_TYPES_MAX} types and {GROUP_PATTERNS_MAX} patterns per service, and \
         {ALL_TYPES_MAX} types over all services, where a type counts for each of its topics; \
         `tidings service forget --help` says how to remove types that are no longer used"
    )]
    TooManyTypes,
    #[error("service does not remember the event type")]
    NoSuchType,
    #[error("credential {name} does not exist")]
    NoSuchCredential { name: CredentialName },
    #[error("credential {name} exists already")]
    CredentialExists { name: CredentialName },
    #[error("limit of {CREDENTIALS_MAX} credentials reached")]
    TooManyCredentials,
    #[error(
        "a credential can list at most {PERMISSIONS_MAX} services and topics; a pattern such as `orders.*` covers \
         many topics"
    )]
    TooManyPermissions,
    #[error(
        "instance limit reached: {CREDENTIAL_INSTANCES_MAX} per credential, {INSTANCES_MAX} in all; an \
         instance that has crashed counts for a minute"
    )]
    TooManyInstances,
    #[error(
        "a broadcast service can have {CREDENTIAL_INSTANCES_MAX} copies; `tidings service rm --help` says how \
         to remove the copies of data directories that no longer exist"
    )]
    TooManyBroadcastGroups,
    #[error("the instance is closed")]
    InstanceClosed,
    /// The leader refuses it before it reaches the log.
    #[error(transparent)]
    Forbidden(Box<Forbidden>),
    #[error(
        "retention has deleted the events of {topic} before offset {start}, so a new state or read model would be \
         incomplete; if the service has run before, keep its data: use `tidings service rename` for a new name, or a \
         read model's old data directory; otherwise accept the gap by naming a start: `from_earliest()` or \
         `from_now()` in a Rust plan, `start=\"earliest\"` or `\"latest\"` in Python, and `from: \"earliest\"` or \
         `\"latest\"` in TypeScript and over HTTP"
    )]
    HistoryPurged { topic: TopicName, start: Offset },
    #[error("the service has dead letters of this topic; redrive or discard them first")]
    HasDeadLetters,
    #[error(
        "the service is stateless and cannot become stateful, so it cannot add workflows either; put the state or \
         the workflow in a service with a new name"
    )]
    NotStateful,
    #[error(
        "the service keeps state per key, so each of its versions must be stateful and keep \
         its timer topic; give a service without state another name, or declare a state if you removed its last workflow"
    )]
    Stateful,
    /// The proposer has to read the dead letters again.
    #[error("the dead letters of the service keep changing; try again")]
    DeadLettersChanged,
    #[error(
        "the edited event, its original and its steps would take {n_bytes} bytes together, which exceeds \
         {DEAD_LETTER_BYTES_MAX}; publish the corrected event and discard the dead letter"
    )]
    DeadLetterTooLarge { n_bytes: u64 },
    /// The group has settled or emitted events since the proposer has checked it.
    #[error(
        "events would change the state of their keys a second time; repeat the command to see why"
    )]
    AppliesTwice,
    #[error("a timer topic cannot drop unsettled events, because its timers would never fire")]
    DropsTimers,
    #[error("schema of {n_bytes} bytes exceeds {SCHEMA_BYTES_MAX} bytes")]
    SchemaTooLarge { n_bytes: u64 },
    #[error(
        "schema limit reached: {} MiB per owner, {} MiB in all; `tidings schema rm` removes schemas that \
         are no longer used",
        OWNER_SCHEMA_BYTES_MAX >> 20,
        ALL_SCHEMA_BYTES_MAX >> 20
    )]
    TooManySchemas,
    #[error(
        "the topic has used up its disk quota, which is {} MiB for its events and as much for its \
         scheduled events; `tidings status` says how to free space",
        .quota_bytes >> 20
    )]
    DiskQuotaUsedUp { quota_bytes: u64 },
    #[error("the disk is full; `tidings status` says how to free space")]
    DiskFull,
    #[error(transparent)]
    QuotaExceeded(#[from] QuotaExceeded),
    #[error(
        "the service would read the topic again through its pattern {pattern}; unsubscribe from that pattern"
    )]
    MatchesPattern { pattern: TopicPattern },
    #[error(
        "the service no longer reads the topic {topic}; discard its dead letters of that topic, or let it read \
         the topic again"
    )]
    TopicLeft { topic: TopicName },
    /// Another reader has stored events of the source, or this batch was stored before.
    #[error("the batch does not start at its source's current position, {position}")]
    SourceMoved { position: u64 },
    #[error("limit of {SOURCES_MAX} sources, or of {} MiB for their positions, reached", ALL_SOURCE_OFFSETS_BYTES_MAX >> 20)]
    TooManySources,
    #[error(transparent)]
    Cron(Box<ScheduleRefused>),
    #[error(
        "pending erasures have reached their limit of {} KiB; `tidings erase --pending` names \
         the nodes that they wait for. If such a node is down, start it, or run `tidings node remove`",
        ALL_ERASURES_BYTES_MAX >> 10
    )]
    TooManyErasures,
    #[error(transparent)]
    Cell(Box<CellConflict>),
    #[error(transparent)]
    ForeignKey(ForeignKey),
    #[error("the cell's state changed after the command was issued")]
    CellChanged,
    #[error(
        "this needs cluster version {needed}; upgrade all nodes first, and see `tidings status` for the progress"
    )]
    NeedsUpgrade { needed: ClusterVersion },
    /// It concerns one request. The other events of its batch are stored.
    #[error(
        "the caller has used up its quota of open requests to this service, which is at most a quarter of {} MiB, \
         and less on nodes with little memory; try again when the service has answered some of them",
        OPEN_REQUESTS_BYTES_MAX >> 20
    )]
    TooManyOpenRequests,
    /// The leader has to look at the asks again.
    #[error("an ask changed after the leader read it")]
    AskChanged,
    /// The proposer has to read the journals again.
    #[error("the step history changed after it was read")]
    JournalsChanged,
    #[error(transparent)]
    Step(#[from] StepRefused),
    #[error(
        "at most {GROUP_CLAIMS_MAX} running events of a service can be claimed at once, and {ALL_CLAIMS_MAX} in all"
    )]
    TooManyClaims,
    #[error(transparent)]
    Move(Box<MoveRefused>),
    #[error("the key has too many pending run cancellations")]
    TooManyCancellations,
    #[error("waiting for the leader to load spilled asks from disk")]
    LoadingAsks,
    #[error(
        "the topic has used up its disk quota in cell {cell}; `tidings status` there says how to free space"
    )]
    FullInCell { cell: u16 },
    #[error(transparent)]
    Rename(Box<RenameRefused>),
}

/// Why a service cannot be renamed, or cannot have a name. The order is persisted.
#[derive(Clone, Debug, PartialEq, Eq, Error, serde::Serialize, serde::Deserialize)]
pub enum RenameRefused {
    #[error(
        "a service named {name} already exists; if it was deployed before the rename, stop it and see `tidings service rm {name} --dry-run`"
    )]
    NameTaken { name: GroupName },
    #[error(
        "the service {former} was renamed to {current}; deploy it under that name, or rename it back with `tidings service rename {current} {former}`"
    )]
    Renamed { former: GroupName, current: GroupName },
    #[error("{name} is the name of a broadcast service or a bridge, which cannot be renamed")]
    NotAService { name: GroupName },
    #[error("the name {name} is too long for the service's timer topic, tick topic or schedules")]
    NameTooLong { name: GroupName },
    #[error("services cannot be renamed in cells, because the cells identify them by name")]
    InCell,
    #[error("the cluster already remembers {FORMER_NAMES_MAX} former names of services")]
    TooManyRenames,
    #[error(
        "the service reads {topic} from a broker, which keeps its position under the service's name"
    )]
    AtBroker { topic: String },
}

impl From<RenameRefused> for Refused {
    fn from(refused: RenameRefused) -> Self {
        Self::Rename(Box::new(refused))
    }
}

impl DiskQuotas {
    /// Checks that a topic may get further events, or further scheduled events.
    pub fn check_topic(&self, topic: TopicId, timing: EventTiming) -> Result<(), Refused> {
        // Scheduled events end up in their topic.
        let may_schedule =
            timing == EventTiming::Immediate || self.may_grow(Holder::Scheduled(topic));
        if may_schedule && self.may_grow(Holder::Events(topic)) {
            Ok(())
        } else if self.is_disk_full {
            Err(Refused::DiskFull)
        } else if let Some(&cell) = self.full_elsewhere.get(&topic) {
            Err(Refused::FullInCell { cell })
        } else {
            Err(Refused::DiskQuotaUsedUp { quota_bytes: self.quota_bytes })
        }
    }

    /// Checks that a shared topic may get events that another cell has already accepted.
    pub fn check_arrival(&self, topic: TopicId) -> Result<(), Refused> {
        if self.overflowing.contains(&topic) {
            return self.check_topic(topic, EventTiming::Immediate);
        }
        Ok(())
    }

    /// Checks that a topic may get the events, or the scheduled events, that a handler has emitted.
    pub fn check_emission(
        &self,
        topic: TopicId,
        timing: EventTiming,
        emission: &Emission<'_>,
    ) -> Result<(), Refused> {
        if self.may_overdraw(emission) {
            return Ok(());
        }
        self.check_topic(topic, timing)
    }
}

impl From<Forbidden> for Refused {
    fn from(forbidden: Forbidden) -> Self {
        Self::Forbidden(Box::new(forbidden))
    }
}

impl From<MoveRefused> for Refused {
    fn from(refused: MoveRefused) -> Self {
        Self::Move(Box::new(refused))
    }
}

impl From<ScheduleRefused> for Refused {
    fn from(refused: ScheduleRefused) -> Self {
        Self::Cron(Box::new(refused))
    }
}

impl Refused {
    /// Whether the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::QuotaExceeded(exceeded) => exceeded.quota.retry(),
            Self::Step(refused) => refused.retry(),
            Self::Move(refused) => match **refused {
                MoveRefused::HandingOver => RetryClass::SameRequest,
                _ => RetryClass::Never,
            },
            Self::ResultExpired { .. } | Self::ProducerExpired => RetryClass::Unknown,
            Self::SequenceGap { .. }
            | Self::ScheduleFull
            | Self::DiskQuotaUsedUp { .. }
            | Self::DiskFull
            | Self::FullInCell { .. }
            | Self::TooManyInstances
            | Self::TooManyClaims
            | Self::TooManyOpenRequests
            | Self::DeadLettersFull
            | Self::DeadLettersChanged
            | Self::Outcome(OutcomeRefused::DeadLettersFull) => RetryClass::SameRequest,
            Self::NoSuchTopic { .. }
            | Self::NoSuchGroup { .. }
            | Self::NotACheckpoint { .. }
            | Self::NoSuchDeadLetter { .. }
            | Self::NoSuchOffset { .. }
            | Self::ScheduleChanged
            | Self::AskChanged
            | Self::LoadingAsks
            | Self::JournalsChanged
            | Self::CellChanged
            | Self::SourceMoved { .. }
            | Self::NoSuchType
            | Self::NoSuchCredential { .. }
            | Self::Outcome(_)
            | Self::OutdatedJoin { .. } => RetryClass::AfterRefresh,
            Self::TooManyTopics
            | Self::TooManyGroups
            | Self::TooManySources
            | Self::TooManyErasures
            | Self::TooManySubscriptions
            | Self::TooManyTypes
            | Self::StaleIncarnation
            | Self::CredentialExists { .. }
            | Self::TooManyCredentials
            | Self::TooManyBroadcastGroups
            | Self::TooManyPermissions
            | Self::InstanceClosed
            | Self::Forbidden(_)
            | Self::Cron(_)
            | Self::Rename(_)
            | Self::Cell(_)
            | Self::ForeignKey(_)
            | Self::HistoryPurged { .. }
            | Self::NotOnlyPayload
            | Self::DeadLetterTooLarge { .. }
            | Self::GroupInUse { .. }
            | Self::HasDeadLetters
            | Self::MatchesPattern { .. }
            | Self::TopicLeft { .. }
            | Self::NotStateful
            | Self::TooManyCancellations
            | Self::Stateful
            | Self::AppliesTwice
            | Self::DropsTimers
            | Self::SchemaTooLarge { .. }
            | Self::TooManySchemas
            | Self::TopicInUse { .. }
            | Self::NeedsUpgrade { .. }
            | Self::Malformed => RetryClass::Never,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    /// Checkpoints store refusals by variant number, so no number may be reused.
    #[test]
    fn variant_numbers_are_stable() {
        let sequence = Sequence::new(1);
        let topic = TopicId::new(2);
        let group = GroupId::new(3);
        let in_order = [
            Refused::SequenceGap { sequence, expected: sequence },
            Refused::ResultExpired { sequence },
            Refused::ProducerExpired,
            Refused::NoSuchTopic { topic },
            Refused::NoSuchGroup { group },
            Refused::TooManyTopics,
            Refused::TooManyGroups,
            Refused::TooManySubscriptions,
            Refused::StaleIncarnation,
            Refused::Malformed,
            Refused::NotACheckpoint { index: LogIndex::new(4) },
            Refused::OutdatedJoin { n_removals: 6 },
            Refused::NoSuchDeadLetter { topic, offset: Offset::new(7) },
            Refused::NotOnlyPayload,
            Refused::DeadLettersFull,
            Refused::NoSuchOffset {
                topic,
                to: Offset::new(1),
                start: Offset::new(2),
                end: Offset::new(3),
            },
        ];
        for (number, refused) in (0_u32..).zip(in_order) {
            let mut bytes = codec::encode(&refused);
            assert_eq!(bytes[..4], number.to_le_bytes(), "{refused}");
            assert_eq!(codec::decode(&bytes), Ok(refused));
            bytes.push(0);
            assert!(codec::decode::<Refused>(&bytes).is_err());
        }
    }
}
