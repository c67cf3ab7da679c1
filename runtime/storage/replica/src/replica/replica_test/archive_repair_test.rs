//! Corrupted and missing events, which replicas fetch from each other.

use std::ops::Range;

use tidings_log::{ArchiveName, CorruptedPart, RepairProgress};
use tidings_state_machine::StateMachine;
use tidings_types::layout::entry::EntryBuilder;

use super::snapshot_test::purge;
use super::wipe_test::{erase, event, has_secret, n_pending, offsets, propose, world_with_secret};
use super::*;
use crate::archive_repair::{ArchiveRepair, ClusterFacts};

/// An event of this size fills a chunk of an archive file.
const PAYLOAD_BYTES: usize = 130 << 10;
const N_EVENTS: u64 = 4;
/// Long enough for a try that fails, its pause, and the next try.
const TWO_TRIES: u64 = 8_000 * MS;

/// Each node has one archive file with [`N_EVENTS`] chunks, and its log has none of these events.
fn world_with_archive(voters: &[u32]) -> World {
    let mut world = World::new(1, voters.len() as u32, voters);
    world.run_for(2_000 * MS);
    propose(&mut world, create_topic(Token::new(1)));
    for _ in 0..N_EVENTS {
        let text = (0..PAYLOAD_BYTES).map(|_| char::from(b'a' + world.below(26) as u8));
        let payload: String = text.collect();
        propose(&mut world, event("bob", &payload));
    }
    empty_logs(&mut world);
    world
}

pub(super) fn close_segment(world: &mut World, idx: usize) {
    let consensus = &mut world.nodes[idx].running.as_mut().unwrap().replica.consensus;
    let roll = consensus.log_mut().roll();
    let mut out = Vec::new();
    consensus.write(roll, &mut out);
    world.take(idx, out);
}

/// Moves all events to the archives, and restarts the nodes, so that none has an event in memory.
fn empty_logs(world: &mut World) {
    (0..world.nodes.len()).for_each(|idx| close_segment(world, idx));
    propose(world, command(Token::new(1), Command::CreateAuditTopic));
    purge(world);
    world.run_for(3_000 * MS);
    for idx in 0..world.nodes.len() {
        world.crash_after(idx, 0);
        world.start(idx);
    }
    world.run_for(2_000 * MS);
}

fn file_of(world: &World, idx: usize) -> (String, ArchiveName) {
    let [name] = world.replica(idx).reader().archive().files()[..] else { panic!() };
    (format!("archive/{}", world.nodes[idx].disk.list("archive").unwrap()[0]), name)
}

/// Flips a bit in the chunk of an event.
fn flip(world: &World, idx: usize, offset: u64) {
    let (path, name) = file_of(world, idx);
    assert!(
        world.nodes[idx].disk.flip(&path, 8 * name.n_bytes * (2 * offset + 1) / (2 * N_EVENTS))
    );
}

fn read_fails(world: &World, idx: usize, offset: u64) -> bool {
    world.replica(idx).reader().read(TOPIC, Offset::new(offset), 1).is_err()
}

fn open_repairs(world: &World, idx: usize) -> Vec<(CorruptedPart, RepairProgress)> {
    world.replica(idx).reader().repairs().get().open.into_iter().collect()
}

fn no_copy(offsets: Range<u64>, silent: &[u32]) -> (CorruptedPart, RepairProgress) {
    let first = Offset::new(offsets.start);
    let end = Offset::new(offsets.end);
    let silent = silent.iter().copied().map(NodeId::new).collect();
    (CorruptedPart::Events { topic: TOPIC, first, end }, RepairProgress::NoCopy { silent })
}

fn assert_healed(world: &World, idx: usize, expected: &[u64]) {
    assert_eq!(world.replica(idx).reader().corruption(), [""; 0], "node {idx}");
    assert_eq!(open_repairs(world, idx), [], "node {idx}");
    assert_eq!(offsets(world, idx), expected, "node {idx}");
}

