//! Compares the state machine with a naive model: random entries, effect by effect.

use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::{BatchReply, Effect};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::filter::{EventFilter, EventFilters};
use tidings_types::id::{GroupId, Incarnation, NodeId, ProducerId, Sequence, TopicId, TypeHash};
use tidings_types::layout::acks::{AckRange, Acks, FailedAttempt, FailureClass, NextAttempt};
use tidings_types::layout::command::{
    Command, DeadLetter, DeadReason, DeclaredTypes, GroupStart, PoisonEvent, ReplayEmits,
};
use tidings_types::layout::dead_letter::{DeadLetterCount, DeadLetterRow, DeadLetterTotals};
use tidings_types::layout::entry::{
    ENTRY_HEADER_BYTES, EntryBuilder, SECTION_HEADER_BYTES, SectionKind,
};
use tidings_types::layout::records::{RECORDS_HEADER_BYTES, Records, RecordsBuilder};
use tidings_types::layout::transaction::Transaction;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, LogIndex, Offset, TopicOffset};
use tidings_types::retention::{FOREVER, Retention, TopicRetention};
use tidings_types::seam::{Rng, SplitMix};
use tidings_types::store::{StoreWrite, Table};

use crate::naive_test::{Model, records};
use crate::state::StateMachine;
use crate::support_test::filters;

/// A section before it is known which sequence is next and which epoch is current.
#[derive(Clone, Debug)]
enum Op {
    /// `behind` 3 is the producer's next batch, less is a gap, more a repeat.
    Records {
        producer: u8,
        behind: u64,
        topic: u32,
        n_events: u32,
    },
    Acks {
        group: u32,
        topic: u32,
        ranges: Vec<(u64, u32)>,
        failures: Vec<(u64, Fence, bool)>,
    },
    Transaction {
        group: u32,
        topic: u32,
        offset: u64,
        fence: Fence,
        emitted: Vec<(u32, u32)>,
    },
    DeadLetter {
        group: u32,
        topic: u32,
        offset: u64,
        fence: Fence,
        is_whole: bool,
    },
    /// A dead letter, with events that are published with it.
    Reaction {
        group: u32,
        topic: u32,
        offset: u64,
        emitted: Vec<(u32, u32)>,
    },
    Schedule {
        topic: u32,
        n_events: u32,
    },
    /// Each pair says of one scheduled event whether it is removed, and whether it is then appended.
    RemoveScheduled {
        choices: Vec<(bool, bool)>,
        /// The entries that were applied since the read.
        n_since: u64,
    },
    Redrive {
        group: u32,
        lag: Lag,
        dead_letters: Vec<(u32, u64)>,
    },
    RetryNow {
        group: u32,
        events: Vec<(u32, u64)>,
    },
    Discard {
        group: u32,
        lag: Lag,
        dead_letters: Vec<(u32, u64)>,
    },
    Edit {
        group: u32,
        lag: Lag,
        topic: u32,
        offset: u64,
        payload: Vec<u8>,
        is_other: bool,
    },
    SetPaused {
        group: u32,
        is_paused: bool,
    },
    SetQuota {
        group: u32,
        n_bytes: u64,
    },
    Seek {
        group: u32,
        lag: Lag,
        topic: u32,
        to: u64,
    },
    CreateTopic {
        name: u8,
    },
    CreateGroup {
        name: u8,
        topics: Vec<u8>,
        start: GroupStart,
        types: DeclaredTypes,
    },
    Unsubscribe {
        group: u32,
        topic: u32,
    },
    ForgetType {
        group: u32,
        filters: EventFilters,
    },
    Join {
        group: u32,
        node: u32,
        incarnation: u64,
        n_removals: u32,
    },
    Leave {
        group: u32,
        node: u32,
        incarnation: u64,
    },
    ReportCrash {
        events: Vec<PoisonEvent>,
    },
    Checkpoint,
    /// Names one of the last checkpoints, or an entry that is not a checkpoint.
    Purge {
        n_back: usize,
    },
    Trim(Retention),
    SetRetention {
        topic: u32,
        retention: TopicRetention,
    },
    Skip(Vec<(u32, u64)>),
    /// Erases the events up to the entry that is `n_back` entries old.
    Erase {
        key: u8,
        topic: Option<u32>,
        n_back: u64,
    },
    RemoveGroup(u32),
    RemoveTopic(u32),
    /// Acks all events except the last `n_left`.
    Finish {
        group: u32,
        topic: u32,
        n_left: u64,
    },
    Garbage {
        kind: SectionKind,
        bytes: Vec<u8>,
    },
}

/// An entry of the log, and what happens around it.
#[derive(Clone, Debug)]
struct Entry {
    /// The time since the last entry.
    step_ms: u64,
    /// Its sections.
    ops: Vec<Op>,
    /// Whether one replica restarts after it.
    restarts: bool,
}

type Entries = Vec<Entry>;

/// How many epochs ago the event of an outcome was delivered.
type Fence = u32;

/// How many entries ago the proposer of a command has read the dead letters.
type Lag = usize;

/// One of few groups, so that operations interact; sometimes a group that does not exist.
fn group_number() -> impl Strategy<Value = u32> + Clone {
    prop_oneof![9 => 1_u32..3, 1 => 3_u32..5]
}

/// One of few topics; sometimes a topic that does not exist.
fn topic_number() -> impl Strategy<Value = u32> + Clone {
    prop_oneof![9 => 1_u32..3, 1 => 3_u32..6]
}

fn fence() -> impl Strategy<Value = Fence> {
    prop_oneof![6 => Just(0), 1 => 1_u32..3]
}

