//! Tests of all limits of the state: nothing is dropped, and a refused section changes nothing.

use bytes::Bytes;
use tidings_types::effect::{CommandReply, Effect, OffsetRange, OutcomeRefused, Refused};
use tidings_types::id::{ProducerId, Sequence};
use tidings_types::layout::acks::{Acks, FailedAttempt, FailureClass};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::records::{RECORDS_HEADER_BYTES, Records};
use tidings_types::limits::{
    ALL_SUBSCRIPTIONS_MAX, DEAD_LETTER_BYTES_MAX, GROUP_DEAD_LETTERS_MAX, GROUP_SUBSCRIPTIONS_MAX,
    GROUPS_MAX, MESSAGE_BYTES_MAX, PRODUCERS_MAX, TOPICS_MAX,
};
use tidings_types::name::TopicName;
use tidings_types::offset::{GroupEpoch, LogIndex, Offset};

use crate::naive_test::records;
use crate::producers::{Producers, SequenceCheck};
use crate::quota::{DEAD_LETTER_OVERHEAD_BYTES, FAILED_MESSAGE_BYTES_MAX};
use crate::state::StateMachine;
use crate::support_test::{
    GROUP, TOPIC, ack, add_dead_letter, apply, command, create_group, event_state, names, redrive,
    with_events,
};
use crate::view::EventState;

fn is_full(effect: &Effect) -> bool {
    matches!(effect, Effect::OutcomeRefused { why: OutcomeRefused::DeadLettersFull, .. })
}

/// If the dead-letter quota is used up, the next dead letter must be refused and its event stay
/// unsettled. A redriven event must keep its quota. `n_fit` is the number of dead letters that fit.
fn fill_and_redrive(mut state: StateMachine, n_fit: u64, section: &[u8]) {
    for offset in 0..n_fit {
        assert!(matches!(
            add_dead_letter(&mut state, offset, section),
            Effect::Settled { dead: true, .. }
        ));
    }
    assert!(is_full(&add_dead_letter(&mut state, n_fit, section)));
    assert!(matches!(event_state(&state, n_fit), EventState::Waiting { .. }));

    // A redrive releases no quota, so that the event can be dead-lettered again.
    assert_eq!(redrive(&mut state, 3), Ok(CommandReply::Redriven(1)));
    assert!(is_full(&add_dead_letter(&mut state, n_fit, section)));
    assert_eq!(StateMachine::decode(&state.encode()).as_ref(), Ok(&state));
    // A redriven event keeps its payload, so a longer one cannot exceed the quota.
    let longer = [section, &[0; 9]].concat();
    assert!(matches!(add_dead_letter(&mut state, 3, &longer), Effect::Settled { dead: true, .. }));
    assert_eq!(event_state(&state, 3), EventState::Dead);
    assert!(state.dead_letters(GROUP).all(|dead_letter| dead_letter.records == section));

    // Once the event is acked, exactly one more dead letter fits.
    redrive(&mut state, 3).unwrap();
    ack(&mut state, 3, 1);
    assert!(matches!(
        add_dead_letter(&mut state, n_fit, section),
        Effect::Settled { dead: true, .. }
    ));
    assert!(is_full(&add_dead_letter(&mut state, n_fit + 1, section)));
    let dead_letter = state.dead_letters(GROUP).last().unwrap();
    assert_eq!(dead_letter.message.len(), MESSAGE_BYTES_MAX);
}

#[test]
fn number_of_dead_letters_is_limited() {
    let n_fit = GROUP_DEAD_LETTERS_MAX as u64;
    let section = records(TOPIC, 1, ProducerId::NONE, Sequence::new(0));
    fill_and_redrive(with_events(n_fit as u32 + 9), n_fit, &section);
}