/// No node has a whole file, each chunk but one has a single good copy, and only the first node reads.
#[test]
fn nodes_with_other_corruption_in_the_same_file_heal_each_other() {
    let mut world = world_with_archive(&[1, 2, 3]);
    for (idx, offset) in [(0, 0), (0, 1), (1, 1), (1, 2), (2, 0), (2, 2)] {
        flip(&world, idx, offset);
    }
    assert!(read_fails(&world, 0, 0));
    world.run_for(1_000 * MS);
    assert_healed(&world, 0, &[0, 1, 2, 3]);
    assert_eq!(world.replica(0).reader().repairs().get().n_finished, 1);
    // The other nodes have found their corruption while they answered.
    world.run_for(TWO_TRIES);
    (0..3).for_each(|idx| assert_healed(&world, idx, &[0, 1, 2, 3]));
}

#[test]
fn file_that_is_missing_at_a_start_is_fetched_without_a_reader_and_without_a_leader() {
    let mut world = world_with_archive(&[1, 2, 3, 4, 5]);
    let (path, _) = file_of(&world, 0);
    (0..4).for_each(|idx| world.crash_after(idx, 0));
    world.nodes[0].disk.lose(&path);
    world.start(0);
    world.run_for(TWO_TRIES);
    assert_eq!(world.leader(), None);
    assert_healed(&world, 0, &[0, 1, 2, 3]);
}

#[test]
fn events_without_a_good_copy_are_named_and_wait_for_a_peer_that_is_down() {
    let mut world = world_with_archive(&[1, 2, 3]);
    world.crash_after(2, 0);
    for (idx, offset) in [(0, 1), (0, 3), (1, 1)] {
        flip(&world, idx, offset);
    }
    assert!(read_fails(&world, 0, 3));
    world.run_for(TWO_TRIES);
    assert_eq!(open_repairs(&world, 0), [no_copy(1..2, &[3])]);
    world.start(2);
    world.run_for(TWO_TRIES);
    (0..3).for_each(|idx| assert_healed(&world, idx, &[0, 1, 2, 3]));
}

#[test]
fn events_that_are_given_up_become_gaps_and_no_others_do() {
    for voters in [&[1][..], &[1, 2, 3]] {
        let mut world = world_with_archive(voters);
        for idx in 0..voters.len() {
            flip(&world, idx, 0);
            flip(&world, idx, 2);
        }
        assert!(read_fails(&world, 0, 0));
        world.run_for(TWO_TRIES);
        assert_eq!(open_repairs(&world, 0), [no_copy(0..1, &[]), no_copy(2..3, &[])]);
        for (lost, left) in [(0, vec![no_copy(2..3, &[])]), (2, Vec::new())] {
            let offsets = Vec::from([Offset::new(lost)..Offset::new(lost + 1)]);
            let give_up = Command::GiveUpEvents { topic: TOPIC, offsets };
            propose(&mut world, command(Token::new(1), give_up));
            world.run_for(TWO_TRIES);
            assert_eq!(open_repairs(&world, 0), left);
        }
        (0..voters.len()).for_each(|idx| assert_healed(&world, idx, &[1, 3]));
    }
}

/// The only good copy is at a node that has not heard of the erasure, and the corrupted node has wiped it already.
#[test]
fn repair_does_not_bring_back_erased_events() {
    let mut world = world_with_secret(&[1, 2, 3]);
    empty_logs(&mut world);
    let leader = world.leader().unwrap();
    let behind = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    world.crash_after(behind, 0);
    erase(&mut world, true);
    world.run_for(4_000 * MS);
    assert!(!has_secret(&world, other));
    let (path, _) = file_of(&world, other);
    [leader, other].into_iter().for_each(|idx| world.crash_after(idx, 0));
    world.nodes[other].disk.lose(&path);
    // The node that is behind must not learn of the erasure from a new leader.
    [behind, other].into_iter().for_each(|idx| world.start(idx));
    let mut n_steps = 0;
    while world.replica(other).reader().repairs().get().n_finished == 0 {
        world.queue.retain(|Reverse((_, _, event))| match event {
            SimEvent::Arrives { bytes, .. } => is_repair_message(bytes),
            _ => true,
        });
        world.run_for(MS / 10);
        n_steps += 1;
        assert!(n_steps < 100_000, "the repair does not finish");
    }
    assert_eq!((offsets(&world, behind), offsets(&world, other)), (vec![0, 1, 2, 3], vec![1, 3]));
    assert!(!has_secret(&world, other));
}