fn lag() -> impl Strategy<Value = Lag> {
    prop_oneof![3 => Just(0), 1 => 1_usize..12]
}

/// Patterns depend on credentials, so `patterns_test.rs` has a model of its own for them.
fn some_filters() -> impl Strategy<Value = EventFilters> {
    let topic = prop::sample::select(vec!["topic-0", "topic-1"]);
    let filter = (topic, prop::sample::select(vec!["t.v1", "*"]))
        .prop_map(|(topic, kind)| EventFilter::new(topic.parse().unwrap(), kind));
    prop::collection::vec(filter, 0..3).prop_map(EventFilters::from)
}

fn declared_types() -> impl Strategy<Value = DeclaredTypes> {
    prop_oneof![
        some_filters().prop_map(DeclaredTypes::Add),
        some_filters().prop_map(DeclaredTypes::Replace)
    ]
}

fn outcome() -> impl Strategy<Value = Op> {
    let offset = 0_u64..10;
    let event_ref = (group_number(), topic_number(), offset.clone());
    let ranges = prop::collection::vec((0_u64..10, 1_u32..4), 0..3);
    let failures = prop::collection::vec((0_u64..10, fence(), any::<bool>()), 0..3);
    let emitted =
        prop::collection::vec((topic_number(), prop_oneof![1 => Just(0), 9 => 1_u32..3]), 0..3);
    let dead_letters = prop::collection::vec((topic_number(), offset), 0..16);
    let edited = event_ref.clone();
    let seek = event_ref.clone();
    let event_ref_2 = event_ref.clone();
    let reaction = prop::collection::vec((topic_number(), 1_u32..3), 0..3);
    let n_left = prop_oneof![3 => Just(0_u64), 2 => 1_u64..4];
    let payload = prop_oneof![Just(b"p".to_vec()), prop::collection::vec(0_u8..2, 0..2)];
    prop_oneof![
        4 => (group_number(), topic_number(), ranges, failures).prop_map(
            |(group, topic, ranges, failures)| Op::Acks { group, topic, ranges, failures }
        ),
        3 => (event_ref.clone(), fence(), emitted).prop_map(
            |((group, topic, offset), fence, emitted)| {
                Op::Transaction { group, topic, offset, fence, emitted }
            }
        ),
        3 => (event_ref, fence(), prop::bool::weighted(0.9)).prop_map(
            |((group, topic, offset), fence, is_whole)| {
                Op::DeadLetter { group, topic, offset, fence, is_whole }
            }
        ),
        2 => (event_ref_2, reaction)
            .prop_map(|((group, topic, offset), emitted)| {
                Op::Reaction { group, topic, offset, emitted }
            }),
        3 => (topic_number(), prop_oneof![1 => Just(0), 9 => 1_u32..4])
            .prop_map(|(topic, n_events)| Op::Schedule { topic, n_events }),
        6 => (prop::collection::vec(any::<(bool, bool)>(), 0..6), prop_oneof![Just(0), 0_u64..4])
            .prop_map(|(choices, n_since)| Op::RemoveScheduled { choices, n_since }),
        3 => (group_number(), topic_number(), n_left)
            .prop_map(|(group, topic, n_left)| Op::Finish { group, topic, n_left }),
        3 => (group_number(), lag(), dead_letters.clone())
            .prop_map(|(group, lag, dead_letters)| Op::Redrive { group, lag, dead_letters }),
        5 => (group_number(), dead_letters.clone())
            .prop_map(|(group, events)| Op::RetryNow { group, events }),
        4 => (group_number(), lag(), dead_letters)
            .prop_map(|(group, lag, dead_letters)| Op::Discard { group, lag, dead_letters }),
        1 => (group_number(), 0_u64..4_000)
            .prop_map(|(group, n_bytes)| Op::SetQuota { group, n_bytes }),
        1 => (group_number(), any::<bool>())
            .prop_map(|(group, is_paused)| Op::SetPaused { group, is_paused }),
        2 => (seek, lag()).prop_map(|((group, topic, to), lag)| Op::Seek { group, lag, topic, to }),
        6 => (edited, lag(), payload, prop::bool::weighted(0.3)).prop_map(
            |((group, topic, offset), lag, payload, is_other)| {
                Op::Edit { group, lag, topic, offset, payload, is_other }
            }
        ),
    ]
}

fn erasing() -> impl Strategy<Value = Op> {
    prop_oneof![
        prop::collection::vec((topic_number(), 0_u64..10), 0..4).prop_map(Op::Skip),
        (b'k'..=b'l', prop::option::of(topic_number()), 0_u64..4)
            .prop_map(|(key, topic, n_back)| Op::Erase { key, topic, n_back }),
    ]
}

fn age() -> impl Strategy<Value = Duration> {
    prop::sample::select(vec![Duration::ZERO, Duration::from_secs(2), FOREVER])
}

