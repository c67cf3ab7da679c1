//! A healthy batch commits as a whole, and its events keep their order and their effects when it is taken apart.

use tidings_types::id::{GroupId, WorkerId};
use tidings_types::layout::entry::SectionKind;

use crate::dispatcher::driver_test::World;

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
