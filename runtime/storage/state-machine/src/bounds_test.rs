//! Tests of the limits of the state: nothing is dropped, and a refused section changes nothing.

use bytes::Bytes;
use tidings_types::effect::{CommandReply, OffsetRange, Refused};
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::acks::{AckRange, Acks, FailedAttempt, FailureClass, NextAttempt};
use tidings_types::layout::command::{Command, DeadLetter, DeadReason, DeclaredTypes, GroupStart};
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::records::{FLAG_SCHEDULED, only_event};
use tidings_types::layout::scheduled::{ScheduleKey, ScheduledRef};
use tidings_types::limits::{
    ALL_SUBSCRIPTIONS_MAX, ALL_TYPES_MAX, GROUP_SUBSCRIPTIONS_MAX, GROUP_TYPES_MAX, GROUPS_MAX,
    ID_BYTES_MAX, MESSAGE_BYTES_MAX, PRODUCERS_MAX, TOPIC_SCHEDULED_BYTES_MAX, TOPICS_MAX,
};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, LogIndex, Offset};

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::state::duplicates::producers::{Producers, SequenceCheck};
use crate::state::groups::quota::FAILED_MESSAGE_BYTES_MAX;
use crate::state::scheduled::table::{HANDLERS_FACTOR, ScheduledTotals};
use crate::state::subscriptions::queries::EventState;
use crate::support_test::{
    GROUP, TOPIC, ack, apply, command, create_group, event_state, events_size, filters, names,
    with_events,
};

/// A failed attempt must count even if the quota has no capacity for its error text. Settling events
/// must release their quota.
#[test]
fn error_texts_of_failed_attempts_are_limited() {
    let n_fit = (FAILED_MESSAGE_BYTES_MAX / MESSAGE_BYTES_MAX) as u64;
    let mut state = with_events(n_fit as u32 + 1);
    let fail = |state: &mut StateMachine, offsets: std::ops::Range<u64>| {
        let failed_attempt = |offset| FailedAttempt {
            offset: Offset::new(offset),
            epoch: GroupEpoch::FIRST,
            class: FailureClass::Panic,
            is_counted: true,
            next: NextAttempt::At(9),
            message: "x".repeat(MESSAGE_BYTES_MAX),
        };
        let failed_attempts = offsets.map(failed_attempt).collect();
        let acks = Acks {
            group: GROUP,
            topic: TOPIC,
            ranges: Vec::new(),
            failed_attempts,
            ignored: Vec::new(),
            skipped: Vec::new(),
            handled_types: Vec::new(),
            are_gaps: false,
        };
        apply(state, SectionKind::Acks, &acks.encode());
    };
    let waiting = |n_bytes, attempts| {
        let message = "x".repeat(n_bytes);
        EventState::Waiting { attempts, n_uncounted: 0, next: NextAttempt::At(9), message }
    };
    (0..n_fit).step_by(1_024).for_each(|start| fail(&mut state, start..start + 1_024));
    assert_eq!(event_state(&state, n_fit - 1), waiting(MESSAGE_BYTES_MAX, 1));
    fail(&mut state, n_fit..n_fit + 1);
    assert_eq!(event_state(&state, n_fit), waiting(0, 1));
    assert_eq!(StateMachine::decode(&state.encode()).as_ref(), Ok(&state));

    ack(&mut state, 0, 1);
    fail(&mut state, n_fit..n_fit + 1);
    assert_eq!(event_state(&state, n_fit), waiting(MESSAGE_BYTES_MAX, 2));
}

