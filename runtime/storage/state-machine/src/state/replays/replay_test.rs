//! After a seek, each event must have emitted exactly once, whatever had become of it before.

use bytes::Bytes;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::id::{ProducerId, Sequence, TypeHash};
use tidings_types::layout::acks::{Acks, Exception, IgnoredEvent, ack_ranges};
use tidings_types::layout::cancellation::{CancelEvents, CancelledEvent};
use tidings_types::layout::command::{Command, DeadLetter, DeadReason, ReplayEmits};
use tidings_types::layout::dead_letter::{DeadLetterCount, DeadLetterRow};
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::transaction::Transaction;
use tidings_types::layout::transfer::ReplayMark;
use tidings_types::limits::{ALL_REPLAY_MARKS_MAX, REPLAY_TYPES_MAX, UNHANDLED_RANGES_MAX};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::state::groups::table::group_mut;
use crate::state::replays::marks::{LIMIT_EVERY_ENTRIES, SilenceRefused};
use crate::state::subscriptions::queries::EventState;
use crate::support_test::{
    GROUP, TOPIC, ack, add_dead_letter, apply, command, create_group, event_state, names, redrive,
    with_events,
};

fn one_event() -> Bytes {
    records(TOPIC, 1, ProducerId::NONE, Sequence::new(0))
}

fn at(offset: u64) -> TopicOffset {
    TopicOffset::new(TOPIC, Offset::new(offset))
}

fn epoch(state: &StateMachine) -> GroupEpoch {
    state.groups().all().next().unwrap().epoch
}

fn has_emitted(effects: &[Effect]) -> bool {
    effects.iter().any(|effect| matches!(effect, Effect::Accepted(_)))
}

/// Lets the handler of an event succeed and emit. Returns whether the emitted event is stored.
fn handle(state: &mut StateMachine, offset: u64) -> bool {
    let transaction = Transaction {
        group: GROUP,
        topic: TOPIC,
        offset: Offset::new(offset),
        type_hash: TypeHash::default(),
        epoch: epoch(state),
        emitted: vec![one_event()],
    };
    let effects = apply(state, SectionKind::Transaction, &transaction.encode());
    assert_eq!(event_state(state, offset), EventState::Settled);
    has_emitted(&effects)
}

/// Makes an event a dead letter with a reaction. Returns whether the event of that reaction is stored.
fn give_up(state: &mut StateMachine, offset: u64) -> bool {
    let dead_letter = DeadLetter {
        group: GROUP,
        topic: TOPIC,
        offset: Offset::new(offset),
        epoch: epoch(state),
        reason: DeadReason::Fatal,
        message: "failed".to_owned(),
        attempts: 1,
        records: one_event().to_vec(),
        trace: None,
    };
    let emitted = vec![one_event().into()];
    let add = Command::AddDeadLetter { dead_letter, wall_ms: 7, is_forced: false, emitted };
    let effects = apply(state, SectionKind::Command, &add.encode());
    assert_eq!(event_state(state, offset), EventState::Settled);
    has_emitted(&effects)
}

/// Moves the group to an offset that is not above any of its dead letters.
fn seek(state: &mut StateMachine, to: u64, emits: ReplayEmits) -> Result<CommandReply, Refused> {
    let totals = state.groups[&GROUP].dead_letters.stored();
    let dead_letters = DeadLetterCount { read_at: state.applied(), totals };
    let to = Offset::new(to);
    command(
        state,
        Command::Seek { group: GROUP, topic: TOPIC, to, dead_letters, keeps_state: false, emits },
    )
}

fn dead_letter(state: &mut StateMachine, offset: u64) -> DeadLetterRow {
    add_dead_letter(state, offset, &one_event()).unwrap()
}

fn cancel(state: &mut StateMachine, offset: u64) {
    let events = CancelEvents {
        group: GROUP,
        by: None,
        is_forced: false,
        key_hash: 0,
        timer_key: Bytes::new(),
        events: vec![CancelledEvent { event: at(offset), is_running: false, timer: None }],
    };
    command(state, Command::Cancel(events)).unwrap();
}

#[test]
fn only_events_that_have_succeeded_are_silent() {
    let mut state = with_events(7);
    assert!(handle(&mut state, 0));
    dead_letter(&mut state, 1);
    cancel(&mut state, 2);
    let rows = [dead_letter(&mut state, 3), dead_letter(&mut state, 4)];
    redrive(&mut state, GROUP, &rows).unwrap();
    assert!(handle(&mut state, 3));
    cancel(&mut state, 4);
    // The event at offset 5 stays unsettled.
    assert!(handle(&mut state, 6));

    assert_eq!(state.replays().n_silent_after_seek(GROUP, at(0), ReplayEmits::Once), Ok(3));
    seek(&mut state, 0, ReplayEmits::Once).unwrap();
    let mut state = StateMachine::decode(&state.encode()).unwrap();
    let emits = [0, 1, 3, 5, 6].map(|offset| handle(&mut state, offset));
    assert_eq!(emits, [false, true, false, true, false]);
}

