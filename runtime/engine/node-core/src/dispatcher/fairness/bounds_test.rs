//! The limits of the dispatcher, each under the load that reaches it.

use std::ops::Range;

use tidings_core::declaration::Declaration;
use tidings_types::filter::EventFilter;
use tidings_types::id::{NodeId, TopicId, WorkerId};
use tidings_types::key::key_hash;
use tidings_types::layout::command::{Command, DeadReason, DeclaredTypes, GroupStart};
use tidings_types::limits::GROUP_IN_FLIGHT_EVENTS_MAX;
use tidings_types::name::GroupName;

use crate::backlog::WaitReason;
use crate::dispatcher::driver_test::World;
use crate::output::{Notice, PauseReason};

fn world(n_workers: u32) -> World {
    let mut world = World::new(7, n_workers);
    world.fail_percent = 0;
    world.is_strict = false;
    world.lead();
    world
}

fn publish(world: &mut World, n_events: u64, n_keys: u64) {
    let topic = world.topics[0];
    for _ in 0..n_events / 100 {
        world.publish(topic, 100, n_keys);
    }
}

/// A group whose handlers are slow must use the memory that another group frees, although nothing
/// happens in the slow group itself.
#[test]
fn memory_that_another_group_frees_is_used() {
    const N_WORKERS: u32 = 100;
    let mut world = World::new(7, N_WORKERS);
    world.fail_percent = 0;
    world.has_plain_acks = true;
    world.set_pools(8_000, 100_000);
    world.lead();
    let fast = world.groups[0];
    let slow = world.groups[1];
    let keys: Vec<_> = (0..N_WORKERS).map(|n| format!("k-{n}")).collect();
    world.publish_keyed(world.topics[0], &keys);
    let n_in_flight = |world: &World, group| world.dispatcher.observe(group).unwrap().n_in_flight;
    let n_before = n_in_flight(&world, slow);
    while n_in_flight(&world, fast) > 0 {
        (0..N_WORKERS).for_each(|worker| world.work_and_report(fast, WorkerId::new(worker)));
        world.apply_proposals(usize::MAX);
    }
    world.pass(100);
    assert!(n_before < n_in_flight(&world, slow), "still {n_before} events in flight");
    world.finish();
}

/// One large event for each of thousands of groups would exceed any budget.
#[test]
fn groups_take_turns_with_large_events_once_the_pool_is_used_up() {
    let mut world = World::new(7, 2);
    world.fail_percent = 0;
    world.has_plain_acks = true;
    world.use_small_overdraft();
    world.lead();
    world.publish_keyed(world.topics[0], &["a", "b", "c", "d"]);
    let mut turns = Vec::new();
    for _ in 0..8 {
        while !world.reads.is_empty() {
            world.reply_to_read(false);
        }
        let is_busy = |&group: &_| world.dispatcher.observe(group).unwrap().n_in_flight > 0;
        let busy: Vec<_> = world.groups.iter().copied().filter(is_busy).collect();
        let [group] = busy[..] else { panic!("{busy:?} after {turns:?}") };
        turns.push(group);
        (0..2).for_each(|worker| world.work_and_report(group, WorkerId::new(worker)));
        world.apply_proposals(usize::MAX);
    }
    assert!(turns.windows(2).all(|pair| pair[0] != pair[1]), "{turns:?}");
    world.finish();
}

