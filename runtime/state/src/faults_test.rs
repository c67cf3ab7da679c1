//! Faults that the state alone must handle: repeated, missing and delayed batches, and purges.

use std::time::Duration;

use proptest::prelude::*;
use tidings_types::effect::{BatchReply, CommandReply, Effect, OffsetRange, Refused};
use tidings_types::id::{GroupId, Incarnation, NodeId, ProducerId, Sequence, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::{PRODUCER_BATCHES_IN_FLIGHT_MAX, PRODUCER_RESULTS_KEPT};
use tidings_types::offset::{LogIndex, Offset};

use crate::naive_test::records;
use crate::retention::Retention;
use crate::state::StateMachine;
use crate::support_test::{
    GROUP, TOPIC, ack, add_dead_letter, apply, command, create_group, event_state, names, redrive,
    with_events,
};
use crate::view::EventState;

type Result<T> = std::result::Result<T, Refused>;

const PRODUCER: ProducerId = ProducerId::new([7; 16]);

/// Sends a batch and returns its result, and its offsets if it was stored now. The number of events
/// depends on the sequence, so that batches differ.
fn send(state: &mut StateMachine, sequence: u64) -> (Result<OffsetRange>, Option<OffsetRange>) {
    let n_events = sequence as u32 % 3 + 1;
    let section = records(TOPIC, n_events, PRODUCER, Sequence::new(sequence));
    let (mut answer, mut stored) = (None, None);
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
                    Err(Refused::ProducerExpired) => prop_assert!(next == 0 && 0 < sequence),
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

fn checkpoint(state: &mut StateMachine) -> LogIndex {
    command(state, Command::Checkpoint).unwrap();
    state.applied()
}

fn purge(state: &mut StateMachine, index: LogIndex) -> Result<CommandReply> {
    command(state, Command::Purge { index })
}

fn start(state: &StateMachine) -> u64 {
    state.topic(TOPIC).unwrap().start.get()
}

/// A purge must never delete an event that a group has not settled, and must name that group. A
/// refused purge changes nothing. The group first lags, then settles all events but one, then the
/// last event too. A group that is created later starts at the earliest event.
#[test]
fn lagging_group_prevents_a_purge() {
    let mut state = with_events(10);
    let index = checkpoint(&mut state);
    apply(&mut state, SectionKind::Records, &records(TOPIC, 5, ProducerId::NONE, Sequence::new(0)));
    let pinned = |floor| {
        let floor = Offset::new(floor);
        Err(Refused::PurgePinned { group: GROUP, topic: TOPIC, floor })
    };
    assert_eq!(purge(&mut state, index), pinned(0));
    ack(&mut state, 0, 4);
    ack(&mut state, 5, 10);
    let before = state.clone();
    assert_eq!(purge(&mut state, index), pinned(4));
    (state.applied, state.log_bytes) = (before.applied, before.log_bytes);
    assert_eq!(state, before, "the refused purge changed the state");
    let refused = purge(&mut state, LogIndex::new(1));
    assert_eq!(refused, Err(Refused::NotACheckpoint { index: LogIndex::new(1) }));

    // A restarted replica must refuse the same purge, or replicas would diverge.
    let mut state = restarted(&state);
    assert_eq!(purge(&mut state, index), pinned(4));
    ack(&mut state, 4, 1);
    assert_eq!(state.check_purge(index), Ok(()));
    let purge_it = Command::Purge { index }.encode();
    let effects = apply(&mut state, SectionKind::Command, &purge_it);
    let done = Effect::CommandApplied { section: 0, reply: Ok(CommandReply::Done) };
    assert_eq!(effects, [Effect::Purge { index }, done]);
    assert_eq!((start(&state), state.topic(TOPIC).unwrap().end.get()), (10, 15));
    assert_eq!(state.checkpoints().collect::<Vec<_>>(), [index]);

    create_group(&mut state, "late", &names("topic", 1)).unwrap();
    let late = state.groups().last().unwrap().subscriptions[0];
    assert_eq!((late.floor.get(), late.lag), (10, 5));
    assert_eq!(StateMachine::decode(&state.encode()), Ok(state));
}

/// A purge covers the whole Checkpoint entry. Events after the command in the same entry are
/// deleted too, so they must also prevent the purge.
#[test]
fn events_after_the_command_in_its_entry_prevent_a_purge() {
    let mut state = with_events(2);
    ack(&mut state, 0, 2);
    let mut builder = tidings_types::layout::entry::EntryBuilder::with_capacity(0);
    builder.push(SectionKind::Command, &Command::Checkpoint.encode());
    let section = records(TOPIC, 3, ProducerId::NONE, Sequence::new(0));
    builder.push(SectionKind::Records, &section);
    let (index, mut effects) = (state.applied().next(), Vec::new());
    let data = builder.finish(NodeId::new(1), 9, 0);
    state.apply(index, &data, &mut effects).unwrap();
    let floor = Offset::new(2);
    let pinned = Err(Refused::PurgePinned { group: GROUP, topic: TOPIC, floor });
    assert_eq!(purge(&mut state, index), pinned);
    ack(&mut state, 2, 3);
    assert_eq!(purge(&mut state, index), Ok(CommandReply::Done));
    assert_eq!(start(&state), 5);
}

/// Dead letters must survive a purge with their payload, and can still be listed, redriven and
/// dead-lettered again. An event with failed attempts prevents a purge like any other.
#[test]
fn dead_letters_survive_a_purge() {
    let mut state = with_events(4);
    let dead_letter = records(TOPIC, 1, ProducerId::NONE, Sequence::new(0));
    add_dead_letter(&mut state, 2, &dead_letter);
    ack(&mut state, 3, 1);
    let index = checkpoint(&mut state);
    let floor = Offset::ZERO;
    let pinned = Err(Refused::PurgePinned { group: GROUP, topic: TOPIC, floor });
    assert_eq!(purge(&mut state, index), pinned);
    ack(&mut state, 0, 2);
    assert_eq!(redrive(&mut state, 2), Ok(CommandReply::Redriven(1)));
    assert_eq!(purge(&mut state, index), Ok(CommandReply::Done));
    assert_eq!(start(&state), 4);

    let mut state = restarted(&state);
    let redriven = &state.group_snapshots()[0].redriven;
    assert_eq!((redriven[0].offset, &redriven[0].records), (Offset::new(2), &dead_letter));
    assert_eq!(event_state(&state, 2), EventState::Redriven);
    assert!(matches!(
        add_dead_letter(&mut state, 2, b""),
        Effect::CommandApplied { reply: Err(_), .. }
    ));
    assert!(matches!(
        add_dead_letter(&mut state, 2, &dead_letter),
        Effect::Settled { dead: true, .. }
    ));
    assert_eq!(state.dead_letters(GROUP).next().unwrap().records, dead_letter);
    assert_eq!(redrive(&mut state, 2), Ok(CommandReply::Redriven(1)));
    ack(&mut state, 2, 1);
    assert_eq!(event_state(&state, 2), EventState::Acked);
}

/// A purge may only name a Checkpoint entry, and every subscription of every group can prevent it.
/// One of two groups lags on one of two topics.
#[test]
fn purge_checks_all_subscriptions_and_known_checkpoints() {
    let mut state = StateMachine::new();
    create_group(&mut state, "one", &names("topic", 2)).unwrap();
    create_group(&mut state, "two", &names("topic", 2)).unwrap();
    let not_one = state.applied();
    let section = records(TopicId::new(2), 3, ProducerId::NONE, Sequence::new(0));
    apply(&mut state, SectionKind::Records, &section);
    let later: Vec<_> = (0..4).map(|_| checkpoint(&mut state)).collect();
    assert_eq!(state.checkpoints().collect::<Vec<_>>(), later);
    assert_eq!(purge(&mut state, not_one), Err(Refused::NotACheckpoint { index: not_one }));
    let (group, topic, floor) = (GroupId::new(1), TopicId::new(2), Offset::ZERO);
    let pinned = Refused::PurgePinned { group, topic, floor };
    assert_eq!(purge(&mut state, later[1]), Err(pinned.clone()));
    assert_eq!(
        pinned.to_string(),
        "cannot purge: group 1 has not settled topic 2 from offset 0 on"
    );
}

/// Retention deletes old events and events beyond the size limit, but no event that a group has not
/// settled, unless no node runs the group for long or the topic allows it.
#[test]
fn retention_deletes_only_what_it_may() {
    let mut state = with_events(10);
    let node = NodeId::new(1);
    let join = Command::JoinGroup { group: GROUP, node, incarnation: Incarnation::new(1) };
    command(&mut state, join).unwrap();
    let index = checkpoint(&mut state);
    let (age, idle_group) = (Duration::from_millis(100), Duration::from_millis(500));
    let by_age = Retention { age, bytes: 0, idle_group };
    let by_size = Retention { age: Duration::MAX, bytes: 100, idle_group };
    let due = |state: &StateMachine, retention, after_ms| {
        state.due_purge(retention, state.ts_ms() + after_ms, LogIndex::ZERO)
    };
    assert_eq!([due(&state, &by_age, 1_000), due(&state, &by_size, 1_000)], [None, None]);

    let mut settled = state.clone();
    ack(&mut settled, 0, 10);
    assert_eq!(due(&settled, &by_age, 90), None, "too young");
    assert_eq!(due(&settled, &by_age, 100), Some((index, vec![])));
    assert_eq!(due(&settled, &by_size, 0), Some((index, vec![])));
    assert_eq!(settled.due_purge(&by_size, 0, index), None, "that is done");

    let mut dropped = state.clone();
    command(&mut dropped, Command::SetDrops { topic: TOPIC, drops: true }).unwrap();
    assert_eq!(due(&dropped, &by_size, 0), Some((index, vec![])));

    let leave = Command::LeaveGroup { group: GROUP, node, incarnation: Incarnation::new(1) };
    command(&mut state, leave).unwrap();
    assert_eq!(due(&state, &by_size, 499), None, "it may come back");
    assert_eq!(due(&state, &by_size, 500), Some((index, vec![GROUP])));
    ack(&mut state, 3, 2);
    let purge_it = Command::PurgePast { index, groups: vec![GROUP] }.encode();
    let effects = apply(&mut state, SectionKind::Command, &purge_it);
    assert!(effects.contains(&Effect::Lost { group: GROUP, topic: TOPIC, n_events: 8 }));
    assert_eq!((start(&state), state.groups().next().unwrap().subscriptions[0].lag), (10, 0));
}
