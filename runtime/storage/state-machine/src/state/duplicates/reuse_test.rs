//! An ID that is used again with another type or key never swallows its event.

use bytes::Bytes;
use proptest::prelude::*;
use tidings_types::duplicate::{Duplicate, DuplicateCheck};
use tidings_types::effect::{BatchReply, CommandReply, Effect};
use tidings_types::event::NewEvent;
use tidings_types::id::{NodeId, ProducerId, Sequence, TypeHash};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::headers::{self, CAUSE, ReplyAddress};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::transaction::Transaction;
use tidings_types::limits::DUPLICATE_WINDOW;
use tidings_types::offset::{GroupEpoch, Offset};
use tidings_types::seam::millis;
use tidings_types::version::ClusterVersion;

use crate::state::StateMachine;
use crate::support_test::{GROUP, TOPIC, ack, apply, command, create_group, names, with_events};

const PLACED: NewEvent<'_> =
    NewEvent { id: "7", kind: "placed.v1", key: b"ada", time_ms: 9, headers: b"", payload: b"1" };
const PAID: NewEvent<'_> = NewEvent { kind: "paid.v1", ..PLACED };
const OF_BOB: NewEvent<'_> = NewEvent { key: b"bob", ..PLACED };

const IN_USE: u64 = Duplicate::ID_IN_USE;
const BESIDE: u64 = Duplicate::BESIDE_ID_IN_USE;

fn at_first_version() -> StateMachine {
    let mut state = StateMachine::new();
    create_group(&mut state, "group", &names("topic", 1)).unwrap();
    state
}

fn upgraded(mut state: StateMachine) -> StateMachine {
    command(&mut state, Command::RaiseVersion(ClusterVersion::SECOND)).unwrap();
    state
}

/// Restarts the node at a later time.
fn restarted_after(state: &StateMachine, pause_ms: u64) -> StateMachine {
    let mut state = StateMachine::decode(&state.encode()).unwrap();
    let data = EntryBuilder::with_capacity(0).finish(NodeId::new(1), state.ts_ms() + pause_ms, 0);
    state.apply(state.applied().next(), &data, &mut Vec::new()).unwrap();
    state
}