#[test]
fn cancelled_events_stay_settled_through_any_seek() {
    let mut state = with_events(3);
    cancel(&mut state, 0);
    cancel(&mut state, 2);
    for emits in [ReplayEmits::Once, ReplayEmits::Again, ReplayEmits::Once] {
        seek(&mut state, 0, emits).unwrap();
        let settled = [0, 1, 2].map(|offset| event_state(&state, offset) == EventState::Settled);
        assert_eq!(settled, [true, false, true]);
        assert_eq!(state.replays().n_cancelled(GROUP, at(0)), 2);
        assert_eq!(state.replays().n_silent_after_seek(GROUP, at(0), ReplayEmits::Once), Ok(0));
    }
}

#[test]
fn forgetting_a_cancellation_is_remembered() {
    let mut state = with_events(7);
    dead_letter(&mut state, 1);
    cancel(&mut state, 3);
    dead_letter(&mut state, 5);
    for (n_marks, expected) in [(3, None), (1, Some(at(4))), (0, Some(at(4)))] {
        let found = group_mut(&mut state.groups, GROUP).unwrap();
        found.subscriptions.get_mut(&TOPIC).unwrap().marks.shrink_to(n_marks);
        assert_eq!(state.replays().lost_cancellations(GROUP, at(0)), expected);
        assert_eq!(state.replays().lost_cancellations(GROUP, at(4)), None);
    }
}

#[test]
fn events_that_a_seek_has_skipped_emit_later() {
    let mut state = with_events(3);
    assert!(handle(&mut state, 0));
    seek(&mut state, 2, ReplayEmits::Once).unwrap();
    assert!(handle(&mut state, 2));
    seek(&mut state, 0, ReplayEmits::Once).unwrap();
    assert_eq!([0, 1, 2].map(|offset| handle(&mut state, offset)), [false, true, false]);
}

#[test]
fn latest_seek_decides_whether_events_emit_again() {
    let silent_until =
        |state: &StateMachine| state.groups().all().next().unwrap().subscriptions[0].silent_until;
    let mut state = with_events(2);
    ack(&mut state, 0, 2);
    seek(&mut state, 0, ReplayEmits::Again).unwrap();
    assert_eq!(silent_until(&state), None);
    assert!(handle(&mut state, 0));

    seek(&mut state, 0, ReplayEmits::Once).unwrap();
    assert_eq!(silent_until(&state), Some(Offset::new(2)));
    assert_eq!([0, 1].map(|offset| handle(&mut state, offset)), [false, false]);
    assert_eq!(silent_until(&state), None);
}

#[test]
fn replay_repeats_no_reaction_to_a_dead_letter() {
    let mut state = with_events(3);
    assert!(handle(&mut state, 0));
    assert!(give_up(&mut state, 2));
    seek(&mut state, 0, ReplayEmits::Once).unwrap();
    assert_eq!([0, 1, 2].map(|offset| give_up(&mut state, offset)), [false, true, false]);
    seek(&mut state, 0, ReplayEmits::Again).unwrap();
    assert!(give_up(&mut state, 2));
}

#[test]
fn silent_seek_is_refused_where_the_marks_are_forgotten() {
    let n_ranges = UNHANDLED_RANGES_MAX as u64 + 1;
    let n_events = 2 * n_ranges;
    let mut state = with_events(1_000);
    while state.topics.end(TOPIC).get() < n_events {
        let section = records(TOPIC, 1_000, ProducerId::NONE, Sequence::new(0));
        apply(&mut state, SectionKind::Records, &section);
    }
    let found = group_mut(&mut state.groups, GROUP).unwrap();
    for number in 0..n_ranges {
        found.settle_unhandled(at(2 * number + 1), Exception::DeadLettered, &mut state.quota);
    }
    ack(&mut state, 0, n_events as u32);

    let forgotten = SilenceRefused::Forgotten { below: Offset::new(2) };
    assert_eq!(
        state.replays().n_silent_after_seek(GROUP, at(0), ReplayEmits::Once),
        Err(forgotten)
    );
    assert_eq!(
        state.replays().n_silent_after_seek(GROUP, at(2), ReplayEmits::Once),
        Ok(n_ranges - 1)
    );
    assert_eq!(seek(&mut state, 0, ReplayEmits::Once), Err(Refused::AppliesTwice));
    seek(&mut state, 0, ReplayEmits::Again).unwrap();
}

#[test]
fn silent_seek_is_refused_for_events_from_before_leaving_the_topic() {
    let mut state = with_events(3);
    assert!(handle(&mut state, 1));
    group_mut(&mut state.groups, GROUP).unwrap().leave_topic(TOPIC, &mut state.quota);
    create_group(&mut state, "group", &names("topic", 1)).unwrap();
    assert!(handle(&mut state, 0) && handle(&mut state, 2));
    assert_eq!(state.replays().repeating(0), []);

    assert_eq!(seek(&mut state, 0, ReplayEmits::Once), Err(Refused::AppliesTwice));
    seek(&mut state, 2, ReplayEmits::Once).unwrap();
    assert!(!handle(&mut state, 2));
}

