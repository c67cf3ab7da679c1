//! Test helpers that apply single sections to a state.

use tidings_types::claim::{Claim, ClaimKind, ClientKey};
use tidings_types::effect::{CommandReply, Effect, OutcomeRefused, Refused};
use tidings_types::filter::{EventFilter, EventFilters};
use tidings_types::id::{GroupId, Incarnation, NodeId, ProcessId, ProducerId, Sequence, TopicId};
use tidings_types::layout::acks::{AckRange, Acks};
use tidings_types::layout::command::{Command, DeadLetter, DeadReason, DeclaredTypes, GroupStart};
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::limits::MESSAGE_BYTES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::retention::EventsSize;
use tidings_types::store::StoreWrite;

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::state::subscriptions::queries::EventState;

pub(super) const GROUP: GroupId = GroupId::new(1);
pub(super) const TOPIC: TopicId = TopicId::new(1);

/// Applies a section as an entry of its own.
pub(super) fn apply(state: &mut StateMachine, kind: SectionKind, body: &[u8]) -> Vec<Effect> {
    let mut builder = EntryBuilder::with_capacity(body.len() + 64);
    builder.push(kind, body);
    let data = builder.finish(NodeId::new(1), 7, 0);
    let mut effects = Vec::new();
    state.apply(state.applied().next(), &data, &mut effects).unwrap();
    effects
}

pub(super) fn command(state: &mut StateMachine, command: Command) -> Result<CommandReply, Refused> {
    match apply(state, SectionKind::Command, &command.encode()).pop() {
        Some(Effect::CommandApplied { reply, .. }) => reply,
        other => panic!("the last effect of a command must be its reply, not {other:?}"),
    }
}

pub(super) fn create_group(
    state: &mut StateMachine,
    name: &str,
    topics: &[String],
) -> Result<CommandReply, Refused> {
    let name = GroupName::new(name).unwrap();
    let topics = topics.iter().map(|topic| TopicName::new(topic).unwrap()).collect();
    let types = DeclaredTypes::default();
    command(
        state,
        Command::CreateGroup { name, topics, start: GroupStart::Earliest, types, credential: None },
    )
}

/// A filter for each of these types, all with one topic or pattern.
pub(super) fn filters(topic: &str, types: impl IntoIterator<Item: AsRef<str>>) -> EventFilters {
    types.into_iter().map(|it| EventFilter::new(topic.parse().unwrap(), it.as_ref())).collect()
}

/// The size of events that are not compressed.
pub(super) const fn events_size(n_events: u64, n_bytes: u64) -> EventsSize {
    EventsSize { n_events, stored_bytes: n_bytes, uncompressed_bytes: n_bytes }
}

pub(super) fn names(prefix: &str, n_names: usize) -> Vec<String> {
    (0..n_names).map(|number| format!("{prefix}-{number}")).collect()
}

/// A state with one group on one topic with `n_events` events.
pub(super) fn with_events(n_events: u32) -> StateMachine {
    let mut state = StateMachine::new();
    create_group(&mut state, "group", &names("topic", 1)).unwrap();
    let section = records(TOPIC, n_events, ProducerId::NONE, Sequence::new(0));
    apply(&mut state, SectionKind::Records, &section);
    state
}

pub(super) fn add_dead_letter(
    state: &mut StateMachine,
    offset: u64,
    records: &[u8],
) -> Result<DeadLetterRow, OutcomeRefused> {
    add_dead_letter_of(state, GROUP, offset, records)
}

/// Returns the row that the store gets.
pub(super) fn add_dead_letter_of(
    state: &mut StateMachine,
    group: GroupId,
    offset: u64,
    records: &[u8],
) -> Result<DeadLetterRow, OutcomeRefused> {
    match &fail_for_good(state, group, offset, records)[..] {
        [Effect::Settled { dead: true, .. }, Effect::Write(StoreWrite::Put { value, .. }), ..] => {
            Ok(DeadLetterRow::parse(value).unwrap())
        }
        [Effect::OutcomeRefused { why, .. }, _] => Err(*why),
        other => panic!("{other:?}"),
    }
}

/// Applies the command that adds a dead letter.
pub(super) fn fail_for_good(
    state: &mut StateMachine,
    group: GroupId,
    offset: u64,
    records: &[u8],
) -> Vec<Effect> {
    let dead_letter = DeadLetter {
        group,
        topic: TOPIC,
        offset: Offset::new(offset),
        epoch: GroupEpoch::FIRST,
        reason: DeadReason::Fatal,
        message: "x".repeat(2 * MESSAGE_BYTES_MAX),
        attempts: 1,
        records: records.to_vec(),
        trace: None,
    };
    let add =
        Command::AddDeadLetter { dead_letter, wall_ms: 7, is_forced: false, emitted: Vec::new() };
    apply(state, SectionKind::Command, &add.encode())
}

/// Redrives rows that were just read.
pub(super) fn redrive(
    state: &mut StateMachine,
    group: GroupId,
    rows: &[DeadLetterRow],
) -> Result<CommandReply, Refused> {
    let read_at = state.applied();
    command(state, Command::Redrive { group, read_at, dead_letters: rows.to_vec() })
}

pub(super) fn ack(state: &mut StateMachine, start: u64, len: u32) {
    let ranges = vec![AckRange { start: Offset::new(start), len }];
    let acks = Acks {
        group: GROUP,
        topic: TOPIC,
        ranges,
        failed_attempts: Vec::new(),
        ignored: Vec::new(),
        skipped: Vec::new(),
        handled_types: Vec::new(),
        are_gaps: false,
    };
    apply(state, SectionKind::Acks, &acks.encode());
}

pub(super) fn event_state(state: &StateMachine, offset: u64) -> EventState {
    state.subscriptions().event_state(GROUP, TOPIC, Offset::new(offset))
}

/// Adds a member, and returns its claim on the first attempt of the first event.
pub(super) fn join_to_claim(state: &mut StateMachine, node: u32) -> Claim {
    let node = NodeId::new(node);
    let incarnation = Incarnation::new(1);
    command(state, Command::JoinGroup { group: GROUP, node, incarnation, n_removals: 0 }).unwrap();
    Claim {
        event: TopicOffset::new(TOPIC, Offset::ZERO),
        key_hash: 7,
        row_hash: None,
        attempt: 1,
        epoch: state.groups[&GROUP].epoch,
        client: ClientKey::new(None, 7),
        instance: ProcessId { node, incarnation },
        kind: ClaimKind::Take,
    }
}
