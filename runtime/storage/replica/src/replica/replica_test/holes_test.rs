//! Replicas that start with holes in their logs.

use tidings_log::page_file::STORE_PATH;

use super::archive_repair_test::close_segment;
use super::history_test::id;
use super::row_repair_test::{lose_checkpoints, start_with_repairs};
use super::snapshot_test::purge;
use super::store_test::{rows, schedule, world_with_topic};
use super::wipe_test::{event, offsets, propose};
use super::*;
use crate::stall::{Stall, StallCause};
use crate::start_repair::{StartInput, StartRepair};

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
    world.turn(0, Input::ChangeMembership { token: Token::new(2), change });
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
    let expected = Stall::new(StallCause::LoneVoterLost, [id(1)]);
    assert_eq!(world.replica(0).stall(), Some(&expected));

    world.may_halt = true;
    world.turn(0, Input::RecoverWithout(vec![id(1)]));
    world.run_for(3_000 * MS);
    assert_eq!(world.leader(), Some(0));
}

/// The peer has purged the lost entry. It lacks the last entry, so it can neither cover the log nor be elected alone.
#[test]
fn longer_log_starts_after_the_checkpoint_of_a_peer_that_has_purged_its_hole() {
    let mut world = world_of_two(&[1, 2]);
    let corrupted = world.leader().unwrap();
    let peer = 1 - corrupted;
    propose(&mut world, event("bob", "in the hole"));
    propose(&mut world, command(Token::new(1), Command::Checkpoint));
    propose(&mut world, event("bob", "after the hole"));
    // The repair of a checkpoint purges only the log of its own node.
    assert!(world.nodes[peer].disk.flip(&checkpoint::own_path(world.newest_checkpoint), 8 * 70));
    world.replica(peer).reader().check_checkpoints(LogIndex::ZERO);
    world.run_for(5_000 * MS);
    assert!(world.replica(peer).reader().purged() > world.replica(corrupted).reader().purged());

    cut_off(&mut world, peer);
    world.turn(corrupted, Input::Propose(vec![event("bob", "uncommitted")]));
    world.run_for(50 * MS);
    world.crash_after(corrupted, 0);
    world.cuts.clear();
    lose_checkpoints(&world, corrupted);
    let disk = &world.nodes[corrupted].disk;
    assert!(disk.flip(SEGMENT, 8 * place_of(disk, "in the hole")));
    start_with_repairs(&mut world, corrupted);
    world.run_for(10_000 * MS);
    (0..2).for_each(|idx| assert_eq!(offsets(&world, idx), [0, 1, 2]));
}

/// Three stopped nodes with one purged event, three events before a later checkpoint, and one event after it. The
/// checkpoint of the purge is corrupted on all of them.
fn world_without_its_purged_state() -> World {
    let (mut world, _) = world_with_topic(3, &[1, 2, 3]);
    propose(&mut world, event("bob", "archived"));
    purge(&mut world);
    let purged = world.replica(0).reader().purged();
    assert!(purged > LogIndex::ZERO);
    (0..3).for_each(|idx| propose(&mut world, event("bob", &format!("skipped {idx}"))));
    propose(&mut world, command(Token::new(1), Command::Checkpoint));
    propose(&mut world, event("bob", "kept"));
    world.run_for(1_000 * MS);
    for idx in 0..3 {
        world.crash_after(idx, 0);
        assert!(world.nodes[idx].disk.flip(&checkpoint::own_path(purged), 8 * 70));
    }
    world
}

fn corrupt_event(world: &World, idx: usize, payload: &str) {
    let disk = &world.nodes[idx].disk;
    assert!(disk.flip(SEGMENT, 8 * place_of(disk, payload)));
}

/// Lets three stopped nodes repair their directories at the same time, and starts each one when its log opens. Returns
/// the problems of the nodes that still wait after ten seconds.
fn start_all_with_repairs(world: &mut World) -> Vec<String> {
    let mut repairs = BTreeMap::<usize, StartRepair>::new();
    for _ in 0..500 {
        let messages = std::mem::take(&mut world.for_start_repair);
        for idx in 0..3 {
            if world.nodes[idx].running.is_some() {
                continue;
            }
            let Some(mut repair) = repairs.remove(&idx).or_else(|| begin_repair(world, idx)) else {
                world.start(idx);
                continue;
            };
            let peers = (0..3).filter(|&peer| peer != idx).map(id).collect();
            let own = messages.iter().filter(|(to, ..)| *to == idx);
            let own = own.map(|(_, from, bytes)| StartInput::Message {
                from: NodeId::new(*from),
                bytes: bytes.clone(),
            });
            let mut out = Vec::new();
            for input in [StartInput::Tick { peers }].into_iter().chain(own) {
                repair.turn(world.now().mono, input, &mut out).unwrap();
            }
            world.take(idx, out);
            if repair.repaired().is_none() {
                repairs.insert(idx, repair);
            }
        }
        world.run_for(20 * MS);
    }
    repairs.values().map(StartRepair::problem).collect()
}

