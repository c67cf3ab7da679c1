//! Clusters that commit nothing: each replica must say why, and the way out must work.

use super::history_test::{forked_world, id, idle_world, world_with_one_good_copy};
use super::snapshot_test::{archive_events, purge, with_archived_events};
use super::*;
use crate::new_cluster::apply_whole_log;
use crate::stall::{Stall, StallCause};

/// Time enough to find a stall, or to end one.
const SETTLED: u64 = 6_000 * MS;

#[track_caller]
fn assert_says(world: &World, idx: usize, cause: StallCause, nodes: &[usize]) {
    let expected = Stall::new(cause, nodes.iter().copied().map(id));
    assert_eq!(world.replica(idx).stall(), Some(&expected), "seed {}", world.seed);
}

fn propose(world: &mut World, idx: usize, proposed: Command) {
    world.turn(idx, Input::Propose(vec![command(Token::new(77), proposed)]));
}

/// Checks that a new entry reaches these nodes, and that none of them reports a stall.
#[track_caller]
fn assert_commits(world: &mut World, nodes: &[usize]) {
    world.run_for(SETTLED);
    let seed = world.seed;
    let leader = world.leader().unwrap_or_else(|| panic!("seed {seed}: no leader"));
    let before = world.replica(leader).status().last_index;
    propose(world, leader, Command::Checkpoint);
    world.run_for(500 * MS);
    for &idx in nodes {
        assert!(world.replica(idx).status().applied > before, "seed {seed}");
        assert_eq!(world.replica(idx).stall(), None, "seed {seed}");
    }
}

/// No write of the log completes from now on.
fn stall_log(world: &mut World, idx: usize) {
    world.queue.retain(|Reverse((_, _, it))| !matches!(it, SimEvent::Written(at, _) if *at == idx));
    world.nodes[idx].running.as_mut().unwrap().is_writing = true;
}

fn resume_log(world: &mut World, idx: usize) {
    world.after(0, SimEvent::Written(idx, world.nodes[idx].start));
}

/// Runs in small steps, and stops as soon as the condition holds.
#[track_caller]
fn run_until(world: &mut World, holds: impl Fn(&World) -> bool) {
    let deadline_us = world.now_us + SETTLED;
    while !holds(world) {
        assert!(world.now_us < deadline_us, "seed {}", world.seed);
        world.run_for(MS / 10);
    }
}

fn has_archive_files(world: &World, idx: usize) -> bool {
    !world.nodes[idx].disk.list("archive").unwrap().is_empty()
}

const TRIM: Command = Command::Trim { retention: Retention::NONE };

#[test]
fn minority_names_the_silent_nodes() {
    let (mut world, [leader, second, third]) = idle_world(1);
    [second, third].into_iter().for_each(|idx| world.crash(idx));
    world.run_for(SETTLED);
    assert_says(&world, leader, StallCause::Unreachable, &[second, third]);
    world.start(second);
    assert_commits(&mut world, &[leader, second]);
}

#[test]
fn node_that_reaches_only_a_follower_names_the_leader() {
    let (mut world, [leader, second, third]) = idle_world(1);
    world.cuts.extend([(id(leader).get(), id(third).get()), (id(third).get(), id(leader).get())]);
    world.run_for(SETTLED);
    assert_says(&world, third, StallCause::CutOff, &[leader]);
    assert_commits(&mut world, &[leader, second]);
}

#[test]
fn new_cluster_names_the_node_that_it_lacks_and_the_one_with_other_settings() {
    let mut world = World::new(1, 3, &[1, 2, 3]);
    world.crash(2);
    world.run_for(SETTLED);
    assert_says(&world, 0, StallCause::FirstElection, &[2]);
    world.nodes[2].voters = vec![1, 2, 3, 4, 5];
    world.start(2);
    world.run_for(SETTLED);
    assert_says(&world, 0, StallCause::FirstVoters, &[0, 2]);
    world.crash(2);
    world.nodes[2].voters = vec![1, 2, 3];
    world.start(2);
    assert_commits(&mut world, &[0, 1, 2]);
}

#[test]
fn both_survivors_name_the_node_that_one_of_them_waits_for() {
    let (mut world, [leader, corrupted, behind]) = world_with_one_good_copy(1);
    assert_says(&world, corrupted, StallCause::Awaited, &[leader]);
    assert_says(&world, behind, StallCause::Awaited, &[leader]);
    world.turn(corrupted, Input::RecoverWithout(vec![id(leader)]));
    assert_commits(&mut world, &[corrupted, behind]);
}