fn other() -> impl Strategy<Value = Op> {
    let start =
        prop_oneof![Just(GroupStart::Earliest), Just(GroupStart::Now), Just(GroupStart::Replay)];
    let topics = prop::collection::vec(0_u8..4, 0..4);
    let member = (group_number(), 1_u32..4, 1_u64..4);
    let events = (group_number(), topic_number(), 0_u64..10, 0_u32..4).prop_map(
        |(group, topic, offset, n_crashes)| PoisonEvent {
            group: GroupId::new(group),
            topic: TopicId::new(topic),
            offset: Offset::new(offset),
            n_crashes,
        },
    );
    let kinds =
        [SectionKind::Records, SectionKind::Acks, SectionKind::Transaction, SectionKind::Command];
    let garbage = (prop::sample::select(kinds.to_vec()), prop::collection::vec(9_u8.., 0..16));
    prop_oneof![
        1 => (0_u8..4).prop_map(|name| Op::CreateTopic { name }),
        2 => (0_u8..3, topics, start, declared_types())
            .prop_map(|(name, topics, start, types)| Op::CreateGroup { name, topics, start, types }),
        1 => (group_number(), topic_number()).prop_map(|(group, topic)| Op::Unsubscribe { group, topic }),
        1 => (group_number(), some_filters())
            .prop_map(|(group, filters)| Op::ForgetType { group, filters }),
        4 => (member.clone(), prop_oneof![2 => Just(0), 2 => Just(1), 1 => 2_u32..4])
            .prop_map(|((group, node, incarnation), n_removals)| {
                Op::Join { group, node, incarnation, n_removals }
            }),
        2 => member.prop_map(|(group, node, incarnation)| Op::Leave { group, node, incarnation }),
        4 => prop::collection::vec(events, 0..8).prop_map(|events| Op::ReportCrash { events }),
        3 => Just(Op::Checkpoint),
        3 => (0_usize..6).prop_map(|n_back| Op::Purge { n_back }),
        3 => (age(), prop::sample::select(vec![Duration::ZERO, FOREVER]))
            .prop_map(|(age, idle_service)| Op::Trim(Retention { age, idle_service, ..Retention::FOREVER })),
        1 => (topic_number(), prop::option::of(age()), any::<bool>()).prop_map(|(topic, age, drops)| {
            Op::SetRetention { topic, retention: TopicRetention { age, drops, ..Default::default() } }
        }),
        1 => group_number().prop_map(Op::RemoveGroup),
        1 => topic_number().prop_map(Op::RemoveTopic),
        1 => garbage.prop_map(|(kind, bytes)| Op::Garbage { kind, bytes }),
    ]
}

fn op() -> impl Strategy<Value = Op> {
    let behind = prop_oneof![9 => Just(3_u64), 3 => 0_u64..16];
    let producer = prop_oneof![1 => Just(0_u8), 5 => Just(1), 1 => Just(2)];
    let records = (producer, behind, topic_number(), prop_oneof![1 => Just(0), 9 => 1_u32..4]);
    prop_oneof![
        8 => records.prop_map(|(producer, behind, topic, n_events)| {
            Op::Records { producer, behind, topic, n_events }
        }),
        10 => outcome(),
        5 => other(),
        1 => erasing(),
    ]
}

/// A random entry. It sometimes comes an hour after the last entry.
fn entry() -> impl Strategy<Value = Entry> {
    let step = prop_oneof![20 => 0_u64..1_000, 1 => 3_599_000_u64..3_602_000];
    let ops = prop::collection::vec(op(), 0..5);
    let ops = prop_oneof![
        36 => ops,
        4 => sweep(),
        1 => wind_down(),
        1 => Just(late_repeat()),
        1 => Just(early_retry()),
    ];
    (step, ops, any::<bool>()).prop_map(|(step_ms, ops, restarts)| Entry { step_ms, ops, restarts })
}

/// Removes every member of a group, a subscription and a topic, which random operations rarely do.
fn wind_down() -> impl Strategy<Value = Vec<Op>> {
    (1_u32..3, 1_u32..3).prop_map(|(group, topic)| {
        let members = (1..4).flat_map(|node| (1..4).map(move |incarnation| (node, incarnation)));
        let leave = |(node, incarnation)| Op::Leave { group, node, incarnation };
        members
            .map(leave)
            .chain([
                Op::Unsubscribe { group, topic },
                Op::CreateTopic { name: 3 },
                Op::RemoveTopic(3),
            ])
            .collect()
    })
}

/// Repeats a batch whose result is no longer stored. The topic does not exist, so these batches add no spans.
fn late_repeat() -> Vec<Op> {
    let batch = |behind| Op::Records { producer: 1, behind, topic: 9, n_events: 1 };
    [3; 33].into_iter().chain([35, 36]).map(batch).collect()
}

/// Retries an event that has failed, which random operations rarely do.
fn early_retry() -> Vec<Op> {
    let offsets = || 0..10;
    let failures = offsets().map(|offset| (offset, 0, true)).collect();
    vec![
        Op::Records { producer: 0, behind: 3, topic: 1, n_events: 1 },
        Op::Acks { group: 1, topic: 1, ranges: Vec::new(), failures },
        Op::RetryNow { group: 1, events: offsets().map(|offset| (1, offset)).collect() },
    ]
}

/// Settles nearly everything, trims, and purges up to the last checkpoint, which random operations rarely
/// do.
fn sweep() -> impl Strategy<Value = Vec<Op>> {
    (0_u64..3, 0_usize..3).prop_map(|(n_left, n_back)| {
        let subscriptions = (1..3).flat_map(|group| (1..3).map(move |topic| (group, topic)));
        let finish = |(group, topic)| Op::Finish { group, topic, n_left };
        subscriptions
            .map(finish)
            .chain([Op::Trim(Retention::NONE), Op::Purge { n_back }, Op::Checkpoint])
            .collect()
    })
}

/// Entries, usually after an entry that creates two groups with members on two topics, so that
/// later operations have an effect.
fn entries() -> impl Strategy<Value = Entries> {
    let group = |name| Op::CreateGroup {
        name,
        topics: vec![0, 1],
        start: GroupStart::Earliest,
        types: DeclaredTypes::Add(filters("topic-0", ["t.v1"])),
    };
    let join = |group| Op::Join { group, node: 1, incarnation: 1, n_removals: 0 };
    let setup =
        Entry { step_ms: 0, ops: vec![group(0), group(1), join(1), join(2)], restarts: false };
    let setup = prop_oneof![4 => Just(vec![setup]), 1 => Just(Vec::new())];
    (setup, prop::collection::vec(entry(), 0..60)).prop_map(|(mut entries, more)| {
        entries.extend(more);
        entries
    })
}

