//! Tests of replicas under faults: pauses, partitions, power failures and lost disks.

use super::*;
use crate::membership_plan::RemovalRefused;

/// Three or five nodes under load.
fn loaded_world(seed: u64, n_nodes: u32, voters: &[u32]) -> World {
    let mut world = World::new(seed, n_nodes, voters);
    world.run_for(3_000 * MS);
    let leader = world.leader().unwrap_or_else(|| panic!("seed {seed}: there is no leader"));
    world.turn(leader, Input::Propose(vec![create_topic(Token::new(1))]));
    for idx in 0..3 {
        world.after(100 * MS, SimEvent::Publish(idx));
    }
    world.run_for(1_000 * MS);
    world
}

fn settle(world: &mut World) {
    world.cuts.clear();
    world.paused.clear();
    for idx in 0..world.nodes.len() {
        world.start(idx);
    }
    world.run_for(3_000 * MS);
    stop_publishing(world);
    world.run_for(2_000 * MS);
}

fn n_results(world: &World) -> usize {
    world.clients.iter().map(|client| client.results.len()).sum()
}

/// A leader that was suspended must acknowledge nothing and have no lease when it continues. It
/// gets proposals at that very moment.
#[test]
fn resumed_leader_acknowledges_nothing() {
    for seed in seeds(10) {
        let mut world = loaded_world(seed, 3, &[1, 2, 3]);
        let old = world.leader().unwrap();
        world.paused.insert(old);
        world.run_for(3_000 * MS);
        let new = world.leader().unwrap();
        assert_ne!(new, old, "seed {seed}");
        world.paused.remove(&old);
        let now = world.now();
        assert!(!world.replica(old).has_leader_lease(now), "seed {seed}");
        world.turn(old, Input::Propose(vec![command(Token::new(9_999), Command::Checkpoint)]));
        world.run_for(1_000 * MS);
        // They are refused, or their result is unknown.
        let known_voters =
            world.outputs.iter().filter(|(idx, output)| *idx == old && output == "leads true");
        assert_eq!(known_voters.count(), 1, "seed {seed}");
        assert_ne!(world.replica(old).status().role, Role::Leader);
        settle(&mut world);
        check(&world, &[0, 1, 2]);
    }
}

/// A leader that is cut off must acknowledge nothing, and the other nodes must continue.
#[test]
fn minority_acknowledges_nothing() {
    for seed in seeds(10) {
        let mut world = loaded_world(seed, 3, &[1, 2, 3]);
        let old = world.leader().unwrap();
        cut_off(&mut world, old);
        world.run_for(50 * MS);
        let n_outputs = world.outputs.len();
        for token in 0..50 {
            let proposal = command(Token::new(20_000 + token), Command::Checkpoint);
            world.turn(old, Input::Propose(vec![proposal]));
            world.run_for(20 * MS);
            let now = world.now();
            assert!(token < 15 || !world.replica(old).has_leader_lease(now), "seed {seed}");
        }
        let output = &world.outputs[n_outputs..];
        let answered =
            output.iter().filter(|(idx, output)| *idx == old && output.starts_with("replied"));
        assert_eq!(answered.count(), 0, "seed {seed}");
        let before = n_results(&world);
        world.run_for(2_000 * MS);
        assert!(before < n_results(&world), "seed {seed}: the majority is available");
        settle(&mut world);
        check(&world, &[0, 1, 2]);
    }
}

/// A leader that receives nothing, or whose messages are lost, must be replaced within three
/// election timeouts.
#[test]
fn one_way_cut_is_survived() {
    for seed in seeds(10) {
        for receives in [true, false] {
            let mut world = loaded_world(seed, 3, &[1, 2, 3]);
            let old = world.leader().unwrap() as u32 + 1;
            for other in (1..=3).filter(|&it| it != old) {
                world.cuts.insert(if receives { (old, other) } else { (other, old) });
            }
            world.run_for(3_000 * MS);
            let before = n_results(&world);
            world.run_for(1_000 * MS);
            assert!(
                before < n_results(&world),
                "seed {seed}, hears {receives}: there is no service"
            );
            assert_ne!(world.leader(), Some(old as usize - 1), "seed {seed}, hears {receives}");
            settle(&mut world);
            check(&world, &[0, 1, 2]);
        }
    }
}