/// `None` if the log opens.
fn begin_repair(world: &World, idx: usize) -> Option<StartRepair> {
    let disk: Arc<dyn Disk> = Arc::new(world.nodes[idx].disk.clone());
    let failure = tidings_log::open_read_only(disk.clone()).err()?.into();
    let options = LogOptions::small(SEGMENT_BYTES);
    let seed = (world.now_us << 16) + 1_000 * idx as u64;
    let begun = StartRepair::begin(disk, options, &failure, false, seed).unwrap();
    Some(begun.unwrap_or_else(|| panic!("{failure}")))
}

/// No node can apply the entries after the purge again. In the second run, only one node knows their offsets.
#[test]
fn nodes_heal_although_all_have_a_hole_and_a_corrupted_checkpoint_of_their_purge() {
    for n_with_checkpoint in [3, 1] {
        let mut world = world_without_its_purged_state();
        (0..3).for_each(|idx| corrupt_event(&world, idx, &format!("skipped {idx}")));
        for node in &world.nodes[n_with_checkpoint..] {
            node.disk.lose(&checkpoint::own_path(world.newest_checkpoint));
        }
        assert_eq!(start_all_with_repairs(&mut world), [""; 0]);
        propose(&mut world, event("bob", "new"));
        world.run_for(1_000 * MS);
        (0..3).for_each(|idx| assert_eq!(offsets(&world, idx), [0, 1, 2, 3, 4, 5]));
    }
}

#[test]
fn no_node_skips_an_entry_without_a_good_copy() {
    let mut world = world_without_its_purged_state();
    (0..3).for_each(|idx| corrupt_event(&world, idx, "skipped 1"));
    let problems = start_all_with_repairs(&mut world);
    assert_eq!(problems.len(), 3);
    assert!(
        problems.iter().all(|it| it.starts_with("the log has lost the entries")),
        "{problems:?}"
    );
}

/// Each node could believe that its hole hides a purge up to the later checkpoint.
#[test]
fn lost_checkpoint_of_the_purge_costs_no_event() {
    let mut world = world_without_its_purged_state();
    for idx in 0..3 {
        corrupt_event(&world, idx, &format!("skipped {idx}"));
        let disk = &world.nodes[idx].disk;
        let names = disk.list("ckpt/0").unwrap();
        names.iter().rev().skip(1).for_each(|name| disk.lose(&format!("ckpt/0/{name}")));
    }
    assert_eq!(start_all_with_repairs(&mut world), [""; 0]);
    (0..3).for_each(|idx| assert_eq!(offsets(&world, idx), [0, 1, 2, 3, 4]));
}

/// Returns a stopped follower with a checkpoint, whose open segment has the only copy of the offsets 1 and 2. An entry
/// without events lies between them. The other nodes have purged these entries, and have lost their archives.
fn world_with_one_copy() -> (World, usize) {
    let (mut world, leader) = world_with_topic(3, &[1, 2, 3]);
    let holder = (leader + 1) % 3;
    let others = [leader, (leader + 2) % 3];
    propose(&mut world, event("bob", "archived"));
    purge(&mut world);
    propose(&mut world, event("bob", "before"));
    schedule(&mut world, 100..101);
    propose(&mut world, event("bob", "after"));
    others.into_iter().for_each(|idx| close_segment(&mut world, idx));
    propose(&mut world, command(Token::new(1), Command::Checkpoint));
    world.run_for(1_000 * MS);
    world.crash_after(holder, 0);
    let index = world.newest_checkpoint;
    propose(&mut world, command(Token::new(1), Command::Purge { index }));
    world.run_for(3_000 * MS);
    for idx in others {
        world.crash_after(idx, 0);
        let disk = &world.nodes[idx].disk;
        disk.list("archive").unwrap().iter().for_each(|name| disk.lose(&format!("archive/{name}")));
        let names = disk.list("ckpt/0").unwrap();
        names.iter().rev().skip(1).for_each(|name| disk.lose(&format!("ckpt/0/{name}")));
        world.start(idx);
        assert_eq!(world.replica(idx).reader().purged(), index);
        let read = world.replica(idx).reader().read(TOPIC, Offset::new(1), 1);
        assert_eq!(read.unwrap_or_default(), []);
    }
    (world, holder)
}