/// Entries that mostly add and remove dead letters, which is rare among all operations.
fn dead_letter_entries() -> impl Strategy<Value = Entries> {
    let start = GroupStart::Earliest;
    let types = DeclaredTypes::default();
    let group = Op::CreateGroup { name: 0, topics: vec![0, 1], start, types };
    let records = |topic| Op::Records { producer: 0, behind: 3, topic, n_events: 10 };
    let setup = Entry { step_ms: 0, ops: vec![group, records(1), records(2)], restarts: false };
    let dead_letter = (1_u32..3, 0_u64..10).prop_map(|(topic, offset)| Op::DeadLetter {
        group: 1,
        topic,
        offset,
        fence: 0,
        is_whole: true,
    });
    let change = outcome().prop_filter("changes dead letters", |op| {
        use Op::{Discard, Edit, Redrive, Seek, SetQuota};
        matches!(op, Redrive { .. } | Discard { .. } | Edit { .. } | Seek { .. } | SetQuota { .. })
    });
    let op = prop_oneof![8 => dead_letter, 16 => change, 1 => erasing(), 1 => other()];
    let entry = (prop::collection::vec(op, 1..4), prop::bool::weighted(0.1))
        .prop_map(|(ops, restarts)| Entry { step_ms: 1, ops, restarts });
    prop::collection::vec(entry, 40).prop_map(move |more| [vec![setup.clone()], more].concat())
}

fn topic_name(name: u8) -> TopicName {
    TopicName::new(format!("topic-{name}")).unwrap()
}

fn group_name(name: u8) -> GroupName {
    GroupName::new(format!("group-{name}")).unwrap()
}

/// Encodes a section, using the model's current sequences and epochs.
fn section(op: &Op, model: &Model) -> (SectionKind, Bytes) {
    match op.clone() {
        Op::Records { producer, behind, topic, n_events } => {
            let producer = ProducerId::new([producer; 16]);
            let sequence = (model.next_sequence(producer) + 3).saturating_sub(behind);
            let encode = if sequence % 3 == 0 { records } else { records_with_chosen_ids };
            let new = || encode(TopicId::new(topic), n_events, producer, Sequence::new(sequence));
            (SectionKind::Records, model.sent(producer, sequence).unwrap_or_else(new))
        }
        Op::Acks { group, topic, ranges, failures } => {
            let range = |&(start, len): &_| AckRange { start: Offset::new(start), len };
            let failed_attempt = |&(offset, fence, is_counted): &_| FailedAttempt {
                offset: Offset::new(offset),
                epoch: epoch(model, group, fence),
                class: FailureClass::Error,
                is_counted,
                // Some events are given up or paused.
                next: match (offset, is_counted) {
                    (5, true) => NextAttempt::GivenUp(DeadReason::Fatal),
                    (5, false) => NextAttempt::GivenUp(DeadReason::WaitedTooLong),
                    (1 | 2, true) => NextAttempt::Paused,
                    _ => NextAttempt::At(offset * 100),
                },
                message: format!("attempt on {offset} failed"),
            };
            let acks = Acks {
                group: GroupId::new(group),
                topic: TopicId::new(topic),
                ranges: ranges.iter().map(range).collect(),
                failed_attempts: failures.iter().map(failed_attempt).collect(),
                ignored: Vec::new(),
                skipped: Vec::new(),
                handled_types: Vec::new(),
                are_gaps: false,
            };
            (SectionKind::Acks, acks.encode())
        }
        Op::Transaction { group, topic, offset, fence, emitted } => {
            let records = if offset % 3 == 1 { scheduled_records } else { plain_records };
            let emitted = emitted.iter().map(|&(topic, n)| records(topic, n));
            let transaction = Transaction {
                group: GroupId::new(group),
                topic: TopicId::new(topic),
                offset: Offset::new(offset),
                type_hash: TypeHash::default(),
                epoch: epoch(model, group, fence),
                emitted: emitted.collect(),
            };
            (SectionKind::Transaction, transaction.encode())
        }
        Op::Finish { group, topic, n_left } => {
            let group = GroupId::new(group);
            let topic = TopicId::new(topic);
            let n_settled = model.end(topic).unwrap_or(9).saturating_sub(n_left);
            let range = AckRange { start: Offset::ZERO, len: n_settled as u32 };
            let ranges = if n_settled == 0 { Vec::new() } else { vec![range] };
            let acks = Acks {
                group,
                topic,
                ranges,
                failed_attempts: Vec::new(),
                ignored: Vec::new(),
                skipped: Vec::new(),
                handled_types: Vec::new(),
                are_gaps: false,
            };
            (SectionKind::Acks, acks.encode())
        }
        Op::Garbage { kind, bytes } => (kind, bytes.into()),
        Op::Erase { key, topic, n_back } => {
            let topics = topic.map(|it| [TopicId::new(it)].into());
            let scope = ErasureScope { keys: [KeyDigest::of(&[key])].into(), topics };
            let through = LogIndex::new(model.index().get().saturating_sub(n_back));
            let erase =
                Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: false };
            (SectionKind::Command, erase.encode().into())
        }
        other => (SectionKind::Command, command(other, model).encode().into()),
    }
}

