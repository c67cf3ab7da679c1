//! Replicas that start with holes in their logs.

use super::history_test::id;
use super::row_repair_test::start_with_repairs;
use super::wipe_test::{event, offsets, propose};
use super::*;
use crate::standstill::{Standstill, StandstillCause};

const SEGMENT: &str = "log/0000000000000000.seg";

/// Two nodes with a topic.
fn world_of_two(voters: &[u32]) -> World {
    let mut world = World::new(1, 2, voters);
    world.run_for(3_000 * MS);
    propose(&mut world, create_topic(Token::new(1)));
    world
}

/// The place of this payload in the first segment.
fn place_of(disk: &MemoryDisk, payload: &str) -> u64 {
    let bytes = disk.bytes(SEGMENT).unwrap();
    bytes.windows(payload.len()).position(|it| it == payload.as_bytes()).unwrap() as u64
}

/// If it led, its acknowledged event would be gone, and the learner with the good copy would halt.
#[test]
fn lone_voter_that_has_lost_entries_leads_only_on_the_word_of_an_operator() {
    let mut world = world_of_two(&[1]);
    let change = MembershipChange::new(vec![(MembershipStep::Learner, id(1))]);
    world.step(0, Input::ChangeMembership { token: Token::new(2), change });
    world.run_for(2_000 * MS);
    propose(&mut world, event("bob", "kept"));
    propose(&mut world, event("bob", "acknowledged"));
    world.crash_after(0, 0);
    let disk = &world.nodes[0].disk;
    disk.cut(SEGMENT, place_of(disk, "acknowledged"));
    start_with_repairs(&mut world, 0);
    world.run_for(5_000 * MS);
    assert_eq!((world.leader(), world.replica(0).awaited()), (None, Some(vec![id(1)])));
    assert_eq!(offsets(&world, 1), [0, 1]);
    let expected = Standstill::new(StandstillCause::LoneVoterLost, [id(1)]);
    assert_eq!(world.replica(0).standstill(), Some(&expected));

    world.may_halt = true;
    world.step(0, Input::RecoverWithout(vec![id(1)]));
    world.run_for(3_000 * MS);
    assert_eq!(world.leader(), Some(0));
}

/// The peer has purged the lost entry. It lacks the last entry, so it can neither cover the log nor be elected alone.
#[test]
fn longer_log_starts_after_the_checkpoint_of_a_peer_that_has_purged_its_hole() {
    let mut world = world_of_two(&[1, 2]);
    let damaged = world.leader().unwrap();
    let peer = 1 - damaged;
    propose(&mut world, event("bob", "in the hole"));
    propose(&mut world, command(Token::new(1), Command::Checkpoint));
    propose(&mut world, event("bob", "after the hole"));
    // The repair of a checkpoint purges only the log of its own node.
    assert!(world.nodes[peer].disk.flip(&checkpoint::own_path(world.newest_checkpoint), 8 * 70));
    world.replica(peer).reader().check_checkpoints(LogIndex::ZERO);
    world.run_for(5_000 * MS);
    assert!(world.replica(peer).reader().purged() > world.replica(damaged).reader().purged());

    cut_off(&mut world, peer);
    world.step(damaged, Input::Propose(vec![event("bob", "uncommitted")]));
    world.run_for(50 * MS);
    world.crash_after(damaged, 0);
    world.cuts.clear();
    let disk = &world.nodes[damaged].disk;
    assert!(disk.flip(SEGMENT, 8 * place_of(disk, "in the hole")));
    start_with_repairs(&mut world, damaged);
    world.run_for(10_000 * MS);
    (0..2).for_each(|idx| assert_eq!(offsets(&world, idx), [0, 1, 2]));
}
