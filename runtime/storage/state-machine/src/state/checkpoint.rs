//! Encodes the replicated state for checkpoints.
//!
//! The encoding is bincode of the state, which begins with its version. Equal states give equal
//! bytes, so the hash of the bytes is the digest of the state. Derived fields are not stored but
//! rebuilt. Decoding validates everything that applying entries relies on.

use std::io::{self, Write};
use std::sync::Arc;

use serde::{Serialize, Serializer};
use thiserror::Error;
use tidings_types::erasure::ALL_ERASURES_BYTES_MAX;
use tidings_types::limits::{
    ALL_ASKS_BYTES_MAX, ALL_CLAIMS_MAX, ALL_SCHEMA_BYTES_MAX, ALL_SOURCE_OFFSETS_BYTES_MAX,
    ALL_STEPS_BYTES_MAX, ALL_SUBSCRIPTIONS_MAX, ALL_TYPES_MAX, ANSWER_INDEX_BYTES_MAX,
    CHECKPOINT_BYTES_MAX, CREDENTIALS_MAX, DUPLICATE_WINDOW_BYTES_MAX, FORMER_NAMES_MAX,
    GROUPS_MAX, ID_BYTES_MAX, INSTANCES_MAX, NAME_BYTES_MAX, OPEN_REQUESTS_BYTES_MAX,
    PERMISSIONS_MAX, POISON_EVENTS_MAX, PRODUCER_RESULTS_KEPT, PRODUCERS_MAX, PURGE_POINTS_MAX,
    RECENTLY_SCHEDULED_IDS_MAX, REDRIVEN_BYTES_MAX, SCHEDULES_MAX, SOURCES_MAX,
    SPILLED_REPLIES_BYTES_MAX, TICK_EVENT_BYTES_MAX, TIMING_BYTES_MAX, TOPIC_SPANS_MAX, TOPICS_MAX,
    WAITING_IDS_MAX,
};
use tidings_types::offset::LogIndex;
use tidings_types::retry::RetryClass;
use tidings_types::version::{ClusterVersion, MAGIC, MIGRATABLE_MAGIC, UnknownVersion};
use tidings_types::{buffer, codec};
use xxhash_rust::xxh3::xxh3_64;

use crate::state::StateMachine;
use crate::state::cancellations::table::ALL_CANCELLATIONS_BYTES_MAX;
use crate::state::cells::link::LINK_BYTES_MAX;
use crate::state::duplicates::id_table::KNOWN_ID_BYTES;
use crate::state::erasures::erased_keys::ERASED_KEYS_BYTES_MAX;
use crate::state::groups::quota::{FAILED_MESSAGE_BYTES_MAX, Quota};
use crate::state::groups::rename::index_former_names;
use crate::state::groups::workflows::ALL_WORKFLOWS_BYTES_MAX;
use crate::state::losses::table::LOSSES_MAX;
use crate::state::requests::answer_index;
use crate::state::topics::readers::Readers;

/// The length before a text or a list.
const LENGTH_BYTES: usize = 8;
/// Size of a batch result: a variant and its fields.
const ANSWER_BYTES: usize = 24;
/// Size of the end of a topic at a purge point.
const END_BYTES: usize = 20;
/// Size of a span of a topic.
const SPAN_BYTES: usize = 40;
/// Upper bound of a record's numbers and lengths.
const FIELDS_BYTES: usize = 64;
/// Size of an event that was read and is not settled: its gap in the cursor, and its failed attempts.
const UNSETTLED_EVENT_BYTES: usize = 8 + 41;
/// The number of such events that a checkpoint has capacity for while everything else is at its limit too. The leader reads
/// 2,000,000 for all groups and 10,000 more for each, so this covers 300 blocked groups.
const UNSETTLED_EVENTS_BUDGETED: usize = 5_000_000;
/// Size of a member of a group, with its client and the count of its removals.
const MEMBER_BYTES: usize = 44;
/// The groups of an average instance that a checkpoint has capacity for.
const INSTANCE_GROUPS_BUDGETED: usize = PERMISSIONS_MAX;
/// The credentials of an average group that a checkpoint has capacity for.
const GROUP_CREDENTIALS_BUDGETED: usize = 4;

