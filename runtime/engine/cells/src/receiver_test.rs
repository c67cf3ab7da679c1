//! The receiver stores each event of a sender once and in order, however the broker repeats or loses packs.

use std::ops::RangeInclusive;

use tidings_state_machine::ErasedKeys;
use tidings_types::cell::{Channel, ChannelCursor, Serial};
use tidings_types::id::TopicId;
use tidings_types::layout::records::Records;

use crate::pack::{Outgoing, Pack, PackBuilder};
use crate::receiver::{Action, Arrival, Obstacle, Plan, Receiver};
use crate::support_test::{OWN_KEY, event, layout, numbers_in, serial, topic_name};
use crate::wire::{Envelope, Message, Resend};

const CHANNEL: Channel = Channel::Partition(0);

/// A pack of the topic 2 with all events that have these numbers.
fn pack(numbers: RangeInclusive<u64>) -> Pack {
    pack_in_restore_epoch(0, numbers)
}

fn pack_in_restore_epoch(restore_epoch: u64, numbers: RangeInclusive<u64>) -> Pack {
    let after = serial(numbers.start() - 1);
    let mut builder = PackBuilder::new(after);
    for number in numbers {
        let serial = Serial { restore_epoch, ..serial(number) };
        let event = &event(number, OWN_KEY, b"1");
        builder.push(Outgoing { topic: &topic_name(2), serial, is_direct: false, event });
    }
    Pack { after, through: builder.last, round: 7, runs: builder.finish() }
}

fn direct(mut pack: Pack) -> Pack {
    pack.runs[0].is_direct = true;
    pack
}

/// The plan for packs, each with its sender.
fn plan<const N: usize>(packs: [(u16, Pack); N]) -> Plan {
    plan_from(ChannelCursor::default(), packs)
}

fn plan_from<const N: usize>(cursor: ChannelCursor, packs: [(u16, Pack); N]) -> Plan {
    let arrival = |(offset, (from, pack))| {
        let envelope = Some(Envelope { from, message: Message::Pack(pack) });
        Arrival { channel: CHANNEL, offset, stored_ms: 0, n_bytes: 0, envelope }
    };
    let receiver = Receiver {
        layout: &layout(),
        erased: &ErasedKeys::default(),
        cursors: &[(CHANNEL, cursor)].into(),
    };
    receiver.plan(&(0..).zip(packs).map(arrival).collect())
}

fn stored(plan: &Plan) -> Vec<u64> {
    let sections = plan.received.sections.iter().map(|it| Records::parse(it.body.clone()).unwrap());
    sections
        .inspect(|it| assert_eq!(it.topic, TopicId::new(2)))
        .flat_map(|it| numbers_in(&it))
        .collect()
}

#[test]
fn repeats_and_overlaps_are_stored_once_for_each_sender() {
    let plan = plan([(2, pack(1..=2)), (2, pack(1..=2)), (2, pack(2..=4)), (3, pack(1..=1))]);
    assert_eq!(stored(&plan), [1, 2, 3, 4, 1]);
    assert_eq!(plan.received.senders, [2, 2, 3]);
    let cursor = &plan.received.cursors[&CHANNEL];
    assert_eq!((cursor.next, &cursor.marks), (4, &[(2, serial(4)), (3, serial(1))].into()));
}

#[test]
fn a_pack_after_a_gap_is_left_out_and_asked_for_again() {
    let plan = plan([(2, pack(1..=1)), (2, pack(3..=3)), (2, pack(2..=3))]);
    assert_eq!(stored(&plan), [1, 2, 3]);
    let resend = Resend { partition: 0, after: serial(1), round: 7 };
    assert_eq!(plan.actions, [Action::AskAgain { cell: 2, resend }]);
}

#[test]
fn direct_events_count_only_in_their_own_cell_after_a_restore_has_lost_them() {
    let handled = plan([(1, direct(pack(1..=1))), (2, direct(pack_in_restore_epoch(9, 1..=1)))]);
    assert!(stored(&handled).is_empty() && !handled.is_urgent);
    assert_eq!(stored(&plan([(1, direct(pack_in_restore_epoch(9, 1..=1)))])), [1]);
}

#[test]
fn a_topic_that_is_not_shared_stops_the_channel_before_its_pack() {
    let mut unknown = pack(2..=2);
    unknown.runs[0].topic = topic_name(3);
    let plan = plan([(2, pack(1..=1)), (2, unknown), (3, pack(1..=1))]);
    assert_eq!(plan.obstacle, Some(Obstacle::NotShared { cell: 2, topic: topic_name(3) }));
    assert_eq!(
        (stored(&plan), plan.n_arrivals, plan.received.cursors[&CHANNEL].next),
        (vec![1], 1, 1)
    );
}

#[test]
fn lost_direct_events_do_not_count_if_they_have_moved_with_their_partition() {
    let moved_through = [(1, Serial { restore_epoch: 9, ..serial(1) })].into();
    let cursor = ChannelCursor { moved_through, ..ChannelCursor::default() };
    let plan = plan_from(cursor, [(1, direct(pack_in_restore_epoch(9, 1..=2)))]);
    assert_eq!(stored(&plan), [2]);
    assert!(plan.received.cursors[&CHANNEL].moved_through.is_empty());
}
