//! A command section: a change of the replicated state, and the events that it stores.
//!
//! ```text
//!   len u32 · command as bincode, with empty attachments
//!   len u32 · records section                                  (for each attachment, in order)
//! ```
//!
//! Readers find events by their position in an entry, so the [attachments](Attachment) lie outside of bincode. Its
//! variant numbers are persisted: a release adds its commands at the end, and names its version in [`Command::since`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::{mem, slice};

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};

use super::ask_page::PageRow;
use super::byte_reader::{ByteReader, Malformed};
use super::cancellation::CancelEvents;
use super::catch_up::CatchUpChange;
use super::complete_ask::AskDiscard;
pub use super::dead_letter::DeadReason;
use super::dead_letter::{DeadLetterCount, DeadLetterKey, DeadLetterRow};
use super::erasure_scope::{ErasureCut, ErasureScope};
use super::scheduled::ScheduledRef;
use crate::ask::AnswersRef;
use crate::attachment::Attachment;
use crate::claim::{Claim, ClaimKind, ClientKey};
use crate::codec;
use crate::credential::{Credential, Expiry, Permissions, Verifier};
use crate::cron::ScheduleChange;
use crate::disk_quota::DiskQuotas;
use crate::filter::EventFilters;
use crate::id::{GroupId, Incarnation, InstanceNonce, NodeId, TopicId};
use crate::layout::cell_command::CellCommand;
use crate::layout::journal::EndedJournalRef;
use crate::memory_scale::MemoryScale;
use crate::name::{CredentialName, GroupName, TopicName};
use crate::offset::{GroupEpoch, LogIndex, Offset, TopicOffset};
use crate::retention::{ArchivedSize, Retention, TopicRetention};
use crate::schema::RegisteredSchema;
use crate::stack_trace::StackTrace;
use crate::step::StepRecord;
use crate::version::ClusterVersion;
use crate::workflow::DeclaredWorkflow;