/// A refused declaration must create no group and change no types. Forgetting a type makes room.
#[test]
fn number_of_event_types_is_limited() {
    let mut state = StateMachine::new();
    let declare = |state: &mut StateMachine, name: &str, types| {
        let name = GroupName::new(name).unwrap();
        let start = GroupStart::Earliest;
        command(
            state,
            Command::CreateGroup { name, topics: Vec::new(), start, types, credential: None },
        )
        .map(drop)
    };
    let add = |types| DeclaredTypes::Add(filters("topic", types));
    let replace = |types| DeclaredTypes::Replace(filters("topic", types));
    let too_long = vec!["t".repeat(ID_BYTES_MAX + 1)];
    assert_eq!(declare(&mut state, "group", add(too_long)), Err(Refused::Malformed));
    for name in names("group", ALL_TYPES_MAX / GROUP_TYPES_MAX) {
        declare(&mut state, &name, add(names("old", GROUP_TYPES_MAX))).unwrap();
        assert_eq!(declare(&mut state, &name, add(names("new", 1))), Err(Refused::TooManyTypes));
    }
    assert_eq!(declare(&mut state, "group", add(names("new", 1))), Err(Refused::TooManyTypes));
    assert_eq!(state.groups().all().count(), ALL_TYPES_MAX / GROUP_TYPES_MAX);
    declare(&mut state, "group-0", replace(names("new", GROUP_TYPES_MAX))).unwrap();
    let forget =
        Command::ForgetType { group: GROUP, filters: filters("topic", ["new-7"]), n_unsettled: 0 };
    command(&mut state, forget).unwrap();
    declare(&mut state, "group", add(names("new", 1))).unwrap();
}

/// A producer beyond the limit must replace only the producer that was idle longest, and the
/// replaced producer must not get a batch stored twice.
#[test]
fn number_of_producers_is_limited() {
    let producer = |number: usize| ProducerId::new((number as u128 + 1).to_le_bytes());
    let offset_range = OffsetRange { topic: TOPIC, first: Offset::ZERO, n_events: 1 };
    let first = Sequence::new(0);
    let second = Sequence::new(1);
    let mut producers = Producers::default();
    for number in 0..PRODUCERS_MAX {
        assert_eq!(producers.check(producer(number), first, 1), SequenceCheck::Next);
        producers.record(producer(number), first, Ok(offset_range), 1);
    }
    // The producer that would be replaced first sends a batch.
    assert_eq!(producers.check(producer(0), first, 2), SequenceCheck::Known(Ok(offset_range)));
    assert_eq!(producers.check(producer(PRODUCERS_MAX), first, 3), SequenceCheck::Next);
    producers.record(producer(PRODUCERS_MAX), first, Ok(offset_range), 3);
    let numbers = 0..=PRODUCERS_MAX;
    let checks = numbers.map(|number| producers.check(producer(number), second, 3));
    let mut gone = checks.zip(0..).filter(|(check, _)| *check != SequenceCheck::Next);
    let (check, number) = gone.next().unwrap();
    assert_eq!(check, SequenceCheck::Known(Err(Refused::ProducerExpired)));
    assert_ne!(number, 0);
    assert_eq!(gone.next(), None);
}

#[test]
fn idle_producer_expires_after_an_hour() {
    let producer = ProducerId::new([1; 16]);
    let offset_range = OffsetRange { topic: TOPIC, first: Offset::ZERO, n_events: 1 };
    let mut producers = Producers::default();
    let first = Sequence::new(0);
    let second = Sequence::new(1);
    producers.record(producer, first, Ok(offset_range), 5);
    producers.expire(5 + 3_600_000);
    let known = producers.clone().check(producer, first, 5 + 3_600_000);
    assert_eq!(known, SequenceCheck::Known(Ok(offset_range)));
    producers.expire(6 + 3_600_000);
    let expired = producers.check(producer, second, 6 + 3_600_000);
    assert_eq!(expired, SequenceCheck::Known(Err(Refused::ProducerExpired)));
    assert_eq!(producers, Producers::default());
}