/// Corrupts the entry of a scheduled event.
fn corrupt_entry_without_events(world: &World, idx: usize) {
    corrupt_event(world, idx, &"\x07".repeat(100));
}

fn assert_no_entries_are_kept(world: &World) {
    for node in &world.nodes {
        let names = node.disk.list("archive").unwrap();
        assert!(names.iter().all(|name| !name.ends_with(".entries")), "{names:?}");
    }
}

fn assert_all_heal_from(world: &mut World, holder: usize) {
    start_with_repairs(world, holder);
    world.run_for(12_000 * MS);
    (0..3).for_each(|idx| assert_eq!(offsets(world, idx), [0, 1, 2], "node {idx}"));
    assert_no_entries_are_kept(world);
}

#[test]
fn node_without_checkpoints_saves_the_only_copy_of_its_events() {
    let (mut world, holder) = world_with_one_copy();
    lose_checkpoints(&world, holder);
    assert_all_heal_from(&mut world, holder);
}

#[test]
fn log_that_starts_after_its_own_checkpoint_saves_the_only_copy_of_its_events() {
    let (mut world, holder) = world_with_one_copy();
    corrupt_entry_without_events(&world, holder);
    world.nodes[holder].disk.lose("SECTIONS");
    assert_all_heal_from(&mut world, holder);
    assert_eq!(world.n_restored, 0);
}

#[test]
fn log_that_is_cut_saves_the_only_copy_of_its_events() {
    let (mut world, holder) = world_with_one_copy();
    corrupt_entry_without_events(&world, holder);
    world.nodes[holder].disk.lose(&checkpoint::own_path(world.newest_checkpoint));
    assert_all_heal_from(&mut world, holder);
}

/// No index has the event before the hole, so only an earlier state can tell its offset.
#[test]
fn skipped_entries_are_applied_again_to_find_their_events() {
    let (mut world, holder) = world_with_one_copy();
    corrupt_entry_without_events(&world, holder);
    let disk = &world.nodes[holder].disk;
    let file = disk.bytes(&checkpoint::own_path(world.newest_checkpoint)).unwrap();
    let of_peer = Checkpoint { local: Vec::new(), ..checkpoint::parse(&file).unwrap() };
    checkpoint::write_keeping(disk, &of_peer, &[of_peer.index]).unwrap();
    disk.lose("SECTIONS");
    start_with_repairs(&mut world, holder);
    let archive = world.replica(holder).reader().archive();
    assert_eq!(archive.first_missing(TOPIC, Offset::ZERO), Offset::new(2));
}

/// The running node has purged its log, and no store has the rows. The last node starts long after the second one has
/// given up the entry that it lacks.
#[test]
fn entries_that_a_node_has_given_up_fill_the_hole_of_a_peer() {
    let (mut world, purger) = world_with_topic(3, &[1, 2, 3]);
    let followers = [(purger + 1) % 3, (purger + 2) % 3];
    let holes = ["first hole", "second hole"];
    holes.into_iter().for_each(|hole| propose(&mut world, event("bob", hole)));
    schedule(&mut world, 100..103);
    propose(&mut world, command(Token::new(1), Command::Checkpoint));
    propose(&mut world, event("bob", "last"));
    world.run_for(1_000 * MS);
    let expected = rows(&world, purger);
    for (idx, hole) in followers.into_iter().zip(holes) {
        world.crash_after(idx, 0);
        corrupt_event(&world, idx, hole);
        lose_checkpoints(&world, idx);
    }
    assert!(world.nodes[purger].disk.flip(&checkpoint::own_path(world.newest_checkpoint), 8 * 70));
    world.replica(purger).reader().check_checkpoints(LogIndex::ZERO);
    world.run_for(5_000 * MS);
    assert!(world.replica(purger).reader().purged() > LogIndex::ZERO);
    world.crash_after(purger, 0);
    world.nodes.iter().for_each(|node| node.disk.lose(STORE_PATH));
    world.start(purger);

    followers.into_iter().for_each(|idx| start_with_repairs(&mut world, idx));
    world.run_for(15_000 * MS);
    for idx in 0..3 {
        assert_eq!(rows(&world, idx), expected, "node {idx}");
        assert_eq!(offsets(&world, idx), [0, 1, 2], "node {idx}");
    }
    assert_no_entries_are_kept(&world);
}