/// A change of the replicated state, as the log stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    // Topics and their schemas
    /// Creates a topic if it does not exist.
    CreateTopic {
        name: TopicName,
        /// The party towards whose quota it counts; `None` for an operator, or a service in a node.
        creator: Option<TopicCreator>,
    },
    /// Replaces the retention settings of a topic.
    SetRetention { topic: TopicId, retention: TopicRetention },
    /// Deletes a topic that no group needs: a group that reads it only through a pattern must have handled its events.
    /// A purge frees the space of its events.
    RemoveTopic { topic: TopicId },
    /// Makes a schema the newest version of its owner. The oldest versions beyond
    /// [`SCHEMA_VERSIONS_MAX`](crate::limits::SCHEMA_VERSIONS_MAX) are deleted. A missing topic is created.
    RegisterSchema { topic: TopicName, schema: RegisteredSchema },
    /// Deletes schemas of an event type.
    RemoveSchemas {
        topic: TopicId,
        event_type: String,
        /// The name of their owner; `None` for all owners.
        owner: Option<String>,
        /// Whether each owner keeps its newest version.
        keeps_newest: bool,
    },

    // Groups
    /// Creates a group, or adds topics to an existing group and changes its event types. Missing
    /// topics are created.
    ///
    /// A group is stateful if it is created with its [timer topic](GroupName::timer_topic). The command is
    /// refused if it does not agree with an existing group in that.
    CreateGroup {
        name: GroupName,
        /// The topics to subscribe to.
        topics: Vec<TopicName>,
        /// Initial position on newly subscribed topics.
        start: GroupStart,
        /// The events that the group's service handles. The group also subscribes to the present and later topics of
        /// their patterns.
        types: DeclaredTypes,
        /// The credential towards whose [quotas](crate::quota) the group and its new topics count.
        credential: Option<CredentialName>,
    },
    /// Removes filters that a group remembers. Their events then no longer wait for a member that handles them, and
    /// the group leaves the topics that it has read only through their patterns. The proposer has found at most
    /// `n_unsettled` such events.
    ForgetType { group: GroupId, filters: EventFilters, n_unsettled: u64 },
    /// Deletes the position of a group on a topic, and the filters that name the topic. The proposer has checked that
    /// no member handles it. Refused if the group has dead letters of that topic, a pattern that matches it, or members
    /// and no other filter.
    Unsubscribe { group: GroupId, topic: TopicId },
    /// Pauses or resumes delivery to a group. Events in flight are not affected.
    SetPaused { group: GroupId, is_paused: bool },
    /// Moves a group's position on a topic. Earlier events are marked settled, later events are
    /// redelivered even if they were settled. Attempts and dead letters from `to` on are forgotten.
    /// The caller must make sure that no event of the group is in flight.
    Seek {
        group: GroupId,
        topic: TopicId,
        /// The next event to deliver.
        to: Offset,
        /// The dead letters of the topic from `to` on. The command is refused if they may have changed
        /// since they were counted. A seek to the end of the topic needs no count.
        dead_letters: DeadLetterCount,
        /// Whether a stateful group may get settled events again, which then change its state twice.
        keeps_state: bool,
        emits: ReplayEmits,
    },
    /// Deletes a group without members, with its positions, dead letters, state and timers.
    RemoveGroup { group: GroupId },

    // Members, and their deliveries
    /// A process joins a group. It replaces an older incarnation of its node at once.
    JoinGroup {
        group: GroupId,
        node: NodeId,
        incarnation: Incarnation,
        /// How often the process knows that it was removed from the group. The command is refused if it was removed
        /// more often, for example because the command was delayed. Otherwise the process would continue with its old
        /// deliveries as if it had never been removed.
        n_removals: u32,
    },
    /// A process leaves a group.
    LeaveGroup {
        group: GroupId,
        node: NodeId,
        /// The incarnation that leaves. An older incarnation changes nothing.
        incarnation: Incarnation,
    },
    /// Retries events now instead of after their back-off, including paused events. Each gets one
    /// more attempt, even if all were used.
    RetryNow {
        group: GroupId,
        /// Events that are not waiting for a retry are ignored.
        events: Vec<TopicOffset>,
    },
    /// A process crashed while it handled these events, so one of them may have caused the crash.
    /// From now on each of them is delivered alone. For an event that was already delivered alone,
    /// the crash counts as a failed attempt.
    ReportCrash {
        events: Vec<PoisonEvent>,
        /// Whether the events may already run elsewhere, as when a restarted node reports its own crash.
        may_be_late: bool,
        /// Set if the process has only disconnected. The report is withdrawn when it rejoins or claims an event.
        client: Option<ClientKey>,
    },
    /// Takes back a [`Command::ReportCrash`] with these events, but not the attempt that it used. An event that has
    /// been in another crash since then is left as it is.
    RetractCrash { events: Vec<PoisonEvent> },

    // Dead letters
    /// Settles an event for one group and stores it as a dead letter, in one step.
    AddDeadLetter {
        dead_letter: DeadLetter,
        /// Wall time of its proposer, to show to operators.
        wall_ms: u64,
        /// Whether an operator gives the event up, wherever it is. Otherwise its epoch must be current.
        is_forced: bool,
        /// The events with which the service reacts to the dead letter: one records section per topic.
        emitted: Vec<Attachment>,
    },
    /// Replaces the payload of a dead letter for its next redrive. The original payload is kept
    /// until the dead letter is settled or discarded.
    EditDeadLetter {
        group: GroupId,
        /// As in [`Command::Redrive`].
        read_at: LogIndex,
        /// The bytes of the quota that the dead letter has held so far.
        n_bytes_before: u64,
        /// The result of [`DeadLetterRow::edited`].
        edited: DeadLetterRow,
    },
    /// Delivers dead letters again, ahead of queued events with the same key. It takes the first dead
    /// letters, as far as the window of redriven events has capacity.
    Redrive {
        group: GroupId,
        /// The entry after which the proposer has read the rows. The command is refused if a later entry
        /// has removed or replaced any dead letter of the group.
        read_at: LogIndex,
        dead_letters: Vec<DeadLetterRow>,
    },
    /// Deletes dead letters and their payloads permanently.
    DiscardDeadLetters {
        group: GroupId,
        /// As in [`Command::Redrive`].
        read_at: LogIndex,
        /// The dead letters, each with the bytes of the quota that it holds.
        dead_letters: Vec<(DeadLetterKey, u64)>,
    },
    /// Replaces the quota of a group for its dead letters. A lower quota deletes no dead letter.
    SetDeadLetterQuota { group: GroupId, n_bytes: u64 },

    // Keyed state
    /// Takes timers of a stateful group out of their index, and appends their events.
    FireTimers {
        group: GroupId,
        /// See [`RowTimer::index_key`](super::row::RowTimer::index_key).
        index_keys: Vec<Vec<u8>>,
        /// A records section for the group's timer topic.
        records: Attachment,
    },
    /// Replaces the limit of a stateful group for its keyed state. A lower limit deletes no state.
    SetStateLimit {
        group: GroupId,
        /// The new limit; `None` if only the disk quota limits the state.
        n_bytes: Option<u64>,
    },
    /// Deletes the state, the timers and the dead letters of a stateful group, and moves the group to the earliest
    /// retained event of each topic, in one step.
    ResetState {
        group: GroupId,
        /// With [`ReplayEmits::Again`], the timers that have fired are skipped. Otherwise they are replayed too.
        emits: ReplayEmits,
    },

    // Scheduled events and cron
    /// Stores events that are appended to their topic later, each at its time.
    Schedule {
        /// A records section that is marked as scheduled.
        records: Attachment,
    },
    /// Takes events that are due or cancelled out of the store, and appends the due events to their topics.
    RemoveScheduled {
        /// The store had the events after this entry. The command is refused if scheduled events were
        /// removed since.
        read_at: LogIndex,
        events: Vec<ScheduledRef>,
        /// The due events, as records sections.
        released: Vec<Attachment>,
    },
    /// Stores or removes cron schedules, or appends a tick.
    ChangeCron(ScheduleChange),

    // Events from outside the cluster
    /// Stores events that were read from a source outside the cluster, and the new position in that source, in one
    /// step. So no event is stored twice, however late a reader repeats it.
    AppendFromSource {
        /// Names the source, in at most [`ID_BYTES_MAX`](crate::limits::ID_BYTES_MAX) bytes.
        source: String,
        /// The position that must be stored, or the command is refused. A new source has the position 0.
        after: u64,
        /// The new position, which must be higher.
        through: u64,
        /// The reader's new notes on parts of the source, such as its offset in each partition. Other parts keep theirs.
        source_offsets: BTreeMap<u32, Bytes>,
        /// Records sections, which may be marked as scheduled.
        sections: Vec<Attachment>,
    },
    /// Changes the state of a [cell](crate::cell).
    Cell(CellCommand),

    // Credentials, instances and the audit topic
    /// Creates, changes or revokes a credential.
    ChangeCredential { name: CredentialName, change: CredentialChange },
    /// Gives a service instance its id. The node that proposes it has checked the instance's secret.
    OpenInstance {
        /// The credential of the instance; `None` for a client over HTTP that has the rights of an operator.
        credential: Option<CredentialName>,
        /// Identifies this start of the instance. A repeat with the same nonce gets the same id.
        nonce: InstanceNonce,
        host: Option<InstanceHost>,
    },
    /// Deletes all records of an instance. It must not start events any more: it has stopped, or its
    /// member lease has expired.
    CloseInstance { instance: NodeId, incarnation: Incarnation },
    /// Creates the [audit topic](crate::name::AUDIT_TOPIC) if it does not exist.
    CreateAuditTopic,
    /// Appends events to the audit topic, which nothing else can do.
    AppendAudit {
        /// A records section.
        records: Attachment,
    },

    // Erasures
    /// Settles events without a handler in every group that has not settled them, because they will be erased. The
    /// outcome of a handler that runs meanwhile is refused.
    SkipEvents { events: Vec<TopicOffset> },
    /// Records an [erasure](crate::erasure::Erasure), and deletes the requests and the redriven events of its keys.
    /// The proposer has removed their rows from the store.
    Erase {
        scope: ErasureScope,
        /// The last entry whose events are erased.
        through: LogIndex,
        cut: ErasureCut,
        /// Whether the nodes wipe their files at once.
        is_urgent: bool,
    },
    /// Records how far the nodes have wiped erased data from their files, and forgets old erasures. The leader
    /// proposes it.
    ReportWipes {
        /// Every member of the cluster, with the last entry that its wipes have covered.
        wiped: BTreeMap<NodeId, LogIndex>,
    },

    // Disk space
    /// Moves the start of each topic past the events that have expired at the time of this entry.
    Trim {
        /// The leader's settings.
        retention: Retention,
    },
    /// Lowers the sizes of topics whose events were compressed or removed in the archive. The leader proposes it.
    ShrinkTopics(Vec<ArchivedSize>),
    /// Replaces the holders that may not grow. The leader proposes it whenever they change.
    SetDiskQuotas(DiskQuotas),

    // Tickets and asks
    /// Answers the requests whose tickets have reached their deadline, up to a limit for one command.
    ExpireTickets {
        /// Wall time of the leader.
        wall_ms: u64,
    },
    /// Ends asks of a group, or delivers their late answers. Refused if one of the asks has done so already, or is gone.
    DeliverAnswers {
        group: GroupId,
        answers: Vec<AnswersRef>,
        /// A records section for the group's timer topic, with one event for each item of `answers`.
        records: Attachment,
    },
    /// Takes the first queued requests out of an ask. Refused if one of the events is no longer queued.
    SendRequests {
        ask: u64,
        /// The place of the first request that stays in the queue.
        end: u32,
        /// Records sections with the requests. A request that has no event here is answered as unavailable.
        sections: Vec<Attachment>,
    },
    /// Deletes complete asks of a group, or erases some of their requests. Refused if such a command, or a reset, has
    /// changed the group's complete asks after the entry `read_at`.
    DiscardAsks {
        group: GroupId,
        read_at: LogIndex,
        /// No two of them come from the same row.
        discards: Vec<AskDiscard>,
    },

    // The log itself
    /// Every replica writes a checkpoint at this entry.
    Checkpoint,
    /// Deletes the log up to this entry. Each replica first copies the retained events to its archive.
    /// Refused unless `index` is a known Checkpoint entry.
    Purge {
        /// The last entry to delete.
        index: LogIndex,
    },
    /// Raises the [cluster version](crate::version). The leader proposes it; a lower version changes nothing.
    RaiseVersion(ClusterVersion),

    // Steps
    /// Records a step of an unsettled event, and renews its attempts. The first record of a name counts.
    RecordStep(StepRecord),

    // Cancellations
    /// Settles events of one group without a handler and without a dead letter. Settled events stay as they are.
    Cancel(CancelEvents),
    /// Says of each filter in `handled` whether publishers may cancel its events, and whether it starts a workflow. The
    /// group's other filters stay as they are, because they belong to other versions of its service.
    DeclareHandlers {
        group: GroupId,
        handled: EventFilters,
        cancellable: EventFilters,
        workflows: Vec<DeclaredWorkflow>,
    },

    // Claims
    /// Keeps unsettled events and their keys for the client that runs them. Outdated claims are left out.
    Claim { group: GroupId, claims: Vec<Claim> },
    /// Ends these claims. A later claim of the same event stays.
    EndClaims { group: GroupId, claims: Vec<Claim> },
    /// Starts a group's next epoch, so that the events of an expired lease are redelivered with a higher fencing token.
    Fence { group: GroupId },

    // Corruption
    /// Gives up events of which no node has a good copy. Each replica that cannot read them puts gaps in their place.
    GiveUpEvents { topic: TopicId, offsets: Vec<Range<Offset>> },

    // Step history
    /// Deletes ended journals with their result rows. Refused if the group has lost one after the entry `read_at`.
    DiscardJournals { group: GroupId, read_at: LogIndex, journals: Vec<EndedJournalRef> },

    // Spilled asks
    /// Returns spilled asks to memory. Rows that their pages do not expect next are ignored.
    LoadAsks { rows: Vec<(PageRow, Bytes)> },

    // Memory
    /// Resizes the memory quotas of the replicated state. The leader proposes it when the smallest budget changes.
    SetMemoryScale(MemoryScale),

    // Renaming
    /// Renames a group without members, together with its internal topics, schedules, schemas and permissions.
    RenameGroup { group: GroupId, name: GroupName },

    // Catch-ups
    /// Changes what becomes of the events that a group has passed over before it had their handler.
    CatchUp { group: GroupId, change: CatchUpChange },
}