#[test]
fn repeats_after_unsubscribing_and_returning_are_reported() {
    let mut state = with_events(2);
    assert!(handle(&mut state, 0));
    command(&mut state, Command::Unsubscribe { group: GROUP, topic: TOPIC }).unwrap();
    let mut state = StateMachine::decode(&state.encode()).unwrap();
    create_group(&mut state, "group", &names("topic", 1)).unwrap();
    assert!(handle(&mut state, 1));
    assert_eq!(state.replays().repeating(0), []);
    assert!(handle(&mut state, 0));
    assert_eq!(state.replays().repeating(0).len(), 1);
}

#[test]
fn silent_event_that_moves_into_an_emitting_replay_is_reported() {
    let mut state = with_events(2);
    assert!(handle(&mut state, 0));
    seek(&mut state, 0, ReplayEmits::Again).unwrap();
    let group = group_mut(&mut state.groups, GROUP).unwrap();
    let subscription = group.subscriptions.get_mut(&TOPIC).unwrap();
    subscription.adopt_mark(Offset::new(1), TypeHash::default(), ReplayMark::Silent);
    assert!(handle(&mut state, 0));
    assert_eq!(state.replays().repeating(0), []);
    assert!(handle(&mut state, 1));
    assert_eq!(state.replays().repeating(0).len(), 1);
}

/// Acks events whose type has no handler.
fn ignore(state: &mut StateMachine, offsets: impl Iterator<Item = u64>, type_hash: TypeHash) {
    let mut offsets: Vec<_> = offsets.map(Offset::new).collect();
    let ignored = offsets.iter().map(|&offset| IgnoredEvent { offset, type_hash }).collect();
    let acks = Acks {
        group: GROUP,
        topic: TOPIC,
        ranges: ack_ranges(&mut offsets),
        failed_attempts: Vec::new(),
        ignored,
        skipped: Vec::new(),
        handled_types: Vec::new(),
        are_gaps: false,
    };
    apply(state, SectionKind::Acks, &acks.encode());
}

#[test]
fn events_that_were_ignored_between_two_handlers_emit_in_a_replay() {
    let mut state = with_events(3);
    assert!(handle(&mut state, 0));
    ignore(&mut state, 1..2, TypeHash::default());
    assert!(handle(&mut state, 2));
    seek(&mut state, 0, ReplayEmits::Once).unwrap();
    assert_eq!([0, 1, 2].map(|offset| handle(&mut state, offset)), [false, true, false]);
    seek(&mut state, 0, ReplayEmits::Once).unwrap();
    assert_eq!([0, 1, 2].map(|offset| handle(&mut state, offset)), [false, false, false]);
}

#[test]
fn redriven_event_that_was_ignored_emits_in_a_replay() {
    let mut state = with_events(1);
    let row = dead_letter(&mut state, 0);
    redrive(&mut state, GROUP, &[row]).unwrap();
    ignore(&mut state, 0..1, TypeHash::default());
    seek(&mut state, 0, ReplayEmits::Once).unwrap();
    assert!(handle(&mut state, 0));
}

#[test]
fn ignored_type_takes_no_range_for_each_of_its_events() {
    let mut state = with_events(100);
    for offset in (0..100).step_by(2) {
        assert!(handle(&mut state, offset));
        ignore(&mut state, offset + 1..offset + 2, TypeHash::of("other.v1"));
    }
    assert!(state.groups[&GROUP].subscriptions[&TOPIC].marks.n_marks() <= 3);
}

#[test]
fn types_beyond_the_limit_lose_no_emitted_event() {
    let last = REPLAY_TYPES_MAX as u32;
    let mut state = with_events(last + 1);
    // The last type is the default, which `handle` reports.
    for number in 0..=last {
        let offset = u64::from(number);
        ignore(&mut state, offset..offset + 1, TypeHash::new(last - number));
    }
    seek(&mut state, 0, ReplayEmits::Once).unwrap();
    assert!(handle(&mut state, last.into()));
}

#[test]
fn marks_of_all_groups_are_limited_together() {
    let n_ranges = ALL_REPLAY_MARKS_MAX as u64 / 3 + 1;
    let mut state = with_events(1_000);
    for name in ["second", "third"] {
        create_group(&mut state, name, &names("topic", 1)).unwrap();
    }
    while state.topics.end(TOPIC).get() < 2 * n_ranges {
        let section = records(TOPIC, 1_000, ProducerId::NONE, Sequence::new(0));
        apply(&mut state, SectionKind::Records, &section);
    }
    for group in Vec::from_iter(state.groups.keys().copied()) {
        let found = group_mut(&mut state.groups, group).unwrap();
        for number in 0..n_ranges {
            found.settle_unhandled(at(2 * number + 1), Exception::DeadLettered, &mut state.quota);
        }
    }
    assert_eq!(state.replays().n_silent_after_seek(GROUP, at(0), ReplayEmits::Once), Ok(0));
    for _ in 0..LIMIT_EVERY_ENTRIES {
        apply(&mut state, SectionKind::Records, &one_event());
    }
    let forgotten = SilenceRefused::Forgotten { below: Offset::new(2) };
    assert_eq!(
        state.replays().n_silent_after_seek(GROUP, at(0), ReplayEmits::Once),
        Err(forgotten)
    );
}