#[test]
fn both_nodes_of_a_fork_name_it() {
    for seed in seeds(5) {
        let (mut world, newest) = forked_world(seed, 5, 1);
        world.run_for(500 * MS);
        world.crash(0);
        world.run_for(3_000 * MS);
        world.start(newest);
        world.run_for(SETTLED);
        assert_says(&world, 1, StallCause::Forked, &[1, newest]);
        assert_says(&world, newest, StallCause::Forked, &[1, newest]);
        world.start(0);
        assert_commits(&mut world, &[0, 1]);
    }
}

/// A restored node has an entry of a later term, and has committed nothing after the fork. So no two committed entries
/// differ, and only the votes that it must ignore show the fork.
#[test]
fn fork_without_a_commit_is_named() {
    let (mut world, [newest, first, second]) = idle_world(1);
    let copies = [first, second].map(|idx| (idx, world.nodes[idx].disk.durable_copy()));
    propose(&mut world, newest, Command::Checkpoint);
    world.run_for(500 * MS);
    (0..3).for_each(|idx| world.crash(idx));
    world.run_for(100 * MS);
    for (idx, copy) in copies {
        world.nodes[idx].disk = copy;
        world.start(idx);
    }
    let is_elected = |world: &World, idx| world.replica(idx).consensus.is_leader();
    run_until(&mut world, |world| is_elected(world, first) || is_elected(world, second));
    let [elected, other] =
        if is_elected(&world, first) { [first, second] } else { [second, first] };
    world.crash(other);
    world.run_for(3_000 * MS);
    world.start(newest);
    world.run_for(SETTLED);
    assert_eq!(world.replica(elected).forks().chain(world.replica(newest).forks()).count(), 0);
    assert_says(&world, elected, StallCause::Forked, &[elected, newest]);
    assert_says(&world, newest, StallCause::Forked, &[elected, newest]);
    world.may_halt = true;
    world.start(other);
    assert_commits(&mut world, &[other]);
}

/// The leader remembers what the restored nodes have acknowledged, so they halt.
#[test]
fn survivor_of_a_halted_majority_says_so_and_can_be_recovered() {
    let (mut world, [leader, second, third]) = idle_world(1);
    let copies = [second, third].map(|idx| (idx, world.nodes[idx].disk.durable_copy()));
    propose(&mut world, leader, Command::Checkpoint);
    world.run_for(500 * MS);
    let digest = world.replica(leader).state().digest();
    world.may_halt = true;
    for (idx, copy) in copies {
        world.crash(idx);
        world.nodes[idx].disk = copy;
        world.start(idx);
    }
    world.run_for(SETTLED);
    assert_says(&world, leader, StallCause::Halted, &[second, third]);

    world.crash(leader);
    let stopped = tidings_log::open_read_only(Arc::new(world.nodes[leader].disk.clone())).unwrap();
    let tidings_log::ReadOnlyLog { log, checkpoint, hard_state, replay, .. } = stopped;
    let purged = log.purged();
    let recovered = RecoveredLog { log, checkpoint, hard_state, purged, replay };
    assert_eq!(apply_whole_log(id(leader), recovered).unwrap().0.digest(), digest);
}

#[test]
fn stalled_disk_of_a_needed_node_is_named() {
    let (mut world, [leader, stalled, lost]) = idle_world(1);
    world.crash(lost);
    stall_log(&mut world, stalled);
    propose(&mut world, leader, Command::Checkpoint);
    world.run_for(SETTLED);
    assert_says(&world, leader, StallCause::DiskStalls, &[stalled]);
    assert_says(&world, stalled, StallCause::DiskStalls, &[stalled]);
    resume_log(&mut world, stalled);
    assert_commits(&mut world, &[leader, stalled]);
}