/// A party that has a [quota](crate::quota) of the topics. The order is persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicCreator {
    Credential(CredentialName),
    /// An outbox without a credential, by the name of its relay. One of its rows has named the topic.
    Outbox(GroupName),
}

/// A change to one credential. The order is persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialChange {
    /// Creates the credential. It is refused if the credential exists. It is boxed, so that it makes no other command
    /// larger.
    Create(Box<Credential>),
    /// Replaces the permissions, also for running instances.
    SetPermissions(Permissions),
    /// Replaces the secret. A secret that an earlier rotation has kept becomes invalid.
    Rotate {
        verifier: Verifier,
        /// Wall time of its proposer, in milliseconds since 1970.
        wall_ms: u64,
        /// How long the replaced secret stays valid.
        keep_old_ms: u64,
    },
    Revoke,
    /// Replaces the expiry, and keeps the secrets.
    SetExpiry(Option<Expiry>),
}

/// How a service changes the event types that its group remembers. Each type comes with its topics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeclaredTypes {
    /// The group also keeps its other types, because other processes may run another version.
    Add(EventFilters),
    /// The group forgets its other types, because no other process runs it.
    Replace(EventFilters),
}

impl DeclaredTypes {
    pub const fn filters(&self) -> &EventFilters {
        let (Self::Add(filters) | Self::Replace(filters)) = self;
        filters
    }
}