/// When no dead letter can be added, only the failing keys may wait, and nothing may be lost. They
/// must continue once there is quota. 40 % of the events become dead letters. At the end they are
/// redriven.
#[test]
#[ignore = "takes seconds"]
fn full_quota_of_dead_letters_blocks_only_failing_keys() {
    let mut world = world(2);
    world.dead_letter_percent = 40;
    let begin_ms = world.now_ms;
    // About 1,000 dead letters fit. Then each of the 300 keys has one that does not.
    for group in world.groups.clone() {
        world.command(Command::SetDeadLetterQuota { group, n_bytes: 750_000 });
    }
    publish(&mut world, 10_000, 300);
    world.run(|world| begin_ms + 10_000 < world.now_ms);
    let group = world.groups[0];
    let why = PauseReason::DeadLettersFull;
    assert!(world.notices.contains(&Notice::Paused { group, reason: why.clone() }));
    let n_delivered = world.n_delivered;
    world.run(|world| begin_ms + 60_000 < world.now_ms);
    assert_eq!(world.n_delivered, n_delivered, "no event is tried again and again");
    assert!(world.dispatcher.is_group_idle(group), "so a seek is possible, which frees quota");

    world.dead_letter_percent = 0;
    // An emitted event would be one more delivery.
    world.has_plain_acks = true;
    world.publish_keyed(world.topics[0], &["healthy"]);
    world.run(|world| begin_ms + 62_000 < world.now_ms);
    assert_eq!(world.n_delivered, n_delivered + world.groups.len());
    for group in world.groups.clone() {
        world.redrive(group, usize::MAX);
    }
    world.finish();
    assert!(world.notices.contains(&Notice::Resumed { group, reason: why }));
}

/// A batch must not exceed its size limit, unless it is a single event. The driver checks each
/// batch; the test publishes events of up to a third of the limit.
#[test]
fn batches_of_large_events_are_small() {
    let mut world = world(2);
    world.is_strict = true;
    world.payload_bytes = 90_000;
    let topic = world.topics[0];
    for _ in 0..20 {
        world.publish(topic, 8, 1_000);
    }
    world.finish();
}

/// A transaction that the log cannot apply must not be retried forever: its event becomes a dead
/// letter. The handler emits to a topic that does not exist.
#[test]
fn transactions_that_cannot_be_published_become_dead_letters() {
    let mut world = world(1);
    world.emits_to = TopicId::new(99);
    publish(&mut world, 500, 1_000);
    let begin_ms = world.now_ms;
    world.run(|world| begin_ms + 10_000 < world.now_ms);
    let dead_letters: Vec<_> = world.dead_letters(world.groups[0]).collect();
    assert!(dead_letters.len() > 50);
    assert!(dead_letters.iter().all(|dead_letter| dead_letter.reason == DeadReason::Unstorable));
    let view = world.state.groups().all().next().unwrap();
    assert_eq!(view.subscriptions[0].lag, 0);
}

/// Only a busy canary handles the type, so its events fill the cache. The next event must not be read, dropped
/// for lack of capacity, and read again for ever.
#[test]
fn events_that_wait_for_a_canary_are_not_read_again_and_again() {
    let mut world = World::with_nodes(7, 1, 2);
    world.is_strict = false;
    world.payload_bytes = 2_000;
    world.set_pools(200_000, 10_000);
    let group = world.groups[0];
    let topic = world.topics[0];
    for (node, event_type) in [(1, "t.v1"), (2, "old.v1")] {
        let declaration = Declaration {
            handled: Some(vec![EventFilter::of_type(event_type)].into()),
            ..Declaration::default()
        };
        world.declare(NodeId::new(node), group, declaration);
    }
    world.lead();
    world.heal();
    world.transfer_all();
    for key in 0..200 {
        world.publish_keyed(topic, &[key.to_string()]);
    }
    for _ in 0..20 {
        for _ in 0..1_000 {
            world.reply_to_read(false);
        }
        assert!(world.reads.is_empty(), "the dispatcher keeps reading {:?}", world.reads);
        world.transfer_all();
        world.work_and_report(group, WorkerId::new(0));
        world.transfer_all();
    }
    assert!(world.started.len() >= 10, "the canary has handled events");
}

