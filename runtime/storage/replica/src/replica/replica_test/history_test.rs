//! Corrupted last batches, and disks that were restored from old copies.

use tidings_types::layout::frame::FrameHeader;
use tidings_types::offset::EntryId;

use super::snapshot_test::purge;
use super::*;
use crate::snapshot_wire::{SnapshotMessage, SnapshotPayload};

/// Three idle nodes with a topic, and their roles: leader, follower, follower.
pub(super) fn idle_world(seed: u64) -> (World, [usize; 3]) {
    let mut world = World::new(seed, 3, &[1, 2, 3]);
    world.run_for(3_000 * MS);
    let leader = world.leader().unwrap();
    world.turn(leader, Input::Propose(vec![create_topic(Token::new(1))]));
    world.run_for(500 * MS);
    (world, [leader, (leader + 1) % 3, (leader + 2) % 3])
}

/// Publishes one batch of a client, and returns the moment it is acknowledged.
fn publish_one(world: &mut World, client: usize) {
    let Client { producer, sequence, .. } = world.clients[client];
    let leader = world.leader().unwrap_or_else(|| panic!("seed {}: no leader", world.seed));
    world.turn(leader, Input::Propose(vec![batch(Token::new(9), producer, sequence)]));
    for _ in 0..1_000 {
        if sequence < world.clients[client].sequence {
            return;
        }
        world.run_for(MS);
    }
    panic!("seed {}: the batch was not acknowledged", world.seed);
}

/// Crashes a node with a flipped bit in its last entry.
fn crash_with_flipped_bit(world: &mut World, idx: usize) {
    let index = world.replica(idx).status().last_index;
    let entry = world.replica(idx).reader().read_entries(index, 1).unwrap().remove(0);
    world.crash_after(idx, 0);
    let disk = &world.nodes[idx].disk;
    let path = "log/0000000000000000.seg";
    let bytes = disk.bytes(path).unwrap();
    let at = bytes.windows(entry.data.len()).position(|window| *window == entry.data).unwrap();
    assert!(disk.flip(path, 8 * (at + FrameHeader::frame_bytes(0)) as u64));
}

pub(super) fn id(idx: usize) -> NodeId {
    NodeId::new(idx as u32 + 1)
}

/// The leader and one follower have acknowledged a batch, and the follower's copy is corrupted. Then
/// only the two followers are running.
pub(super) fn world_with_one_good_copy(seed: u64) -> (World, [usize; 3]) {
    let (mut world, [leader, corrupted, behind]) = idle_world(seed);
    world.crash(behind);
    publish_one(&mut world, 0);
    cut_off(&mut world, leader);
    crash_with_flipped_bit(&mut world, corrupted);
    world.start(corrupted);
    world.start(behind);
    world.run_for(5_000 * MS);
    (world, [leader, corrupted, behind])
}

/// The two followers are a majority without the batch. They must wait for the node that has it,
/// also after another restart.
#[test]
fn node_that_has_cut_its_tail_waits_for_all_voters() {
    for seed in seeds(10) {
        let (mut world, [leader, corrupted, _]) = world_with_one_good_copy(seed);
        for _ in 0..2 {
            assert_eq!(world.leader(), None, "seed {seed}");
            assert_eq!(world.replica(corrupted).awaited(), Some(vec![id(leader)]), "seed {seed}");
            world.crash(corrupted);
            world.start(corrupted);
            world.run_for(3_000 * MS);
        }
        world.cuts.clear();
        world.run_for(5_000 * MS);
        check(&world, &[0, 1, 2]);
        world.crash(corrupted);
        world.start(corrupted);
        assert_eq!(world.replica(corrupted).awaited(), None, "seed {seed}");
    }
}

/// An operator gives up the node with the good copy. When it returns, it must halt.
#[test]
fn operator_can_go_on_without_the_awaited_node() {
    for seed in seeds(10) {
        let (mut world, [leader, corrupted, behind]) = world_with_one_good_copy(seed);
        world.turn(corrupted, Input::RecoverWithout(vec![id(leader)]));
        world.run_for(3_000 * MS);
        publish_one(&mut world, 1);
        world.may_halt = true;
        world.cuts.clear();
        world.run_for(3_000 * MS);
        let halted = &world.corruptions;
        assert!(
            matches!(**halted, [(idx, Corruption::Forked { .. })] if idx == leader),
            "{halted:?}"
        );
        world.clients[0].results.clear();
        check(&world, &[corrupted, behind]);
    }
}

/// The leader knows that the follower had the lost entry. It must send the entry again.
#[test]
fn node_that_has_cut_its_tail_catches_up_from_a_leader() {
    for seed in seeds(10) {
        let (mut world, [_, corrupted, other]) = idle_world(seed);
        publish_one(&mut world, 0);
        world.run_for(20 * MS);
        crash_with_flipped_bit(&mut world, corrupted);
        world.cuts.insert((id(other).get(), id(corrupted).get()));
        world.start(corrupted);
        assert!(world.replica(corrupted).awaited().is_some());
        world.run_for(1_000 * MS);
        assert_eq!(world.replica(corrupted).awaited(), None, "seed {seed}");
        check(&world, &[0, 1, 2]);
    }
}