/// Two of five nodes are suspended, and a third one loses power. Then these two continue, and the
/// other two are suspended. Nothing may be lost, and there must not be two leaders.
#[test]
fn pauses_around_a_power_cut_split_nothing() {
    for seed in seeds(10) {
        let mut world = loaded_world(seed, 5, &[1, 2, 3, 4, 5]);
        world.paused.extend([0, 1]);
        world.run_for(1_500 * MS);
        world.crash(2);
        world.paused.clear();
        world.run_for(50 * MS);
        world.start(2);
        world.paused.extend([3, 4]);
        world.run_for(3_000 * MS);
        world.paused.clear();
        world.run_for(1_000 * MS);
        settle(&mut world);
        check(&world, &[0, 1, 2, 3, 4]);
    }
}

/// The membership changes while links break and nodes crash. One voter is removed, another voter is
/// replaced by a new node, and in the end there must be no joint membership.
#[test]
#[ignore = "takes seconds"]
fn membership_changes_under_partition() {
    for seed in seeds(10) {
        let mut world = loaded_world(seed, 5, &[1, 2, 3]);
        assert_eq!(
            change(&mut world, 901, &[(MembershipStep::Learner, 4)]),
            Some(true),
            "seed {seed}"
        );
        // A voter is replaced, and the leader is cut off during that change.
        let old = world.leader().unwrap();
        let removed = (0..3).find(|&idx| idx != old).unwrap();
        let steps = vec![
            (MembershipStep::Voter, NodeId::new(4)),
            (MembershipStep::Gone, NodeId::new(removed as u32 + 1)),
        ];
        let token = Token::new(902);
        world.turn(old, Input::ChangeMembership { token, change: MembershipChange::new(steps) });
        let delay = world.below(30 * MS);
        world.run_for(delay);
        cut_off(&mut world, old);
        world.run_for(3_000 * MS);
        world.cuts.clear();
        world.run_for(2_000 * MS);
        // The node that is to be removed may lead by now.
        for _ in 0..5 {
            if world.leader() == Some(removed) {
                world.turn(removed, Input::TransferLeadership { to: NodeId::new(old as u32 + 1) });
                world.run_for(1_000 * MS);
            }
        }
        // Whatever has happened to the change, it can be proposed again, and must be applied.
        let steps = [(MembershipStep::Voter, 4), (MembershipStep::Gone, removed as u32 + 1)];
        assert_eq!(change(&mut world, 903, &steps), Some(true), "seed {seed}");
        world.crash(removed);
        world.nodes[removed].disk = MemoryDisk::new();
        assert_eq!(
            change(&mut world, 904, &[(MembershipStep::Learner, 5)]),
            Some(true),
            "seed {seed}"
        );
        // The leader is removed. Leadership must be transferred first.
        let leader = world.leader().unwrap();
        let successor = (0..4).find(|&idx| idx != leader && idx != removed).unwrap();
        for _ in 0..5 {
            // A heartbeat can overtake an offer, which then does not count.
            world.turn(leader, Input::TransferLeadership { to: NodeId::new(successor as u32 + 1) });
            world.run_for(1_000 * MS);
        }
        assert_eq!(world.leader(), Some(successor), "seed {seed}");
        let steps = [(MembershipStep::Voter, 5), (MembershipStep::Gone, leader as u32 + 1)];
        assert_eq!(change(&mut world, 905, &steps), Some(true), "seed {seed}");
        world.crash(leader);
        world.run_for(2_000 * MS);
        stop_publishing(&mut world);
        world.run_for(2_000 * MS);
        let left: Vec<usize> = (0..5).filter(|&idx| idx != leader && idx != removed).collect();
        check(&world, &left);
    }
}

