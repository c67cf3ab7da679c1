//! Which events count as duplicates, and for how long. The model test covers their offsets and answers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_types::credential::{Credential, Permissions, Verifier};
use tidings_types::duplicate::DuplicateCheck::{self, Content, ContentAndTime, Id, Off};
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::event::NewEvent;
use tidings_types::id::{NodeId, ProducerId, Sequence, TopicId, TypeHash};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::headers;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::scheduled::{ScheduleKey, ScheduledRef};
use tidings_types::layout::transaction::Transaction;
use tidings_types::limits::{
    DUPLICATE_WINDOW, DUPLICATE_WINDOW_BYTES_MAX, DUPLICATE_WINDOW_IDS_PER_SECOND,
};
use tidings_types::name::{CredentialName, GroupName};
use tidings_types::offset::{GroupEpoch, Offset};
use tidings_types::seam::millis;

use crate::state::StateMachine;
use crate::state::duplicates::recent_ids::{APPENDED_BYTES_MAX, WAITING_MAX};
use crate::support_test::{GROUP, TOPIC, apply, command, create_group, names};

const EVENT: NewEvent<'_> =
    NewEvent { id: "e", kind: "t.v1", key: b"k", time_ms: 9, headers: b"", payload: b"p" };

const OTHER: TopicId = TopicId::new(2);

/// More ids than there is capacity for.
const N_FLOODING: usize = APPENDED_BYTES_MAX / 16;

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

/// The index of each duplicate, and the time of its original.
fn schedule(state: &mut StateMachine, topic: TopicId, events: &[NewEvent<'_>]) -> Vec<(u32, u64)> {
    let mut builder = builder(events, Id);
    builder.mark_scheduled();
    match command(state, Command::Schedule { records: finish(builder, topic).into() }) {
        Ok(CommandReply::Scheduled(all)) => all.iter().map(|it| (it.idx, it.original)).collect(),
        other => panic!("{other:?}"),
    }
}

fn with_ids(ids: &[String]) -> Vec<NewEvent<'_>> {
    ids.iter().map(|id| NewEvent { id, ..EVENT }).collect()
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
    let source = header(headers::SOURCE);
    let other = header("attempt");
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
    let mut state =
        StateMachine::decode(&state.for_new_cluster("lost", 0, &mut Vec::new()).encode()).unwrap();
    advance_to(&mut state, end_ms);
    assert!(!publish(&mut state, TOPIC, &[EVENT], Id));
    advance_to(&mut state, end_ms + 1);
    assert!(publish(&mut state, TOPIC, &[EVENT], Id));
    assert!(!publish(&mut state, TOPIC, &[EVENT], Id));
}

/// The rate is smaller than the promised rate by the same factor as the capacity. The ids must outlast a restart too.
#[test]
fn the_promised_rate_keeps_the_whole_window() {
    let n_per_second =
        DUPLICATE_WINDOW_IDS_PER_SECOND * APPENDED_BYTES_MAX / DUPLICATE_WINDOW_BYTES_MAX;
    let window_s = DUPLICATE_WINDOW.as_secs() as usize;
    let ids = names("id", n_per_second * (window_s + 100));
    let events = with_ids(&ids);
    let mut state = with_two_topics();
    for batch in events.chunks(n_per_second) {
        let next_ms = state.ts_ms() + 1_000;
        advance_to(&mut state, next_ms);
        assert!(publish(&mut state, TOPIC, batch, Id));
        assert_eq!(state.duplicates().shortened_windows(state.ts_ms()), []);
    }
    let mut restarted = StateMachine::decode(&state.encode()).unwrap();
    assert!(restarted == state, "derived fields differ");
    let (expired, recent) = events.split_at(events.len() - n_per_second * (window_s + 1));
    assert!(!publish(&mut restarted, TOPIC, recent, Id));
    assert!(publish(&mut restarted, TOPIC, &expired[expired.len() - 1..], Id));
}