/// A group that would exceed the limit of topics must not be created, nor any of its topics.
#[test]
fn number_of_topics_is_limited() {
    let mut state = StateMachine::new();
    for name in names("topic", TOPICS_MAX - 1) {
        let name = TopicName::new(name).unwrap();
        command(&mut state, Command::CreateTopic { name, creator: None }).unwrap();
    }
    let refused = create_group(&mut state, "group", &names("new", 2));
    assert_eq!(refused, Err(Refused::TooManyTopics));
    assert_eq!((state.topics().all().count(), state.groups().all().count()), (TOPICS_MAX - 1, 0));
    // A repeated topic counts once.
    let twice = ["new".to_owned(), "new".to_owned(), "topic-7".to_owned()];
    assert_eq!(
        create_group(&mut state, "group", &twice),
        Ok(CommandReply::Group(GROUP, Default::default()))
    );
    let name = TopicName::new("one-more").unwrap();
    let refused = command(&mut state, Command::CreateTopic { name, creator: None });
    assert_eq!(refused, Err(Refused::TooManyTopics));
    assert_eq!(
        create_group(&mut state, "group", &twice),
        Ok(CommandReply::Group(GROUP, Default::default()))
    );
}

/// A malformed entry must change nothing, so that the replica can stop there. An entry without data
/// must be accepted.
#[test]
fn malformed_entries_change_nothing() {
    let mut state = StateMachine::new();
    let mut effects = Vec::new();
    assert_eq!(state.apply(LogIndex::new(1), &Bytes::new(), &mut effects), Ok(()));
    let before = state.clone();
    assert!(state.apply(LogIndex::new(2), &Bytes::from_static(b"\x09"), &mut effects).is_err());
    assert_eq!((state, effects), (before, Vec::new()));
}

/// A section with one scheduled event.
fn scheduled(topic: TopicId) -> Bytes {
    const FLAGS_AT: usize = 33;
    let mut section = records(topic, 1, ProducerId::NONE, Sequence::new(0)).to_vec();
    section[FLAGS_AT] = FLAG_SCHEDULED;
    section.into()
}

/// A full topic must refuse scheduled events until some have left, and must not affect other topics.
#[test]
fn quota_of_scheduled_events_is_per_topic() {
    let mut state = StateMachine::new();
    let other = TopicId::new(2);
    create_group(&mut state, "group", &names("topic", 2)).unwrap();
    let schedule = |state: &mut _, topic| {
        command(state, Command::Schedule { records: scheduled(topic).into() })
    };
    schedule(&mut state, TOPIC).unwrap();
    let nearly_full = ScheduledTotals { n_events: 1, n_bytes: TOPIC_SCHEDULED_BYTES_MAX - 1 };
    state.schedule.set_totals(TOPIC, nearly_full);
    assert_eq!(schedule(&mut state, TOPIC), Ok(CommandReply::Scheduled(Vec::new())));
    assert_eq!(schedule(&mut state, TOPIC), Err(Refused::ScheduleFull));
    assert_eq!(schedule(&mut state, other), Ok(CommandReply::Scheduled(Vec::new())));
    assert!(StateMachine::decode(&state.encode()).unwrap().scheduled().full().iter().eq([&TOPIC]));

    let event = only_event(scheduled(TOPIC)).unwrap();
    let event = ScheduledRef::new(TOPIC, ScheduleKey { at_ms: 0, sequence: 2 }, &event);
    let remove = |state: &mut StateMachine, events| {
        let read_at = state.applied();
        command(state, Command::RemoveScheduled { read_at, events, released: Vec::new() })
    };
    assert_eq!(remove(&mut state, vec![event.clone(); 3]), Err(Refused::Malformed));
    assert_eq!(remove(&mut state, vec![event]), Ok(CommandReply::Done));
    assert_eq!(
        (state.scheduled().topics()[&TOPIC], state.scheduled().full().len()),
        (nearly_full, 0)
    );
}