impl Default for DeclaredTypes {
    /// Changes nothing.
    fn default() -> Self {
        Self::Add(EventFilters::default())
    }
}

/// A possible poison event: an event that was running when its process crashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoisonEvent {
    pub group: GroupId,
    pub topic: TopicId,
    pub offset: Offset,
    /// The number of crashes that were known when the event was delivered. A report counts only if
    /// it knows all recorded crashes. So each crash counts once, and a further crash does not count
    /// if the event was delivered together with other events.
    pub n_crashes: u32,
}

/// The process of a node that runs an instance for a client over HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceHost {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// A hash of the client's id, by which other nodes find its host. `None` if the client has no id.
    pub client: Option<u64>,
}

/// What the events that a group has settled before emit when a seek or a reset delivers them again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplayEmits {
    /// Those that were handled emit nothing.
    #[default]
    Once,
    /// All of them emit.
    Again,
}

impl ReplayEmits {
    /// The choice of an operator.
    pub const fn from_flag(emit_again: bool) -> Self {
        if emit_again { Self::Again } else { Self::Once }
    }
}

/// Initial position of a group on a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupStart {
    /// The earliest retained event.
    Earliest,
    /// After the newest event.
    Now,
    /// The earliest retained event, also on topics that the group subscribes to already. Like a new
    /// subscription, the group then has no dead letters of these topics.
    Replay,
    /// The first event that the topic has ever had. A new subscription is refused if that was deleted.
    Beginning,
}