#[test]
fn follower_learns_that_it_is_the_one_with_the_full_disk() {
    let (mut world, [leader, full, lost]) = idle_world(1);
    world.crash(lost);
    // The leader accepts the batches before it knows, and they are too large for the rest of the follower's log.
    world.nodes[full].disk.set_free_bytes(0);
    world.replica(full).reader().measure_space();
    let producer = world.clients[0].producer;
    cut_off(&mut world, full);
    for sequence in 0..5 {
        // A batch with an odd sequence has two events.
        let payload = vec![7; 200_000 >> (sequence % 2)];
        world.turn(
            leader,
            Input::Propose(vec![batch_of(Token::new(9), producer, sequence, &payload)]),
        );
        world.run_for(30 * MS);
    }
    world.cuts.clear();
    world.run_for(SETTLED);
    assert_says(&world, leader, StallCause::DiskFull, &[full]);
    assert_says(&world, full, StallCause::DiskFull, &[full]);
    world.start(lost);
    assert_commits(&mut world, &[leader, lost]);
}

#[test]
fn leader_that_cannot_send_its_snapshot_says_so_until_another_copy_returns() {
    let (mut world, [leader, behind, lost]) = with_archived_events(1);
    [leader, lost].into_iter().for_each(|idx| world.crash_after(idx, 0));
    let disk = &world.nodes[leader].disk;
    for file in disk.list("archive").unwrap() {
        disk.remove(&format!("archive/{file}")).unwrap();
    }
    [leader, behind].into_iter().for_each(|idx| world.start(idx));
    world.run_for(3 * SETTLED);
    assert_says(&world, leader, StallCause::Unreadable, &[leader]);
    assert_says(&world, behind, StallCause::Unreadable, &[leader]);
    world.start(lost);
    assert_commits(&mut world, &[leader, lost]);
}

/// A follower installs a snapshot whose events are trimmed by then, and stops before it gets the trim. The other nodes
/// are restored from old copies. So no node has the trim or the events, and the follower must send its snapshot.
#[test]
fn restored_majority_gets_a_snapshot_whose_events_were_trimmed() {
    for seed in seeds(5) {
        let mut world = World::new(seed, 3, &[1, 2, 3]);
        world.run_for(2_000 * MS);
        let copies: Vec<_> = world.nodes.iter().map(|node| node.disk.durable_copy()).collect();
        let [leader, behind, third] = archive_events(&mut world);
        propose(&mut world, leader, TRIM);
        world.run_for(500 * MS);
        world.start(behind);
        run_until(&mut world, |world| world.n_restored > 0);
        cut_off(&mut world, behind);
        world.run_for(100 * MS);
        let topic = world.replica(behind).state().topic(TOPIC).unwrap();
        assert!(topic.start < topic.end, "seed {seed}: it does not know the trim");

        (0..3).for_each(|idx| world.crash(idx));
        for idx in [leader, third] {
            world.nodes[idx].disk = copies[idx].durable_copy();
        }
        world.cuts.clear();
        world.leaders.clear();
        (0..3).for_each(|idx| world.start(idx));
        assert_commits(&mut world, &[0, 1, 2]);
        for idx in 0..3 {
            assert_eq!(world.replica(idx).state().topic(TOPIC).unwrap().end, topic.end);
            assert_eq!(world.replica(idx).reader().corruption(), [""; 0], "seed {seed}");
        }
    }
}

#[test]
fn snapshot_removes_no_file_before_it_is_durable() {
    let (mut world, [leader, behind, third]) = with_archived_events(1);
    world.start(behind);
    world.run_for(SETTLED);
    assert!(has_archive_files(&world, behind));
    world.crash(behind);
    world.run_for(2_000 * MS);
    propose(&mut world, leader, TRIM);
    purge(&mut world);
    world.start(behind);
    run_until(&mut world, |world| world.n_restored > 1);
    stall_log(&mut world, behind);
    world.run_for(500 * MS);
    assert!(has_archive_files(&world, behind));
    resume_log(&mut world, behind);
    assert_commits(&mut world, &[leader, behind, third]);
    assert!(!has_archive_files(&world, behind));
}

#[test]
fn trim_on_a_full_disk_removes_no_file_before_its_commit_is_durable() {
    let (mut world, [leader, _, third]) = with_archived_events(1);
    world.nodes[leader].disk.set_free_bytes(0);
    world.replica(leader).reader().measure_space();
    propose(&mut world, leader, TRIM);
    let has_trimmed = |world: &World| {
        world.replica(leader).state().topic(TOPIC).is_some_and(|topic| topic.start == topic.end)
    };
    run_until(&mut world, has_trimmed);
    stall_log(&mut world, leader);
    world.run_for(200 * MS);
    assert!(has_archive_files(&world, leader));
    resume_log(&mut world, leader);
    assert_commits(&mut world, &[leader, third]);
    assert!(!has_archive_files(&world, leader));
}
