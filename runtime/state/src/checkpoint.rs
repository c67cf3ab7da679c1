//! Encodes the replicated state for checkpoints.
//!
//! The encoding is bincode of a versioned enum:
//! - Version 2 adds the purge points.
//! - Version 3 adds the removals of group members.
//! - Version 4 adds the original payloads of edited dead letters, and the paused groups.
//! - Version 5 adds the events that were handled when a process died.
//! - Version 6 adds the scheduled events.
//!
//! Older versions can still be read; what they do not contain is empty. Equal states give equal
//! bytes, so the hash of the bytes is the digest of the state. Derived fields are not stored but
//! rebuilt. Decoding validates everything that applying entries relies on.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_types::codec;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::limits::{
    ALL_SUBSCRIPTIONS_MAX, ALL_TYPES_MAX, CHECKPOINT_BYTES_MAX, DEAD_LETTER_BYTES_MAX, GROUPS_MAX,
    ID_BYTES_MAX, NAME_BYTES_MAX, PRODUCER_RESULTS_KEPT, PRODUCERS_MAX, PURGE_POINTS_MAX,
    SCHEDULED_EVENTS_MAX, SUSPECTS_MAX, TOPICS_MAX,
};
use tidings_types::retry::RetryClass;
use xxhash_rust::xxh3::xxh3_64;

use crate::dead_letters::Originals;
use crate::group::{Group, Removals, Suspects, group_mut};
use crate::purge_points::{PurgePointFacts, PurgePoints};
use crate::quota::{FAILED_MESSAGE_BYTES_MAX, Quota};
use crate::schedule::{HANDLERS_FACTOR, Schedule};
use crate::state::StateMachine;

/// The length before a text or a list.
const LENGTH_BYTES: usize = 8;
/// A batch result: a variant and its fields.
const ANSWER_BYTES: usize = 24;
/// The end of a topic at a purge point.
const END_BYTES: usize = 12;
/// Upper bound of a record's numbers and lengths.
const FIELDS_BYTES: usize = 64;

const _: () = assert!(
    DEAD_LETTER_BYTES_MAX
        + FAILED_MESSAGE_BYTES_MAX
        + PRODUCERS_MAX * (FIELDS_BYTES + PRODUCER_RESULTS_KEPT * ANSWER_BYTES)
        + GROUPS_MAX * (FIELDS_BYTES + NAME_BYTES_MAX)
        + ALL_TYPES_MAX * (LENGTH_BYTES + ID_BYTES_MAX)
        + ALL_SUBSCRIPTIONS_MAX * FIELDS_BYTES
        + SUSPECTS_MAX * FIELDS_BYTES
        + HANDLERS_FACTOR * SCHEDULED_EVENTS_MAX * (FIELDS_BYTES + ID_BYTES_MAX)
        + TOPICS_MAX * (FIELDS_BYTES + NAME_BYTES_MAX + PURGE_POINTS_MAX * END_BYTES)
        < CHECKPOINT_BYTES_MAX,
    "a checkpoint must have room for all producers, groups, subscriptions, topics and dead letters"
);

/// Why a checkpoint's state could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The bytes are corrupt or of a newer version.
    #[error(transparent)]
    Codec(#[from] codec::DecodeError),
    /// The decoded state breaks an invariant.
    #[error("inconsistent {what}")]
    Unsound { what: &'static str },
}

impl DecodeError {
    /// Always [`RetryClass::Never`]: use another checkpoint.
    pub const fn retry(&self) -> RetryClass {
        RetryClass::Never
    }
}

/// What newer versions add to a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct GroupAdditions {
    removals: Removals,
    /// The originals of edited dead letters.
    originals: Originals,
    is_paused: bool,
    suspects: Suspects,
    idle_since_ms: u64,
}

impl GroupAdditions {
    fn of(group: &Group) -> Self {
        Self {
            removals: group.removals.clone(),
            originals: group.dead_letters.originals().clone(),
            is_paused: group.is_paused,
            suspects: group.suspects.clone(),
            idle_since_ms: group.idle_since_ms,
        }
    }

    fn restore_to(self, group: &mut Group) {
        let Self { removals, originals, is_paused, suspects, idle_since_ms } = self;
        (group.removals, group.is_paused, group.suspects) = (removals, is_paused, suspects);
        group.idle_since_ms = idle_since_ms;
        group.dead_letters.restore(originals);
    }
}

/// What newer versions add to the log and its topics.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LogAdditions {
    log_bytes: u64,
    purge_points: Vec<PurgePointFacts>,
    /// Topics whose unsettled events may be deleted.
    drops: Vec<TopicId>,
}

/// Restores what newer versions add to the log. `false`: it is invalid.
fn restore_log(state: &mut StateMachine, log: Option<LogAdditions>) -> bool {
    let Some(LogAdditions { log_bytes, purge_points, drops }) = log else {
        state.purge_points.restore_as_new(state.ts_ms);
        return true;
    };
    state.log_bytes = log_bytes;
    state.purge_points.restore(purge_points)
        && drops.into_iter().all(|topic| state.topics.set_drops(topic, true))
}