const _: () = assert!(
    REDRIVEN_BYTES_MAX
        + FAILED_MESSAGE_BYTES_MAX
        + ALL_SCHEMA_BYTES_MAX
        + OPEN_REQUESTS_BYTES_MAX
        + answer_index::checkpoint_bytes(ANSWER_INDEX_BYTES_MAX)
        + ALL_ASKS_BYTES_MAX
        + SPILLED_REPLIES_BYTES_MAX
        + ALL_STEPS_BYTES_MAX
        + ALL_ERASURES_BYTES_MAX
        + ERASED_KEYS_BYTES_MAX
        + LINK_BYTES_MAX
        + ALL_CANCELLATIONS_BYTES_MAX
        + ALL_WORKFLOWS_BYTES_MAX
        + PRODUCERS_MAX * (FIELDS_BYTES + PRODUCER_RESULTS_KEPT * ANSWER_BYTES)
        + DUPLICATE_WINDOW_BYTES_MAX
        + (RECENTLY_SCHEDULED_IDS_MAX + WAITING_IDS_MAX) * KNOWN_ID_BYTES
        + GROUPS_MAX * (5 * FIELDS_BYTES + (1 + GROUP_CREDENTIALS_BUDGETED) * NAME_BYTES_MAX)
        + FORMER_NAMES_MAX * (LENGTH_BYTES + NAME_BYTES_MAX)
        + ALL_TYPES_MAX * (3 * LENGTH_BYTES + NAME_BYTES_MAX + ID_BYTES_MAX)
        + ALL_SUBSCRIPTIONS_MAX * 2 * FIELDS_BYTES
        + UNSETTLED_EVENTS_BUDGETED * UNSETTLED_EVENT_BYTES
        + POISON_EVENTS_MAX * 4 * FIELDS_BYTES
        + ALL_CLAIMS_MAX * 2 * FIELDS_BYTES
        + ALL_SOURCE_OFFSETS_BYTES_MAX
        + SOURCES_MAX * (FIELDS_BYTES + ID_BYTES_MAX)
        + SCHEDULES_MAX
            * (2 * FIELDS_BYTES + NAME_BYTES_MAX + 2 * TIMING_BYTES_MAX + TICK_EVENT_BYTES_MAX)
        + LOSSES_MAX * (FIELDS_BYTES + 2 * NAME_BYTES_MAX + ID_BYTES_MAX)
        + TOPICS_MAX
            * (4 * FIELDS_BYTES
                + 2 * NAME_BYTES_MAX
                + (PURGE_POINTS_MAX + 1) * END_BYTES
                + TOPIC_SPANS_MAX * SPAN_BYTES)
        + CREDENTIALS_MAX
            * (4 * FIELDS_BYTES + (1 + PERMISSIONS_MAX) * (2 * LENGTH_BYTES + NAME_BYTES_MAX))
        + INSTANCES_MAX * (FIELDS_BYTES + NAME_BYTES_MAX + INSTANCE_GROUPS_BUDGETED * MEMBER_BYTES)
        < CHECKPOINT_BYTES_MAX,
    "a checkpoint must have capacity for all producers, groups, failures, topics, redriven events and instances"
);

/// Why a checkpoint's state could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The bytes are corrupt.
    #[error(transparent)]
    Codec(#[from] codec::DecodeError),
    /// Another release has written the state.
    #[error(transparent)]
    Version(#[from] UnknownVersion),
    /// The decoded state breaks an invariant.
    #[error("inconsistent {what}")]
    Unsound { what: &'static str },
}

impl DecodeError {
    /// Whether to retry, which is always [`RetryClass::Never`]: use another checkpoint.
    pub const fn retry(&self) -> RetryClass {
        RetryClass::Never
    }
}

/// Checks the magic number and the version at the start of an encoding, and returns the bytes after the magic number.
/// An encoding that is too short for them is left to the decoder.
pub(crate) fn check_version(bytes: &[u8]) -> Result<&[u8], UnknownVersion> {
    let Some((&magic, rest)) = bytes.split_first_chunk::<4>() else { return Ok(bytes) };
    // A data directory with this magic number is rejected before its state is read.
    if magic == MIGRATABLE_MAGIC {
        return Err(UnknownVersion::MigratableBackup);
    }
    if magic != MAGIC {
        return Err(UnknownVersion::Unreleased);
    }
    if let Some(&number) = rest.first_chunk() {
        ClusterVersion::known(u16::from_le_bytes(number).into())?;
    }
    Ok(rest)
}

/// What a checkpoint stores of a state, in the layout of its cluster version.
struct Contents<'a>(&'a StateMachine);

impl Serialize for Contents<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(state) = *self;
        if state.version < ClusterVersion::SECOND {
            (MAGIC, state).serialize(serializer)
        } else {
            (MAGIC, state, &state.added).serialize(serializer)
        }
    }
}

/// The state at one entry, until another thread encodes it.
///
/// It lacks the large indexes, which a checkpoint does not store. A plain clone would share them, and the next entries
/// would copy them, because hashes spread even a few changes over all their shards.
#[derive(Debug)]
pub struct CheckpointState(Box<StateMachine>);

