//! Leaders whose disks hang or are slow.

use super::history_test::idle_world;
use super::store_test::{schedule, world_with_topic};
use super::*;

/// Keeps the running sync of a node from ending. Returns the event that would end it.
fn hang(world: &mut World, idx: usize) -> SimEvent {
    let written = SimEvent::Written(idx, world.nodes[idx].start);
    assert!(world.nodes[idx].running.as_ref().unwrap().is_writing);
    world.queue.retain(|Reverse((_, _, event))| *event != written);
    written
}

/// Three nodes, and the one that has just been elected and is writing its first entry.
fn world_after_election() -> (World, usize) {
    let mut world = World::new(1, 3, &[1, 2, 3]);
    while world.now_us < 5_000 * MS {
        world.run_for(MS / 10);
        if let Some(idx) = (0..3).find(|&idx| world.replica(idx).consensus.is_leader()) {
            return (world, idx);
        }
    }
    panic!("no node was elected");
}

fn assert_replaced(world: &World, hung: usize) {
    assert!(!world.replica(hung).consensus.is_leader());
    assert!((0..3).any(|idx| idx != hung && world.replica(idx).is_leader));
}

#[test]
fn leader_whose_disk_hangs_before_its_first_entry_hands_over() {
    let (mut world, elected) = world_after_election();
    hang(&mut world, elected);
    world.run_for(5_000 * MS);
    assert_replaced(&world, elected);
}

#[test]
fn slow_first_entry_causes_no_election_among_equally_slow_disks() {
    let (mut world, elected) = world_after_election();
    let term = world.replica(elected).status().term;
    world.slow_sync_us = 3_000 * MS;
    let written = hang(&mut world, elected);
    world.after(world.slow_sync_us, written);
    world.run_for(20_000 * MS);
    assert!(world.replica(elected).is_leader);
    assert_eq!(world.replica(elected).status().term, term);
}

#[test]
fn leader_whose_disk_hangs_hands_over_to_slow_followers() {
    let (mut world, [leader, ..]) = idle_world(1);
    world.slow_sync_us = 300 * MS;
    let producer = world.clients[0].producer;
    world.turn(leader, Input::Propose(vec![batch(Token::new(9), producer, 0)]));
    world.run_for(50 * MS);
    hang(&mut world, leader);
    world.run_for(40_000 * MS);
    assert_replaced(&world, leader);
}

#[test]
fn flush_that_hangs_is_reported_although_the_log_is_fast() {
    let (mut world, leader) = world_with_topic(3, &[1, 2, 3]);
    let slow = (leader + 1) % 3;
    schedule(&mut world, 100..102);
    world.turn(leader, Input::Propose(vec![command(Token::new(2), Command::Checkpoint)]));
    let is_flushing = |world: &World| {
        let tasks = &world.nodes[slow].running.as_ref().unwrap().tasks;
        tasks.iter().any(|task| matches!(task, DiskTask::FlushStore))
    };
    let deadline_us = world.now_us + 1_000 * MS;
    while !is_flushing(&world) {
        assert!(world.now_us < deadline_us, "no flush has started");
        world.run_for(MS / 100);
    }
    let run = SimEvent::RunTask(slow, world.nodes[slow].start);
    world.queue.retain(|Reverse((_, _, event))| *event != run);
    world.run_for(32_000 * MS);
    assert!(world.replica(slow).slow_flush() > Some(Duration::from_secs(30)));
    assert_eq!(world.replica(slow).disk_speed(), crate::DiskSpeed::Normal);
    assert_eq!(world.replica(leader).slow_flush(), None);

    world.after(0, run);
    world.run_for(100 * MS);
    assert_eq!(world.replica(slow).slow_flush(), None);
}