impl GroupStart {
    /// The start of a service that names none. A state or a read model must not silently lack deleted events.
    pub const fn by_default(needs_history: bool) -> Self {
        if needs_history { Self::Beginning } else { Self::Earliest }
    }
}

/// An event that a group stopped retrying, with everything an operator needs to decide about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetter {
    pub group: GroupId,
    pub topic: TopicId,
    pub offset: Offset,
    /// The group's epoch at the delivery.
    pub epoch: GroupEpoch,
    pub reason: DeadReason,
    /// The last error text.
    pub message: String,
    /// Number of attempts, including the last attempt.
    pub attempts: u32,
    /// A records section with only this event.
    pub records: Vec<u8>,
    /// The stack trace of the last attempt.
    pub trace: Option<StackTrace>,
}

impl From<ScheduleChange> for Command {
    fn from(change: ScheduleChange) -> Self {
        Self::ChangeCron(change)
    }
}

impl Command {
    /// Makes a command that takes room in the replicated state count towards the quotas of a credential, whichever
    /// party it has named before. Other commands stay as they are.
    #[must_use]
    pub fn on_behalf_of(mut self, name: Option<&CredentialName>) -> Self {
        let Some(name) = name.cloned() else { return self };
        match &mut self {
            Self::CreateTopic { creator, .. } => *creator = Some(TopicCreator::Credential(name)),
            Self::CreateGroup { credential, .. } => *credential = Some(name),
            Self::RegisterSchema { schema, .. } => schema.credential = Some(name),
            _ => {}
        }
        self
    }