/// The events that have waited for the canary are older than one that is ready for it, so each of them goes first.
#[test]
fn events_that_have_waited_for_a_busy_canary_stay_within_the_cache() {
    let mut world = World::with_nodes(7, 1, 2);
    world.is_strict = false;
    world.payload_bytes = 2_000;
    world.set_pools(400_000, 10_000);
    let group = world.groups[0];
    let topic = world.topics[0];
    let filters = |kinds: &[&str]| kinds.iter().map(|it| EventFilter::of_type(it)).collect();
    let version = |kinds| Declaration { handled: Some(filters(kinds)), ..Declaration::default() };
    let publish = |world: &mut World, kind, keys: Range<u32>| {
        world.event_type = kind;
        keys.for_each(|key| world.publish_keyed(topic, &[key.to_string()]));
        while !world.reads.is_empty() {
            world.reply_to_read(false);
        }
    };
    world.command(Command::CreateGroup {
        name: GroupName::new("a").unwrap(),
        topics: Vec::new(),
        start: GroupStart::Earliest,
        types: DeclaredTypes::Add(filters(&["old.v1", "new.v1"])),
        credential: None,
    });
    for node in [1, 2] {
        world.declare(NodeId::new(node), group, version(&["old.v1"]));
    }
    world.lead();
    world.heal();
    world.transfer_all();
    publish(&mut world, "new.v1", 0..400);
    publish(&mut world, "old.v1", 400..408);

    world.declare(NodeId::new(1), group, version(&["old.v1", "new.v1"]));
    world.transfer_all();
    world.event_type = "new.v1";
    world.publish_keyed(topic, &["newest"]);
    // The scan finds the newest event before the first deferred event is read.
    world.reads.make_contiguous().reverse();
    publish(&mut world, "old.v1", 408..409);
    let backlog = world.dispatcher.backlog(group).unwrap();
    assert!(backlog.payload_bytes <= backlog.payload_bytes_max, "{backlog:?}");
    world.finish();
}

mod slow {
    use super::*;

    /// While the log accepts nothing, events that are delivered and not settled must reach their limit
    /// and not exceed it. The test publishes twice as many, and the workers finish everything
    /// that they get.
    #[test]
    #[ignore = "slow"]
    fn unsettled_events_are_limited() {
        let mut world = world(8);
        publish(&mut world, 2 * GROUP_IN_FLIGHT_EVENTS_MAX as u64, 1_000);
        world.run_without_log();
        for &group in &world.groups {
            let observed = world.dispatcher.observe(group).unwrap();
            assert_eq!(observed.n_in_flight + observed.n_uncommitted, GROUP_IN_FLIGHT_EVENTS_MAX);
        }
        world.finish();
    }

    /// Events behind a key in back-off must not exceed their limit, and the pause must be reported.
    /// Until then other keys must not be affected. Half of all events have one key, which always fails.
    #[test]
    #[ignore = "slow"]
    fn blocked_events_are_limited() {
        const N_TRACKED_MAX: u64 = 10_000;
        const PAYLOAD_BYTES: usize = 200_000;
        let mut world = World::new(7, 2);
        world.fail_percent = 0;
        world.is_strict = false;
        world.set_pools(PAYLOAD_BYTES, 3 * N_TRACKED_MAX as usize);
        world.lead();
        world.poison = Some(key_hash(b"k-1", ""));
        let begin_ms = world.now_ms;
        publish(&mut world, 4 * N_TRACKED_MAX, 1);
        world.run(|world| begin_ms + 30_000 < world.now_ms);
        for &group in &world.groups {
            let backlog = world.dispatcher.backlog(group).unwrap();
            assert!(
                (N_TRACKED_MAX / 2..=N_TRACKED_MAX * 3 / 2).contains(&backlog.n_events),
                "{backlog:?}"
            );
            assert!(backlog.payload_bytes < PAYLOAD_BYTES as u64 / 8, "{backlog:?}");
            assert_eq!(
                (backlog.keys[0].key.as_str(), &backlog.keys[0].reason),
                ("k-1", &WaitReason::Retry)
            );
            let paused = Notice::Paused { group, reason: PauseReason::TooManyBlocked };
            assert!(world.notices.contains(&paused));
            let subscription =
                world.state.groups().all().find(|view| view.id == group).unwrap().subscriptions[0];
            let n_others = subscription.n_acked_above + subscription.floor.get();
            assert!(n_others > N_TRACKED_MAX / 2, "{subscription:?}");
        }
        world.finish();
        let resumed =
            Notice::Resumed { group: world.groups[0], reason: PauseReason::TooManyBlocked };
        assert!(world.notices.contains(&resumed));
    }
}
