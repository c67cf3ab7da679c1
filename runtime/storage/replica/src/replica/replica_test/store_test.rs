//! The store of a replica: snapshots, starts with old or missing files, and flushes that fail.

use tidings_log::disk::{DiskCall, Fault};
use tidings_log::page_file::STORE_PATH;
use tidings_store::WriteBatch;

use super::snapshot_test::purge;
use super::*;
use crate::directory_check::check_directory;

pub(super) fn world_with_topic(n_nodes: u32, voters: &[u32]) -> (World, usize) {
    let mut world = World::new(1, n_nodes, voters);
    world.run_for(2_000 * MS);
    let leader = world.leader().unwrap();
    world.turn(leader, Input::Propose(vec![create_topic(Token::new(1))]));
    world.run_for(100 * MS);
    (world, leader)
}

/// Schedules one event for each number, and so writes rows. The number is also the token.
pub(super) fn schedule(world: &mut World, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let mut records = RecordsBuilder::with_capacity(0);
        let id = number.to_string();
        // Later events get keys all over the table.
        let time_ms = u64::MAX - number * 7 % 31;
        records.push(&NewEvent {
            id: &id,
            kind: "t.v1",
            key: b"",
            time_ms,
            headers: b"",
            payload: &[7; 300],
        });
        records.mark_scheduled();
        let records = records.finish(TOPIC, ProducerId::NONE, Sequence::new(0)).into();
        let proposal = command(Token::new(number), Command::Schedule { records });
        world.turn(world.leader().unwrap(), Input::Propose(vec![proposal]));
        world.run_for(20 * MS);
    }
}

pub(super) fn rows(world: &World, idx: usize) -> WriteBatch {
    world.replica(idx).store().export(Bytes::new(), usize::MAX).unwrap().rows
}

/// The rows change while their pages are sent, and the new node crashes when it has some of them.
#[test]
fn new_node_gets_the_rows_with_its_snapshot() {
    let (mut world, leader) = world_with_topic(4, &[1, 2, 3]);
    schedule(&mut world, 100..160);
    purge(&mut world);
    let change = MembershipChange::new(vec![(MembershipStep::Learner, NodeId::new(4))]);
    world.turn(leader, Input::ChangeMembership { token: Token::new(2), change });
    let is_importing = |world: &World| world.nodes[3].disk.bytes("store/incoming.redb").is_some();
    let next = (160..300).find(|&number| {
        schedule(&mut world, number..number + 1);
        is_importing(&world)
    });
    world.crash(3);
    world.start(3);
    assert!(is_importing(&world) && world.n_restored == 0);
    schedule(&mut world, next.unwrap() + 1..next.unwrap() + 40);
    world.run_for(2_000 * MS);
    assert_eq!((world.n_restored, rows(&world, 3)), (1, rows(&world, leader)));
    world.crash(3);
    world.start(3);
    world.run_for(1_000 * MS);
    assert_eq!(rows(&world, 3), rows(&world, leader));
}

/// The leader cannot read its rows before it has applied their entries, and its only follower cannot help to commit
/// these entries before it has the rows.
#[test]
fn leader_whose_rows_are_ahead_of_its_commit_index_sends_its_snapshot() {
    let (mut world, leader) = world_with_topic(3, &[1, 2, 3]);
    let behind = (leader + 1) % 3;
    let lost = (leader + 2) % 3;
    world.crash(behind);
    schedule(&mut world, 100..110);
    world.run_for(2_000 * MS);
    purge(&mut world);
    world.run_for(3_000 * MS);
    schedule(&mut world, 110..111);
    let expected = rows(&world, leader);
    // The rows reach the file before their commit index is durable, as they do on a full disk.
    world.replica(leader).store().freeze();
    world.replica(leader).store().flush().unwrap();
    [leader, lost].into_iter().for_each(|idx| world.crash_after(idx, 0));
    [leader, behind].into_iter().for_each(|idx| world.start(idx));
    let restarted = world.replica(leader);
    assert!(restarted.consensus.committed() < restarted.store().newest().index);

    world.run_for(5_000 * MS);
    assert_eq!((world.leader(), world.n_restored), (Some(leader), 1));
    assert_eq!(rows(&world, behind), expected);
}

#[test]
fn check_accepts_a_node_that_has_stopped_between_the_rows_and_their_snapshot() {
    let (mut world, leader) = world_with_topic(4, &[1, 2, 3]);
    schedule(&mut world, 100..160);
    purge(&mut world);
    let change = MembershipChange::new(vec![(MembershipStep::Learner, NodeId::new(4))]);
    world.turn(leader, Input::ChangeMembership { token: Token::new(2), change });
    let disk = world.nodes[3].disk.clone();
    for _ in (0..50_000).take_while(|_| disk.bytes(STORE_PATH).is_none()) {
        world.run_for(MS / 10);
    }
    world.crash(3);
    assert!(disk.bytes(STORE_PATH).is_some() && world.n_restored == 0);
    check_directory(tidings_log::open_read_only(Arc::new(disk)).unwrap()).unwrap();
}