fn command(op: Op, model: &Model) -> Command {
    match op {
        Op::DeadLetter { group, topic, offset, fence, is_whole } => {
            let dead_letter = DeadLetter {
                group: GroupId::new(group),
                topic: TopicId::new(topic),
                offset: Offset::new(offset),
                epoch: epoch(model, group, fence),
                reason: DeadReason::Fatal,
                message: "attempts exhausted".to_owned(),
                attempts: fence,
                records: plain_records(topic, is_whole.into()).to_vec(),
                trace: None,
            };
            Command::AddDeadLetter {
                dead_letter,
                wall_ms: 7,
                is_forced: offset % 4 == 1,
                emitted: Vec::new(),
            }
        }
        op @ (Op::Reaction { .. } | Op::Schedule { .. } | Op::RemoveScheduled { .. }) => {
            publishing_command(op, model)
        }
        op @ (Op::Redrive { .. } | Op::Discard { .. } | Op::Edit { .. } | Op::Seek { .. }) => {
            command_after_read(op, model)
        }
        Op::RetryNow { group, events } => {
            Command::RetryNow { group: GroupId::new(group), events: event_refs(&events) }
        }
        Op::SetQuota { group, n_bytes } => {
            Command::SetDeadLetterQuota { group: GroupId::new(group), n_bytes }
        }
        Op::SetPaused { group, is_paused } => {
            Command::SetPaused { group: GroupId::new(group), is_paused }
        }
        Op::CreateTopic { name } => Command::CreateTopic { name: topic_name(name), creator: None },
        Op::Unsubscribe { group, topic } => {
            Command::Unsubscribe { group: GroupId::new(group), topic: TopicId::new(topic) }
        }
        Op::ForgetType { group, filters } => {
            Command::ForgetType { group: GroupId::new(group), filters, n_unsettled: 1 }
        }
        Op::CreateGroup { name, topics, start, types } => {
            let topics = topics.into_iter().map(topic_name).collect();
            Command::CreateGroup { name: group_name(name), topics, start, types, credential: None }
        }
        Op::Join { group, node, incarnation, n_removals } => {
            let group = GroupId::new(group);
            let node = NodeId::new(node);
            Command::JoinGroup {
                group,
                node,
                incarnation: Incarnation::new(incarnation),
                n_removals,
            }
        }
        Op::Leave { group, node, incarnation } => Command::LeaveGroup {
            group: GroupId::new(group),
            node: NodeId::new(node),
            incarnation: Incarnation::new(incarnation),
        },
        Op::ReportCrash { events } if events.len() == 7 => Command::RetractCrash { events },
        Op::ReportCrash { events } => {
            Command::ReportCrash { events, may_be_late: false, client: None }
        }
        Op::Skip(events) => Command::SkipEvents { events: event_refs(&events) },
        Op::Checkpoint => Command::Checkpoint,
        Op::Purge { n_back } => Command::Purge { index: purge_point(n_back, model) },
        Op::Trim(retention) => Command::Trim { retention },
        Op::RemoveGroup(group) => Command::RemoveGroup { group: GroupId::new(group) },
        Op::RemoveTopic(topic) => Command::RemoveTopic { topic: TopicId::new(topic) },
        Op::SetRetention { topic, retention } => {
            Command::SetRetention { topic: TopicId::new(topic), retention }
        }
        other => panic!("{other:?} is not a command"),
    }
}

/// Commands that publish events.
fn publishing_command(op: Op, model: &Model) -> Command {
    match op {
        Op::Reaction { group, topic, offset, emitted } => {
            let dead_letter = DeadLetter {
                group: GroupId::new(group),
                topic: TopicId::new(topic),
                offset: Offset::new(offset),
                epoch: epoch(model, group, 0),
                reason: DeadReason::Fatal,
                // The text of the last attempt is used.
                message: String::new(),
                attempts: 1,
                records: plain_records(topic, 1).to_vec(),
                trace: None,
            };
            let emitted = emitted.iter().map(|&(topic, n)| plain_records(topic, n).into());
            let emitted = emitted.collect();
            Command::AddDeadLetter { dead_letter, wall_ms: 7, is_forced: false, emitted }
        }
        Op::Schedule { topic, n_events } => {
            Command::Schedule { records: scheduled_records(topic, n_events).into() }
        }
        Op::RemoveScheduled { choices, n_since } => {
            let removed = || model.scheduled().zip(&choices).filter(|(_, choice)| choice.0);
            let released = removed().filter(|(_, choice)| choice.1);
            Command::RemoveScheduled {
                read_at: LogIndex::new(model.index().get().saturating_sub(1 + n_since)),
                events: removed().map(|(event, _)| event.clone()).collect(),
                released: released.map(|(it, _)| plain_records(it.topic.get(), 1).into()).collect(),
            }
        }
        other => panic!("{other:?} publishes nothing"),
    }
}