/// The reaction to a dead letter must not be a way around the quota of scheduled events.
#[test]
fn scheduled_events_of_reactions_are_limited() {
    let mut state = with_events(2);
    let event = records(TOPIC, 1, ProducerId::NONE, Sequence::new(0));
    let n_bytes = HANDLERS_FACTOR * TOPIC_SCHEDULED_BYTES_MAX - 1;
    state.schedule.set_totals(TOPIC, ScheduledTotals { n_events: 1, n_bytes });
    for offset in [0, 1].map(Offset::new) {
        let dead_letter = DeadLetter {
            group: GROUP,
            topic: TOPIC,
            offset,
            epoch: GroupEpoch::FIRST,
            reason: DeadReason::Fatal,
            message: String::new(),
            attempts: 1,
            records: event.to_vec(),
            trace: None,
        };
        command(
            &mut state,
            Command::AddDeadLetter {
                dead_letter,
                wall_ms: 7,
                is_forced: false,
                emitted: vec![scheduled(TOPIC).into()],
            },
        )
        .unwrap();
        assert_eq!(
            (event_state(&state, offset.get()), state.scheduled().n_events()),
            (EventState::Settled, 2)
        );
    }
}

mod slow {
    use super::*;

    /// Blocked keys leave a gap for each of their events. A million gaps must fit into a small checkpoint,
    /// and the events in them must still be settled one by one.
    #[test]
    #[ignore = "slow"]
    fn cursor_bears_a_million_gaps() {
        const N_GAPS: u64 = 1_000_000;
        let mut state = with_events(1);
        state.topics.assign_offsets(TOPIC, events_size(200 * N_GAPS - 1, 99), state.ts_ms);
        let range = |gap: u64| AckRange { start: Offset::new(200 * gap + 1), len: 199 };
        for first in (0..N_GAPS).step_by(50_000) {
            let ranges = (first..first + 50_000).map(range).collect();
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
            apply(&mut state, SectionKind::Acks, &acks.encode());
        }
        let position = |state: &StateMachine| {
            let subscription = state.groups().all().next().unwrap().subscriptions[0];
            (subscription.floor.get(), subscription.lag)
        };
        assert_eq!(position(&state), (0, N_GAPS));
        let checkpoint = state.encode();
        assert!(checkpoint.len() < 3 << 20, "{} bytes", checkpoint.len());
        let mut restarted = StateMachine::decode(&checkpoint).unwrap();
        assert!(restarted == state);

        ack(&mut restarted, 200 * 700_000, 1);
        ack(&mut restarted, 0, 1);
        assert_eq!(position(&restarted), (200, N_GAPS - 2));
        ack(&mut restarted, 0, 200 * 20_000);
        assert_eq!(position(&restarted), (200 * 20_000, N_GAPS - 20_001));
    }

    #[test]
    #[ignore = "slow"]
    fn number_of_groups_is_limited() {
        let mut state = StateMachine::new();
        for name in names("group", GROUPS_MAX) {
            create_group(&mut state, &name, &[]).unwrap();
        }
        let refused = create_group(&mut state, "group", &names("topic", 1));
        assert_eq!((refused, state.topics().all().count()), (Err(Refused::TooManyGroups), 0));
        assert!(create_group(&mut state, "group-3", &names("topic", 1)).is_ok());
    }

    #[test]
    #[ignore = "slow"]
    fn number_of_subscriptions_is_limited() {
        let mut state = StateMachine::new();
        let topics = names("topic", GROUP_SUBSCRIPTIONS_MAX + 1);
        let refused = create_group(&mut state, "group", &topics);
        assert_eq!(
            (refused, state.topics().all().count()),
            (Err(Refused::TooManySubscriptions), 0)
        );
        let n_full = ALL_SUBSCRIPTIONS_MAX / GROUP_SUBSCRIPTIONS_MAX;
        for name in names("group", n_full) {
            create_group(&mut state, &name, &topics[1..]).unwrap();
            let refused = create_group(&mut state, &name, &topics);
            assert_eq!(refused, Err(Refused::TooManySubscriptions));
            create_group(&mut state, &name, &topics[1..]).unwrap();
        }
        let refused = create_group(&mut state, "group", &topics[..1]);
        assert_eq!(refused, Err(Refused::TooManySubscriptions));
    }
}
