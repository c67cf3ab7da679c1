//! New nodes that need purged entries.

use tidings_log::Disk;

use super::*;

/// Many topics with long names, so that a snapshot takes many parts.
fn grow_state(world: &mut World) {
    for number in 0..60 {
        let name = TopicName::new(format!("{number:0120}")).unwrap();
        let leader = world.leader().unwrap();
        let create =
            command(Token::new(5_000 + number), Command::CreateTopic { name, creator: None });
        world.turn(leader, Input::Propose(vec![create]));
        world.run_for(20 * MS);
    }
}

/// The leader makes a checkpoint, and purges up to it.
pub(super) fn purge(world: &mut World) {
    for command_of in [|_| Command::Checkpoint, |index| Command::Purge { index }] {
        world.run_for(200 * MS);
        let leader = world.leader().unwrap();
        let index = world.newest_checkpoint;
        let proposal = command(Token::new(7_000), command_of(index));
        world.turn(leader, Input::Propose(vec![proposal]));
        world.run_for(200 * MS);
    }
}

/// Three nodes under load with purges, and a fourth node that is running and not a member.
fn purged_world(seed: u64) -> World {
    let mut world = World::new(seed, 4, &[1, 2, 3]);
    world.run_for(2_000 * MS);
    let leader = world.leader().unwrap();
    world.turn(leader, Input::Propose(vec![create_topic(Token::new(1))]));
    world.run_for(100 * MS);
    grow_state(&mut world);
    for idx in 0..3 {
        world.after(0, SimEvent::Publish(idx));
    }
    world.run_for(1_000 * MS);
    purge(&mut world);
    world
}

/// A new node that needs purged entries must get a snapshot, and end with the same state as the
/// other nodes. Meanwhile publishers continue, and the leader purges again and again.
#[test]
fn new_node_gets_a_snapshot_under_load_and_purges() {
    let mut n_restored = 0;
    let mut n_parts = 0;
    for seed in seeds(5) {
        let mut world = purged_world(seed);
        world.purges = true;
        assert_eq!(
            change(&mut world, 901, &[(MembershipStep::Learner, 4)]),
            Some(true),
            "seed {seed}"
        );
        world.run_for(3_000 * MS);
        assert_eq!(
            change(&mut world, 902, &[(MembershipStep::Voter, 4)]),
            Some(true),
            "seed {seed}"
        );
        stop_publishing(&mut world);
        world.run_for(3_000 * MS);
        check(&world, &[0, 1, 2, 3]);
        assert!(world.n_restored > 0, "seed {seed}");
        n_restored += world.n_restored;
        n_parts += world.n_parts;
        // It starts again from the snapshot.
        world.crash(3);
        world.start(3);
        world.run_for(2_000 * MS);
        check(&world, &[0, 1, 2, 3]);
    }
    println!("newcomers: {n_restored} snapshots in {n_parts} messages");
    assert!(n_parts > 20 * n_restored, "{n_parts} messages for {n_restored} snapshots");
}

const ALL: [Disturbance; 7] = [
    Disturbance::BeforeWrite,
    Disturbance::WriteFails,
    Disturbance::BeforeInstalled,
    Disturbance::BeforeReset,
    Disturbance::BehindReset,
    Disturbance::BeforePersisted,
    Disturbance::BadPart,
];

/// Late or repeated parts of a snapshot must change nothing. The test sends all of them again to
/// all nodes, in another order.
#[test]
fn stale_snapshot_changes_nothing() {
    for seed in seeds(3) {
        let mut world = purged_world(seed);
        assert_eq!(change(&mut world, 901, &[(MembershipStep::Learner, 4)]), Some(true));
        world.run_for(2_000 * MS);
        stop_publishing(&mut world);
        world.run_for(1_000 * MS);
        check(&world, &[0, 1, 2, 3]);
        let n_restored = world.n_restored;
        let applied = world.replica(3).state().applied();
        let parts = std::mem::take(&mut world.parts);
        assert!(parts.len() > 20, "seed {seed}");
        for (from, to, bytes) in parts.iter().rev().chain(&parts) {
            let idx = to.get() as usize - 1;
            world.turn(idx, Input::Message { from: NodeId::new(*from), bytes: bytes.clone() });
        }
        world.run_for(2_000 * MS);
        assert_eq!((world.n_restored, world.replica(3).state().applied()), (n_restored, applied));
        check(&world, &[0, 1, 2, 3]);
    }
}

