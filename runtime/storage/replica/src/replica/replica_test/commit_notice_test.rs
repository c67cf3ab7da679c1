//! When followers learn that an entry is committed.

use tidings_types::id::GroupId;
use tidings_types::layout::acks::Acks;
use tidings_types::limits::FOLLOWER_WAITS_FOR;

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
fn events_are_announced_after_a_delay_or_by_the_next_entry() {
    for input in [None, Some(Input::Propose(vec![events(1)]))] {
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

/// An outcome for a group that does not exist.
fn outcome(token: u64) -> Proposal {
    let acks = Acks {
        group: GroupId::new(9),
        topic: TopicId::new(1),
        ranges: Vec::new(),
        failed_attempts: Vec::new(),
        ignored: Vec::new(),
        skipped: Vec::new(),
        handled_types: Vec::new(),
        are_gaps: false,
    };
    Proposal {
        token: Token::new(token),
        kind: SectionKind::Acks,
        body: acks.encode(),
        may_wait: false,
    }
}

#[test]
fn an_outcome_is_announced_at_once_only_to_a_follower_at_which_callers_wait() {
    let (mut world, leader) = without_heartbeats();
    let [waiting, other] = [1, 2].map(|distance| (leader + distance) % 3);
    let waiting_id = NodeId::new(waiting as u32 + 1);
    let knows_commit = |world: &mut World| {
        world.run_for(10 * MS);
        let commit = world.replica(leader).status().commit;
        [waiting, other].map(|idx| world.replica(idx).status().commit == commit)
    };
    assert_followers_catch_up(&mut world);
    commit(&mut world, leader, outcome(10));
    assert_eq!(knows_commit(&mut world), [false, false]);
    world.turn(leader, Input::FollowerWaits(waiting_id));
    assert_eq!(knows_commit(&mut world), [true, false]);
    assert_followers_catch_up(&mut world);

    commit(&mut world, leader, outcome(11));
    assert_eq!(knows_commit(&mut world), [true, false]);
    assert_followers_catch_up(&mut world);

    world.run_for(FOLLOWER_WAITS_FOR.as_micros() as u64);
    commit(&mut world, leader, outcome(12));
    assert_eq!(knows_commit(&mut world), [false, false]);
    assert_followers_catch_up(&mut world);
}