#[test]
fn size_of_dead_letters_is_limited() {
    let small = records(TOPIC, 1, ProducerId::NONE, Sequence::new(0));
    let mut section = small.to_vec();
    section.resize(1 << 20, 0);
    assert_eq!(Records::parse(Bytes::from(section.clone())).unwrap().n_events, 1);
    let n_fit = DEAD_LETTER_BYTES_MAX / (section.len() + DEAD_LETTER_OVERHEAD_BYTES);
    assert!(n_fit < GROUP_DEAD_LETTERS_MAX && RECORDS_HEADER_BYTES < section.len());
    fill_and_redrive(with_events(100), n_fit as u64, &section);
}

/// A failed attempt must count even if the quota has no room for its error text. Settling events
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
            retry_at_ms: 9,
            message: "x".repeat(MESSAGE_BYTES_MAX),
        };
        let failed_attempts = offsets.map(failed_attempt).collect();
        let acks = Acks { group: GROUP, topic: TOPIC, ranges: Vec::new(), failed_attempts };
        apply(state, SectionKind::Acks, &acks.encode());
    };
    let waiting = |n_bytes, attempts| {
        let message = "x".repeat(n_bytes);
        EventState::Waiting { attempts, n_uncounted: 0, retry_at_ms: 9, message }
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

/// A producer beyond the limit must replace only the one that was idle longest, and the replaced
/// one must not get a batch stored twice.
#[test]
fn number_of_producers_is_limited() {
    let producer = |number: usize| ProducerId::new((number as u128 + 1).to_le_bytes());
    let offset_range = OffsetRange { topic: TOPIC, first: Offset::ZERO, n_events: 1 };
    let (first, second) = (Sequence::new(0), Sequence::new(1));
    let mut producers = Producers::default();
    for number in 0..PRODUCERS_MAX {
        assert_eq!(producers.check(producer(number), first, 1), SequenceCheck::Next);
        producers.record((producer(number), first), Ok(offset_range), 1);
    }
    // The producer that would be replaced first sends a batch.
    assert_eq!(producers.check(producer(0), first, 2), SequenceCheck::Known(Ok(offset_range)));
    assert_eq!(producers.check(producer(PRODUCERS_MAX), first, 3), SequenceCheck::Next);
    producers.record((producer(PRODUCERS_MAX), first), Ok(offset_range), 3);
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
    let (first, second) = (Sequence::new(0), Sequence::new(1));
    producers.record((producer, first), Ok(offset_range), 5);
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
        command(&mut state, Command::CreateTopic { name }).unwrap();
    }
    let refused = create_group(&mut state, "group", &names("new", 2));
    assert_eq!(refused, Err(Refused::TooManyTopics));
    assert_eq!((state.topics().count(), state.groups().count()), (TOPICS_MAX - 1, 0));
    // A repeated topic counts once.
    let twice = ["new".to_owned(), "new".to_owned(), "topic-7".to_owned()];
    assert_eq!(create_group(&mut state, "group", &twice), Ok(CommandReply::Group(GROUP)));
    let name = TopicName::new("one-more").unwrap();
    let refused = command(&mut state, Command::CreateTopic { name });
    assert_eq!(refused, Err(Refused::TooManyTopics));
    assert_eq!(create_group(&mut state, "group", &twice), Ok(CommandReply::Group(GROUP)));
}

#[test]
fn number_of_subscriptions_is_limited() {
    let mut state = StateMachine::new();
    let topics = names("topic", GROUP_SUBSCRIPTIONS_MAX + 1);
    let refused = create_group(&mut state, "group", &topics);
    assert_eq!((refused, state.topics().count()), (Err(Refused::TooManySubscriptions), 0));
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

#[test]
fn number_of_groups_is_limited() {
    let mut state = StateMachine::new();
    for name in names("group", GROUPS_MAX) {
        create_group(&mut state, &name, &[]).unwrap();
    }
    let refused = create_group(&mut state, "group", &names("topic", 1));
    assert_eq!((refused, state.topics().count()), (Err(Refused::TooManyGroups), 0));
    assert!(create_group(&mut state, "group-3", &names("topic", 1)).is_ok());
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
