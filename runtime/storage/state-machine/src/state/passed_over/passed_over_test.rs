//! Which passed-over events a declaration makes due, and what the leader's command does with them.

use std::time::Duration;

use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, ProducerId, Sequence, TypeHash};
use tidings_types::layout::acks::{Acks, IgnoredEvent, NextAttempt, ack_ranges};
use tidings_types::layout::catch_up::{CatchUpChange, CatchUpFate, FoundEvents, TopicType};
use tidings_types::layout::command::{Command, DeadReason, DeclaredTypes, GroupStart, ReplayEmits};
use tidings_types::layout::dead_letter::DeadLetterCount;
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::GROUP_PASSED_OVER_TYPES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::retention::{Retention, TopicRetention};
use tidings_types::version::ClusterVersion;

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::state::passed_over;
use crate::state::subscriptions::queries::EventState;
use crate::support_test::{GROUP, TOPIC, ack, apply, command, event_state, filters};

const MINUTE_MS: u64 = 60_000;

fn declare(state: &mut StateMachine, name: &str, kind: &str) {
    let create = Command::CreateGroup {
        name: GroupName::new(name).unwrap(),
        topics: vec![TopicName::new("topic").unwrap()],
        start: GroupStart::Earliest,
        types: DeclaredTypes::Add(filters("topic", [kind])),
        credential: None,
    };
    command(state, create).unwrap();
}

/// A group that handles the type `old`, with ten events.
fn cluster_of(version: ClusterVersion) -> StateMachine {
    let mut state = StateMachine::new();
    command(&mut state, Command::RaiseVersion(version)).unwrap();
    declare(&mut state, "group", "old");
    let section = records(TOPIC, 10, ProducerId::NONE, Sequence::new(0));
    apply(&mut state, SectionKind::Records, &section);
    state
}

fn cluster() -> StateMachine {
    cluster_of(ClusterVersion::SECOND)
}

fn new_type() -> TopicType {
    TopicType { topic: TOPIC, type_hash: TypeHash::of("new") }
}

/// Acks events of the type `new` without a handler.
fn pass_over(state: &mut StateMachine, offsets: &[u64]) -> Vec<Effect> {
    let mut offsets: Vec<_> = offsets.iter().copied().map(Offset::new).collect();
    let type_hash = new_type().type_hash;
    let acks = Acks {
        group: GROUP,
        topic: TOPIC,
        ignored: offsets.iter().map(|&offset| IgnoredEvent { offset, type_hash }).collect(),
        ranges: ack_ranges(&mut offsets),
        failed_attempts: Vec::new(),
        skipped: Vec::new(),
        handled_types: Vec::new(),
        are_gaps: false,
    };
    apply(state, SectionKind::Acks, &acks.encode())
}

fn finish_command(state: &StateMachine, from: u64, events: &[(u64, CatchUpFate)]) -> Command {
    let events = events.iter().map(|&(offset, fate)| (Offset::new(offset), fate));
    let found = vec![FoundEvents::new(new_type(), Offset::new(from), events)];
    let change = CatchUpChange::Finish { read_at: state.applied(), found };
    Command::CatchUp { group: GROUP, change }
}

fn finish(state: &mut StateMachine, from: u64, events: &[(u64, CatchUpFate)]) {
    let finish = finish_command(state, from, events);
    command(state, finish).unwrap();
}

/// The first offset, the end and the number of the due events.
fn due(state: &StateMachine) -> Option<[u64; 3]> {
    let due = state.passed_over().due(GROUP).pop()?;
    Some([due.offsets.start.get(), due.offsets.end.get(), due.n_events])
}

fn next_attempt(state: &StateMachine, offset: u64) -> Option<NextAttempt> {
    match event_state(state, offset) {
        EventState::Waiting { next, .. } => Some(next),
        _ => None,
    }
}

/// A leader that is elected in the middle must hold the group too, and a repeated command must not deliver twice.
#[test]
fn a_declaration_unsettles_the_passed_over_events_once() {
    let mut state = cluster();
    pass_over(&mut state, &[0, 2, 3]);
    ack(&mut state, 1, 1);
    assert_eq!(due(&state), None);
    declare(&mut state, "group", "new");
    let mut state = StateMachine::decode(&state.encode()).unwrap();
    assert_eq!(due(&state), Some([0, 4, 3]));
    assert_eq!(*state.groups().snapshots()[0].due_types, [new_type()]);
    assert_eq!(state.group_by_id(GROUP).unwrap().subscriptions[0].lag, 9);

    let fates = [(0, CatchUpFate::DeadLetter), (2, CatchUpFate::Deliver), (3, CatchUpFate::Leave)];
    let finish = finish_command(&state, 0, &fates);
    command(&mut state, finish.clone()).unwrap();
    let given_up = NextAttempt::GivenUp(DeadReason::WaitedTooLong);
    let attempts = [0, 1, 2, 3].map(|offset| next_attempt(&state, offset));
    assert_eq!(attempts, [Some(given_up), None, Some(NextAttempt::NOW), None]);
    assert_eq!((due(&state), state.passed_over().missed()), (None, Vec::new()));
    state.check_invariants();

    ack(&mut state, 2, 1);
    command(&mut state, finish).unwrap();
    assert_eq!(event_state(&state, 2), EventState::Settled);
    let exception = |offset| {
        let event = TopicOffset::new(TOPIC, Offset::new(offset));
        state.subscriptions().exception_of(GROUP, event, new_type().type_hash)
    };
    assert!(exception(2).is_none() && exception(3).is_some(), "only the request stays ignored");
}