/// Commands that describe dead letters, as their proposer has read them.
fn command_after_read(op: Op, model: &Model) -> Command {
    let read = |group, lag, is_wanted: &dyn Fn((u32, u64)) -> bool| {
        let group = GroupId::new(group);
        let (read_at, rows) = model.read_dead(lag);
        let rows = rows.into_iter().filter(|(of, _)| *of == group).map(|(_, row)| row);
        let rows: Vec<_> =
            rows.filter(|row| is_wanted((row.topic.get(), row.offset.get()))).collect();
        (group, read_at, rows)
    };
    match op {
        Op::Redrive { group, lag, dead_letters } => {
            let (group, read_at, dead_letters) = read(group, lag, &|at| dead_letters.contains(&at));
            Command::Redrive { group, read_at, dead_letters }
        }
        Op::Discard { group, lag, dead_letters } => {
            let (group, read_at, rows) = read(group, lag, &|at| dead_letters.contains(&at));
            let dead_letters = rows.iter().map(|row| (row.key(), row.n_bytes())).collect();
            Command::DiscardDeadLetters { group, read_at, dead_letters }
        }
        Op::Seek { group, lag, topic, to } => {
            let (group, read_at, rows) = read(group, lag, &|at| at.0 == topic && to <= at.1);
            let totals = rows.iter().map(|row| DeadLetterTotals::one(row.n_bytes())).sum();
            let dead_letters = DeadLetterCount { read_at, totals };
            Command::Seek {
                group,
                topic: TopicId::new(topic),
                to: Offset::new(to),
                dead_letters,
                keeps_state: false,
                emits: ReplayEmits::Again,
            }
        }
        Op::Edit { group, lag, topic, offset, payload, is_other } => {
            // Any dead letter of the group is edited, because there are few.
            let (group, read_at, rows) = read(group, lag, &|_| true);
            let row =
                rows.into_iter().cycle().nth(offset as usize).unwrap_or_else(|| made_up(topic));
            let records = edited_records(row.topic, &payload, is_other);
            let n_bytes_before = row.n_bytes();
            let edited = row.edited(records);
            Command::EditDeadLetter { group, read_at, n_bytes_before, edited }
        }
        other => panic!("{other:?} reads no dead letters"),
    }
}

/// A dead letter of a topic that never exists.
fn made_up(topic: u32) -> DeadLetterRow {
    DeadLetterRow {
        topic: TopicId::new(1_000 + topic),
        offset: Offset::ZERO,
        reason: DeadReason::Fatal,
        message: String::new(),
        attempts: 1,
        dead_at_ms: 7,
        added_at: LogIndex::ZERO,
        records: plain_records(1_000 + topic, 1),
        original: None,
        journal: None,
        steps_discarded_ms: 0,
        is_cancelling: false,
        trace: None,
    }
}

/// The dead letters in a store, by group and key.
type StoredDeadLetters = BTreeMap<(GroupId, Bytes), DeadLetterRow>;

/// Makes the write of an effect. `false`: the effect is no write of dead letters.
fn write_dead_letters(rows: &mut StoredDeadLetters, effect: &Effect) -> bool {
    match effect {
        Effect::Write(StoreWrite::Put { table: Table::DeadLetters(group), key, value }) => {
            rows.insert((*group, key.clone()), DeadLetterRow::parse(value).unwrap());
        }
        Effect::Write(StoreWrite::Delete { table: Table::DeadLetters(group), key }) => {
            rows.remove(&(*group, key.clone())).unwrap();
        }
        Effect::Write(StoreWrite::DeleteRange { table: Table::DeadLetters(group), keys }) => {
            rows.retain(|(of, key), _| of != group || !keys.contains(key));
        }
        _ => return false,
    }
    true
}

fn purge_point(n_back: usize, model: &Model) -> LogIndex {
    let index = model.checkpoints().get(n_back).copied();
    index.unwrap_or(LogIndex::new(n_back as u64))
}

fn event_refs(event_refs: &[(u32, u64)]) -> Vec<TopicOffset> {
    event_refs
        .iter()
        .map(|&(topic, offset)| TopicOffset::new(TopicId::new(topic), Offset::new(offset)))
        .collect()
}

fn epoch(model: &Model, group: u32, n_ago: Fence) -> GroupEpoch {
    GroupEpoch::new(model.epoch(GroupId::new(group)).saturating_sub(n_ago))
}

/// Most of these events have one of a few ids, so they repeat within a batch and between batches.
fn records_with_chosen_ids(
    topic: TopicId,
    n_events: u32,
    producer: ProducerId,
    sequence: Sequence,
) -> Bytes {
    let mut rng = SplitMix::new(sequence.get() << 8 | u64::from(n_events));
    let mut builder = RecordsBuilder::with_capacity(0);
    for _ in 0..2 * n_events {
        let id = format!("c{}", rng.below(12));
        let check = DuplicateCheck::of_id(rng.below(4) != 0);
        let payload = &b"ppp"[rng.below(3) as usize..];
        let event =
            NewEvent { id: &id, kind: "t.v1", key: b"k", time_ms: 0, headers: b"", payload };
        builder.push_with(&event, check);
    }
    builder.finish(topic, producer, sequence)
}

/// Records without a producer, as in a transaction or a dead letter.
fn plain_records(topic: u32, n_events: u32) -> Bytes {
    records(TopicId::new(topic), n_events, ProducerId::NONE, Sequence::new(0))
}

/// The same, for events that are appended to the topic later.
fn scheduled_records(topic: u32, n_events: u32) -> Bytes {
    let plain = Records::parse(plain_records(topic, n_events)).unwrap();
    let mut builder = RecordsBuilder::with_capacity(0);
    plain.events().for_each(|event| builder.push(&event.unwrap().as_new()));
    builder.mark_scheduled();
    builder.finish(TopicId::new(topic), ProducerId::NONE, Sequence::new(0))
}

/// The event of `plain_records` with another payload, or another id.
fn edited_records(topic: TopicId, payload: &[u8], is_other: bool) -> Bytes {
    let plain = plain_records(topic.get(), 1);
    let event = Records::parse(plain).unwrap().events().next().unwrap().unwrap();
    let id = if is_other { "another" } else { event.id() };
    let mut builder = RecordsBuilder::with_capacity(0);
    builder.push(&NewEvent { id, payload, ..event.as_new() });
    builder.finish(topic, ProducerId::NONE, Sequence::new(0))
}

