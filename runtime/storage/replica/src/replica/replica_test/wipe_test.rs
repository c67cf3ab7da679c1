//! Wipes on a quiet cluster: with a node that was down, with a replaced tail, and with an old copy of a directory.

use tidings_log::{ArchiveFile, DiskSpace};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};

use super::snapshot_test::purge;
use super::*;

const SECRET: &str = "the address of a customer";
const MINUTE: u64 = 60_000 * MS;

pub(super) fn event(key: &str, payload: &str) -> Proposal {
    let mut records = RecordsBuilder::with_capacity(0);
    let key = key.as_bytes();
    let payload = payload.as_bytes();
    records.push(&NewEvent { id: "1", kind: "t.v1", key, time_ms: 1, headers: b"", payload });
    let body = records.finish(TOPIC, ProducerId::NONE, Sequence::new(0));
    Proposal { token: Token::new(1), kind: SectionKind::Records, body, may_wait: false }
}

pub(super) fn propose(world: &mut World, proposal: Proposal) {
    world.turn(world.leader().unwrap(), Input::Propose(vec![proposal]));
    world.run_for(40 * MS);
}

/// The archive and the log each have the secret, followed by an event of another key.
pub(super) fn world_with_secret(voters: &[u32]) -> World {
    let mut world = World::new(1, voters.len() as u32, voters);
    world.run_for(2_000 * MS);
    propose(&mut world, create_topic(Token::new(1)));
    for is_archived in [true, false] {
        propose(&mut world, event("ada", SECRET));
        propose(&mut world, event("bob", "other"));
        if is_archived {
            purge(&mut world);
        }
    }
    world
}

pub(super) fn erase(world: &mut World, is_urgent: bool) {
    let scope = ErasureScope { keys: [KeyDigest::of(b"ada")].into(), topics: None };
    let through = world.replica(world.leader().unwrap()).state().applied();
    propose(
        world,
        command(
            Token::new(2),
            Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent },
        ),
    );
}

pub(super) fn n_pending(world: &World) -> usize {
    world.replica(world.leader().unwrap()).state().erasures().pending().len()
}

pub(super) fn offsets(world: &World, idx: usize) -> Vec<u64> {
    let all = Offset::ZERO..Offset::new(9);
    let file = world.replica(idx).reader().export(TOPIC, all, usize::MAX).unwrap();
    let (_, blocks) = ArchiveFile::parse(file.bytes().clone()).unwrap();
    blocks.iter().flat_map(|block| block.events()).map(|(offset, _)| offset.get()).collect()
}

/// Whether the node has the secret after a power failure.
pub(super) fn has_secret(world: &World, idx: usize) -> bool {
    let disk = world.nodes[idx].disk.durable_copy();
    let files = |dir: &str| -> Vec<_> {
        let read = |name| disk.bytes(&format!("{dir}/{name}")).unwrap();
        disk.list(dir).unwrap().into_iter().map(read).collect()
    };
    let is_in = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(SECRET);
    let blocks =
        files("archive").into_iter().flat_map(|it| ArchiveFile::parse(it.into()).unwrap().1);
    blocks.flat_map(|block| block.events()).any(|(_, event)| is_in(event.payload()))
        || files("log").iter().any(|bytes| is_in(bytes))
}

/// Lets time pass without its ticks, and then three seconds with them.
fn skip(world: &mut World, span_us: u64) {
    let later = |Reverse((at, number, event))| Reverse((at + span_us, number, event));
    world.queue = std::mem::take(&mut world.queue).into_iter().map(later).collect();
    world.run_for(span_us + 3_000 * MS);
}

