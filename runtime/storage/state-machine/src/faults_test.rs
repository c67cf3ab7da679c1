//! Faults that the state alone must handle: repeated, missing and delayed batches.

use proptest::prelude::*;
use tidings_types::effect::{BatchReply, Effect, OffsetRange, Refused};
use tidings_types::id::{ProducerId, Sequence};
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::{PRODUCER_BATCHES_IN_FLIGHT_MAX, PRODUCER_RESULTS_KEPT};
use tidings_types::offset::Offset;

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::support_test::{TOPIC, apply, create_group, names};

type Result<T> = std::result::Result<T, Refused>;

const PRODUCER: ProducerId = ProducerId::new([7; 16]);

/// Sends a batch and returns its result, and its offsets if it was stored now. The number of events
/// depends on the sequence, so that batches differ.
fn send(state: &mut StateMachine, sequence: u64) -> (Result<OffsetRange>, Option<OffsetRange>) {
    let n_events = sequence as u32 % 3 + 1;
    let section = records(TOPIC, n_events, PRODUCER, Sequence::new(sequence));
    let mut answer = None;
    let mut stored = None;
    for effect in apply(state, SectionKind::Records, &section) {
        match effect {
            Effect::BatchReply(BatchReply { result, .. }) => answer = Some(result),
            Effect::Accepted(accepted) => stored = Some(accepted.offset_range),
            other => panic!("unexpected effect of a batch: {other:?}"),
        }
    }
    (answer.expect("every batch has a result"), stored)
}

fn restarted(state: &StateMachine) -> StateMachine {
    StateMachine::decode(&state.encode()).expect("an encoded state can be decoded")
}

/// A batch whose result was lost must get the same offsets each time it is resent, and be stored
/// once. This must hold at once, after later batches, and after a restart from a checkpoint.
#[test]
fn resent_batch_gets_the_same_offsets() {
    let mut state = StateMachine::new();
    create_group(&mut state, "group", &names("topic", 1)).unwrap();
    let kept = PRODUCER_RESULTS_KEPT as u64;
    let firsts: Vec<_> = (0..kept).map(|sequence| send(&mut state, sequence)).collect();
    let end = state.topic(TOPIC).unwrap().end;
    let mut offset = Offset::ZERO;
    for (answer, stored) in &firsts {
        assert_eq!(answer.as_ref().ok(), stored.as_ref());
        let offset_range = stored.expect("it was the next sequence");
        assert_eq!(offset_range.first, offset);
        offset = offset_range.first.plus(offset_range.n_events.into());
    }

    for _ in 0..3 {
        for (sequence, (answer, _)) in (0..).zip(&firsts) {
            assert_eq!(send(&mut state, sequence), (answer.clone(), None), "sequence {sequence}");
        }
        state = restarted(&state);
    }
    assert_eq!(state.topic(TOPIC).unwrap().end, end);
    // The next batch drops the oldest result: that batch must neither be stored again nor reported
    // as refused.
    send(&mut state, kept).1.expect("it is the next sequence");
    let (answer, stored) = send(&mut restarted(&state), 0);
    assert_eq!(stored, None);
    assert_eq!(answer, Err(Refused::ResultExpired { sequence: Sequence::new(0) }));
}

/// Path of one batch: how many later batches overtake it, how often it arrives, and whether its
/// producer receives the result.
type BatchPath = (u64, usize, bool);

fn paths() -> impl Strategy<Value = Vec<BatchPath>> {
    let received = prop::bool::weighted(0.8);
    let n_arrivals = prop_oneof![1 => Just(0_usize), 4 => Just(1), 1 => Just(2)];
    let late = prop_oneof![3 => Just(0_u64), 1 => 1_u64..12];
    prop::collection::vec((late, n_arrivals, received), 1..40)
}

/// The batches that arrive while one leader is in office, in this order. The producer resends all
/// batches in flight; a batch that never arrives was lost with the leader.
fn arrivals(n_answered: u64, paths: Vec<BatchPath>) -> Vec<(u64, bool)> {
    let out = n_answered..n_answered + PRODUCER_BATCHES_IN_FLIGHT_MAX as u64;
    let sends = (0_u64..).zip(out.cycle().zip(paths));
    let arrive = |(at, (sequence, (late, n, received)))| vec![(at + late, sequence, received); n];
    let mut arrivals: Vec<_> = sends.flat_map(arrive).collect();
    arrivals.sort();
    arrivals.into_iter().map(|(_, sequence, received)| (sequence, received)).collect()
}

proptest! {
    /// While leaders change, batches of a pipelining producer get lost, duplicated and reordered.
    /// No batch may skip a missing batch, be reported as stored without being in the log, or be
    /// stored twice. Batches arrive in nearly any order over several leaders, which may restart
    /// from a checkpoint. The producer resends everything without a result.
    #[test]
    fn pipelined_batches_are_stored_once_and_without_gaps(
        leaders in prop::collection::vec((paths(), any::<bool>()), 1..6),
    ) {
        let mut state = StateMachine::new();
        create_group(&mut state, "group", &names("topic", 1)).unwrap();
        let mut log: Vec<OffsetRange> = Vec::new();
        let mut n_answered = 0_u64;
        for (paths, restarts) in leaders {
            if restarts {
                state = restarted(&state);
            }
            for (sequence, is_received) in arrivals(n_answered, paths) {
                let next = log.len() as u64;
                let (answer, stored) = send(&mut state, sequence);
                if let Some(offset_range) = stored {
                    prop_assert_eq!(sequence, next, "stored twice, or after a gap");
                    log.push(offset_range);
                }
                match answer {
                    Ok(offset_range) => {
                        prop_assert_eq!(log.get(sequence as usize), Some(&offset_range));
                    }
                    // Delayed for so long that its result is no longer stored.
                    Err(Refused::ResultExpired { .. }) => prop_assert!(sequence < n_answered),
                    Err(Refused::SequenceGap { expected, .. }) => {
                        prop_assert!(next < sequence);
                        prop_assert_eq!(expected.get(), next);
                    }
                    // If the producer is unknown, only its first batch may be stored.
                    Err(Refused::ProducerExpired) => prop_assert!(next == 0 && sequence > 0),
                    Err(other) => prop_assert!(false, "{:?}", other),
                }
                let is_stored = sequence < log.len() as u64;
                n_answered += u64::from(is_received && is_stored && sequence == n_answered);
            }
        }
        let mut offset = Offset::ZERO;
        for offset_range in &log {
            prop_assert_eq!(offset_range.first, offset);
            offset = offset.plus(offset_range.n_events.into());
        }
        prop_assert_eq!(state.topic(TOPIC).unwrap().end, offset);
    }
}