/// Two nodes have a batch, and one of them is restored from an old copy. The other two are then a
/// majority without the batch, but they must elect the node that has it, because it answers.
#[test]
fn restored_node_elects_the_most_up_to_date_voter() {
    for seed in seeds(10) {
        let (mut world, [_, restored, behind]) = idle_world(seed);
        let copy = world.nodes[restored].disk.durable_copy();
        world.crash(behind);
        publish_one(&mut world, 0);
        (0..3).for_each(|idx| world.crash(idx));
        world.nodes[restored].disk = copy;
        // Heartbeats of the old leader would reveal the rollback.
        world.run_for(100 * MS);
        (0..3).for_each(|idx| world.start(idx));
        world.run_for(4_000 * MS);
        check(&world, &[0, 1, 2]);
    }
}

#[test]
fn lone_node_continues_after_a_cut() {
    let mut world = World::new(1, 1, &[1]);
    world.run_for(50 * MS);
    world.turn(0, Input::Propose(vec![create_topic(Token::new(1))]));
    world.run_for(50 * MS);
    publish_one(&mut world, 0);
    crash_with_flipped_bit(&mut world, 0);
    world.start(0);
    world.run_for(50 * MS);
    assert_eq!((world.leader(), world.replica(0).awaited()), (Some(0), None));
}

/// The learners have the longer logs, but do not know that they were promoted, and so cannot campaign.
#[test]
fn lone_node_leads_after_a_cut_while_it_promotes_learners() {
    let mut world = World::new(1, 3, &[1]);
    world.run_for(50 * MS);
    for node in [2, 3] {
        assert_eq!(change(&mut world, 900, &[(MembershipStep::Learner, node)]), Some(true));
    }
    let change = MembershipChange::new([1, 2].map(|idx| (MembershipStep::Voter, id(idx))).into());
    world.turn(0, Input::ChangeMembership { token: Token::new(901), change });
    world.turn(0, Input::Propose(vec![create_topic(Token::new(1))]));
    let running = world.nodes[0].running.as_mut().unwrap();
    running.writer.write(std::mem::take(&mut running.jobs)).unwrap();
    crash_with_flipped_bit(&mut world, 0);
    world.run_for(50 * MS);
    world.start(0);
    let last = |idx| world.replica(idx).status().last_index;
    assert!(world.replica(0).awaited().is_some() && last(0) < last(1).max(last(2)));
    world.run_for(5_000 * MS);
    assert!(world.leader().is_some());
    check(&world, &[0, 1, 2]);
}

/// Two nodes are restored from copies of a stopped cluster, elect a leader, and store `n_new`
/// batches. The third node has `n_old` batches that they lack, possibly of the same term.
pub(super) fn forked_world(seed: u64, n_old: usize, n_new: usize) -> (World, usize) {
    let (mut world, _) = idle_world(seed);
    let restart = |world: &mut World, nodes: &[usize]| {
        nodes.iter().for_each(|&idx| world.start(idx));
        world.run_for(4_000 * MS);
    };
    (0..3).for_each(|idx| world.crash(idx));
    let copies = [0, 1].map(|idx| world.nodes[idx].disk.durable_copy());
    restart(&mut world, &[0, 1, 2]);
    (0..n_old).for_each(|_| publish_one(&mut world, 0));
    world.run_for(500 * MS);
    (0..3).for_each(|idx| world.crash(idx));
    for (node, copy) in world.nodes.iter_mut().zip(copies) {
        node.disk = copy;
    }
    world.leaders.clear();
    world.clients[0].results.clear();
    world.may_halt = true;
    restart(&mut world, &[0, 1]);
    (0..n_new).for_each(|_| publish_one(&mut world, 1));
    (world, 2)
}

fn assert_only_halted(world: &World, node: usize) {
    let seed = world.seed;
    let halted = &world.corruptions;
    let is_forked = matches!(**halted, [(idx, Corruption::Forked { .. })] if idx == node);
    assert!(is_forked, "seed {seed}: {halted:?}");
    assert!(world.leader().is_some(), "seed {seed}");
    check(world, &[0, 1]);
}

/// Whichever log is longer, the node with the other history must halt, and the other nodes must go
/// on.
#[test]
fn node_with_another_history_halts() {
    for seed in seeds(5) {
        for (n_old, n_new) in [(1, 0), (1, 1), (5, 1), (1, 5), (5, 5)] {
            let (mut world, newest) = forked_world(seed, n_old, n_new);
            world.start(newest);
            world.run_for(4_000 * MS);
            assert_only_halted(&world, newest);
        }
    }
}

