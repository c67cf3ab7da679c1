//! Replicas that repair their stores and their checkpoints.

use tidings_log::page_file::STORE_PATH;
use tidings_log::{DamagedPart, RepairProgress};

use super::snapshot_test::purge;
use super::store_test::{rows, schedule, world_with_topic};
use super::*;

/// Three replicas that have flushed the same rows, and have purged their entries.
fn world_with_rows(n_nodes: u32) -> World {
    let (mut world, _) = world_with_topic(n_nodes, &[1, 2, 3]);
    schedule(&mut world, 100..160);
    purge(&mut world);
    world
}

/// Flips a bit in each page that has the row of this scheduled event, also in free pages.
fn damage_row(disk: &MemoryDisk, number: u64) {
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
    reader.recheck_damage().unwrap();
    assert!(scrub(world, idx));
    assert_eq!(reader.damage(), [""; 0]);
    let repairs = reader.repairs().get();
    assert!(repairs.open.is_empty() && repairs.n_finished > 0, "{repairs:?}");
}

/// No store has all rows. Only repair messages arrive at first, so there is no leader.
#[test]
fn three_damaged_stores_heal_without_a_leader() {
    let mut world = world_with_rows(3);
    let expected = rows(&world, 0);
    (0..3).for_each(|idx| world.crash(idx));
    damage_row(&world.nodes[0].disk, 100);
    damage_row(&world.nodes[1].disk, 102);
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

/// Only the flushes find the damage. Rows are written all the time, and one node crashes during its repair.
#[test]
fn stores_heal_while_rows_are_written() {
    let mut world = world_with_rows(3);
    for (idx, number) in [100, 102, 103].into_iter().enumerate() {
        world.crash(idx);
        damage_row(&world.nodes[idx].disk, number);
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
        damage_row(&world.nodes[idx].disk, 102);
        world.start(idx);
    }
    assert!(!scrub(&world, 0));
    world.run_for(3_000 * MS);
    let open = world.replica(0).reader().repairs().get().open;
    let Some((DamagedPart::Rows(text), progress)) = open.first_key_value() else {
        panic!("{open:?}")
    };
    assert!(text.starts_with("the rows after key"), "{text}");
    assert!(text.contains("of the scheduled events of "), "{text}");
    assert_eq!(*progress, RepairProgress::NoCopy { silent: vec![NodeId::new(3)] });
    world.start(2);
    world.run_for(5_000 * MS);
    (0..2).for_each(|idx| assert_healed(&world, idx));
}

/// No node could send a snapshot, and none could start again.
#[test]
fn new_node_joins_although_the_checkpoint_of_the_purge_is_damaged_everywhere() {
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
    world.step(world.leader().unwrap(), change);
    world.run_for(3_000 * MS);
    assert_eq!((world.n_restored, rows(&world, 3)), (1, rows(&world, 0)));
}
