//! The replicated state in both formats at once: it deserializes as TDGS, and serializes as TDG8.
//!
//! Bincode stores no names, so only the order of fields counts. A field with `skip_serializing` exists only in TDGS.
//! A field with `skip_deserializing` exists only in TDG8, and starts out zero or empty. Types that the engine exports
//! are used as they are. Before one of those changes, it needs a copy here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_state_machine::{
    Credentials, Instance, LargeState, Outgoing, Recovery, RestoreEpochs, Sources,
};
use tidings_types::answer::Answer;
use tidings_types::cell::mirror::MirrorCursors;
use tidings_types::cell::moves::{Catalog, Release, Translation};
use tidings_types::cell::{Channel, ChannelCursor};
use tidings_types::codec;
use tidings_types::erasure::KeyDigest;
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, Incarnation, NodeId, ProducerId, TopicId};
use tidings_types::layout::acks::Exception;
use tidings_types::layout::cancellation::CancelledTimer;
use tidings_types::layout::cell_command::{LastPack, RecoveryReport, RequestName};
use tidings_types::layout::complete_ask::HashedKey;
use tidings_types::layout::dead_letter::DeadLetterTotals;
use tidings_types::layout::journal::{Journal, RowKind};
use tidings_types::offset::{LogIndex, Offset, TopicOffset};
use tidings_types::priority::Priority;
use tidings_types::schema::RegisteredSchema;
use tidings_types::step::StepResult;

use crate::error::MigrateError;
use crate::tdgs::answer_batch::AnswerBatch;
use crate::tdgs::unchanged::{
    Ancestry, Asker, CronTable, Cursor, Erasures, Losses, Producer, PurgePoint, RecentIds,
    Schedule, Topics, TypeMarks,
};

/// The magic number of the format that this step writes. It stays when the engine moves on.
pub(super) const NEW_MAGIC: [u8; 4] = *b"TDG8";

/// A list or map that TDGS cannot fill.
type Empty = Vec<()>;
/// An option that TDGS cannot fill.
type Absent = Option<()>;

#[derive(Deserialize, Serialize)]
pub(super) struct State {
    version: u16,
    applied: LogIndex,
    ts_ms: u64,
    wall_ms: u64,
    pub(super) topics: Topics,
    /// A restore forgets the producers.
    #[serde(skip_serializing)]
    _old_producers: Vec<(ProducerId, Producer)>,
    #[serde(skip_deserializing)]
    producers: Empty,
    recent_ids: RecentIds,
    sources: Sources,
    #[serde(skip_serializing)]
    pub(super) outbox_cancellations: BTreeMap<String, OutboxCancellations>,
    pub(super) link: Link,
    pub(super) requests: Requests,
    asks: Asks,
    ancestry: Option<Ancestry>,
    pub(super) groups: BTreeMap<GroupId, Group>,
    last_group: GroupId,
    nodes: BTreeMap<NodeId, Incarnation>,
    purge_points: Vec<(u64, PurgePoint)>,
    purged: LogIndex,
    log_bytes: u64,
    pub(super) schedule: Schedule,
    cron: CronTable,
    credentials: Credentials,
    instances: BTreeMap<NodeId, Instance>,
    schemas: BTreeMap<TopicId, Vec<RegisteredSchema>>,
    losses: Losses,
    /// They describe the old cluster's disks. The new leader measures its own.
    #[serde(skip_serializing)]
    _disk_shares: DiskShares,
    #[serde(skip_deserializing)]
    disk_quotas: DiskQuotas,
    erasures: Erasures,
    #[serde(skip_deserializing)]
    memory_reduction: u8,
}

impl State {
    /// Decodes a state file of TDGS, with its magic number.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, MigrateError> {
        match codec::decode_checkpoint::<([u8; 4], Self)>(bytes) {
            Ok((_, state)) => Ok(state),
            Err(error) => Err(MigrateError::Unreadable { what: "state", why: error.to_string() }),
        }
    }

    /// Encodes a state file of TDG8.
    pub(super) fn encode(self) -> Vec<u8> {
        codec::encode(&(NEW_MAGIC, self))
    }

    /// A group's name for a message.
    pub(super) fn group_name(&self, group: GroupId) -> String {
        self.groups.get(&group).map_or_else(|| group.to_string(), |group| group.name.clone())
    }

    /// A topic's name for a message.
    pub(super) fn topic_name(&self, topic: TopicId) -> String {
        self.topics.by_id.get(&topic).map_or_else(|| topic.to_string(), |topic| topic.name.clone())
    }
}