    /// The credential towards whose quotas the command counts.
    pub const fn credential(&self) -> Option<&CredentialName> {
        match self {
            Self::CreateTopic { creator: Some(TopicCreator::Credential(name)), .. } => Some(name),
            Self::CreateGroup { credential, .. } => credential.as_ref(),
            Self::RegisterSchema { schema, .. } => schema.credential.as_ref(),
            _ => None,
        }
    }

    /// The first cluster version with this command. A cluster with a lower version refuses it, because its older nodes
    /// could not apply it.
    pub fn since(&self) -> ClusterVersion {
        match self {
            Self::Claim { claims, .. } | Self::EndClaims { claims, .. }
                if claims.iter().any(|claim| matches!(claim.kind, ClaimKind::Hold { .. })) =>
            {
                ClusterVersion::SECOND
            }
            Self::CreateTopic { .. }
            | Self::SetRetention { .. }
            | Self::RemoveTopic { .. }
            | Self::RegisterSchema { .. }
            | Self::RemoveSchemas { .. }
            | Self::CreateGroup { .. }
            | Self::ForgetType { .. }
            | Self::Unsubscribe { .. }
            | Self::SetPaused { .. }
            | Self::Seek { .. }
            | Self::RemoveGroup { .. }
            | Self::JoinGroup { .. }
            | Self::LeaveGroup { .. }
            | Self::RetryNow { .. }
            | Self::ReportCrash { .. }
            | Self::RetractCrash { .. }
            | Self::Claim { .. }
            | Self::EndClaims { .. }
            | Self::Fence { .. }
            | Self::GiveUpEvents { .. }
            | Self::AddDeadLetter { .. }
            | Self::EditDeadLetter { .. }
            | Self::Redrive { .. }
            | Self::DiscardDeadLetters { .. }
            | Self::SetDeadLetterQuota { .. }
            | Self::RecordStep(_)
            | Self::DiscardJournals { .. }
            | Self::FireTimers { .. }
            | Self::SetStateLimit { .. }
            | Self::ResetState { .. }
            | Self::Schedule { .. }
            | Self::RemoveScheduled { .. }
            | Self::ChangeCron(_)
            | Self::AppendFromSource { .. }
            | Self::Cell(_)
            | Self::ChangeCredential { .. }
            | Self::OpenInstance { .. }
            | Self::CloseInstance { .. }
            | Self::CreateAuditTopic
            | Self::AppendAudit { .. }
            | Self::Cancel(_)
            | Self::DeclareHandlers { .. }
            | Self::SkipEvents { .. }
            | Self::Erase { .. }
            | Self::ReportWipes { .. }
            | Self::Trim { .. }
            | Self::ShrinkTopics(_)
            | Self::SetDiskQuotas(_)
            | Self::ExpireTickets { .. }
            | Self::DeliverAnswers { .. }
            | Self::SendRequests { .. }
            | Self::DiscardAsks { .. }
            | Self::LoadAsks { .. }
            | Self::SetMemoryScale(_)
            | Self::RenameGroup { .. }
            | Self::Checkpoint
            | Self::Purge { .. }
            | Self::RaiseVersion(_) => ClusterVersion::FIRST,
            Self::CatchUp { .. } => ClusterVersion::SECOND,
        }
    }

    /// The version in an encoded [`Command::RaiseVersion`]. It does not decode long commands.
    pub fn raised_version(section: &Bytes) -> Option<ClusterVersion> {
        /// The length, the variant number, and the version.
        const SECTION_BYTES: usize = 10;
        match (section.len() == SECTION_BYTES).then(|| Self::parse(section))? {
            Ok(Self::RaiseVersion(version)) => Some(version),
            _ => None,
        }
    }

