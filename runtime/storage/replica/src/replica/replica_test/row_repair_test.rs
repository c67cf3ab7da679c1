//! Replicas that repair their stores and their checkpoints.

use tidings_log::page_file::STORE_PATH;
use tidings_log::{CorruptedPart, RepairProgress};

use super::snapshot_test::purge;
use super::store_test::{rows, schedule, world_with_topic};
use super::*;
use crate::start_repair::{StartInput, StartRepair};

/// Three replicas that have flushed the same rows, and have purged their entries.
fn world_with_rows(n_nodes: u32) -> World {
    let (mut world, _) = world_with_topic(n_nodes, &[1, 2, 3]);
    schedule(&mut world, 100..160);
    purge(&mut world);
    world
}

/// Flips a bit in each page that has the row of this scheduled event, also in free pages.
fn corrupt_row(disk: &MemoryDisk, number: u64) {
    let time = (u64::MAX - number * 7 % 31).to_be_bytes();
    let start = [&tidings_types::store::Table::Scheduled(TOPIC).prefix()[..], &time].concat();
    let file = disk.bytes(STORE_PATH).unwrap();
    let pages = file.chunks(4096).zip(0..);
    // A branch has keys too, but no payload.
    let has = |page: &[u8], part: &[u8]| page.windows(part.len()).any(|it| it == part);
    for (_, at) in pages.filter(|(page, _)| has(page, &start) && has(page, &[7; 9])) {
        assert!(disk.flip(STORE_PATH, 8 * (4096 * at + 100)));
    }
}

fn scrub(world: &World, idx: usize) -> bool {
    world.replica(idx).store().scrub(Bytes::new(), usize::MAX).is_ok()
}

fn assert_healed(world: &World, idx: usize) {
    let reader = world.replica(idx).reader();
    reader.check_checkpoints(LogIndex::ZERO);
    reader.recheck_corruption().unwrap();
    assert!(scrub(world, idx));
    assert_eq!(reader.corruption(), [""; 0]);
    let repairs = reader.repairs().get();
    assert!(repairs.open.is_empty() && repairs.n_finished > 0, "{repairs:?}");
}

/// No store has all rows. Only repair messages arrive at first, so there is no leader.
#[test]
fn three_corrupted_stores_heal_without_a_leader() {
    let mut world = world_with_rows(3);
    let expected = rows(&world, 0);
    (0..3).for_each(|idx| world.crash(idx));
    corrupt_row(&world.nodes[0].disk, 100);
    corrupt_row(&world.nodes[1].disk, 102);
    world.nodes[2].disk.lose(STORE_PATH);
    world.drops_raft_messages = true;
    (0..3).for_each(|idx| world.start(idx));
    assert!((0..3).all(|idx| !scrub(&world, idx)));
    world.run_for(3_000 * MS);
    assert_eq!(world.leader(), None);
    for idx in 0..3 {
        assert_healed(&world, idx);
        assert_eq!(rows(&world, idx), expected);
    }
}

/// Only the flushes find the corruption. Rows are written all the time, and one node crashes during its repair.
#[test]
fn stores_heal_while_rows_are_written() {
    let mut world = world_with_rows(3);
    for (idx, number) in [100, 102, 103].into_iter().enumerate() {
        world.crash(idx);
        corrupt_row(&world.nodes[idx].disk, number);
        world.start(idx);
    }
    let mut has_crashed = false;
    for number in 160..260 {
        while world.leader().is_none() {
            world.run_for(100 * MS);
        }
        schedule(&mut world, number..number + 1);
        if !has_crashed && world.replica(1).store().needs_repair() {
            has_crashed = true;
            world.crash(1);
            world.start(1);
        }
    }
    world.run_for(5_000 * MS);
    assert!(has_crashed && world.results[&259]);
    for idx in 0..3 {
        assert_healed(&world, idx);
        assert_eq!(rows(&world, idx), rows(&world, 0));
    }
}

#[test]
fn rows_without_a_good_copy_are_named_until_a_node_with_a_copy_returns() {
    let mut world = world_with_rows(3);
    (0..3).for_each(|idx| world.crash(idx));
    for idx in 0..2 {
        corrupt_row(&world.nodes[idx].disk, 102);
        world.start(idx);
    }
    assert!(!scrub(&world, 0));
    world.run_for(3_000 * MS);
    let open = world.replica(0).reader().repairs().get().open;
    let Some((CorruptedPart::Rows(text), progress)) = open.first_key_value() else {
        panic!("{open:?}")
    };
    assert!(text.starts_with("the rows after a row of"), "{text}");
    assert!(text.contains("of the scheduled events of "), "{text}");
    assert_eq!(*progress, RepairProgress::NoCopy { silent: vec![NodeId::new(3)] });
    world.start(2);
    world.run_for(5_000 * MS);
    (0..2).for_each(|idx| assert_healed(&world, idx));
}

#[test]
fn lone_node_flushes_again_once_its_corrupted_rows_are_deleted() {
    let (mut world, _) = world_with_topic(1, &[1]);
    schedule(&mut world, 100..160);
    purge(&mut world);
    world.crash(0);
    corrupt_row(&world.nodes[0].disk, 102);
    world.start(0);
    assert!(!scrub(&world, 0));
    world.run_for(10_000 * MS);
    assert!(world.replica(0).store().needs_repair());
    let remove = command(Token::new(2), Command::RemoveTopic { topic: TOPIC });
    world.turn(0, Input::Propose(vec![remove]));
    world.run_for(10_000 * MS);
    assert_healed(&world, 0);
    let before = world.replica(0).store().flushed();
    purge(&mut world);
    assert!(world.replica(0).store().flushed() > before);
    assert_eq!(rows(&world, 0).n_bytes(), 0);
}