/// An event with an empty ID stands for one with a generated ID.
fn builder(publishes: &[&[NewEvent<'_>]]) -> RecordsBuilder {
    let mut builder = RecordsBuilder::with_capacity(0);
    for events in publishes {
        let checks = events.iter().map(|event| DuplicateCheck::of_id(!event.id.is_empty()));
        builder.push_all(events, &checks.collect::<Vec<_>>());
    }
    builder
}

/// The first batch of a new producer.
fn batch(state: &StateMachine, builder: RecordsBuilder) -> Bytes {
    let producer = ProducerId::new(u128::from(state.applied().get()).to_le_bytes());
    builder.finish(TOPIC, producer, Sequence::new(0))
}

fn send(state: &mut StateMachine, batch: &Bytes) -> BatchReply {
    match apply(state, SectionKind::Records, batch).pop() {
        Some(Effect::BatchReply(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

fn pairs(duplicates: &[Duplicate]) -> Vec<(u32, u64)> {
    duplicates.iter().map(|duplicate| (duplicate.idx, duplicate.original)).collect()
}

/// Returns the events that were left out.
fn publish(state: &mut StateMachine, publishes: &[&[NewEvent<'_>]]) -> Vec<(u32, u64)> {
    let batch = batch(state, builder(publishes));
    pairs(&send(state, &batch).duplicates)
}

fn n_stored(state: &StateMachine) -> u64 {
    state.topics().end(TOPIC).get()
}

/// After a minute, the ID is in a sealed generation, behind a filter.
#[test]
fn another_type_or_key_is_rejected_until_the_window_ends() {
    let mut state = upgraded(at_first_version());
    assert_eq!(publish(&mut state, &[&[PLACED]]), []);
    let rebuilt = NewEvent { payload: b"2", time_ms: 10, ..PLACED };
    for pause_ms in [0, 60_000] {
        state = restarted_after(&state, pause_ms);
        let left_out = publish(&mut state, &[&[PAID], &[OF_BOB], &[rebuilt]]);
        assert_eq!(left_out, [(0, IN_USE), (1, IN_USE), (2, 0)]);
    }
    state = restarted_after(&state, millis(DUPLICATE_WINDOW) - 60_000 + 1);
    assert_eq!(publish(&mut state, &[&[PAID], &[PLACED]]), [(1, IN_USE)]);
    assert_eq!(n_stored(&state), 2);
}

#[test]
fn a_reused_id_rejects_its_whole_publish_and_no_other() {
    let mut state = upgraded(at_first_version());
    let [a, b, c, generated] = ["a", "b", "c", ""].map(|id| NewEvent { id, ..PLACED });
    let other_c = NewEvent { id: "c", ..PAID };
    let left_out = publish(&mut state, &[&[PLACED], &[generated, a, PAID], &[b], &[c, other_c]]);
    assert_eq!(left_out, [(1, BESIDE), (2, BESIDE), (3, IN_USE), (5, BESIDE), (6, IN_USE)]);
    assert_eq!(n_stored(&state), 2);
    // The rejected publishes have left no ID behind.
    assert_eq!(publish(&mut state, &[&[a, other_c, a, b]]), [(2, 2), (3, 1)]);
}

/// Old nodes apply the same entries at the first version, and an ID from then has no type or key to compare.
#[test]
fn ids_from_the_first_version_deduplicate_every_event() {
    let mut state = at_first_version();
    assert_eq!(publish(&mut state, &[&[PLACED, PAID], &[OF_BOB]]), [(1, 0), (2, 0)]);
    let mut state = restarted_after(&upgraded(state), 60_000);
    assert_eq!(publish(&mut state, &[&[PLACED, PAID], &[OF_BOB]]), [(0, 0), (1, 0), (2, 0)]);
}

/// An instance of the first release does not mark its publishes, and would take a rejection for a duplicate.
#[test]
fn events_whose_caller_cannot_be_told_are_stored_once_each() {
    let mut state = upgraded(at_first_version());
    let mut unmarked = RecordsBuilder::with_capacity(0);
    for event in [PLACED, PAID, OF_BOB, PAID] {
        unmarked.push_with(&event, DuplicateCheck::Id);
    }
    let batch = batch(&state, unmarked);
    assert_eq!(pairs(&send(&mut state, &batch).duplicates), [(3, 1)]);
    assert_eq!(publish(&mut state, &[&[OF_BOB, PLACED]]), [(0, 2), (1, 0)]);
}

/// Returns how many of the events are stored.
fn emit(id: &str, events: &[NewEvent<'_>]) -> u64 {
    let mut state = upgraded(with_events(1));
    let headers = &headers::encode([(CAUSE, "cause")].into_iter()).unwrap();
    let mut records = RecordsBuilder::with_capacity(0);
    for &event in events {
        records.push_with(&NewEvent { id, headers, ..event }, DuplicateCheck::Id);
    }
    let transaction = Transaction {
        group: GROUP,
        topic: TOPIC,
        offset: Offset::ZERO,
        type_hash: TypeHash::default(),
        epoch: GroupEpoch::FIRST,
        emitted: vec![records.finish(TOPIC, ProducerId::NONE, Sequence::new(0))],
    };
    let effects = apply(&mut state, SectionKind::Transaction, &transaction.encode());
    let n_reported =
        effects.iter().filter(|effect| matches!(effect, Effect::DuplicateEmitted { .. })).count();
    let n_emitted = n_stored(&state) - 1;
    assert_eq!(n_emitted as usize + n_reported, events.len(), "each dropped event is reported");
    n_emitted
}

/// Among 15,000 keys, several pairs would share a short tag.
#[test]
fn emitted_events_with_one_id_are_stored_for_each_type_and_key() {
    assert_eq!(emit("7", &[PLACED, PAID, OF_BOB, PAID]), 3);
    let keys = names("k", 15_000);
    let events: Vec<_> = keys.iter().map(|key| NewEvent { key: key.as_bytes(), ..PAID }).collect();
    assert_eq!(emit("7", &events), 15_000);
}

/// The handlers of these two keys would derive the same idempotency keys.
#[test]
fn an_emitted_id_that_looks_derived_is_reported_for_a_second_key() {
    assert_eq!(emit("01a2b4e4-b6f9-7581-917b-16545c0c6905", &[PLACED, PAID, OF_BOB]), 2);
}

#[test]
fn a_scheduled_id_is_in_use_for_as_long_as_its_event_waits() {
    let schedule = |state: &mut StateMachine, events: &[NewEvent<'_>]| {
        let mut builder = builder(&[events]);
        builder.mark_scheduled();
        let records = builder.finish(TOPIC, ProducerId::NONE, Sequence::new(0)).into();
        match command(state, Command::Schedule { records }) {
            Ok(CommandReply::Scheduled(duplicates)) => pairs(&duplicates),
            other => panic!("{other:?}"),
        }
    };
    let mut state = upgraded(at_first_version());
    assert_eq!(schedule(&mut state, &[PLACED]), []);
    for pause_ms in [0, 100 * millis(DUPLICATE_WINDOW)] {
        state = restarted_after(&state, pause_ms);
        let other = NewEvent { id: "8", ..PLACED };
        assert_eq!(schedule(&mut state, &[other, OF_BOB]), [(0, BESIDE), (1, IN_USE)]);
        assert_eq!(schedule(&mut state, &[PLACED]), [(0, PLACED.time_ms)]);
    }
    assert_eq!(state.scheduled().n_events(), 1);
}

/// The topic has long forgotten the ID, so only the open request and then its answer know it.
#[test]
fn the_id_of_a_request_is_in_use_for_as_long_as_the_request_is_kept() {
    let headers =
        &ReplyAddress { group: "group", caller: None, asked_ms: 0, ask: None }.before(&[]);
    let [ada, bob, paid] = [PLACED, OF_BOB, PAID].map(|event| NewEvent { headers, ..event });
    let mut state = upgraded(at_first_version());
    assert_eq!(publish(&mut state, &[&[ada]]), []);
    let expected = [(0, IN_USE), (1, IN_USE), (2, 0)];
    state = restarted_after(&state, 2 * millis(DUPLICATE_WINDOW));
    assert_eq!(publish(&mut state, &[&[bob], &[paid], &[ada]]), expected);
    ack(&mut state, 0, 1);
    assert_eq!(state.requests.n_open(), 0);
    state = restarted_after(&state, 60_000);
    assert_eq!(publish(&mut state, &[&[bob], &[paid], &[ada]]), expected);
}

proptest! {
    /// A model says which publishes are stored. Then each batch is sent again, as after a failover, once at once and
    /// once after all later batches. Those may store the other side of a conflict within a publish, so only the blame
    /// may move.
    #[test]
    fn publishes_are_atomic_and_a_resent_batch_gets_the_same_answer(
        batches in prop::collection::vec(
            prop::collection::vec(prop::collection::vec((0_usize..9, 0_usize..3), 1..4), 1..4),
            1..5,
        ),
    ) {
        let ids = ["", "a", "b", "c", "d", "e", "f", "g", "h"];
        let event = |&(id, variant): &(usize, usize)| {
            NewEvent { id: ids[id], ..[PLACED, PAID, OF_BOB][variant] }
        };
        let mut state = upgraded(at_first_version());
        let mut variants = [None; 9];
        let mut n_expected = 0;
        let mut sent = Vec::new();
        for publishes in &batches {
            for publish in publishes {
                let mut after = variants;
                let mut n_new = 0;
                let is_stored = publish.iter().all(|&(id, variant)| {
                    n_new += u64::from(id == 0 || after[id].is_none());
                    id == 0 || *after[id].get_or_insert(variant) == variant
                });
                if is_stored {
                    variants = after;
                    n_expected += n_new;
                }
            }
            let events: Vec<Vec<_>> =
                publishes.iter().map(|publish| publish.iter().map(event).collect()).collect();
            let events: Vec<_> = events.iter().map(Vec::as_slice).collect();
            let batch = batch(&state, builder(&events));
            let reply = send(&mut state, &batch);
            prop_assert_eq!(without_blame(send(&mut state, &batch)), without_blame(reply.clone()));
            sent.push((batch, reply));
        }
        for (batch, reply) in sent {
            prop_assert_eq!(without_blame(send(&mut state, &batch)), without_blame(reply));
        }
        prop_assert_eq!(n_stored(&state), n_expected);
    }
}

fn without_blame(mut reply: BatchReply) -> BatchReply {
    for duplicate in reply.duplicates.iter_mut().filter(|duplicate| duplicate.original == BESIDE) {
        duplicate.original = IN_USE;
    }
    reply
}