#[test]
fn start_from_an_older_checkpoint_has_the_same_rows_and_start_without_the_file_is_refused() {
    let (mut world, _) = world_with_topic(1, &[1]);
    for first in [100, 110] {
        schedule(&mut world, first..first + 7);
        world.turn(0, Input::Propose(vec![command(Token::new(2), Command::Checkpoint)]));
        world.run_for(100 * MS);
    }
    schedule(&mut world, 120..121);
    let expected = rows(&world, 0);
    let disk = world.nodes[0].disk.clone();
    world.crash(0);
    disk.lose(&format!("ckpt/0/{}", disk.list("ckpt/0").unwrap()[1]));
    world.start(0);
    world.run_for(100 * MS);
    assert_eq!(rows(&world, 0), expected);
    world.crash(0);
    let check = || check_directory(tidings_log::open_read_only(Arc::new(disk.clone())).unwrap());
    check().unwrap();
    disk.lose(STORE_PATH);
    assert!(matches!(check(), Err(OpenError::StoreBehind { .. })));
    assert!(matches!(world.open(0, &mut Vec::new()), Err(OpenError::StoreLost(_))));
}

/// Only the log goes back to an old copy. Otherwise the node would skip the writes of its new entries.
#[test]
fn leader_whose_store_is_ahead_of_its_log_halts() {
    let (mut world, _) = world_with_topic(1, &[1]);
    let old_copy = world.nodes[0].disk.durable_copy();
    schedule(&mut world, 100..110);
    world.crash(0);
    old_copy.put(STORE_PATH, 0, &world.nodes[0].disk.bytes(STORE_PATH).unwrap());
    let checked = check_directory(tidings_log::open_read_only(Arc::new(old_copy.clone())).unwrap());
    assert!(
        matches!(checked, Err(OpenError::Corrupted(Corruption::StoreAhead { .. }))),
        "{checked:?}"
    );
    world.nodes[0].disk = old_copy;
    world.may_halt = true;
    world.start(0);
    world.run_for(100 * MS);
    assert!(
        matches!(world.corruptions[..], [(0, Corruption::StoreAhead { .. })]),
        "{:?}",
        world.corruptions
    );
}

/// The buffer of a leader and of a follower must stay bounded, and no checkpoint may lack its rows.
#[test]
fn replica_that_cannot_flush_takes_no_more_rows_until_it_can() {
    for voters in [&[1][..], &[1, 2, 3]] {
        let (mut world, leader) = world_with_topic(voters.len() as u32, voters);
        let stuck = (leader + 1) % voters.len();
        let disk = world.nodes[stuck].disk.clone();
        disk.plan(Fault::on(DiskCall::Write).of("store/").for_ever());
        schedule(&mut world, 100..103);
        world.turn(leader, Input::Propose(vec![command(Token::new(2), Command::Checkpoint)]));
        schedule(&mut world, 103..125);
        // That long, the leader waits for a follower that no commit needs.
        assert!(!world.results[&124]);
        world.run_for(5_000 * MS);
        schedule(&mut world, 125..150);
        world.turn(leader, Input::Propose(vec![create_topic(Token::new(3))]));
        world.run_for(100 * MS);
        assert!(world.results[&3], "a proposal without rows must not wait");
        let n_bytes = world.replica(stuck).store().buffer_bytes();
        assert!((BUFFER_BYTES_MAX / 2..2 * BUFFER_BYTES_MAX).contains(&n_bytes), "{n_bytes}");
        assert_eq!((world.results[&149], disk.list("ckpt/0").unwrap().len()), (stuck != leader, 0));
        disk.heal();
        world.run_for(3_000 * MS);
        schedule(&mut world, 150..151);
        world.run_for(500 * MS);
        assert_eq!((world.results[&150], rows(&world, stuck)), (true, rows(&world, leader)));
    }
}

#[test]
fn check_of_a_stopped_node_notices_a_missing_archive_file() {
    let (mut world, _) = world_with_topic(1, &[1]);
    world.after(0, SimEvent::Publish(0));
    let disk = world.nodes[0].disk.clone();
    for _ in (0..50).take_while(|_| disk.bytes("log/0000000000000000.seg").is_some()) {
        world.run_for(5_000 * MS);
        purge(&mut world);
    }
    world.crash(0);
    let check = || check_directory(tidings_log::open_read_only(Arc::new(disk.clone())).unwrap());
    check().unwrap();
    disk.list("archive").unwrap().iter().for_each(|name| disk.lose(&format!("archive/{name}")));
    assert!(check().unwrap_err().to_string().contains("the archive lacks the events"));
}
