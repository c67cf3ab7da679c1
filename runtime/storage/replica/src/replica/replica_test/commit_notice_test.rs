//! When followers learn that an entry is committed.

use super::*;

/// Returns three replicas and their leader. They no longer tick, so no heartbeat carries a commit index.
fn without_heartbeats() -> (World, usize) {
    let mut world = World::new(1, 3, &[1, 2, 3]);
    world.run_for(3_000 * MS);
    world.queue.retain(|Reverse((_, _, event))| !matches!(event, SimEvent::Tick(..)));
    world.run_for(100 * MS);
    let leader = world.leader().unwrap();
    commit(&mut world, leader, create_topic(Token::new(1)));
    (world, leader)
}

/// Runs until the leader has just applied the proposal.
fn commit(world: &mut World, leader: usize, proposal: Proposal) {
    world.turn(leader, Input::Propose(vec![proposal]));
    let index = world.replica(leader).status().last_index;
    let is_applied = |_| {
        world.run_for(100);
        index <= world.replica(leader).status().applied
    };
    assert!((0..1_000).any(is_applied));
}

fn events(sequence: u64) -> Proposal {
    batch(Token::new(2 + sequence), ProducerId::new([1; 16]), sequence)
}

fn assert_followers_catch_up(world: &mut World) {
    world.run_for(100 * MS);
    check(world, &[0, 1, 2]);
}

#[test]
fn a_command_is_announced_at_once() {
    let (mut world, leader) = without_heartbeats();
    assert_eq!(world.replica(leader).wake_at(), None);
    assert_followers_catch_up(&mut world);
}

/// The second command follows the first one after different times, so that some pairs are committed in two steps.
#[test]
fn a_command_is_announced_with_the_entry_that_is_in_flight_behind_it() {
    let (mut world, leader) = without_heartbeats();
    let mut has_waited = false;
    for round in 0..20 {
        world.turn(leader, Input::Propose(vec![create_topic(Token::new(100 + round))]));
        world.run_for(100 * round);
        world.turn(leader, Input::Propose(vec![create_topic(Token::new(200 + round))]));
        let index = world.replica(leader).status().last_index;
        let is_applied = |_| {
            has_waited |= world.replica(leader).wake_at().is_some();
            world.run_for(20);
            index <= world.replica(leader).status().applied
        };
        assert!((0..5_000).any(is_applied));
        assert_eq!(world.replica(leader).wake_at(), None);
    }
    assert!(has_waited);
    assert_followers_catch_up(&mut world);
}

#[test]
fn events_are_announced_after_a_delay_or_by_the_next_entry_or_on_request() {
    for input in [None, Some(Input::Propose(vec![events(1)])), Some(Input::AnnounceCommit)] {
        let (mut world, leader) = without_heartbeats();
        assert_followers_catch_up(&mut world);
        commit(&mut world, leader, events(0));
        assert!(world.replica(leader).wake_at().is_some());
        let follower = world.replica((leader + 1) % 3).status();
        assert!(follower.commit < world.replica(leader).status().commit);
        if let Some(input) = input {
            world.turn(leader, input);
            assert_eq!(world.replica(leader).wake_at(), None);
        }
        assert_followers_catch_up(&mut world);
    }
}