impl CheckpointState {
    /// See [`StateMachine::encode`].
    pub fn encode(&self) -> Vec<u8> {
        self.0.encode()
    }

    /// The number of bytes that [`Self::encode`] returns.
    pub fn encoded_bytes(&self) -> usize {
        codec::encoded_bytes(&Contents(&self.0))
    }

    /// Writes the bytes of [`Self::encode`], without holding them in memory.
    ///
    /// # Errors
    /// If the writer fails.
    pub fn write_to(&self, writer: &mut dyn Write) -> io::Result<()> {
        codec::write_to(&Contents(&self.0), writer)
    }

    /// See [`StateMachine::digest`].
    pub fn digest(&self) -> u64 {
        self.0.digest()
    }
}

impl StateMachine {
    /// The part of the state that a checkpoint stores. It shares its memory with this state.
    pub fn for_checkpoint(&self) -> CheckpointState {
        let mut state = Box::new(self.clone());
        state.recent_ids.drop_indexes();
        state.requests.drop_indexes();
        state.asks.drop_indexes();
        CheckpointState(state)
    }

    /// Encodes the state: the magic number, and then bincode that begins with the version.
    pub fn encode(&self) -> Vec<u8> {
        let contents = Contents(self);
        let mut bytes = buffer::transient(codec::encoded_bytes(&contents));
        codec::encode_into(&contents, &mut bytes);
        bytes
    }