/// Start of the section's body, computed independently of the parser.
fn next_at(at: &mut usize, body: &Bytes) -> u32 {
    *at += SECTION_HEADER_BYTES;
    let begin = *at as u32;
    *at += body.len();
    begin
}

/// Applies entries to the model and to two replicas, and compares all three. One replica is
/// restarted from its checkpoint repeatedly. A checkpoint is a clone and must not change with its
/// original. Reports every effect to `report`.
fn compare(entries: Entries, report: &mut impl FnMut(&Effect)) -> StateMachine {
    compare_doctored(entries, |_| {}, report)
}

/// Like [`compare`], but the replicas get each operation after `doctor` has changed it.
fn compare_doctored(
    entries: Entries,
    doctor: fn(&mut Op),
    report: &mut impl FnMut(&Effect),
) -> StateMachine {
    let mut model = Model::default();
    let mut state = StateMachine::new();
    let mut restarted = StateMachine::new();
    let mut checkpoint = (state.for_checkpoint(), state.encode());
    let mut dead_letters = StoredDeadLetters::new();
    for (number, Entry { step_ms, ops, restarts }) in (1..).zip(entries) {
        let index = LogIndex::new(number);
        model.begin(index, step_ms);
        let mut builder = EntryBuilder::with_capacity(0);
        let mut at = ENTRY_HEADER_BYTES;
        for op in &ops {
            let mut doctored = op.clone();
            doctor(&mut doctored);
            let (kind, body) = section(op, &model);
            builder.push(kind, &section(&doctored, &model).1);
            model.apply(next_at(&mut at, &body), kind, body);
        }
        model.finish();
        let data = builder.finish(NodeId::new(1), model.ts_ms(), 0);

        let mut effects = Vec::new();
        state.apply(index, &data, &mut effects).unwrap();
        let mut others = effects.clone();
        others.retain(|effect| !write_dead_letters(&mut dead_letters, effect));
        assert_eq!(&others, model.effects());
        let stored = dead_letters.iter().map(|((group, _), row)| (*group, row.clone()));
        assert_eq!(stored.collect::<Vec<_>>(), model.read_dead(0).1);
        assert_eq!(state.groups().snapshots(), model.snapshots());
        model.compare_views(&state);
        for effect in &effects {
            if let Effect::Accepted(accepted) = effect {
                let at = (accepted.at + accepted.n_skipped_bytes) as usize + RECORDS_HEADER_BYTES;
                let mut run = Vec::new();
                accepted.records.encode(&mut run);
                assert!(data[at..].starts_with(&run[RECORDS_HEADER_BYTES..]));
            }
            report(effect);
        }

        let mut again: Vec<Effect> = Vec::new();
        restarted.apply(index, &data, &mut again).unwrap();
        assert_eq!(again, effects);
        if restarts {
            let (clone, bytes) = &checkpoint;
            assert_eq!(clone.encode(), *bytes, "the clone changed with its original");
            checkpoint = (state.for_checkpoint(), state.encode());
            restarted = StateMachine::decode(&restarted.encode()).unwrap();
            assert_eq!(restarted, state);
            assert_eq!(restarted.encode(), checkpoint.1);
        }
    }
    state
}

/// All kinds of effects, with the reason if something was refused.
const KINDS: &[&str] = &[
    "Accepted",
    "BatchReply Duplicate",
    "BatchReply ResultExpired",
    "BatchReply Malformed",
    "BatchReply NoSuchTopic",
    "BatchReply OffsetRange",
    "BatchReply ProducerExpired",
    "BatchReply SequenceGap",
    "Checkpoint",
    "CommandApplied DeadLettersChanged",
    "CommandApplied DeadLettersFull",
    "CommandApplied Discarded",
    "CommandApplied Done",
    "CommandApplied Group",
    "CommandApplied GroupInUse",
    "CommandApplied HasDeadLetters",
    "CommandApplied OutdatedJoin",
    "CommandApplied Malformed",
    "CommandApplied NoSuchDeadLetter",
    "CommandApplied NoSuchGroup",
    "CommandApplied NoSuchOffset",
    "CommandApplied NoSuchTopic",
    "CommandApplied NoSuchType",
    "CommandApplied NotACheckpoint",
    "CommandApplied NotOnlyPayload",
    "CommandApplied Redriven",
    "CommandApplied Retried",
    "CommandApplied ScheduleChanged",
    "CommandApplied Scheduled",
    "CommandApplied StaleIncarnation",
    "CommandApplied Topic",
    "CommandApplied TopicInUse",
    "Discarded",
    "Failed",
    "GroupChanged",
    "GroupRemoved",
    "Lost",
    "MembersChanged",
    "OutcomeRefused AlreadySettled",
    "OutcomeRefused DeadLettersFull",
    "OutcomeRefused NoSuchEvent",
    "OutcomeRefused StaleEpoch",
    "Paused",
    "Missed",
    "Purge",
    "RetentionChanged",
    "Redriven",
    "RetryNow",
    "SeekApplied",
    "Settled",
    "TopicCreated",
    "TopicRemoved",
    "Write",
];

fn kind(effect: &Effect) -> String {
    let text = match effect {
        Effect::BatchReply(BatchReply { duplicates, .. }) if !duplicates.is_empty() => {
            "BatchReply Duplicate".to_owned()
        }
        Effect::BatchReply(BatchReply { result: Ok(offsets), .. }) => {
            format!("BatchReply {offsets:?}")
        }
        Effect::BatchReply(BatchReply { result: Err(why), .. }) => format!("BatchReply {why:?}"),
        Effect::CommandApplied { reply: Ok(reply), .. } => format!("CommandApplied {reply:?}"),
        Effect::CommandApplied { reply: Err(why), .. } => format!("CommandApplied {why:?}"),
        Effect::OutcomeRefused { why, .. } => format!("OutcomeRefused {why:?}"),
        other => format!("{other:?}").replace(['(', ' '], "{"),
    };
    text.split(" {").next().and_then(|text| text.split(['(', '{']).next()).unwrap().to_owned()
}