#[test]
fn erased_events_are_hidden_at_once_and_wiped_within_an_hour() {
    let mut world = world_with_secret(&[1]);
    erase(&mut world, false);
    propose(&mut world, event("ada", "a later event"));
    assert_eq!(offsets(&world, 0), [1, 3, 4]);
    propose(&mut world, command(Token::new(3), Command::Checkpoint));
    world.crash(0);
    world.start(0);
    world.run_for(100 * MS);
    skip(&mut world, 20 * MINUTE);
    assert_eq!((offsets(&world, 0), has_secret(&world, 0)), (vec![1, 3, 4], true));
    skip(&mut world, 12 * MINUTE);
    assert!(world.replica(0).wipes.is_running(), "the purge waits for nodes that restart");
    skip(&mut world, 5 * MINUTE);
    assert_eq!((offsets(&world, 0), has_secret(&world, 0)), (vec![1, 3, 4], false));
    assert_eq!(n_pending(&world), 0);
}

#[test]
fn node_that_was_down_for_a_month_gets_a_snapshot_and_wipes_its_own_files() {
    let mut world = world_with_secret(&[1, 2, 3]);
    let leader = world.leader().unwrap();
    let down = (leader + 1) % 3;
    world.crash(down);
    erase(&mut world, true);
    world.run_for(3_000 * MS);
    skip(&mut world, 30 * 24 * 60 * MINUTE);
    assert_eq!((has_secret(&world, leader), n_pending(&world), world.n_restored), (false, 1, 0));
    world.start(down);
    world.run_for(4_000 * MS);
    assert_eq!((has_secret(&world, down), n_pending(&world), world.n_restored), (false, 0, 1));
    assert_eq!(offsets(&world, down), [1, 3]);
}

/// The segment of the old leader has higher indexes than any entry of the log.
#[test]
fn replaced_tail_is_wiped_although_nobody_publishes() {
    let mut world = world_with_secret(&[1, 2, 3]);
    let old = world.leader().unwrap();
    cut_off(&mut world, old);
    (0..12).for_each(|_| propose(&mut world, event("ada", SECRET)));
    let replaced = world.replica(old).status().last_index;
    world.run_for(3_000 * MS);
    world.cuts.clear();
    erase(&mut world, true);
    world.run_for(300 * MS);
    assert!(world.replica(old).status().last_index < replaced);
    world.run_for(4_000 * MS);
    assert_eq!((has_secret(&world, old), n_pending(&world), world.n_restored), (false, 0, 0));
}

/// All nodes restart, so that no leader remembers the entries that the old copy lacks.
#[test]
fn old_copy_of_a_directory_wipes_again_or_halts() {
    for (n_days, is_forgotten) in [(1, false), (8, true)] {
        let mut world = world_with_secret(&[1, 2, 3]);
        let old_copy = world.nodes[0].disk.durable_copy();
        erase(&mut world, true);
        world.run_for(3_000 * MS);
        skip(&mut world, n_days * 24 * 60 * MINUTE);
        (0..3).for_each(|idx| world.crash(idx));
        world.nodes[0].disk = old_copy;
        world.may_halt = is_forgotten;
        (0..3).for_each(|idx| world.start(idx));
        world.run_for(6_000 * MS);
        if is_forgotten {
            let corruptions = &world.corruptions;
            assert!(
                matches!(corruptions[..], [(0, Corruption::ErasureMissed { .. })]),
                "{corruptions:?}"
            );
        } else {
            assert_eq!((offsets(&world, 0), has_secret(&world, 0)), (vec![1, 3], false));
        }
    }
}

/// The last prepared segment is for the acks with which retention frees space.
#[test]
fn wipe_on_a_full_disk_does_not_stop_delivery() {
    let mut world = world_with_secret(&[1]);
    let disk = world.nodes[0].disk.clone();
    let reader = world.replica(0).reader();
    disk.set_free_bytes(0);
    (0..5).for_each(|_| propose(&mut world, event("bob", &"x".repeat(60_000))));
    erase(&mut world, true);
    world.run_for(1_000 * MS);
    assert_eq!((reader.space(), n_pending(&world)), (DiskSpace::PublishPaused, 1));
    disk.set_free_bytes(1 << 30);
    world.nodes[0].running.as_mut().unwrap().writer.prepare().unwrap();
    world.run_for(5_000 * MS);
    assert_eq!((has_secret(&world, 0), n_pending(&world)), (false, 0));
}