/// The same state a month later, when it has forgotten its erasures.
fn without_erasures(state: &StateMachine, now_ms: u64) -> StateMachine {
    let mut later = StateMachine::decode(&state.encode()).unwrap();
    let wiped = [(NodeId::new(1), state.applied())].into();
    let mut entry = EntryBuilder::with_capacity(0);
    entry.push(SectionKind::Command, &Command::ReportWipes { wiped }.encode());
    let later_ms = now_ms + 30 * 24 * 3_600_000;
    let data = entry.finish(NodeId::new(1), later_ms, later_ms);
    later.apply(state.applied().next(), &data, &mut Vec::new()).unwrap();
    assert!(later.erasures().last_forgotten_erasure() > state.erasures().last_forgotten_erasure());
    later
}

#[test]
fn patch_starts_again_when_an_erasure_is_forgotten() {
    let mut world = world_with_archive(&[1, 2, 3]);
    flip(&world, 0, 1);
    erase(&mut world, false);
    assert!(read_fails(&world, 0, 1));
    let replica = world.replica(0);
    let later = without_erasures(replica.state(), world.now().wall_ms);
    let advance = |repair: &mut ArchiveRepair, state: &StateMachine| {
        let cluster = ClusterFacts { state, peers: &[NodeId::new(2)], is_leader: false };
        let mut out = Vec::new();
        repair.advance(Duration::ZERO, cluster, &mut out);
        out.pop()
    };
    let mut repair = ArchiveRepair::new(replica.reader(), 1);
    let Some(Output::Run(task)) = advance(&mut repair, replica.state()) else { panic!() };
    let input = task.run(&world.nodes[0].disk, &replica.reader(), replica.store()).input;
    let Input::EventsSalvaged(patch) = input else { panic!() };
    repair.salvaged(patch);
    assert!(matches!(advance(&mut repair, replica.state()), Some(Output::Send { .. })));
    assert!(matches!(advance(&mut repair, &later), Some(Output::Run(DiskTask::SalvageEvents(_)))));
}

#[test]
fn wipe_of_a_corrupted_file_waits_for_its_repair() {
    let mut world = world_with_secret(&[1, 2, 3]);
    empty_logs(&mut world);
    let follower = (world.leader().unwrap() + 1) % 3;
    flip(&world, follower, 1);
    erase(&mut world, true);
    world.run_for(TWO_TRIES);
    assert_eq!((n_pending(&world), has_secret(&world, follower)), (0, false));
    assert_healed(&world, follower, &[1, 3]);
}

#[test]
fn new_node_gets_a_snapshot_although_every_node_has_corruption() {
    let mut world = world_with_archive(&[1, 2, 3]);
    (0..3).for_each(|idx| flip(&world, idx, idx as u64));
    let disk = MemoryDisk::new();
    world.nodes.push(Node { id: 4, voters: Vec::new(), disk, running: None, start: 0 });
    world.start(3);
    assert_eq!(change(&mut world, 10, &[(MembershipStep::Learner, 4)]), Some(true));
    world.run_for(TWO_TRIES);
    assert_eq!(world.n_restored, 1);
    assert_healed(&world, 3, &[0, 1, 2, 3]);
}

#[test]
fn events_of_a_corrupted_segment_move_to_the_archive() {
    let mut world = World::new(1, 3, &[1, 2, 3]);
    world.run_for(2_000 * MS);
    propose(&mut world, create_topic(Token::new(1)));
    for payload in ["first", "second", "third"] {
        propose(&mut world, event("bob", payload));
    }
    propose(&mut world, command(Token::new(1), Command::Checkpoint));
    world.run_for(500 * MS);
    world.crash_after(0, 0);
    world.start(0);
    let disk = &world.nodes[0].disk;
    let path = format!("log/{}", disk.list("log").unwrap()[0]);
    let at = disk.bytes(&path).unwrap().windows(6).position(|it| it == b"second").unwrap();
    assert!(disk.flip(&path, 8 * at as u64));
    assert!(read_fails(&world, 0, 1));
    world.run_for(1_000 * MS);
    assert_eq!(offsets(&world, 0), [0, 1, 2]);
}