/// A snapshot would replace the other history without a trace.
#[test]
fn snapshot_does_not_replace_another_history() {
    for seed in seeds(5) {
        let (mut world, newest) = forked_world(seed, 2, 5);
        purge(&mut world);
        // Otherwise the leader finds the fork in the node's replies, before it sends the snapshot.
        let leader = world.leader().unwrap();
        let state = world.replica(leader).status();
        let mut out = Vec::new();
        let index = world.newest_checkpoint;
        let file = checkpoint::read_part(&world.nodes[leader].disk, index, 0, 1 << 20);
        let (file, total) = file.unwrap().unwrap();
        world.start(newest);
        let now = world.now();
        for (part, at) in file.chunks(1_000).zip((0..).step_by(1_000)) {
            let bytes = Bytes::copy_from_slice(part);
            let payload = SnapshotPayload::Part { total, acked: 0, bytes, is_voter: true };
            let from = id(leader);
            let to = id(newest);
            let term = state.term.get();
            let position = EntryId { index, term: state.term };
            let bytes =
                snapshot_wire::encode(&SnapshotMessage { from, to, term, position, at, payload });
            let replica = &mut world.nodes[newest].running.as_mut().unwrap().replica;
            replica.turn(now, Input::Message { from, bytes }, &mut out);
        }
        world.take(newest, out);
        assert_only_halted(&world, newest);
    }
}

/// One node of each history is running. Neither may become leader, and one of them must say why.
#[test]
fn nodes_with_different_histories_elect_no_leader() {
    for seed in seeds(5) {
        let (mut world, newest) = forked_world(seed, 5, 1);
        world.run_for(500 * MS);
        world.crash(0);
        world.run_for(3_000 * MS);
        world.start(newest);
        world.run_for(5_000 * MS);
        assert_eq!(world.leader(), None, "seed {seed}");
        let forks: Vec<_> = world.replica(newest).forks().map(|(peer, _)| peer).collect();
        assert_eq!(forks, [id(1)], "seed {seed}");
        world.start(0);
        world.run_for(5_000 * MS);
        assert_only_halted(&world, newest);
    }
}

/// A cluster has grown from one node, and only that node is restored, from a copy with or without a
/// learner. It elects itself, but the two other voters have the true history.
#[test]
fn copy_of_a_lone_voter_does_not_overrule_its_cluster() {
    for (seed, n_learners) in seeds(3).flat_map(|seed| [(seed, 0), (seed, 1)]) {
        let mut world = World::new(seed, 3, &[1]);
        world.run_for(100 * MS);
        world.turn(0, Input::Propose(vec![create_topic(Token::new(1))]));
        let mut copies = Vec::new();
        for node in [2, 3] {
            world.run_for(500 * MS);
            copies.push(world.nodes[0].disk.durable_copy());
            let added =
                change(&mut world, 100 + u64::from(node), &[(MembershipStep::Learner, node)]);
            assert_eq!(added, Some(true));
        }
        let voters = [(MembershipStep::Voter, 2), (MembershipStep::Voter, 3)];
        assert_eq!(change(&mut world, 200, &voters), Some(true));
        publish_one(&mut world, 0);
        world.run_for(500 * MS);
        (0..3).for_each(|idx| world.crash(idx));
        world.nodes[0].disk = copies.swap_remove(n_learners);
        world.run_for(100 * MS);
        world.may_halt = true;
        world.leaders = BTreeMap::new();
        // The third node is late, so that the first two meet alone.
        [0, 1].into_iter().for_each(|idx| world.start(idx));
        world.run_for(3_000 * MS);
        assert!(matches!(*world.corruptions, [(0, _)]), "seed {seed}: {:?}", world.corruptions);
        world.leaders.clear();
        world.start(2);
        world.run_for(5_000 * MS);
        assert!(world.leader().is_some(), "seed {seed}");
        check(&world, &[1, 2]);
    }
}

/// The nodes would count different majorities.
#[test]
fn nodes_with_different_first_voters_elect_no_leader() {
    let mut world = World::new(1, 3, &[1, 2, 3]);
    world.crash(2);
    world.nodes[2].disk = MemoryDisk::new();
    world.nodes[2].voters = vec![1, 2, 3, 4, 5];
    world.start(2);
    world.run_for(5_000 * MS);
    assert_eq!(world.leader(), None);
    assert_eq!(world.replica(0).forks().collect::<Vec<_>>(), [(id(2), LogIndex::ZERO)]);
}

/// Before the first checkpoint, only the directory says which nodes are voters.
#[test]
fn stored_first_voters_win_over_the_options() {
    let (mut world, [_, follower, _]) = idle_world(1);
    world.crash(follower);
    cut_off(&mut world, follower);
    world.nodes[follower].voters = vec![id(follower).get()];
    world.start(follower);
    world.run_for(3_000 * MS);
    assert!(!world.is_leader(follower));
    assert_eq!(world.replica(follower).members().len(), 3);
}
