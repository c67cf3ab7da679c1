//! Tests of the block in which a report carries its outcomes.

use std::sync::Arc;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::{Just, Strategy, any, prop_assert, prop_assert_eq, prop_oneof, proptest};
use tidings_types::codec::{decode, encode};
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::layout::entries::EntryWrites;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::offset::{GroupEpoch, Offset};

use super::*;
use crate::worker_batches::StateChange;

fn section(topic: u32, payload_bytes: usize, is_scheduled: bool) -> Bytes {
    let payload = vec![b'7'; payload_bytes];
    let event = NewEvent {
        id: "id",
        kind: "kind",
        key: b"key",
        time_ms: 1,
        headers: &[],
        payload: &payload,
    };
    let mut builder = RecordsBuilder::with_capacity(0);
    builder.push(&event);
    if is_scheduled {
        builder.mark_scheduled();
    }
    builder.finish_compressed(TopicId::new(topic))
}

fn outcome(offset: u64, result: DeliveryResult) -> Outcome {
    Outcome {
        topic: TopicId::new(1),
        offset: Offset::new(offset),
        epoch: GroupEpoch::FIRST,
        attempt: 1,
        result,
        duration: Duration::from_micros(3),
        change: None,
    }
}

fn any_outcome() -> impl Strategy<Value = Outcome> {
    let size = prop_oneof![0..400_usize, Just(900), Just(20_000)];
    let emitted = (2..4_u32, size, 0..9).prop_map(|(topic, size, n)| section(topic, size, n == 0));
    let result = prop_oneof![
        1 => Just(DeliveryResult::Done),
        1 => Just(DeliveryResult::Ignored),
        1 => Just(DeliveryResult::NotStarted),
        6 => vec(emitted, 0..3).prop_map(DeliveryResult::DoneEmitting),
    ];
    let bytes = || vec(any::<u8>(), 0..9).prop_map(Bytes::from);
    let change = (bytes(), any::<u64>(), proptest::option::of(bytes()), 0..9).prop_map(
        |(key, seen, row, n)| {
            let entries = EntryWrites { clears_all: n == 0, ..EntryWrites::default() };
            Arc::new(StateChange { key, seen, n_events: 2, row, entries })
        },
    );
    (0..4_u64, 1..3_u32, 0..5_000_u64, result, proptest::option::of(change)).prop_map(
        |(offset, attempt, millis, result, change)| {
            let duration = Duration::from_millis(millis);
            Outcome { attempt, duration, change, ..outcome(offset, result) }
        },
    )
}

proptest! {
    #[test]
    fn every_outcome_arrives_as_it_was(outcomes in vec(any_outcome(), 0..80)) {
        let sent: Outcomes = outcomes.iter().cloned().collect();
        let received: Outcomes = decode(&encode(&sent)).unwrap();
        prop_assert!(received.are_well_formed());
        let attempts = received.attempts().map(|it| (it.event.offset, it.number, it.duration));
        prop_assert!(attempts.eq(outcomes.iter().map(|it| (it.offset, it.attempt, it.duration))));
        let n_emitted: usize = outcomes.iter().map(|it| it.result.emitted().len()).sum();
        prop_assert_eq!(received.emitted().map(|it| it.n_events as usize).sum::<usize>(), n_emitted);
        prop_assert_eq!(received.into_vec(), outcomes);
    }

    /// The leader builds the outcomes of any block that passes the check, so that must yield them all.
    #[test]
    fn a_changed_byte_is_rejected_or_harmless(
        outcomes in vec(any_outcome(), 1..6),
        idx in any::<proptest::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut bytes = encode(&outcomes.into_iter().collect::<Outcomes>());
        *idx.get_mut(&mut bytes) = byte;
        if let Ok(received) = decode::<Outcomes>(&bytes)
            && received.are_well_formed()
        {
            let n_outcomes = received.len();
            prop_assert_eq!(received.attempts().count(), n_outcomes);
            prop_assert_eq!(received.into_vec().len(), n_outcomes);
        }
    }
}

#[test]
fn small_emitted_events_share_one_compressed_section() {
    let emits =
        |offset| outcome(offset, DeliveryResult::DoneEmitting(vec![section(2, 100, false)]));
    let outcomes: Outcomes = (0..256).map(emits).collect();
    let joined = &outcomes.successes().joined().unwrap().records;
    assert_eq!((joined.n_events, joined.is_compressed()), (256, true));
    assert_eq!(outcomes.exceptions().len(), 0);
    assert!(encode(&outcomes).len() < 256 * 20);
}
