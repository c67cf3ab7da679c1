//! Corruption in the segments and index files of a lone node that runs, for which it needs no peer.

use tidings_log::Scrubber;

use super::snapshot_test::purge;
use super::wipe_test::{event, offsets, propose};
use super::*;

/// A node whose events are in the archive, and in a closed segment. Returns the path of that segment without its suffix.
fn world_with_closed_segment() -> (World, String) {
    let mut world = World::new(1, 1, &[1]);
    world.run_for(2_000 * MS);
    propose(&mut world, create_topic(Token::new(1)));
    propose(&mut world, event("bob", "archived"));
    purge(&mut world);
    (0..3).for_each(|_| propose(&mut world, event("bob", "in the log")));
    let consensus = &mut world.nodes[0].running.as_mut().unwrap().replica.consensus;
    let roll = consensus.log_mut().roll();
    let mut out = Vec::new();
    consensus.write(roll, &mut out);
    world.take(0, out);
    (0..2).for_each(|_| propose(&mut world, command(Token::new(1), Command::Checkpoint)));
    // After a restart, no event is in memory.
    world.crash_after(0, 0);
    world.start(0);
    world.run_for(1_000 * MS);
    let names = world.nodes[0].disk.list("log").unwrap();
    let name = names.iter().find_map(|name| name.strip_suffix(".idx")).unwrap();
    (world, format!("log/{name}"))
}

/// Reads all files, and returns whether the node has corruption.
fn scrub(world: &World) -> bool {
    let reader = world.replica(0).reader();
    reader.recheck_corruption().unwrap();
    let mut scrubber = Scrubber::open(reader.clone()).unwrap();
    scrubber.begin().unwrap();
    while scrubber.is_running() {
        scrubber.step(0).unwrap();
    }
    reader.is_corrupted()
}

#[test]
fn lost_index_file_is_built_again() {
    let (mut world, segment) = world_with_closed_segment();
    world.nodes[0].disk.lose(&format!("{segment}.idx"));
    assert!(scrub(&world));
    world.run_for(1_000 * MS);
    assert!(!scrub(&world));
    assert_eq!(offsets(&world, 0), [0, 1, 2, 3]);
    assert!(world.nodes[0].disk.bytes(&format!("{segment}.seg")).is_some());
}

#[test]
fn segment_with_a_corrupted_head_is_retired() {
    let (mut world, segment) = world_with_closed_segment();
    let path = format!("{segment}.seg");
    assert!(world.nodes[0].disk.flip(&path, 8 * 4_150));
    assert!(scrub(&world));
    world.run_for(4_000 * MS);
    assert_eq!(world.nodes[0].disk.bytes(&path), None);
    assert!(!scrub(&world));
    assert_eq!(offsets(&world, 0), [0, 1, 2, 3]);
    assert_eq!(world.replica(0).reader().repairs().get().n_finished, 1);
}
