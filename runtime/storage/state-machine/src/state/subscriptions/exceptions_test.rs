//! The outcomes that a subscription derives must match a model that stores one outcome per event.

use proptest::prelude::*;
use tidings_types::id::TypeHash;
use tidings_types::layout::acks::{AckKind, Acks, Exception, IgnoredEvent, ack_ranges};
use tidings_types::layout::command::ReplayEmits;
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::ALL_EXCEPTION_RANGES_MAX;
use tidings_types::offset::{Offset, TopicOffset};

use crate::state::StateMachine;
use crate::state::groups::table::group_mut;
use crate::state::replays::marks::LIMIT_EVERY_ENTRIES;
use crate::state::subscriptions::queries::EventState;
use crate::support_test::{GROUP, TOPIC, apply, event_state, with_events};

const N_EVENTS: u64 = 24;

#[derive(Clone, Debug)]
enum Op {
    /// One section. Some of its events may already be settled.
    Ack(Vec<(u64, AckKind)>),
    Settle(u64, Exception),
    Seek(u64),
    Shrink(usize),
}

fn op() -> impl Strategy<Value = Op> {
    let kind = prop::sample::select(vec![AckKind::Handled, AckKind::Ignored, AckKind::Skipped]);
    let exception = prop::sample::select(vec![Exception::Cancelled, Exception::DeadLettered]);
    let acks = prop::collection::btree_map(0..N_EVENTS, kind, 1..5);
    prop_oneof![
        20 => acks.prop_map(|acks| Op::Ack(acks.into_iter().collect())),
        8 => (0..N_EVENTS, exception).prop_map(|(offset, exception)| Op::Settle(offset, exception)),
        3 => (0..=N_EVENTS).prop_map(Op::Seek),
        1 => (0..6_usize).prop_map(Op::Shrink),
    ]
}

fn at(offset: u64) -> TopicOffset {
    TopicOffset::new(TOPIC, Offset::new(offset))
}

fn type_at(offset: u64) -> TypeHash {
    TypeHash::new(offset as u32 % 3)
}

fn exception_at(state: &StateMachine, offset: u64) -> Option<Exception> {
    state.subscriptions().exception_of(GROUP, at(offset), type_at(offset))
}

fn is_open(state: &StateMachine, offset: u64) -> bool {
    event_state(state, offset) != EventState::Settled
}

fn ack(state: &mut StateMachine, events: &[(u64, AckKind)]) {
    let mut offsets = events.iter().map(|&(offset, _)| Offset::new(offset)).collect();
    let mut acks = Acks {
        group: GROUP,
        topic: TOPIC,
        ranges: ack_ranges(&mut offsets),
        failed_attempts: Vec::new(),
        ignored: Vec::new(),
        skipped: Vec::new(),
        handled_types: Vec::new(),
        are_gaps: false,
    };
    for &(number, kind) in events {
        let offset = Offset::new(number);
        let type_hash = type_at(number);
        if kind == AckKind::Ignored {
            acks.ignored.push(IgnoredEvent { offset, type_hash });
        } else if !acks.handled_types.contains(&type_hash) {
            acks.handled_types.push(type_hash);
        }
        if kind == AckKind::Skipped {
            acks.skipped.push(offset);
        }
    }
    apply(state, SectionKind::Acks, &acks.encode());
}

proptest! {
    #[test]
    fn outcomes_are_exact_until_they_are_forgotten(ops in prop::collection::vec(op(), 0..40)) {
        let mut state = with_events(N_EVENTS as u32);
        let mut model = [Some(Exception::NeverDelivered); N_EVENTS as usize];
        for op in ops {
            match op {
                Op::Ack(events) => {
                    for &(offset, kind) in events.iter().filter(|(offset, _)| is_open(&state, *offset)) {
                        let expected = &mut model[offset as usize];
                        *expected = match kind {
                            AckKind::Handled => None,
                            AckKind::Skipped => Some(Exception::Skipped),
                            // An event stays handled if a replay ignores it.
                            AckKind::Ignored => expected.and(Some(Exception::Ignored)),
                        };
                    }
                    ack(&mut state, &events);
                }
                Op::Settle(offset, exception) if is_open(&state, offset) => {
                    let group = group_mut(&mut state.groups, GROUP).unwrap();
                    group.settle_unhandled(at(offset), exception, &mut state.quota);
                    model[offset as usize] = Some(exception);
                }
                Op::Settle(..) => {}
                Op::Seek(to) => {
                    let group = group_mut(&mut state.groups, GROUP).unwrap();
                    group.seek(at(to), ReplayEmits::Once, &state.topics, &mut state.quota).unwrap();
                }
                Op::Shrink(n_ranges_max) => {
                    let group = group_mut(&mut state.groups, GROUP).unwrap();
                    let exceptions = &mut group.subscriptions.get_mut(&TOPIC).unwrap().exceptions;
                    exceptions.shrink_to(n_ranges_max);
                    for (offset, expected) in (0..).zip(&mut model) {
                        if exceptions.get(Offset::new(offset)) == Some(Exception::Unknown) {
                            *expected = Some(Exception::Unknown);
                        }
                    }
                }
            }
            for offset in (0..N_EVENTS).filter(|&offset| !is_open(&state, offset)) {
                prop_assert_eq!(exception_at(&state, offset), model[offset as usize], "at {}", offset);
            }
        }
        prop_assert_eq!(&StateMachine::decode(&state.encode()).unwrap().groups, &state.groups);
    }
}

/// Many services handle only some of a topic's types. That must not grow the state.
#[test]
fn handled_and_ignored_events_take_no_space() {
    let mut state = with_events(3_000);
    let mut sizes = Vec::new();
    for first in (0..3_000).step_by(3) {
        let kinds = [AckKind::Handled, AckKind::Ignored, AckKind::Handled];
        ack(&mut state, &(first..).zip(kinds).collect::<Vec<_>>());
        sizes.push(state.encode().len());
    }
    assert_eq!(sizes.first(), sizes.last());
    assert_eq!([0, 1].map(|offset| exception_at(&state, offset)), [None, Some(Exception::Ignored)]);
}

#[test]
#[ignore = "takes seconds"]
fn beyond_the_limit_old_outcomes_are_unknown_and_replays_still_work() {
    let n_events = 2 * ALL_EXCEPTION_RANGES_MAX as u64 + 2;
    let mut state = with_events(n_events as u32);
    let kinds = [AckKind::Handled, AckKind::Skipped].into_iter().cycle();
    for events in (0..n_events).zip(kinds).collect::<Vec<_>>().chunks(10_000) {
        ack(&mut state, events);
    }
    for _ in 0..LIMIT_EVERY_ENTRIES {
        ack(&mut state, &[]);
    }
    let unknown = Some(Exception::Unknown);
    let expected = [unknown, unknown, None, Some(Exception::Skipped)];
    assert_eq!([0, 1, 2, 3].map(|offset| exception_at(&state, offset)), expected);
    assert_eq!(state.replays().check_full_replay(GROUP, ReplayEmits::Once), Ok(()));
}