    /// Decodes and validates a state from [`StateMachine::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let unsound = |what| DecodeError::Unsound { what };
        let bytes = check_version(bytes)?;
        let mut state = if bytes.starts_with(&ClusterVersion::FIRST.get().to_le_bytes()) {
            codec::decode_checkpoint(bytes)?
        } else {
            let (state, added) = codec::decode_checkpoint(bytes)?;
            Self { added, ..state }
        };
        if !state.topics.restore(state.ts_ms)
            || state.cells().ownership().is_some_and(|it| !it.is_sound())
        {
            return Err(unsound("topics"));
        }
        if !state.producers.restore() {
            return Err(unsound("producers"));
        }
        if !state.recent_ids.restore(state.schedule.last_sequence()) {
            return Err(unsound("recent ids"));
        }
        state.link.notes.restore();
        if !state.requests.restore() {
            return Err(unsound("requests"));
        }
        if !state.asks.restore() {
            return Err(unsound("asks"));
        }
        let first_point = state.retention().checkpoints().next();
        let starts_with_purge = state.purged == LogIndex::ZERO || first_point == Some(state.purged);
        if !starts_with_purge || !state.purge_points.is_sound(&state.retention().purge_point()) {
            return Err(unsound("checkpoints"));
        }
        let topics = &state.topics;
        if !state.schedule.restore(|topic| topics.get(topic).is_some()) {
            return Err(unsound("scheduled events"));
        }
        if state.cron.all().values().any(|it| topics.get(it.definition.topic).is_none()) {
            return Err(unsound("cron schedules"));
        }
        let mut quota = Quota::default();
        for (&id, group) in &state.groups {
            if id > state.last_group || !group.is_sound(&state.topics, &mut quota) {
                return Err(unsound("groups"));
            }
        }
        let names = state.groups.iter().map(|(&id, group)| (group.name.clone(), id));
        state.group_ids = Arc::new(names.collect());
        if state.group_ids.len() != state.groups.len() {
            return Err(unsound("group names"));
        }
        state.readers = Readers::new(&state.groups);
        state.quota = quota;
        state.set_memory_scale(state.memory_scale);
        index_former_names(&mut state);
        Ok(state)
    }

    /// A hash that is equal on replicas with equal states. It encodes the whole state, so it is for
    /// occasional checks, not for every entry.
    pub fn digest(&self) -> u64 {
        xxh3_64(&self.encode())
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::{GroupId, Incarnation, NodeId, ProducerId, Sequence, TopicId};
    use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
    use tidings_types::layout::entry::{EntryBuilder, SectionKind};
    use tidings_types::layout::records::RecordsBuilder;
    use tidings_types::name::{GroupName, TopicName};
    use tidings_types::offset::Offset;

    use super::*;
    use crate::state::groups::table::group_mut;
    use crate::state::retention::purge_points::PurgePoint;
    use crate::support_test::{events_size, filters};

    fn add_event(state: &mut StateMachine) {
        state.topics.assign_offsets(TopicId::new(1), events_size(1, 99), state.ts_ms);
    }

    fn sample() -> StateMachine {
        let create = Command::CreateGroup {
            name: GroupName::new("group").unwrap(),
            topics: vec![TopicName::new("topic").unwrap()],
            start: GroupStart::Earliest,
            types: DeclaredTypes::Add(filters("topic", ["t.v1"])),
            credential: None,
        };
        let mut builder = EntryBuilder::with_capacity(0);
        builder.push(SectionKind::Command, &Command::Checkpoint.encode());
        builder.push(SectionKind::Command, &create.encode());
        let producer = ProducerId::new([1; 16]);
        for number in 0..9 {
            let records = RecordsBuilder::with_capacity(0);
            let topic = TopicId::new(2);
            let records = records.finish(topic, producer, Sequence::new(number));
            builder.push(SectionKind::Records, &records);
        }
        let mut state = StateMachine::new();
        let data = builder.finish(NodeId::new(1), 3, 0);
        state.apply(LogIndex::new(1), &data, &mut Vec::new()).unwrap();
        state
    }

    /// Checkpoints outlive the program that wrote them, so these bytes and this hash must never change.
    #[test]
    fn encoding_never_changes_within_a_version() {
        assert_eq!(StateMachine::new().encode(), [&b"TDG8\x01\0"[..], &[0; 586]].concat());
        assert_eq!(xxh3_64(&sample().encode()[6..]), 0xa269c0b0294f0c92);
    }

    #[test]
    fn a_state_of_a_newer_version_is_not_taken_for_corruption() {
        let refused = StateMachine::decode(b"TDG8\xE8\x03and fields of that version");
        assert_eq!(refused, Err(DecodeError::Version(UnknownVersion::Newer(1_000))));
    }

    #[test]
    fn a_state_of_a_development_build_is_not_taken_for_a_newer_one() {
        let refused = StateMachine::decode(&[&[16, 0][..], &[0; 339]].concat());
        assert_eq!(refused, Err(DecodeError::Version(UnknownVersion::Unreleased)));
    }

    /// A rejoining member must know how often it was removed, also after a restart.
    #[test]
    fn removals_survive_a_restart() {
        let mut state = sample();
        let group = group_mut(&mut state.groups, GroupId::new(1)).unwrap();
        let node = NodeId::new(7);
        let incarnation = Incarnation::new(3);
        for n_removals in 1..=2 {
            assert!(group.join(node, incarnation, None) && group.leave(node, 1));
            assert_eq!(group.n_removals(node, incarnation), n_removals);
        }
        let read = StateMachine::decode(&state.encode()).unwrap();
        assert_eq!(read, state);
        assert_eq!(read.groups[&GroupId::new(1)].n_removals(node, incarnation), 2);
    }

    /// Truncated checkpoints and trailing bytes must be rejected.
    #[test]
    fn truncated_and_overlong_checkpoints_are_rejected() {
        let mut whole = sample().encode();
        for n_bytes in 0..whole.len() {
            assert!(matches!(StateMachine::decode(&whole[..n_bytes]), Err(DecodeError::Codec(_))));
        }
        whole.push(0);
        assert!(matches!(StateMachine::decode(&whole), Err(DecodeError::Codec(_))));
    }

    /// A state that decodes but would break a later apply must be rejected. Each case breaks one
    /// rule.
    #[test]
    fn inconsistent_states_are_rejected() {
        type Break = (&'static str, fn(&mut StateMachine));
        let breaks: [Break; 7] = [
            ("groups", |state| state.last_group = Default::default()),
            ("groups", |state| {
                state.purge_points = Default::default();
                state.topics = Default::default();
            }),
            ("checkpoints", |state| {
                state.purge_points.add(PurgePoint {
                    index: state.applied.next(),
                    ..state.retention().purge_point()
                });
            }),
            ("checkpoints", |state| {
                let mut later = state.clone();
                add_event(&mut later);
                state.purge_points = Default::default();
                state.purge_points.add(later.retention().purge_point());
            }),
            // The group would wait for deleted events.
            ("groups", |state| {
                add_event(state);
                state.topics.move_start(TopicId::new(1), Offset::new(1));
            }),
            ("group names", |state| {
                let group = state.groups.values().next().unwrap().clone();
                state.last_group = GroupId::new(9);
                state.groups.insert(state.last_group, group);
            }),
            ("groups", |state| {
                let group = group_mut(&mut state.groups, GroupId::new(1)).unwrap();
                let subscription = group.subscriptions.values_mut().next().unwrap();
                let end = Offset::new(1);
                subscription.settle(Default::default()..end, &mut Quota::default());
            }),
        ];
        for (what, break_it) in breaks {
            let mut state = sample();
            break_it(&mut state);
            assert_eq!(StateMachine::decode(&state.encode()), Err(DecodeError::Unsound { what }));
        }
        assert_eq!(StateMachine::decode(&sample().encode()), Ok(sample()));
    }
}