/// Too many ids must evict only the oldest ids, be reported, and fit the budget of a checkpoint.
#[test]
fn too_many_ids_shorten_the_window() {
    let mut state = with_two_topics();
    let first_ms = state.ts_ms();
    let empty_bytes = state.encode().len();
    let ids = names("id", N_FLOODING);
    let events = with_ids(&ids);
    let (older, newer) = events.split_at(N_FLOODING / 2);
    assert!(publish(&mut state, TOPIC, older, Id));
    advance_to(&mut state, first_ms + 5_000);
    assert_eq!(state.duplicates().shortened_windows(state.ts_ms()), []);

    let clone = state.clone();
    assert!(publish(&mut state, TOPIC, newer, Id));
    assert_eq!(
        state.duplicates().shortened_windows(state.ts_ms()),
        [(TOPIC, Duration::from_secs(5))]
    );
    let asked = GroupName::new("group").unwrap();
    assert_eq!(state.duplicates().window(TOPIC, None, state.ts_ms()), Duration::from_secs(5));
    assert_eq!(state.duplicates().window(TOPIC, Some(&asked), state.ts_ms()), DUPLICATE_WINDOW);
    assert!(!publish(&mut state, TOPIC, &events[N_FLOODING / 4..], Id));
    assert!(publish(&mut state, TOPIC, &events[..1], Id));
    assert!(!publish(&mut { clone }, TOPIC, &events[..1], Id));
    assert!(state.encode().len() - empty_bytes < APPENDED_BYTES_MAX);

    // The newest of the expired ids still has its memory, but must not count.
    advance_to(&mut state, first_ms + millis(DUPLICATE_WINDOW) + 1);
    assert_eq!(state.duplicates().shortened_windows(state.ts_ms()), []);
    let newest = &older[older.len() - 1..];
    assert!(publish(&mut state, TOPIC, newest, Id) && !publish(&mut state, TOPIC, newest, Id));
}

/// The reserve of a disk rests on these sizes.
#[test]
fn the_size_of_the_ids_includes_scheduled_ids() {
    let mut state = with_two_topics();
    let empty_bytes = state.encode().len() as u64;
    let ids = names("id", 500);
    assert!(publish(&mut state, TOPIC, &with_ids(&ids), Id));
    schedule(&mut state, TOPIC, &with_ids(&ids));
    assert!(state.encode().len() as u64 - empty_bytes <= state.duplicates().id_bytes());
}

/// A step that many ids have made large stays large after they have expired.
#[test]
fn the_largest_step_of_a_purge_counts_until_it_is_purged() {
    let mut state = with_two_topics();
    assert!(publish(&mut state, TOPIC, &with_ids(&names("id", 500)), Id));
    assert_eq!(state.retention().largest_purge_step_bytes(), state.log_bytes());
    command(&mut state, Command::Checkpoint).unwrap();
    let index = state.applied();
    let first_bytes = state.log_bytes();
    advance_to(&mut state, 100 * millis(DUPLICATE_WINDOW));
    assert_eq!(state.retention().largest_purge_step_bytes(), first_bytes);
    command(&mut state, Command::Purge { index }).unwrap();
    assert_eq!(state.retention().largest_purge_step_bytes(), state.log_bytes() - first_bytes);
}

/// Readers cannot check the crc of a section of which they get only a part.
#[test]
fn a_corrupted_section_with_chosen_ids_is_refused() {
    let mut section = finish(builder(&[EVENT], Id), TOPIC).to_vec();
    *section.last_mut().unwrap() ^= 1;
    let effects = apply(&mut with_two_topics(), SectionKind::Records, &section);
    assert_eq!(effects, [Effect::CommandApplied { section: 0, reply: Err(Refused::Malformed) }]);
}