/// A follower already has the entry of the snapshot, but its reply and the commit were lost. It
/// must continue from there. Otherwise it would never get another entry.
#[test]
fn snapshot_of_a_known_entry_commits_it() {
    for seed in seeds(5) {
        let mut world = World::new(seed, 3, &[1, 2, 3]);
        world.is_reliable = true;
        world.run_for(2_000 * MS);
        let leader = world.leader().unwrap();
        let behind = (leader + 1) % 3;
        let third = (leader + 2) % 3;
        let last = |world: &World, idx: usize| world.replica(idx).status().last_index;
        world.turn(leader, Input::Propose(vec![create_topic(Token::new(1))]));
        world.run_for(500 * MS);
        // Without the third node nothing is committed, so the follower learns of no commit.
        cut_off(&mut world, third);
        let checkpoint = command(Token::new(2), Command::Checkpoint);
        world.turn(leader, Input::Propose(vec![checkpoint]));
        let index = last(&world, leader);
        for _ in 0..100 {
            if last(&world, behind) == index {
                break;
            }
            world.run_for(MS / 10);
        }
        assert_eq!(last(&world, behind), index, "seed {seed}");
        world.cuts.clear();
        cut_off(&mut world, behind);
        world.run_for(1_000 * MS);
        assert_eq!(world.newest_checkpoint, index, "seed {seed}");
        let purge = command(Token::new(3), Command::Purge { index });
        world.turn(leader, Input::Propose(vec![purge]));
        world.run_for(1_000 * MS);
        assert_eq!(world.leader(), Some(leader), "seed {seed}");
        assert!(world.replica(behind).status().commit < index, "seed {seed}");
        world.cuts.clear();
        world.run_for(3_000 * MS);
        check(&world, &[0, 1, 2]);
        assert!(index < world.replica(behind).status().commit, "seed {seed}");
        assert_eq!(world.n_restored, 0, "seed {seed}: no snapshot was needed");
    }
}

/// A node that has joined writes its first checkpoints before it learns the voters from the log. When
/// it leads later, such a checkpoint must serve as snapshot: for a new node, and for a first voter.
#[test]
fn snapshot_without_voters_is_installed() {
    for seed in seeds(3) {
        let mut world = World::new(seed, 5, &[1, 2, 3]);
        for idx in [3, 4] {
            world.crash(idx);
            world.nodes[idx].disk = MemoryDisk::new();
            world.nodes[idx].voters = Vec::new();
            world.start(idx);
        }
        world.run_for(3_000 * MS);
        let leader = world.leader().unwrap();
        let behind = (leader + 1) % 3;
        world.crash(behind);
        for proposal in [create_topic(Token::new(1)), command(Token::new(2), Command::Checkpoint)] {
            world.turn(leader, Input::Propose(vec![proposal]));
            world.run_for(200 * MS);
        }
        let index = world.newest_checkpoint;
        assert_eq!(change(&mut world, 10, &[(MembershipStep::Learner, 4)]), Some(true));
        assert_eq!(change(&mut world, 11, &[(MembershipStep::Voter, 4)]), Some(true));
        world.turn(leader, Input::Propose(vec![command(Token::new(3), Command::Purge { index })]));
        world.run_for(500 * MS);
        world.turn(leader, Input::TransferLeadership { to: NodeId::new(4) });
        world.run_for(500 * MS);
        assert_eq!(world.leader(), Some(3), "seed {seed}");
        assert_eq!(change(&mut world, 12, &[(MembershipStep::Learner, 5)]), Some(true));
        for _ in 0..2 {
            [behind, 4].into_iter().for_each(|idx| world.start(idx));
            world.run_for(3_000 * MS);
            check(&world, &[0, 1, 2, 3, 4]);
            for idx in [behind, 4] {
                assert_eq!(world.replica(idx).members(), world.replica(3).members(), "seed {seed}");
                world.crash(idx);
            }
        }
        assert_eq!(world.n_restored, 2, "seed {seed}");
    }
}

pub(super) fn with_archived_events(seed: u64) -> (World, [usize; 3]) {
    let mut world = World::new(seed, 3, &[1, 2, 3]);
    world.run_for(2_000 * MS);
    let roles = archive_events(&mut world);
    (world, roles)
}

/// Gives the leader events in its archive. Returns the leader, a stopped follower that needs a snapshot, and the other
/// follower.
pub(super) fn archive_events(world: &mut World) -> [usize; 3] {
    let leader = world.leader().unwrap();
    let behind = (leader + 1) % 3;
    let lost = (leader + 2) % 3;
    world.crash(behind);
    world.after(0, SimEvent::Publish(0));
    world.run_for(2_000 * MS);
    stop_publishing(world);
    // The purge can remove the events from the log only together with their segment.
    let consensus = &mut world.nodes[leader].running.as_mut().unwrap().replica.consensus;
    let roll = consensus.log_mut().roll();
    let mut out = Vec::new();
    consensus.write(roll, &mut out);
    world.take(leader, out);
    purge(world);
    world.run_for(3_000 * MS);
    [leader, behind, lost]
}