    /// Encodes the command as a section.
    pub fn encode(mut self) -> Vec<u8> {
        let attachments: Vec<_> = self.attachments_mut().iter_mut().map(mem::take).collect();
        let mut section = Vec::new();
        put_length_prefixed(&mut section, &codec::encode(&self));
        for attachment in &attachments {
            put_length_prefixed(&mut section, &attachment.body);
        }
        section
    }

    /// Parses a section whose position does not matter.
    pub fn parse(section: &Bytes) -> Result<Self, Malformed> {
        Self::parse_at(0, section)
    }

    /// Parses a section that starts at `at` in the data of an entry. The attachments share its memory, and get their
    /// own positions in that data.
    pub fn parse_at(at: u32, section: &Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("command section", section.clone());
        let encoded = reader.length_prefixed()?;
        let mut command: Self =
            codec::decode(&encoded).map_err(|_| reader.malformed("does not decode"))?;
        for attachment in command.attachments_mut() {
            if !attachment.body.is_empty() {
                return Err(reader.malformed("an attachment lies within the command"));
            }
            let body = reader.length_prefixed()?;
            let start = at as usize + section.len() - reader.n_left() - body.len();
            let at = u32::try_from(start).map_err(|_| reader.malformed("too long"))?;
            *attachment = Attachment { at, body };
        }
        reader.end()?;
        Ok(command)
    }

    /// The attachments, in their order in the section. Each command is listed, so that a new one cannot be forgotten.
    pub fn attachments_mut(&mut self) -> &mut [Attachment] {
        match self {
            Self::FireTimers { records, .. }
            | Self::DeliverAnswers { records, .. }
            | Self::Schedule { records }
            | Self::ChangeCron(ScheduleChange::Tick { records, .. })
            | Self::AppendAudit { records } => slice::from_mut(records),
            Self::AddDeadLetter { emitted: sections, .. }
            | Self::RemoveScheduled { released: sections, .. }
            | Self::SendRequests { sections, .. }
            | Self::AppendFromSource { sections, .. } => sections,
            Self::Cell(command) => command.attachments_mut(),
            Self::CreateTopic { .. }
            | Self::SetRetention { .. }
            | Self::RemoveTopic { .. }
            | Self::RegisterSchema { .. }
            | Self::RemoveSchemas { .. }
            | Self::CreateGroup { .. }
            | Self::ForgetType { .. }
            | Self::Unsubscribe { .. }
            | Self::SetPaused { .. }
            | Self::Seek { .. }
            | Self::RemoveGroup { .. }
            | Self::JoinGroup { .. }
            | Self::LeaveGroup { .. }
            | Self::RetryNow { .. }
            | Self::ReportCrash { .. }
            | Self::RetractCrash { .. }
            | Self::Claim { .. }
            | Self::EndClaims { .. }
            | Self::Fence { .. }
            | Self::GiveUpEvents { .. }
            | Self::EditDeadLetter { .. }
            | Self::Redrive { .. }
            | Self::DiscardDeadLetters { .. }
            | Self::SetDeadLetterQuota { .. }
            | Self::RecordStep(_)
            | Self::DiscardJournals { .. }
            | Self::SetStateLimit { .. }
            | Self::ResetState { .. }
            | Self::ChangeCron(ScheduleChange::Store { .. } | ScheduleChange::Remove { .. })
            | Self::ChangeCredential { .. }
            | Self::OpenInstance { .. }
            | Self::CloseInstance { .. }
            | Self::CreateAuditTopic
            | Self::CatchUp { .. }
            | Self::Cancel(_)
            | Self::DeclareHandlers { .. }
            | Self::SkipEvents { .. }
            | Self::Erase { .. }
            | Self::ReportWipes { .. }
            | Self::Trim { .. }
            | Self::ShrinkTopics(_)
            | Self::SetDiskQuotas(_)
            | Self::ExpireTickets { .. }
            | Self::DiscardAsks { .. }
            | Self::LoadAsks { .. }
            | Self::SetMemoryScale(_)
            | Self::RenameGroup { .. }
            | Self::Checkpoint
            | Self::Purge { .. }
            | Self::RaiseVersion(_) => &mut [],
        }
    }
}