/// An event is moved to another time by a cancel and a new request with the same id. That request must
/// not be dropped.
#[test]
fn a_scheduled_id_is_stored_once_unless_it_was_cancelled() {
    let mut state = with_two_topics();
    let later = NewEvent { time_ms: 99, ..EVENT };
    let other = NewEvent { id: "f", ..EVENT };
    assert!(publish(&mut state, TOPIC, &[EVENT], Id));
    assert_eq!(schedule(&mut state, TOPIC, &[EVENT, later, other]), [(1, EVENT.time_ms)]);
    assert_eq!(state.scheduled().n_events(), 2);
    let key = ScheduleKey { at_ms: EVENT.time_ms, sequence: 1 };
    let id = EVENT.id.to_owned();
    let event_bytes = EVENT.encoded_bytes() as u32;
    let read_at = state.applied();
    let events = vec![ScheduledRef { topic: TOPIC, key, id, event_bytes }];
    command(&mut state, Command::RemoveScheduled { read_at, events, released: Vec::new() })
        .unwrap();
    assert_eq!(schedule(&mut state, TOPIC, &[later, other]), [(1, other.time_ms)]);
    assert!(!publish(&mut state, TOPIC, &[EVENT], Id), "the cancel has freed a published id");
}

#[test]
fn an_id_is_a_duplicate_for_as_long_as_its_event_waits() {
    let mut state = with_two_topics();
    assert_eq!(schedule(&mut state, TOPIC, &[EVENT]), []);
    advance_to(&mut state, 100 * millis(DUPLICATE_WINDOW));
    let mut state = StateMachine::decode(&state.encode()).unwrap();
    schedule(&mut state, OTHER, &with_ids(&names("id", WAITING_MAX)));
    assert_eq!(schedule(&mut state, TOPIC, &[EVENT]), [(0, EVENT.time_ms)]);
    assert_eq!(state.duplicates().topics_with_forgotten_ids(0), [OTHER]);
    assert_eq!(state.duplicates().topics_with_forgotten_ids(EVENT.time_ms), []);

    release_first(&mut state, &[TOPIC]);
    assert_eq!(schedule(&mut state, TOPIC, &[EVENT]), []);
}

/// An outbox relies on its position, and a cancellation on the store. Neither may need the remembered ids.
#[test]
fn events_whose_ids_are_forgotten_are_not_repeated_by_an_outbox_and_can_be_cancelled() {
    let mut state = with_two_topics();
    let mut rows = builder(&[EVENT], Id);
    rows.mark_scheduled();
    let append = Command::AppendFromSource {
        source: "shop".to_owned(),
        after: 0,
        through: 1,
        source_offsets: [].into(),
        sections: vec![finish(rows, TOPIC).into()],
    };
    command(&mut state, append.clone()).unwrap();
    schedule(&mut state, TOPIC, &with_ids(&names("id", WAITING_MAX)));
    advance_to(&mut state, 100 * millis(DUPLICATE_WINDOW));
    assert_eq!(state.duplicates().topics_with_forgotten_ids(0), [TOPIC]);
    assert_eq!(command(&mut state, append), Err(Refused::SourceMoved { position: 1 }));

    let events = vec![ScheduledRef {
        topic: TOPIC,
        key: ScheduleKey { at_ms: EVENT.time_ms, sequence: 1 },
        id: EVENT.id.to_owned(),
        event_bytes: EVENT.encoded_bytes() as u32,
    }];
    let read_at = state.applied();
    command(&mut state, Command::RemoveScheduled { read_at, events, released: Vec::new() })
        .unwrap();
    assert_eq!(state.scheduled().n_events(), WAITING_MAX as u64);
}

#[test]
fn a_removed_topic_frees_the_capacity_of_its_waiting_ids() {
    let mut state = with_two_topics();
    let ids = names("id", WAITING_MAX);
    command(
        &mut state,
        Command::CreateTopic { name: "old".to_owned().try_into().unwrap(), creator: None },
    )
    .unwrap();
    let topic = state.topics().last_id();
    schedule(&mut state, topic, &with_ids(&ids));
    command(&mut state, Command::RemoveTopic { topic }).unwrap();
    schedule(&mut state, TOPIC, &with_ids(&ids));
    assert_eq!(state.duplicates().topics_with_forgotten_ids(0), []);
}

