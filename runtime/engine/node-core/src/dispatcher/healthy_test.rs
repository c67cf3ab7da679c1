//! A healthy batch commits as a whole, and its events keep their order and their effects when it is taken apart.

use tidings_types::id::{GroupId, WorkerId};
use tidings_types::key::key_hash;
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::{OUTCOMES_DELAY_MAX, RETURN_AFTER};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::seam::millis;

use crate::dispatcher::driver_test::{NODE, World};
use crate::work::{EventWait, UnsettledEvent, WaitCause};

const WORKER: WorkerId = WorkerId::new(0);
const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// A world whose first group emits an event for each event, and has delivered one event for each key to its only worker.
/// Returns that group, and the number of events that it had handled before.
fn world_with_batch() -> (World, GroupId, usize) {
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
    deliver(&mut world, &KEYS);
    (world, group, earlier.len())
}

/// The same world, after it has proposed the outcomes of that batch.
fn world_with_proposal() -> (World, GroupId, usize) {
    let (mut world, group, n_earlier) = world_with_batch();
    world.work_and_report(group, WORKER);
    (world, group, n_earlier)
}

fn deliver(world: &mut World, keys: &[&str]) {
    world.publish_keyed(world.topics[0], keys);
    while !world.reads.is_empty() {
        world.reply_to_read(false);
    }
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
fn a_slow_event_leaves_the_events_before_and_after_it_healthy() {
    let (mut world, group, n_earlier) = world_with_batch();
    // Three events start and end, and the fourth one starts.
    (0..7).for_each(|_| world.work_at(NODE, group, WORKER));
    world.pass(millis(RETURN_AFTER));
    world.take_report_at(NODE, group, WORKER);
    world.work_and_report(group, WORKER);
    world.work_and_report(group, WORKER);
    let merged = SectionKind::MergedTransaction;
    let mut kinds = proposed_kinds(&world);
    kinds.sort_by_key(|&kind| kind == merged);
    assert_eq!(kinds, [SectionKind::Transaction, merged, merged]);
    world.finish();
    assert_eq!(n_started(&world, group), n_earlier + KEYS.len());
    assert_eq!(world.emitted_ids().len(), n_earlier + KEYS.len());
}

#[test]
fn a_batch_shares_its_transaction_with_one_that_is_in_flight_but_waits_only_briefly() {
    for is_second_slow in [false, true] {
        let (mut world, group, _) = world_with_batch();
        deliver(&mut world, &["x"]);
        world.work_and_report(group, WORKER);
        assert_eq!(proposed_kinds(&world), []);
        if is_second_slow {
            world.pass(millis(OUTCOMES_DELAY_MAX));
        } else {
            world.work_and_report(group, WORKER);
        }
        assert_eq!(proposed_kinds(&world), [SectionKind::MergedTransaction]);
        world.finish();
    }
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
fn a_batch_that_is_taken_apart_before_its_commit_is_not_proposed_again() {
    let (mut world, group, n_earlier) = world_with_proposal();
    world.pass(1_000);
    assert_eq!(proposed_kinds(&world), [SectionKind::MergedTransaction]);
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