/// A leader removes trimmed files and restarts. Only a follower that needs a snapshot is left, so nothing can be
/// committed before that snapshot is sent. The leader must remember why it lacks the events of the snapshot.
#[test]
fn snapshot_is_sent_after_a_restart_that_follows_a_trim() {
    for seed in seeds(5) {
        let (mut world, [leader, behind, lost]) = with_archived_events(seed);
        let archive = world.replica(leader).reader().archive();
        let has_files = || !archive.files().is_empty() || archive.has_obsolete_files();
        assert!(has_files(), "seed {seed}");

        let trim = command(Token::new(1), Command::Trim { retention: Retention::NONE });
        world.turn(leader, Input::Propose(vec![trim]));
        (0..1_000).take_while(|_| has_files()).for_each(|_| world.run_for(MS / 10));
        assert!(!has_files(), "seed {seed}");
        drop(archive);
        [leader, lost].into_iter().for_each(|idx| world.crash_after(idx, 0));
        [leader, behind].into_iter().for_each(|idx| world.start(idx));
        world.run_for(5_000 * MS);
        assert_eq!((world.leader(), world.n_restored), (Some(leader), 1), "seed {seed}");
        check(&world, &[leader, behind]);
    }
}

/// A node looks for missing events only after it has caught up. This leader never will, because its only follower
/// needs these events.
#[test]
fn leader_that_lacks_events_of_its_snapshot_reports_corruption() {
    let (mut world, [leader, behind, lost]) = with_archived_events(1);
    [leader, lost].into_iter().for_each(|idx| world.crash_after(idx, 0));
    let disk = &world.nodes[leader].disk;
    for file in disk.list("archive").unwrap() {
        disk.remove(&format!("archive/{file}")).unwrap();
    }
    [leader, behind].into_iter().for_each(|idx| world.start(idx));
    world.run_for(5_000 * MS);
    let corruption = world.replica(leader).reader().corruption();
    assert!(corruption.iter().any(|error| error.contains("lacks the events")), "{corruption:?}");
}

mod slow {
    use super::*;

    /// A leader that is cut off has entries that no other node has. The other nodes continue and purge,
    /// so it needs a snapshot when it comes back. None of its own entries may survive that, at
    /// whichever step of the installation it crashes.
    #[test]
    #[ignore = "slow"]
    fn entries_after_a_reset_do_not_come_back() {
        let mut n_restored = 0;
        for seed in seeds(2) {
            for disturb in ALL {
                let mut world = purged_world(seed);
                let old = world.leader().unwrap();
                cut_off(&mut world, old);
                // They are in its log, and in no other.
                for token in 0..20 {
                    let name = TopicName::new(format!("lost-{token}")).unwrap();
                    let create = command(
                        Token::new(8_000 + token),
                        Command::CreateTopic { name, creator: None },
                    );
                    world.turn(old, Input::Propose(vec![create]));
                    world.run_for(5 * MS);
                }
                world.run_for(4_000 * MS);
                assert_ne!(world.leader(), Some(old), "seed {seed}");
                purge(&mut world);
                purge(&mut world);
                world.disturb = Some((old, disturb));
                world.cuts.clear();
                world.run_for(5_000 * MS);
                assert_eq!(world.disturb, None, "seed {seed}: {disturb:?}");
                stop_publishing(&mut world);
                world.run_for(2_000 * MS);
                check(&world, &[0, 1, 2]);
                let lost = |name: &str| name.starts_with("lost-");
                let mut topics = world.replica(old).state().topics().all();
                assert!(!topics.any(|topic| lost(topic.name.as_ref())), "seed {seed}");
                n_restored += world.n_restored;
            }
        }
        println!("{n_restored} snapshots installed");
    }

    /// An incomplete snapshot must have no effect. The installation is interrupted at each step, by a
    /// crash, a failed write or a corrupted part, on an unreliable network. The new node must still end
    /// with the same state as the other nodes.
    #[test]
    #[ignore = "slow"]
    fn incomplete_snapshot_has_no_effect() {
        let mut n_restored = 0;
        for seed in seeds(2) {
            for disturb in ALL {
                let mut world = purged_world(seed);
                world.purges = seed % 2 == 1;
                world.disturb = Some((3, disturb));
                world.is_reliable = disturb == Disturbance::BadPart;
                let added = change(&mut world, 901, &[(MembershipStep::Learner, 4)]);
                assert_eq!(added, Some(true), "seed {seed}, {disturb:?}");
                world.run_for(8_000 * MS);
                world.is_reliable = true;
                world.run_for(3_000 * MS);
                assert_eq!(world.disturb, None, "seed {seed}");
                stop_publishing(&mut world);
                world.run_for(2_000 * MS);
                check(&world, &[0, 1, 2, 3]);
                n_restored += world.n_restored;
            }
        }
        println!("{n_restored} snapshots installed");
    }
}