/// No node could send a snapshot, and none could start again.
#[test]
fn new_node_joins_although_the_checkpoint_of_the_purge_is_corrupted_everywhere() {
    let mut world = world_with_rows(4);
    for node in &world.nodes[..3] {
        let name = node.disk.list("ckpt/0").unwrap().swap_remove(0);
        assert!(node.disk.flip(&format!("ckpt/0/{name}"), 8 * 70));
    }
    (0..3).for_each(|idx| world.replica(idx).reader().check_checkpoints(LogIndex::ZERO));
    let learner = MembershipChange::new(vec![(MembershipStep::Learner, NodeId::new(4))]);
    let change = Input::ChangeMembership { token: Token::new(2), change: learner };
    world.run_for(1_000 * MS);
    (0..3).for_each(|idx| assert_healed(&world, idx));
    world.turn(world.leader().unwrap(), change);
    world.run_for(3_000 * MS);
    assert_eq!((world.n_restored, rows(&world, 3)), (1, rows(&world, 0)));
}

/// Repairs the directory of a stopped node until its log opens, and starts it.
pub(super) fn start_with_repairs(world: &mut World, idx: usize) {
    let disk: Arc<dyn Disk> = Arc::new(world.nodes[idx].disk.clone());
    let own = NodeId::new(world.nodes[idx].id);
    let peers: Vec<_> = (1..=3).map(NodeId::new).filter(|&peer| peer != own).collect();
    let deadline_us = world.now_us + 20_000 * MS;
    while let Err(error) = tidings_log::open_read_only(disk.clone()) {
        let failure = error.into();
        let options = LogOptions::small(SEGMENT_BYTES);
        let begun = StartRepair::begin(disk.clone(), options, &failure, false, world.now_us);
        let mut repair = begun.unwrap().unwrap_or_else(|| panic!("{failure}"));
        while repair.repaired().is_none() {
            assert!(world.now_us < deadline_us, "{}", repair.problem());
            let replies = std::mem::take(&mut world.for_start_repair).into_iter();
            let replies = replies
                .map(|(_, from, bytes)| StartInput::Message { from: NodeId::new(from), bytes });
            let mut out = Vec::new();
            for input in [StartInput::Tick { peers: peers.clone() }].into_iter().chain(replies) {
                repair.turn(world.now().mono, input, &mut out).unwrap();
            }
            world.take(idx, out);
            world.run_for(20 * MS);
        }
    }
    world.start(idx);
}

pub(super) fn lose_checkpoints(world: &World, idx: usize) {
    let disk = &world.nodes[idx].disk;
    disk.list("ckpt/0").unwrap().iter().for_each(|name| disk.lose(&format!("ckpt/0/{name}")));
}

/// The second node to start gets its checkpoint while the third one is still down, so there is no leader.
#[test]
fn nodes_without_a_checkpoint_get_one_and_keep_their_entries() {
    let mut world = world_with_rows(3);
    schedule(&mut world, 160..165);
    let expected = rows(&world, 0);
    let last = world.replica(0).status().last_index;
    (0..3).for_each(|idx| world.crash(idx));
    world.start(0);
    for idx in 1..3 {
        lose_checkpoints(&world, idx);
        start_with_repairs(&mut world, idx);
        assert!(world.replica(idx).status().last_index >= last);
        assert_eq!(world.replica(idx).awaited(), None);
    }
    world.run_for(3_000 * MS);
    (0..3).for_each(|idx| assert_eq!(rows(&world, idx), expected));
}

/// The peers have purged their logs further, within the log of the node or beyond its end.
#[test]
fn node_without_a_checkpoint_starts_from_a_later_one() {
    for is_beyond_log in [false, true] {
        let mut world = world_with_rows(3);
        let idx = (world.leader().unwrap() + 1) % 3;
        schedule(&mut world, 160..165);
        world.turn(
            world.leader().unwrap(),
            Input::Propose(vec![command(Token::new(2), Command::Checkpoint)]),
        );
        schedule(&mut world, 165..170);
        world.crash(idx);
        if is_beyond_log {
            schedule(&mut world, 170..175);
            world.turn(
                world.leader().unwrap(),
                Input::Propose(vec![command(Token::new(2), Command::Checkpoint)]),
            );
            world.run_for(200 * MS);
        }
        let to_newest = command(Token::new(3), Command::Purge { index: world.newest_checkpoint });
        world.turn(world.leader().unwrap(), Input::Propose(vec![to_newest]));
        world.run_for(3_000 * MS);
        for peer in (0..3).filter(|&peer| peer != idx) {
            let disk = &world.nodes[peer].disk;
            let older = disk.list("ckpt/0").unwrap().into_iter().rev().skip(1);
            older.for_each(|name| disk.lose(&format!("ckpt/0/{name}")));
        }
        lose_checkpoints(&world, idx);
        start_with_repairs(&mut world, idx);
        schedule(&mut world, 175..180);
        world.run_for(3_000 * MS);
        assert_eq!(rows(&world, idx), rows(&world, world.leader().unwrap()), "{is_beyond_log}");
        assert_eq!(world.replica(idx).awaited(), None);
    }
}
