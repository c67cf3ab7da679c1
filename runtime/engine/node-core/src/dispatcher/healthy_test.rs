//! A healthy batch commits as a whole, and its events keep their order and their effects when it is taken apart.

use tidings_types::id::{GroupId, WorkerId};
use tidings_types::key::key_hash;
use tidings_types::layout::entry::SectionKind;
use tidings_types::offset::{Offset, TopicOffset};

use crate::dispatcher::driver_test::World;
use crate::work::{EventWait, UnsettledEvent, WaitCause};

const WORKER: WorkerId = WorkerId::new(0);
const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// A world whose first group emits an event for each event, and has proposed the outcomes of one event for each key.
/// Returns that group, and the number of events that it had handled before.
fn world_with_proposal() -> (World, GroupId, usize) {
    let mut world = World::new(7, 1);
    world.use_healthy_batches();
    world.fail_percent = 0;
    world.always_emits = true;
    world.lead();
    // Batches grow only once the handler has proved to be fast.
    let earlier: Vec<_> = (0..200).map(|n| n.to_string()).collect();
    world.publish_keyed(world.topics[0], &earlier);
    world.run(|_| false);

    let group = world.groups[0];
    world.publish_keyed(world.topics[0], &KEYS);
    while !world.reads.is_empty() {
        world.reply_to_read(false);
    }
    world.work_and_report(group, WORKER);
    (world, group, earlier.len())
}

fn proposed_kinds(world: &World) -> Vec<SectionKind> {
    world.proposals.iter().map(|proposal| proposal.kind).collect()
}

fn n_started(world: &World, group: GroupId) -> usize {
    world.started.iter().filter(|seen| seen.0 == group).count()
}

#[test]
fn a_healthy_batch_is_one_proposal() {
    let (mut world, _, n_earlier) = world_with_proposal();
    assert_eq!(proposed_kinds(&world), [SectionKind::MergedTransaction]);
    world.finish();
    assert_eq!(world.emitted_ids().len(), n_earlier + KEYS.len());
}

#[test]
fn a_lost_merged_transaction_returns_as_single_ones_without_new_attempts() {
    let (mut world, group, n_earlier) = world_with_proposal();
    world.lose(0);
    world.pass(1_000);
    assert_eq!(proposed_kinds(&world), [SectionKind::Transaction; KEYS.len()]);
    world.finish();
    assert_eq!(n_started(&world, group), n_earlier + KEYS.len());
    assert_eq!(world.emitted_ids().len(), n_earlier + KEYS.len());
}

#[test]
fn a_batch_that_is_taken_apart_before_its_commit_emits_each_event_once() {
    let (mut world, group, n_earlier) = world_with_proposal();
    world.pass(1_000);
    assert_eq!(proposed_kinds(&world).len(), 1 + KEYS.len());
    world.finish();
    assert_eq!(n_started(&world, group), n_earlier + KEYS.len());
    assert_eq!(world.emitted_ids().len(), n_earlier + KEYS.len());
}

#[test]
fn a_later_event_waits_for_the_batch_of_its_key_and_blocks_no_other_key() {
    let (mut world, group, n_earlier) = world_with_proposal();
    let n_before = n_earlier + KEYS.len();
    world.publish_keyed(world.topics[0], &["a", "z"]);
    world.run_without_log();
    let started = world.started.iter().filter(|seen| seen.0 == group).skip(n_before);
    assert_eq!(started.map(|seen| seen.2.get()).collect::<Vec<_>>(), [n_before as u64 + 1]);
    world.finish();
    assert_eq!(n_started(&world, group), n_before + 2);
}

#[test]
fn operators_see_that_a_key_waits_for_the_commit_of_its_batch() {
    let (mut world, group, n_earlier) = world_with_proposal();
    let topic = world.topics[0];
    world.publish_keyed(topic, &["a"]);
    let at = |idx: usize| TopicOffset::new(topic, Offset::new((n_earlier + idx) as u64));
    let wait_of = |idx| {
        let event = UnsettledEvent { event: at(idx), key_hash: key_hash(b"a", "") };
        world.dispatcher.wait_of(group, event).unwrap()
    };
    assert_eq!(wait_of(0), EventWait::Own(WaitCause::Commit));
    let behind = EventWait::BehindWaiting { first: at(0), cause: WaitCause::Commit };
    assert_eq!(wait_of(KEYS.len()), behind);
}

#[test]
fn the_refused_copies_of_one_batch_leave_the_next_batch_whole() {
    let (mut world, group, _) = world_with_proposal();
    world.pass(1_000);
    world.publish_keyed(world.topics[0], &["x", "y"]);
    while !world.reads.is_empty() {
        world.reply_to_read(false);
    }
    world.work_and_report(group, WORKER);
    world.apply_proposals(1 + KEYS.len());
    assert_eq!(proposed_kinds(&world), [SectionKind::MergedTransaction]);
    world.finish();
}