/// All versions. Only the last one is written.
#[derive(Serialize, Deserialize)]
enum Form<S, P> {
    V1(S),
    V2(S, P),
    V3(S, P, BTreeMap<GroupId, Removals>),
    /// With the originals of edited dead letters, and the paused groups.
    V4(S, P, BTreeMap<GroupId, Removals>, BTreeMap<GroupId, Originals>, Vec<GroupId>),
    V5(S, P, BTreeMap<GroupId, GroupAdditions>, LogAdditions),
    V6(S, P, BTreeMap<GroupId, GroupAdditions>, LogAdditions, Arc<Schedule>),
}

impl StateMachine {
    /// Encodes the state.
    pub fn encode(&self) -> Vec<u8> {
        let (groups, log) = self.additions();
        let schedule = Arc::clone(&self.schedule);
        codec::encode(&Form::V6(self, &self.purge_points, groups, log, schedule))
    }

    fn additions(&self) -> (BTreeMap<GroupId, GroupAdditions>, LogAdditions) {
        let groups = self.groups.iter().map(|(&id, group)| (id, GroupAdditions::of(group)));
        let groups = groups.filter(|(_, additions)| *additions != GroupAdditions::default());
        let drops = self.topics.iter().filter(|(_, topic)| topic.drops).map(|(id, _)| id);
        let log = LogAdditions {
            log_bytes: self.log_bytes,
            purge_points: self.purge_points.iter().map(|(_, facts, _)| facts).collect(),
            drops: drops.collect(),
        };
        (groups.collect(), log)
    }