fn put_length_prefixed(section: &mut Vec<u8>, bytes: &[u8]) {
    section.put_u32_le(u32::try_from(bytes.len()).expect("a command fits an entry"));
    section.put_slice(bytes);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The section of a command without attachments, from its variant number and its fields.
    fn section(variant: u8, fields: &[&[u8]]) -> Vec<u8> {
        let fields = fields.concat();
        let len = 4 + fields.len() as u32;
        [&len.to_le_bytes()[..], &[variant, 0, 0, 0], &fields].concat()
    }

    #[test]
    fn commands_have_their_golden_bytes() {
        let create = Command::CreateTopic { name: TopicName::new("users").unwrap(), creator: None };
        assert_eq!(create.encode(), b"\x12\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0users\0");
        let purge = Command::Purge { index: LogIndex::new(9) };
        assert_eq!(purge.encode(), section(45, &[&9_u64.to_le_bytes()]));
        let group = GroupId::new(2);
        let topic = TopicId::new(3);
        let read_at = LogIndex::new(4);
        let group_and_read_at = b"\x02\0\0\0\x04\0\0\0\0\0\0\0";
        let discard = Command::DiscardDeadLetters { group, read_at, dead_letters: Vec::new() };
        assert_eq!(discard.encode(), section(19, &[group_and_read_at, &[0; 8]]));
        let edited = DeadLetterRow {
            topic,
            offset: Offset::new(4),
            reason: DeadReason::Fatal,
            message: String::new(),
            attempts: 1,
            dead_at_ms: 7,
            added_at: read_at,
            records: vec![5].into(),
            original: None,
            journal: None,
            steps_discarded_ms: 0,
            is_cancelling: false,
            trace: None,
        };
        let golden = section(17, &[group_and_read_at, &6_u64.to_le_bytes(), &edited.encode()]);
        let edit = Command::EditDeadLetter { group, read_at, n_bytes_before: 6, edited };
        assert_eq!(edit.encode(), golden);
        let pause = Command::SetPaused { group, is_paused: true };
        assert_eq!(pause.encode(), section(8, &[b"\x02\0\0\0\x01"]));
        let dead_letters = DeadLetterCount::default();
        let seek = Command::Seek {
            group,
            topic,
            to: Offset::new(4),
            dead_letters,
            keeps_state: false,
            emits: ReplayEmits::Once,
        };
        let place = b"\x02\0\0\0\x03\0\0\0\x04\0\0\0\0\0\0\0";
        assert_eq!(seek.encode(), section(9, &[place, &[0; 29]]));
        // Every release must recognize it, so its number never changes.
        let raise = Command::RaiseVersion(ClusterVersion::new(2)).encode();
        assert_eq!(raise, section(46, &[&[2, 0]]));
        assert_eq!(Command::raised_version(&raise.into()), Some(ClusterVersion::new(2)));
    }

    #[test]
    fn attachments_follow_the_command_and_know_their_positions() {
        let released = vec![Bytes::from("ab").into(), Bytes::from("xyz").into()];
        let command =
            Command::RemoveScheduled { read_at: LogIndex::new(4), events: Vec::new(), released };
        // The entry, no events, and two empty attachments.
        let fields = [4_u64, 0, 2, 0, 0].map(u64::to_le_bytes);
        let mut golden = section(25, &[fields.as_flattened()]);
        golden.extend(b"\x02\0\0\0ab\x03\0\0\0xyz");
        assert_eq!(command.clone().encode(), golden);

        let mut parsed = Command::parse_at(100, &golden.into()).unwrap();
        assert_eq!(parsed, command);
        let positions: Vec<_> = parsed.attachments_mut().iter().map(|it| it.at).collect();
        assert_eq!(positions, [152, 158]);
    }

    #[test]
    fn an_attachment_within_the_command_is_rejected() {
        let mut bytes = section(24, &[&1_u64.to_le_bytes(), b"x"]);
        bytes.extend([0; 4]);
        let malformed = Command::parse(&bytes.into()).unwrap_err();
        assert_eq!(malformed.why, "an attachment lies within the command");
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(variant in 0_u8..50, fields in any::<Vec<u8>>()) {
            let _ = Command::parse(&section(variant, &[&fields]).into());
            let _ = Command::parse(&fields.into());
        }
    }
}