#[derive(Deserialize)]
pub(super) struct OutboxCancellations {
    pub(super) by_rows: Vec<(RowSelector, Vec<PendingCancellation>)>,
    _n_bytes: usize,
    _credential_bytes: Vec<(String, usize)>,
}

/// A variant for a key or an ID, and its digest.
type RowSelector = (u32, KeyDigest);

#[derive(Deserialize)]
pub(super) struct PendingCancellation {
    _index: LogIndex,
    _cancelled_ms: u64,
    _rows: RowSelector,
    pub(super) topic: Option<String>,
    _by: Option<String>,
    pub(super) action: Action,
}

#[derive(Deserialize)]
pub(super) enum Action {
    Settle { group: GroupId, _is_operator: bool, _is_topic_allowed: bool },
    DropScheduled { _source: Option<KeyDigest> },
}

#[derive(Deserialize)]
struct DiskShares {
    _share_bytes: u64,
    /// Each holder is a variant with a topic or a group.
    _used_up: Vec<(u32, u32)>,
    _overdrafts: Vec<(String, u32)>,
    _is_disk_full: bool,
}

#[derive(Default, Serialize)]
struct DiskQuotas {
    quota_bytes: u64,
    used_up: Empty,
    burst_allowances: Empty,
    reply_limits: Empty,
    is_disk_full: bool,
    full_elsewhere: Empty,
    overflowing: Empty,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Group {
    pub(super) name: String,
    #[serde(skip_deserializing)]
    former_names: Empty,
    #[serde(skip_deserializing)]
    former_members: Empty,
    pub(super) subscriptions: BTreeMap<TopicId, Subscription>,
    members: BTreeMap<NodeId, Incarnation>,
    removals: BTreeMap<NodeId, (Incarnation, u32)>,
    filters: EventFilters,
    credentials: Vec<String>,
    matched_topics: Vec<TopicId>,
    last_old_topic: TopicId,
    epoch: u32,
    /// A restore sets it.
    #[serde(skip_deserializing)]
    seek_epoch: u32,
    #[serde(skip_deserializing)]
    sole_member: Absent,
    pub(super) dead_letters: DeadLetters,
    is_paused: bool,
    poison_events: Vec<(TopicOffset, u32)>,
    /// A restore ends all leases.
    #[serde(skip_serializing)]
    _handed_over: Vec<(TopicOffset, HandedOverEvent)>,
    #[serde(skip_deserializing)]
    suspected_crashes: Empty,
    #[serde(skip_deserializing)]
    claims: Empty,
    #[serde(skip_deserializing)]
    kept_events: Empty,
    #[serde(skip_deserializing)]
    clients: Empty,
    #[serde(skip_deserializing)]
    sole_client: Absent,
    idle_since_ms: u64,
    state: Option<StateTotals>,
    large_states: Vec<LargeState>,
    state_bytes_max: Option<u64>,
    balances: Vec<(TopicId, i64)>,
    left_topics: Vec<(TopicId, Cursor)>,
    #[serde(skip_deserializing)]
    dropped_marks: Empty,
    handles_own_events: bool,
    pub(super) steps: Steps,
    #[serde(skip_deserializing)]
    pub(super) ended_journals: EndedJournals,
    pub(super) cancellations: Cancellations,
    #[serde(skip_deserializing)]
    workflows: Empty,
}

#[derive(Deserialize)]
struct HandedOverEvent {
    _event: TopicOffset,
    _key_hash: u64,
    _row_hash: Option<u64>,
    _client: u64,
    _lease: u64,
}

#[derive(Deserialize, Serialize)]
struct StateTotals {
    n_keys: u64,
    n_entries: u64,
    n_bytes: u64,
    n_timers: u64,
    #[serde(skip_deserializing)]
    run_totals: [u64; 4],
}

#[derive(Deserialize, Serialize)]
pub(super) struct Subscription {
    pub(super) cursor: Cursor,
    failed: Vec<(Offset, FailedAttempts)>,
    n_paused: usize,
    n_deleted: u64,
    n_gaps: u64,
    #[serde(skip_deserializing)]
    unprotected_until: Offset,
    pub(super) marks: ReplayMarks,
    #[serde(skip_deserializing)]
    pub(super) exceptions: Vec<(Exception, Cursor)>,
}

#[derive(Deserialize, Serialize)]
struct FailedAttempts {
    attempts: u32,
    n_uncounted: u32,
    #[serde(skip_deserializing)]
    n_withdrawn: u8,
    next: u64,
    since_ms: u64,
    message: String,
}

#[derive(Deserialize, Serialize)]
pub(super) struct ReplayMarks {
    handled: Cursor,
    unhandled: Cursor,
    reacted: Cursor,
    #[serde(skip_deserializing)]
    pub(super) cancelled: Cursor,
    #[serde(skip_deserializing)]
    cancelled_timers: Empty,
    #[serde(skip_deserializing)]
    lost_cancellations_end: Offset,
    types: Vec<(u32, TypeMarks)>,
    known_from: Offset,
    silent_until: Offset,
    #[serde(skip_deserializing)]
    in_doubt_until: Offset,
    #[serde(skip_deserializing)]
    repeats_until: Offset,
    #[serde(skip_deserializing)]
    pub(super) moved_until: Offset,
    repeated_ms: Option<u64>,
    timers: Vec<(u64, Offset)>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct DeadLetters {
    pub(super) stored: BTreeMap<TopicId, StoredDeadLetters>,
    removed_at: LogIndex,
    pub(super) redriven: BTreeMap<TopicOffset, Redriven>,
    n_ever_redriven: u64,
    pub(super) redriven_bytes: u64,
    bytes_max: u64,
}

#[derive(Deserialize, Serialize)]
pub(super) struct StoredDeadLetters {
    pub(super) totals: DeadLetterTotals,
    end: Offset,
    added_at: LogIndex,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Redriven {
    order: u64,
    failed: FailedAttempts,
    pub(super) records: Bytes,
    pub(super) original: Option<Bytes>,
    steps_discarded_ms: u64,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Steps {
    #[serde(skip_serializing)]
    pub(super) old: BTreeMap<TopicOffset, OldEventSteps>,
    #[serde(skip_serializing)]
    _n_bytes: usize,
    #[serde(skip_deserializing)]
    pub(super) journals: BTreeMap<TopicOffset, EventJournal>,
    #[serde(skip_deserializing)]
    reserve: Absent,
}

#[derive(Deserialize)]
pub(super) struct OldEventSteps {
    pub(super) key_hash: u64,
    pub(super) steps: Vec<OldStep>,
}

/// A step of TDGS, which recorded only calls that had ended.
#[derive(Deserialize)]
pub(super) struct OldStep {
    pub(super) name: String,
    pub(super) input_hash: Option<u64>,
    pub(super) result: StepResult,
    pub(super) started_ms: u64,
    pub(super) duration_ms: u64,
    pub(super) attempt: u32,
}

#[derive(Serialize)]
pub(super) struct EventJournal {
    pub(super) key_hash: u64,
    pub(super) journal: Journal,
    pub(super) cancelling: Absent,
    pub(super) recorder: Absent,
}

#[derive(Default, Serialize)]
pub(super) struct EndedJournals {
    pub(super) disk_bytes: BTreeMap<RowKind, u64>,
    removed_at: LogIndex,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Cancellations {
    pub(super) latest: Vec<Cancellation>,
    pub(super) n_bytes: usize,
    cancellable: Vec<u64>,
    timers: Vec<CancelledTimer>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Cancellation {
    pub(super) event: TopicOffset,
    pub(super) cancelled_ms: u64,
    pub(super) by: Option<String>,
    key_hash: u64,
    #[serde(skip_serializing)]
    pub(super) steps: Vec<OldStep>,
    #[serde(skip_deserializing)]
    is_pending: bool,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Requests {
    pub(super) by_topic: BTreeMap<TopicId, BTreeMap<Offset, Request>>,
    #[serde(skip_serializing)]
    _last_number: u64,
    #[serde(skip_deserializing)]
    pub(super) batches: BTreeMap<u64, AnswerBatch>,
    #[serde(skip_deserializing)]
    pub(super) last_batch: u64,
    evicted_ms: Vec<(GroupId, u64)>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Request {
    #[serde(skip_serializing)]
    _number: u64,
    pub(super) group: GroupId,
    pub(super) asker: Asker,
    pub(super) identity: u64,
    pub(super) key_hash: u64,
    pub(super) appended_at: LogIndex,
    pub(super) stage: Stage,
    return_to: Vec<(Channel, RequestName)>,
}

#[derive(Deserialize, Serialize)]
pub(super) enum Stage {
    Unsettled,
    Forwarded {
        name: RequestName,
        expires_ms: u64,
        ticket_deadline_ms: Option<u64>,
    },
    Deferred {
        deadline_ms: u64,
        services: Vec<u64>,
    },
    #[serde(skip_serializing)]
    Answered {
        answer: Answer,
        since_ms: u64,
    },
}

#[derive(Deserialize, Serialize)]
struct Asks {
    open: Vec<(u64, Ask)>,
    last_id: u64,
    complete: Vec<(GroupId, CompleteAsks)>,
    #[serde(skip_deserializing)]
    pages: Pages,
}

#[derive(Deserialize, Serialize)]
struct CompleteAsks {
    topic: TopicId,
    n_asks: u64,
    n_bytes: u64,
    changed_at: LogIndex,
}

#[derive(Default, Serialize)]
struct Pages {
    pages: Empty,
    last_id: u64,
    erasures: Empty,
    clock_hands: Empty,
}

#[derive(Deserialize, Serialize)]
struct Ask {
    id: u64,
    group: GroupId,
    key: HashedKey,
    made_at: LogIndex,
    #[serde(skip_deserializing)]
    origin: Absent,
    stored_bytes: usize,
    items: Vec<AskItem>,
    event_id: String,
    event_kind: String,
    event_key: Bytes,
    event_headers: Bytes,
    events: Vec<Offset>,
    deadline_ms: u64,
    n_awaited: u32,
    late: Option<Range<u32>>,
    queue: Vec<UnsentRequest>,
    queue_bytes: usize,
    #[serde(skip_deserializing)]
    priority: Priority,
}

#[derive(Deserialize, Serialize)]
struct AskItem {
    group: GroupId,
    topic: TopicId,
    key_hash: u64,
    stage: ItemStage,
    #[serde(skip_deserializing)]
    is_cancellable: bool,
}

#[derive(Deserialize, Serialize)]
enum ItemStage {
    Unsent,
    Open(Offset),
    Closed,
}

#[derive(Deserialize, Serialize)]
struct UnsentRequest {
    idx: u32,
    kind: String,
    key: Bytes,
    headers: Bytes,
    payload: Bytes,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Link {
    id: u64,
    is_admitted: bool,
    restore_epochs: RestoreEpochs,
    sent: BTreeMap<u16, LastPack>,
    indirect: BTreeMap<u16, LogIndex>,
    recovery: Option<Recovery>,
    last_recovery: Option<RecoveryReport>,
    retired: BTreeSet<u16>,
    #[serde(skip_deserializing)]
    full_elsewhere: Empty,
    cursors: BTreeMap<Channel, ChannelCursor>,
    mirrors: BTreeMap<TopicId, MirrorCursors>,
    pub(super) notes: Vec<(u64, OutgoingNote)>,
    last_note: u64,
    pub(super) note_bytes: BTreeMap<Channel, usize>,
    pub(super) moves: Moves,
}

#[derive(Deserialize, Serialize)]
pub(super) struct OutgoingNote {
    pub(super) to: Channel,
    note: Note,
    #[serde(skip_deserializing)]
    answer_row: Absent,
    key_hash: u64,
    made_ms: u64,
}

#[derive(Deserialize, Serialize)]
enum Note {
    Answer {
        request: RequestName,
        answer: Answer,
    },
    Deferred {
        request: RequestName,
        deadline_ms: u64,
    },
    TicketAnswer {
        position: TopicOffset,
        identity: u64,
        deadline_ms: Option<u64>,
        group: String,
        /// Variant 0 of a reply's body is JSON.
        #[serde(skip_deserializing)]
        body_variant: u32,
        json: String,
    },
    Watch {
        position: TopicOffset,
        identity: u64,
        cell: u16,
        request: RequestName,
    },
}

#[derive(Deserialize, Serialize)]
pub(super) struct Moves {
    outgoing: Option<Outgoing>,
    #[serde(skip_serializing)]
    old_incoming: Option<Incoming>,
    #[serde(skip_deserializing)]
    incoming: Absent,
    releases: BTreeMap<u16, Release>,
    last_attempt: u64,
    clean_revision: u64,
}

#[derive(Deserialize)]
struct Incoming {
    from: u16,
    _epochs: BTreeMap<u16, u32>,
    _phase: u32,
    _attempt: u64,
    _began_ms: u64,
    _next_part: u64,
    _translation: Translation,
    _unpacked: Bytes,
    _catalog: Catalog,
    _steps: Vec<((GroupId, TopicOffset), Vec<OldStep>)>,
    _ask_events: BTreeMap<u64, Vec<Offset>>,
}

impl Moves {
    /// The other cell of a running move. Half of such a move is at the broker, where nothing can convert it.
    pub(super) fn other_cell(&self) -> Option<u16> {
        match (&self.outgoing, &self.old_incoming) {
            (Some(outgoing), _) => Some(outgoing.to),
            (None, incoming) => incoming.as_ref().map(|incoming| incoming.from),
        }
    }
}