/// A dead voter is replaced, and another voter crashes as soon as that is done. The old voters must
/// no longer be needed by then.
#[test]
fn replaced_voter_is_not_needed_any_more() {
    for seed in seeds(6) {
        let mut world = loaded_world(seed, 4, &[1, 2, 3]);
        assert_eq!(change(&mut world, 901, &[(MembershipStep::Learner, 4)]), Some(true));
        let leader = world.leader().unwrap();
        let dead = (leader + 1) % 3;
        let next = (leader + 2) % 3;
        world.crash(dead);
        world.run_for(500 * MS);
        let gone = NodeId::new(dead as u32 + 1);
        let steps = vec![(MembershipStep::Voter, NodeId::new(4)), (MembershipStep::Gone, gone)];
        // Larger than the tokens of published batches.
        let token = Token::new(1_000_000);
        world.turn(leader, Input::ChangeMembership { token, change: MembershipChange::new(steps) });
        while !world.results.contains_key(&token.get()) {
            world.run_for(MS / 10);
        }
        assert!(world.results[&token.get()], "seed {seed}");
        world.crash(if seed % 2 == 0 { leader } else { next });
        let before = n_results(&world);
        world.run_for(4_000 * MS);
        assert!(world.leader().is_some(), "seed {seed}: the old voters are needed");
        assert!(before < n_results(&world), "seed {seed}");
    }
}

/// A learner that lacks few entries may lack many bytes. Until it has them, it must not replace a voter:
/// there would be no node to spare.
#[test]
fn learner_gets_no_vote_before_it_has_the_log() {
    let mut world = loaded_world(3, 4, &[1, 2, 3]);
    assert_eq!(change(&mut world, 901, &[(MembershipStep::Learner, 4)]), Some(true));
    stop_publishing(&mut world);
    cut_off(&mut world, 3);
    let leader = world.leader().unwrap();
    let producer = world.clients[0].producer;
    let payload = [b'a'; 10_000];
    for sequence in world.clients[0].sequence..world.clients[0].sequence + 100 {
        let token = Token::new(1_000_000 + sequence);
        let large = batch_of(token, producer, sequence, &payload);
        world.turn(leader, Input::Propose(vec![large]));
        world.run_for(20 * MS);
    }
    world.cuts.clear();
    let learner = NodeId::new(4);
    let gone = NodeId::new((leader as u32 + 1) % 3 + 1);
    let lagging = |world: &World| {
        let members = world.replica(leader).member_statuses().into_iter();
        members.filter(|it| !it.is_caught_up).map(|it| it.node).collect::<Vec<_>>()
    };
    let mut n_lacking = 0;
    for _ in 0..3_000 {
        world.run_for(MS);
        let last = |idx| world.replica(idx).status().last_index.get();
        let removal = world.replica(leader).removal(&[gone], Some(learner));
        if last(3) + 20 < last(leader) {
            n_lacking += 1;
            assert_eq!(removal, Err(RemovalRefused::NotCaughtUp(learner)));
            assert_eq!(lagging(&world), [learner]);
        } else if removal.is_ok() {
            assert!(n_lacking > 100, "{n_lacking}");
            world.run_for(200 * MS);
            return assert_eq!(lagging(&world), []);
        }
    }
    panic!("the learner never catches up");
}

/// A node whose directory was wiped gets a vote request before any leader contacts it. It must
/// detect the loss and not vote, because the candidate lacks entries that only the wiped node had.
#[test]
fn wiped_node_does_not_vote() {
    for seed in seeds(10) {
        for known_voters in [vec![1, 2, 3], vec![], vec![1, 3]] {
            let mut world = loaded_world(seed, 3, &[1, 2, 3]);
            let leader = world.leader().unwrap();
            let lags = (leader + 1) % 3;
            let wiped = (leader + 2) % 3;
            cut_off(&mut world, lags);
            world.run_for(500 * MS);
            stop_publishing(&mut world);
            world.run_for(500 * MS);
            let n_before = n_results(&world);
            assert!(n_before > 20, "seed {seed}");
            world.crash(leader);
            world.crash(wiped);
            world.nodes[wiped].disk = MemoryDisk::new();
            world.nodes[wiped].voters = known_voters.clone();
            world.may_halt = true;
            world.cuts.clear();
            world.start(wiped);
            world.run_for(4_000 * MS);
            assert_eq!(world.leader(), None, "seed {seed}, {known_voters:?}: a wiped node voted");
            // The node with all entries comes back. Nothing is lost, and the wiped node is
            // detected.
            world.start(leader);
            world.run_for(3_000 * MS);
            assert!(world.leader().is_some(), "seed {seed}, {known_voters:?}");
            assert_eq!(world.corruptions.len(), 1, "seed {seed}, {known_voters:?}");
            let corruption = world.corruptions[0].1;
            assert!(
                matches!(corruption, Corruption::Wiped { .. }),
                "seed {seed}, {known_voters:?}: {corruption}"
            );
            let mut others = vec![leader, lags];
            others.sort_unstable();
            check(&world, &others);
        }
    }
}

