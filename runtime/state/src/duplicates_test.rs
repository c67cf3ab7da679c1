//! Which events count as duplicates, and for how long. The model test covers their offsets and answers.

use std::time::Duration;

use bytes::Bytes;
use tidings_types::duplicate::DuplicateCheck::{self, Content, ContentAndTime, Id, Off};
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::event::NewEvent;
use tidings_types::id::{NodeId, ProducerId, Sequence, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::headers;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::scheduled::{ScheduleKey, ScheduledRef};
use tidings_types::limits::{DUPLICATE_WINDOW, DUPLICATE_WINDOW_IDS_MAX};
use tidings_types::seam::millis;

use crate::recent_ids::RECENT_ID_BYTES;
use crate::state::StateMachine;
use crate::support_test::{TOPIC, apply, command, create_group, names};

const EVENT: NewEvent<'_> =
    NewEvent { id: "e", kind: "t.v1", key: b"k", time_ms: 9, headers: b"", payload: b"p" };

fn with_two_topics() -> StateMachine {
    let mut state = StateMachine::new();
    create_group(&mut state, "group", &names("topic", 2)).unwrap();
    state
}

fn builder(events: &[NewEvent<'_>], check: DuplicateCheck) -> RecordsBuilder {
    let mut builder = RecordsBuilder::with_capacity(0);
    builder.push_all(events, &vec![check; events.len()]);
    builder
}

fn finish(builder: RecordsBuilder, topic: TopicId) -> Bytes {
    builder.finish(topic, ProducerId::NONE, Sequence::new(0))
}

/// Whether the topic has stored any of the events.
fn publish(
    state: &mut StateMachine,
    topic: TopicId,
    events: &[NewEvent<'_>],
    check: DuplicateCheck,
) -> bool {
    let effects = apply(state, SectionKind::Records, &finish(builder(events, check), topic));
    effects.iter().any(|effect| matches!(effect, Effect::Accepted(_)))
}

fn advance_to(state: &mut StateMachine, ts_ms: u64) {
    let data = EntryBuilder::with_capacity(0).finish(NodeId::new(1), ts_ms, 0);
    state.apply(state.applied().next(), &data, &mut Vec::new()).unwrap();
}

/// A field that a check ignores by mistake loses an event, and a field that it compares by mistake
/// stores an event twice.
#[test]
fn each_check_compares_its_fields_and_no_others() {
    let header = |name| headers::encode([(name, "x")].into_iter()).unwrap();
    let (source, other) = (header(headers::SOURCE), header("attempt"));
    let is_stored_with_each_check = [
        (EVENT, [true, false, false, false]),
        (NewEvent { headers: &other, ..EVENT }, [true, false, false, false]),
        (NewEvent { time_ms: 10, ..EVENT }, [true, false, false, true]),
        (NewEvent { kind: "u.v1", ..EVENT }, [true, false, true, true]),
        (NewEvent { key: b"l", ..EVENT }, [true, false, true, true]),
        (NewEvent { payload: b"q", ..EVENT }, [true, false, true, true]),
        (NewEvent { key: b"kp", payload: b"", ..EVENT }, [true, false, true, true]),
        (NewEvent { headers: &source, ..EVENT }, [true; 4]),
        (NewEvent { id: "f", ..EVENT }, [true; 4]),
    ];
    for (second, expected) in is_stored_with_each_check {
        let is_stored = [Off, Id, Content, ContentAndTime].map(|check| {
            let mut state = with_two_topics();
            assert!(publish(&mut state, TOPIC, &[EVENT], check));
            assert!(publish(&mut state, TopicId::new(2), &[EVENT], check), "in another topic");
            publish(&mut state, TOPIC, &[second], check)
        });
        assert_eq!(is_stored, expected, "{second:?}");
    }
}

/// The window counts from the original, so duplicates do not extend it. Restarts and restores keep it.
#[test]
fn an_id_is_remembered_for_the_window() {
    let mut state = with_two_topics();
    assert!(publish(&mut state, TOPIC, &[EVENT], Id));
    let end_ms = state.ts_ms() + millis(DUPLICATE_WINDOW);
    let mut state = StateMachine::decode(&state.for_new_cluster(&mut Vec::new()).encode()).unwrap();
    advance_to(&mut state, end_ms);
    assert!(!publish(&mut state, TOPIC, &[EVENT], Id));
    advance_to(&mut state, end_ms + 1);
    assert!(publish(&mut state, TOPIC, &[EVENT], Id));
    assert!(!publish(&mut state, TOPIC, &[EVENT], Id));
}

/// One id too many must evict only the oldest id, be reported, and fit the budget of a checkpoint.
#[test]
fn too_many_ids_shorten_the_window() {
    let mut state = with_two_topics();
    let (first_ms, empty_bytes) = (state.ts_ms(), state.encode().len());
    let ids = names("id", DUPLICATE_WINDOW_IDS_MAX);
    let events: Vec<_> = ids.iter().map(|id| NewEvent { id, ..EVENT }).collect();
    assert!(publish(&mut state, TOPIC, &events, Id));
    advance_to(&mut state, first_ms + 5_000);
    assert_eq!(state.shortened_duplicate_window(state.ts_ms()), None);

    let clone = state.clone();
    assert!(publish(&mut state, TOPIC, &[EVENT], Id));
    assert_eq!(state.shortened_duplicate_window(state.ts_ms()), Some(Duration::from_secs(5)));
    assert!(!publish(&mut state, TOPIC, &events[1..9], Id));
    assert!(publish(&mut state, TOPIC, &events[..1], Id));
    assert!(!publish(&mut { clone }, TOPIC, &events[..1], Id));
    assert!(state.encode().len() - empty_bytes < (DUPLICATE_WINDOW_IDS_MAX + 9) * RECENT_ID_BYTES);

    // The newest of the expired ids still has its memory, but must not count.
    advance_to(&mut state, first_ms + millis(DUPLICATE_WINDOW) + 1);
    assert_eq!(state.shortened_duplicate_window(state.ts_ms()), None);
    let newest = &events[events.len() - 1..];
    assert!(publish(&mut state, TOPIC, newest, Id) && !publish(&mut state, TOPIC, newest, Id));
}

/// Readers cannot check the crc of a section of which they get only a part.
#[test]
fn a_damaged_section_with_chosen_ids_is_refused() {
    let mut section = finish(builder(&[EVENT], Id), TOPIC).to_vec();
    *section.last_mut().unwrap() ^= 1;
    let effects = apply(&mut with_two_topics(), SectionKind::Records, &section);
    assert_eq!(effects, [Effect::CommandApplied { section: 0, reply: Err(Refused::Malformed) }]);
}

/// An event is moved to another time by a cancel and a new request with the same id. That request must
/// not be dropped.
#[test]
fn a_scheduled_id_is_stored_once_unless_it_was_cancelled() {
    let schedule = |state: &mut StateMachine, events: &[NewEvent<'_>]| {
        let mut builder = builder(events, Id);
        builder.mark_scheduled();
        match command(state, Command::Schedule { records: finish(builder, TOPIC).to_vec() }) {
            Ok(CommandReply::Scheduled(duplicates)) => {
                duplicates.iter().map(|it| (it.idx, it.original)).collect::<Vec<_>>()
            }
            other => panic!("{other:?}"),
        }
    };
    let mut state = with_two_topics();
    let (later, other) = (NewEvent { time_ms: 99, ..EVENT }, NewEvent { id: "f", ..EVENT });
    assert!(publish(&mut state, TOPIC, &[EVENT], Id));
    assert_eq!(schedule(&mut state, &[EVENT, later, other]), [(1, EVENT.time_ms)]);
    assert_eq!(state.n_scheduled(), 2);
    let (key, id) = (ScheduleKey { at_ms: EVENT.time_ms, sequence: 1 }, EVENT.id.to_owned());
    let event_bytes = EVENT.encoded_bytes() as u32;
    let (read_at, events) =
        (state.applied(), vec![ScheduledRef { topic: TOPIC, key, id, event_bytes }]);
    command(&mut state, Command::RemoveScheduled { read_at, events, released: Vec::new() })
        .unwrap();
    assert_eq!(schedule(&mut state, &[later, other]), [(1, other.time_ms)]);
    assert!(!publish(&mut state, TOPIC, &[EVENT], Id), "the cancel has freed a published id");
}