    /// Decodes and validates a state from [`StateMachine::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut additions: BTreeMap<GroupId, GroupAdditions> = BTreeMap::new();
        let mut log = None;
        let (mut state, purge_points): (Self, PurgePoints) = match codec::decode_checkpoint(bytes)?
        {
            Form::V1(state) => (state, PurgePoints::default()),
            Form::V2(state, purge_points) => (state, purge_points),
            Form::V3(state, purge_points, removals) => {
                for (group, removals) in removals {
                    additions.entry(group).or_default().removals = removals;
                }
                (state, purge_points)
            }
            Form::V4(state, purge_points, removals, edited, paused) => {
                for (group, removals) in removals {
                    additions.entry(group).or_default().removals = removals;
                }
                for (group, originals) in edited {
                    additions.entry(group).or_default().originals = originals;
                }
                for group in paused {
                    additions.entry(group).or_default().is_paused = true;
                }
                (state, purge_points)
            }
            Form::V5(state, purge_points, added, added_to_log) => {
                (additions, log) = (added, Some(added_to_log));
                (state, purge_points)
            }
            Form::V6(mut state, purge_points, added, added_to_log, schedule) => {
                (additions, log) = (added, Some(added_to_log));
                state.schedule = schedule;
                (state, purge_points)
            }
        };
        state.purge_points = purge_points;
        state.restored(additions, log)
    }

    /// Adds what newer versions have, rebuilds derived fields, and validates the state.
    fn restored(
        mut self,
        mut additions: BTreeMap<GroupId, GroupAdditions>,
        log: Option<LogAdditions>,
    ) -> Result<Self, DecodeError> {
        let unsound = |what| DecodeError::Unsound { what };
        let state = &mut self;
        if log.is_none() {
            // Groups of older versions count as used until now.
            let now_ms = state.ts_ms;
            state.groups.values_mut().for_each(|group| Arc::make_mut(group).idle_since_ms = now_ms);
            additions.values_mut().for_each(|added| added.idle_since_ms = now_ms);
        }
        for (group, added) in additions {
            let found = group_mut(&mut state.groups, group);
            let found = found.ok().filter(|_| added != GroupAdditions::default());
            added.restore_to(found.ok_or(unsound("groups"))?);
        }
        if !state.topics.restore() {
            return Err(unsound("topics"));
        }
        if !state.producers.restore() {
            return Err(unsound("producers"));
        }
        if !restore_log(state, log) || !state.purge_points.is_sound(&state.topics, state.applied) {
            return Err(unsound("checkpoints"));
        }
        let topics = &state.topics;
        if !Arc::make_mut(&mut state.schedule).restore(|topic| topics.get(topic).is_some()) {
            return Err(unsound("scheduled events"));
        }
        let mut quota = Quota::default();
        for (&id, group) in &state.groups {
            if state.last_group < id || !group.is_sound(&state.topics, &mut quota) {
                return Err(unsound("groups"));
            }
        }
        let names = state.groups.iter().map(|(&id, group)| (group.name.clone(), id));
        state.group_ids = Arc::new(names.collect());
        if state.group_ids.len() != state.groups.len() {
            return Err(unsound("group names"));
        }
        state.quota = quota;
        Ok(self)
    }

    /// A hash that is equal on replicas with equal states. It encodes the whole state, so it is for
    /// occasional checks, not for every entry.
    pub fn digest(&self) -> u64 {
        xxh3_64(&self.encode())
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::{Incarnation, NodeId, ProducerId, Sequence, TopicId};
    use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
    use tidings_types::layout::entry::{EntryBuilder, SectionKind};
    use tidings_types::layout::records::RecordsBuilder;
    use tidings_types::name::{GroupName, TopicName};
    use tidings_types::offset::{LogIndex, Offset};

    use super::*;

    fn sample() -> StateMachine {
        let create = Command::CreateGroup {
            name: GroupName::new("group").unwrap(),
            topics: vec![TopicName::new("topic").unwrap()],
            start: GroupStart::Earliest,
            types: DeclaredTypes::Add(vec!["t.v1".to_owned()]),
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

    /// Checkpoints outlive the program that wrote them, so these bytes and this hash must never
    /// change within a version.
    #[test]
    fn encoding_never_changes_within_a_version() {
        let state = [0; 8 + 8 + 8 + 4 + 8 + 8 + 4 + 8];
        let log = [0; 8 + 8 + 8];
        let schedule = [0; 8 + 8];
        let golden = [b"\x05\0\0\0".as_slice(), &state, &[0; 8], &[0; 8], &log, &schedule].concat();
        assert_eq!(StateMachine::new().encode(), golden);
        assert_eq!(sample().digest(), 0x56d2f7e8b19452f2);
    }

    /// A rejoining member must know how often it was removed, also after a restart.
    #[test]
    fn removals_survive_a_restart() {
        let mut state = sample();
        let group = group_mut(&mut state.groups, GroupId::new(1)).unwrap();
        let (node, incarnation) = (NodeId::new(7), Incarnation::new(3));
        for n_removals in 1..=2 {
            assert!(group.join(node, incarnation) && group.leave(node, 1));
            assert_eq!(group.n_removals(node, incarnation), n_removals);
        }
        let read = StateMachine::decode(&state.encode()).unwrap();
        assert_eq!(read, state);
        assert_eq!(read.groups[&GroupId::new(1)].n_removals(node, incarnation), 2);
    }

    /// The state as an older version has written it: without sizes.
    fn old_sample() -> StateMachine {
        let mut state = sample();
        state.log_bytes = 0;
        state.purge_points.restore_as_new(state.ts_ms);
        state
    }

    /// A node must start from the checkpoint of an older version. Version 1 has no purge points, so
    /// the node refuses purges until it has written its own checkpoint.
    #[test]
    fn older_versions_can_be_read() {
        let whole = old_sample();
        let written = codec::encode(&Form::V2(&whole, &whole.purge_points));
        assert_eq!(xxh3_64(&written), 0x0a5d0a74798e2b88);
        assert_eq!(StateMachine::decode(&written), Ok(whole));
        let whole = old_sample();
        let none = BTreeMap::<GroupId, Removals>::new();
        let written = codec::encode(&Form::V3(&whole, &whole.purge_points, none));
        assert_eq!(xxh3_64(&written), 0x4d51a829135adf7e);
        assert_eq!(StateMachine::decode(&written), Ok(whole));
        let whole = old_sample();
        let (none, no_originals) = (BTreeMap::new(), BTreeMap::new());
        let form = Form::V4(&whole, &whole.purge_points, none, no_originals, Vec::new());
        let written = codec::encode(&form);
        assert_eq!(xxh3_64(&written), 0xd5466ce94309ec8c);
        assert_eq!(StateMachine::decode(&written), Ok(whole));
        let whole = sample();
        let (groups, log) = whole.additions();
        let written = codec::encode(&Form::V5(&whole, &whole.purge_points, groups, log));
        assert_eq!(xxh3_64(&written), 0xc154f4187d3b28da);
        assert_eq!(StateMachine::decode(&written), Ok(whole));
        let mut old = old_sample();
        old.purge_points = PurgePoints::default();
        let written = codec::encode(&Form::<_, PurgePoints>::V1(&old));
        assert_eq!(xxh3_64(&written), 0xf488315763598419);
        assert_eq!(StateMachine::decode(&written), Ok(old));
        assert_eq!(StateMachine::decode(&written).unwrap().checkpoints().count(), 0);
    }

    /// Truncated checkpoints, trailing bytes and newer versions must be rejected.
    #[test]
    fn truncated_overlong_and_newer_checkpoints_are_rejected() {
        let mut whole = sample().encode();
        for n_bytes in 0..whole.len() {
            assert!(matches!(StateMachine::decode(&whole[..n_bytes]), Err(DecodeError::Codec(_))));
        }
        whole.push(0);
        assert!(matches!(StateMachine::decode(&whole), Err(DecodeError::Codec(_))));
        whole.pop();
        whole[0] = 6;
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
                state.purge_points.add(state.applied.next(), Vec::new(), (0, 0));
            }),
            ("checkpoints", |state| {
                let mut later = state.topics.clone();
                later.assign_offsets(TopicId::new(1), 1);
                state.purge_points.drop_before(state.applied.next());
                let ends = later.iter().map(|(id, topic)| (id, topic.end)).collect();
                state.purge_points.add(state.applied, ends, (0, 0));
            }),
            // The group would wait for deleted events.
            ("groups", |state| {
                state.topics.assign_offsets(TopicId::new(1), 1);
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