/// The disk of a node was replaced by an old copy. The node must learn that from the leader to
/// which it had acknowledged more: by a heartbeat, or by a vote request.
#[test]
fn rolled_back_node_is_detected() {
    for seed in seeds(10) {
        for asks_first in [true, false] {
            let mut world = loaded_world(seed, 3, &[1, 2, 3]);
            let leader = world.leader().unwrap();
            let back = (leader + 1) % 3;
            let before = world.nodes[back].disk.durable_copy();
            world.run_for(1_000 * MS);
            world.crash(back);
            world.nodes[back].disk = before;
            world.may_halt = true;
            if asks_first {
                // It was leader, and must be elected again before it may send a heartbeat.
                let other = 3 - leader - back;
                world.crash(other);
                world.run_for(2_000 * MS);
                assert_eq!(world.leader(), None, "seed {seed}");
                world.start(back);
                world.run_for(3_000 * MS);
                assert_eq!(world.leader(), None, "seed {seed}: it voted");
                world.start(other);
            } else {
                world.start(back);
            }
            world.run_for(3_000 * MS);
            stop_publishing(&mut world);
            world.run_for(1_000 * MS);
            assert_eq!(world.corruptions.len(), 1, "seed {seed}, asks first: {asks_first}");
            let corruption = world.corruptions[0].1;
            assert!(matches!(corruption, Corruption::TailLost { .. }), "seed {seed}: {corruption}");
            let mut others = vec![leader, 3 - leader - back];
            others.sort_unstable();
            check(&world, &others);
        }
    }
}

/// Leadership must go to the requested node, with no lease in between. After a transfer to a node
/// that is down, the leader must still be able to work.
#[test]
fn transfer_hands_leadership_over() {
    for seed in seeds(10) {
        let mut world = loaded_world(seed, 3, &[1, 2, 3]);
        let old = world.leader().unwrap();
        let successor = (old + 1) % 3;
        let now = world.now();
        assert!(world.replica(old).has_leader_lease(now), "seed {seed}");
        world.turn(old, Input::TransferLeadership { to: NodeId::new(successor as u32 + 1) });
        assert!(!world.replica(old).has_leader_lease(now), "seed {seed}");
        for _ in 0..5 {
            world.run_for(600 * MS);
            // A heartbeat can overtake an offer, which then does not count.
            world.turn(old, Input::TransferLeadership { to: NodeId::new(successor as u32 + 1) });
        }
        assert_eq!(world.leader(), Some(successor), "seed {seed}");
        world.run_for(400 * MS);
        let now = world.now();
        assert!(world.replica(successor).has_leader_lease(now), "seed {seed}");
        world.crash(old);
        world.run_for(500 * MS);
        world.turn(successor, Input::TransferLeadership { to: NodeId::new(old as u32 + 1) });
        world.run_for(3_000 * MS);
        let before = n_results(&world);
        let now = world.now();
        assert_eq!(world.leader(), Some(successor), "seed {seed}");
        assert!(world.replica(successor).has_leader_lease(now), "seed {seed}: there was no offer");
        world.run_for(1_000 * MS);
        assert!(before < n_results(&world), "seed {seed}");
        settle(&mut world);
        check(&world, &[0, 1, 2]);
    }
}

/// On a calm network a leader must have a lease all the time. Two leaders must never both have a
/// lease: every step of every test here checks that.
#[test]
fn leader_has_a_lease_on_a_calm_network() {
    let mut world = loaded_world(3, 3, &[1, 2, 3]);
    let before = world.n_leases;
    let mut n_leases = 0;
    for _ in 0..100 {
        world.run_for(37 * MS);
        n_leases += world.lease_holders().count();
    }
    assert_eq!(n_leases, 100);
    assert!(before < world.n_leases);
}