#[test]
fn only_a_named_service_that_names_the_type_claims_it() {
    for (other, kind, is_due) in
        [("other", "new", false), ("other", "*", true), ("other.n1", "new", true)]
    {
        let mut state = cluster();
        declare(&mut state, other, kind);
        pass_over(&mut state, &[0]);
        assert_eq!(state.added.passed_over.is_empty(), !is_due, "{other} {kind}");
        declare(&mut state, "group", "new");
        assert_eq!(due(&state).is_some(), is_due, "{other} {kind}");
    }
}

/// What counts is who had a handler when the event was passed over, and not who has one at the declaration.
#[test]
fn another_service_claims_only_the_events_of_its_time() {
    let mut state = cluster();
    pass_over(&mut state, &[0]);
    declare(&mut state, "other", "new");
    pass_over(&mut state, &[1]);
    let mut early = state.clone();
    declare(&mut early, "group", "new");
    assert_eq!(due(&early), Some([0, 1, 1]));

    command(&mut state, Command::RemoveGroup { group: GroupId::new(2) }).unwrap();
    pass_over(&mut state, &[2]);
    declare(&mut state, "group", "new");
    assert_eq!(due(&state), Some([2, 3, 1]));
}

#[test]
fn older_events_are_missed_until_an_operator_includes_them() {
    let mut state = cluster();
    pass_over(&mut state, &[0, 1]);
    state.ts_ms += 2 * MINUTE_MS;
    pass_over(&mut state, &[2]);
    state.ts_ms += 59 * MINUTE_MS;
    declare(&mut state, "group", "new");
    assert_eq!(due(&state), Some([2, 3, 1]));
    finish(&mut state, 2, &[(2, CatchUpFate::Deliver)]);
    let missed = state.passed_over().missed().pop().unwrap();
    assert_eq!((missed.n_events, missed.event_type.as_deref()), (2, Some("new")));

    let change = CatchUpChange::IncludeMissed { topic: TOPIC };
    command(&mut state, Command::CatchUp { group: GROUP, change }).unwrap();
    assert_eq!((due(&state), state.passed_over().missed()), (Some([0, 2, 2]), Vec::new()));
}

#[test]
fn passed_over_events_outlast_their_age_for_an_hour_but_no_size_limit() {
    let mut state = cluster();
    apply(&mut state, SectionKind::Records, &records(TOPIC, 1, ProducerId::NONE, Sequence::new(0)));
    pass_over(&mut state, &[0]);
    ack(&mut state, 1, 10);
    let retention = Retention { age: Duration::from_secs(60), ..Retention::FOREVER };
    let n_expired = |own, minutes| {
        let now_ms = state.ts_ms + minutes * MINUTE_MS;
        state.retention().expired_with(TOPIC, own, &retention, now_ms).n_events
    };
    let plain = TopicRetention::default();
    assert_eq!([n_expired(plain, 59), n_expired(plain, 61)], [0, 11]);
    assert_eq!(n_expired(TopicRetention { bytes: Some(0), ..plain }, 2), 11);
    assert_eq!(n_expired(TopicRetention { drops: true, ..plain }, 2), 11);
}

/// The old version can still have events in flight when the new one declares their type.
#[test]
fn a_late_ack_outdates_the_search_or_starts_another_one() {
    let mut state = cluster();
    declare(&mut state, "group", "new");
    let effects = pass_over(&mut state, &[0]);
    let holds = |effect: &Effect| matches!(effect, Effect::GroupChanged(snapshot) if *snapshot.due_types == [new_type()]);
    assert!(effects.iter().any(holds));
    let outdated = finish_command(&state, 0, &[(0, CatchUpFate::Deliver)]);
    pass_over(&mut state, &[1]);
    command(&mut state, outdated).unwrap();
    assert_eq!((due(&state), next_attempt(&state, 0)), (Some([0, 2, 2]), None));

    // A member that keeps passing the event over must not hold its group forever.
    let mut n_rounds = 0;
    while due(&state).is_some() {
        n_rounds += 1;
        assert!(n_rounds < 100);
        finish(&mut state, 0, &[(0, CatchUpFate::Deliver)]);
        pass_over(&mut state, &[0]);
    }
    assert!(n_rounds > 1);
}

#[test]
fn events_that_are_ignored_on_purpose_or_sought_again_are_not_due() {
    let ignore = CatchUpChange::SetIgnored { of: new_type(), is_ignored: true };
    let seek = Command::Seek {
        group: GROUP,
        topic: TOPIC,
        to: Offset::ZERO,
        dead_letters: DeadLetterCount::default(),
        keeps_state: false,
        emits: ReplayEmits::Once,
    };
    for decision in [Command::CatchUp { group: GROUP, change: ignore }, seek] {
        let mut state = cluster();
        pass_over(&mut state, &[0, 1]);
        command(&mut state, decision).unwrap();
        declare(&mut state, "group", "new");
        assert_eq!((due(&state), state.passed_over().missed()), (None, Vec::new()));
    }
}

/// Nodes of the first version would not have the records, and their checkpoints cannot store them.
#[test]
fn the_first_cluster_version_records_nothing() {
    let mut state = cluster_of(ClusterVersion::FIRST);
    pass_over(&mut state, &[0]);
    declare(&mut state, "group", "new");
    assert!(state.added.passed_over.is_empty());
}

#[test]
fn a_publisher_of_random_types_fills_neither_the_memory_nor_the_table() {
    let mut state = cluster();
    let event = TopicOffset::new(TOPIC, Offset::new(9));
    passed_over::note(&mut state, GROUP, (0..5_000).map(|number| (event, TypeHash::new(number))));
    assert_eq!(state.passed_over().types().count(), GROUP_PASSED_OVER_TYPES_MAX);
    passed_over::limit(&mut state);
    pass_over(&mut state, &[0]);
    declare(&mut state, "group", "new");
    assert_eq!(due(&state), Some([0, 1, 1]));
}