/// [`EVENT`] was scheduled in these topics. One command releases it in the first topic, and cancels it in the others.
fn release_first(state: &mut StateMachine, topics: &[TopicId]) {
    let events = topics.iter().zip(1..).map(|(&topic, sequence)| ScheduledRef {
        topic,
        key: ScheduleKey { at_ms: EVENT.time_ms, sequence },
        id: EVENT.id.to_owned(),
        event_bytes: EVENT.encoded_bytes() as u32,
    });
    let read_at = state.applied();
    let events = events.collect();
    let released = vec![finish(builder(&[EVENT], Off), topics[0]).into()];
    command(state, Command::RemoveScheduled { read_at, events, released }).unwrap();
}

#[test]
fn a_cancellation_frees_its_id_although_that_id_is_due_in_another_topic() {
    let mut state = with_two_topics();
    let n_duplicates = |state: &mut _| [TOPIC, OTHER].map(|it| schedule(state, it, &[EVENT]).len());
    assert_eq!(n_duplicates(&mut state), [0, 0]);
    release_first(&mut state, &[TOPIC, OTHER]);
    assert_eq!(n_duplicates(&mut state), [1, 0]);
}

/// The published event has the same bytes as the emitted events. Only the second emitted event is a duplicate.
#[test]
fn a_published_event_cannot_pass_for_the_event_of_a_group() {
    let mut state = with_two_topics();
    let source = headers::encode([(headers::SOURCE, "group")].into_iter()).unwrap();
    let event = NewEvent { headers: &source, ..EVENT };
    assert!(publish(&mut state, TOPIC, &[event], Id));
    let emitted = vec![finish(builder(&[event, event], Id), TOPIC)];
    let offset = Offset::ZERO;
    let epoch = GroupEpoch::FIRST;
    let transaction = Transaction {
        group: GROUP,
        topic: TOPIC,
        offset,
        type_hash: TypeHash::default(),
        epoch,
        emitted,
    };
    let effects = apply(&mut state, SectionKind::Transaction, &transaction.encode());
    let [Effect::Accepted(_), Effect::DuplicateEmitted { group, .. }, _] = effects[..] else {
        panic!("{effects:?}")
    };
    assert_eq!(group, GROUP);
}

#[test]
fn a_flood_of_ids_shortens_only_the_window_of_its_topic() {
    let mut state = with_two_topics();
    assert!(publish(&mut state, TOPIC, &[EVENT], Id));
    assert!(publish(&mut state, OTHER, &with_ids(&names("id", N_FLOODING)), Id));
    assert!(!publish(&mut state, TOPIC, &[EVENT], Id));
    assert_eq!(state.duplicates().shortened_windows(state.ts_ms()), [(OTHER, Duration::ZERO)]);
}

/// The quiet topic has more ids than each topic of the flood.
#[test]
fn a_flood_over_many_topics_costs_only_the_ids_of_its_credential() {
    let mut state = with_two_topics();
    let permissions =
        Permissions { publish: ["noise*".parse().unwrap()].into(), ..Permissions::default() };
    let verifier = Verifier { stored_key: [0; 32], server_key: [0; 32] };
    let credential = Credential::new(permissions, verifier, 0);
    Arc::make_mut(&mut state.credentials)
        .insert(CredentialName::new("noise").unwrap(), credential.into());
    let ids = names("id", 5_000);
    assert!(publish(&mut state, TOPIC, &with_ids(&ids), Id));
    for name in names("noise", N_FLOODING / 1_000) {
        command(&mut state, Command::CreateTopic { name: name.try_into().unwrap(), creator: None })
            .unwrap();
        let topic = state.topics().last_id();
        assert!(publish(&mut state, topic, &with_ids(&ids[..1_000]), Id));
    }
    assert!(!publish(&mut state, TOPIC, &with_ids(&ids), Id));
    assert!(StateMachine::decode(&state.encode()) == Ok(state), "derived fields differ");
}