/// The comparison must be able to fail. Each doctored operation makes the replicas behave as if they
/// had a bug, while the model gets the true operation.
#[test]
#[ignore = "takes seconds"]
fn model_detects_a_state_that_misbehaves() {
    type Misbehaviour = (&'static str, fn(&mut Op));
    let misbehaviours: [Misbehaviour; 4] = [
        ("scheduled events are removed after an outdated read", |op| {
            if let Op::RemoveScheduled { n_since, .. } = op {
                *n_since = 0;
            }
        }),
        ("a batch is accepted after a gap", |op| {
            if let Op::Records { behind, .. } = op {
                *behind = 3.max(*behind);
            }
        }),
        ("an ack also settles all earlier events", |op| {
            if let Op::Acks { ranges, .. } = op {
                ranges.iter_mut().for_each(|range| *range = (0, range.0 as u32 + range.1));
            }
        }),
        ("an outcome of an earlier epoch counts", |op| {
            if let Op::Transaction { fence, .. } | Op::DeadLetter { fence, .. } = op {
                *fence = 0;
            }
        }),
    ];
    for (name, doctor) in misbehaviours {
        let mut runner = TestRunner::deterministic();
        let is_detected = (0..200).any(|_| {
            let entries = entries().new_tree(&mut runner).unwrap().current();
            catch_unwind(|| drop(compare_doctored(entries, doctor, &mut |_| {}))).is_err()
        });
        assert!(is_detected, "the model did not notice that {name}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(debug_assertions) { 16 } else { 128 }))]

    /// The state must behave like the naive model, which keeps plain sets and complete histories.
    #[test]
    fn state_behaves_like_the_model(entries in entries()) {
        drop(compare(entries, &mut |_| {}));
    }

    /// No malformed section may make a replica panic, because all replicas would, at every start.
    #[test]
    fn applying_arbitrary_sections_never_panics(sections in prop::collection::vec(
        (0_usize..4, prop::collection::vec(prop_oneof![Just(0_u8), 0_u8..4, any::<u8>()], 0..64)),
        0..9,
    )) {
        let mut builder = EntryBuilder::with_capacity(0);
        let setup = Command::CreateGroup { name: group_name(0), topics: vec![topic_name(0)], start: GroupStart::Now, types: DeclaredTypes::default(), credential: None };
        builder.push(SectionKind::Command, &setup.encode());
        let kinds = [
            SectionKind::Records,
            SectionKind::Acks,
            SectionKind::Transaction,
            SectionKind::Command,
        ];
        for (kind_idx, bytes) in sections {
            builder.push(kinds[kind_idx], &bytes);
        }
        let data = builder.finish(NodeId::new(1), 1, 0);
        let mut state = StateMachine::new();
        state.apply(LogIndex::new(1), &data, &mut Vec::new()).unwrap();
        prop_assert_eq!(StateMachine::decode(&state.encode()), Ok(state));
    }

}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(debug_assertions) { 4 } else { 24 }))]

    /// A corrupt checkpoint must not make a replica panic, and a state that still decodes must be
    /// encodable again. The test flips bits of states with a long history.
    #[test]
    fn decoding_corrupt_checkpoints_never_panics(
        bytes in any::<Vec<u8>>(),
        entries in entries(),
        flips in prop::collection::vec((any::<prop::sample::Index>(), 1_u8..), 32),
    ) {
        let _ = StateMachine::decode(&[b"TDG8\x01\0", &bytes[..]].concat());
        let whole = compare(entries, &mut |_| {}).encode();
        for (at, flip) in flips {
            let mut flipped = whole.clone();
            flipped[at.index(whole.len())] ^= flip;
            if let Ok(state) = StateMachine::decode(&flipped) {
                prop_assert_eq!(StateMachine::decode(&state.encode()), Ok(state));
            }
        }
    }
}

mod slow {
    use super::*;

    /// A kind of effect that never occurs is not compared, so all of them must occur. The runs are
    /// deterministic.
    #[test]
    #[ignore = "slow"]
    fn random_entries_cause_every_kind_of_effect() {
        let mut runner = TestRunner::deterministic();
        let mut seen: BTreeMap<String, u32> = BTreeMap::new();
        let mut n_purged = 0;
        let mut n_edited = 0;
        for run in 0..330 {
            let entries = if run < 300 { entries().boxed() } else { dead_letter_entries().boxed() };
            let entries = entries.new_tree(&mut runner).unwrap().current();
            let mut rows = StoredDeadLetters::new();
            let state = compare(entries, &mut |effect| {
                *seen.entry(kind(effect)).or_default() += 1;
                write_dead_letters(&mut rows, effect);
            });
            n_edited += rows.values().filter(|row| row.original.is_some()).count();
            n_purged += state.topics().all().filter(|topic| topic.start > Offset::ZERO).count();
        }
        assert!(n_purged > 20, "too few trims deleted events: {n_purged}");
        assert!(seen["Redriven"] > 20, "too few dead letters were redriven: {seen:#?}");
        assert!(n_edited > 5, "too few dead letters were edited: {n_edited}");
        let missing: Vec<_> = KINDS.iter().filter(|&&kind| !seen.contains_key(kind)).collect();
        assert!(missing.is_empty(), "never occurred: {missing:?}; seen: {seen:#?}");
    }
}
