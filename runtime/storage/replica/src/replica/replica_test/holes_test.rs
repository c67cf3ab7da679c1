//! Replicas that start with holes in their logs.

use super::history_test::id;
use super::row_repair_test::start_with_repairs;
use super::snapshot_test::purge;
use super::store_test::world_with_topic;
use super::wipe_test::{event, offsets, propose};
use super::*;
use crate::standstill::{Standstill, StandstillCause};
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

/// Three stopped nodes with one purged event, three events before a later checkpoint, and one event after it. The
/// checkpoint of the purge is damaged on all of them.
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

fn damage_event(world: &World, idx: usize, payload: &str) {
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
                repair.step(world.now().mono, input, &mut out).unwrap();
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
fn nodes_heal_although_all_have_a_hole_and_a_damaged_checkpoint_of_their_purge() {
    for n_with_checkpoint in [3, 1] {
        let mut world = world_without_its_purged_state();
        (0..3).for_each(|idx| damage_event(&world, idx, &format!("skipped {idx}")));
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
    (0..3).for_each(|idx| damage_event(&world, idx, "skipped 1"));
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
        damage_event(&world, idx, &format!("skipped {idx}"));
        let disk = &world.nodes[idx].disk;
        let names = disk.list("ckpt/0").unwrap();
        names.iter().rev().skip(1).for_each(|name| disk.lose(&format!("ckpt/0/{name}")));
    }
    assert_eq!(start_all_with_repairs(&mut world), [""; 0]);
    (0..3).for_each(|idx| assert_eq!(offsets(&world, idx), [0, 1, 2, 3, 4]));
}
