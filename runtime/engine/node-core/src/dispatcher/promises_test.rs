//! The guarantees of the dispatcher, under random faults.

use std::ops::Range;

use tidings_state_machine::SubscriptionView;
use tidings_types::id::{GroupId, NodeId, TopicId, WorkerId};
use tidings_types::key::key_hash;
use tidings_types::layout::command::Command;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::seam::Rng;

use crate::dispatcher::driver_test::{NODE, World};
use crate::output::{Notice, PauseReason};
use crate::task::EventRead;

/// Prints the seed if a test fails.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}", self.0);
        }
    }
}

const N_WORKERS: u32 = 3;

/// Faults in addition to the usual faults.
#[derive(Clone, Copy)]
struct Faults {
    leader_changes: bool,
    reassignments: bool,
}

fn one_step(world: &mut World, faults: Faults) {
    let group = world.groups[world.rng.below(2) as usize];
    let worker = WorkerId::new(world.rng.below(N_WORKERS.into()) as u32);
    let topic = world.topics[world.rng.below(2) as usize];
    if faults.reassignments && world.chance(2) {
        if world.chance(50) {
            world.join(group, NodeId::new(2), 1)
        } else {
            world.leave(group, NodeId::new(2))
        }
    }
    if faults.reassignments && world.chance(20) {
        seek_back(world, group, topic);
    }
    match world.rng.below(200) {
        0..100 => world.work_at(NODE, group, worker),
        100..125 => world.take_report_at(NODE, group, worker),
        125..145 => {
            let n = 1 + world.rng.below(4) as usize;
            world.apply_proposals(n);
        }
        145..155 => {
            let n_events = 1 + world.rng.below(12);
            world.publish(topic, n_events, 9);
        }
        155..163 => world.reply_to_read(true),
        163..165 => world.reply(),
        165..180 => {
            world.now_ms += world.rng.below(30);
            world.wake();
        }
        180..184 => {
            let n = world.proposals.len().max(1) as u64;
            let at = world.rng.below(n) as usize;
            world.lose(at);
        }
        184..188 => world.worker_up_if_down(NODE, group, worker),
        188 => world.lose_worker_if_up(NODE, group, worker),
        189 => world.drain(group),
        190..193 => world.serve(group),
        193 => retry_now(world),
        194 => redrive(world),
        195 if world.is_leading => redrive(world),
        196 if faults.leader_changes && world.is_leading => world.follow(),
        195 if !world.is_leading => world.settle_elsewhere(group, topic),
        196..199 if !world.is_leading => world.lead(),
        197 => {
            let is_paused = world.chance(40);
            world.command(Command::SetPaused { group, is_paused });
        }
        198 | 199 => world.apply_late(),
        _ => {}
    }
}

/// An operator moves a group back, once no event of the group is in flight.
fn seek_back(world: &mut World, group: GroupId, topic: TopicId) {
    let observed = world.dispatcher.observe(group).unwrap_or_default();
    let is_busy = observed.n_in_flight + observed.n_uncommitted > 0;
    if !world.is_leading || is_busy || !world.proposals.is_empty() || !world.late.is_empty() {
        return;
    }
    world.n_seeks += 1;
    let view = world.state.groups().all().find(|view| view.id == group).unwrap();
    let is_it = |subscription: &&SubscriptionView| subscription.topic == topic;
    let floor = view.subscriptions.iter().find(is_it).unwrap().floor;
    let to = Offset::new(world.rng.below(floor.get() + 1));
    world.may_repeat = true;
    world.seek(group, topic, to);
}

fn redrive(world: &mut World) {
    let group = world.groups[world.rng.below(2) as usize];
    world.redrive(group, 3);
}

/// An operator retries events before their back-off has ended.
fn retry_now(world: &mut World) {
    let group = world.groups[world.rng.below(2) as usize];
    let events = world
        .state
        .subscriptions()
        .failing(group)
        .map(|failing| TopicOffset::new(failing.topic, failing.offset));
    let events: Vec<_> = events.take(3).collect();
    world.command(Command::RetryNow { group, events });
}

/// In half of the runs, most events are deferred and read again.
fn shrink_pools(world: &mut World, seed: u64) {
    match seed % 4 {
        0 => world.set_pools(4_000, 100_000),
        1 => world.set_pools(20_000, 120),
        2 if seed % 8 == 2 => world.use_small_overdraft(),
        _ => {}
    }
}

fn run(seed: u64, n_steps: usize, faults: Faults) -> World {
    run_in(World::new(seed, N_WORKERS), seed, n_steps, faults)
}

fn run_in(mut world: World, seed: u64, n_steps: usize, faults: Faults) -> World {
    let _seed = Seed(seed);
    world.replies_are_slow = true;
    world.defers_advances = true;
    shrink_pools(&mut world, seed);
    world.lead();
    for _ in 0..n_steps {
        one_step(&mut world, faults);
    }
    for group in world.groups.clone() {
        if faults.reassignments {
            world.leave(group, NodeId::new(2));
        }
    }
    world.finish();
    assert!(world.n_delivered > 0);
    world
}

/// All of these seeds, or the first one in a debug build.
fn seeds(all: Range<u64>) -> Range<u64> {
    if cfg!(debug_assertions) { all.start..all.start + 1 } else { all }
}

/// Every event must be settled exactly once, in order per key, while workers crash, events fail,
/// services drain and proposals are lost. The test runs this at random and checks each batch.
#[test]
fn events_are_settled_once_and_in_order() {
    for seed in seeds(0..40) {
        run(seed, 2_000, Faults { leader_changes: false, reassignments: false });
    }
}

/// A change of leader must neither lose nor repeat the work of a running worker. Leadership ends at
/// random. Proposals are then applied, applied late, or lost.
#[test]
fn changes_of_leader_lose_and_repeat_nothing() {
    for seed in seeds(1_000..1_040) {
        run(seed, 2_000, Faults { leader_changes: true, reassignments: false });
    }
}

/// Changes of the epoch and seeks must lose nothing either. A node joins and leaves, and never does
/// anything.
#[test]
fn changes_of_the_epoch_lose_nothing() {
    let seeds = seeds(2_000..2_040);
    let n_runs = seeds.clone().count();
    let n_seeks: usize = seeds
        .map(|seed| run(seed, 2_000, Faults { leader_changes: true, reassignments: true }).n_seeks)
        .sum();
    assert!(5 * n_runs < 2 * n_seeks, "there were only {n_seeks} seeks in {n_runs} runs");
}

/// If clocks differ, a wake-up can be early. It must not be the last wake-up. The test wakes the
/// dispatcher during a back-off.
#[test]
fn early_wake_is_requested_again() {
    let mut world = World::new(7, 1);
    world.fail_percent = 0;
    world.poison = Some(key_hash(b"k-1", ""));
    world.lead();
    let topic = world.topics[0];
    world.publish(topic, 20, 1);
    let begin_ms = world.now_ms;
    for _ in 0..200 {
        world.run_without_log();
        world.apply_proposals(usize::MAX);
    }
    assert_eq!(world.now_ms, begin_ms);
    assert!(world.wake_early().is_some_and(|at_ms| begin_ms + 60_000 <= at_ms));
    world.finish();
}

fn delivered_offsets(world: &World, group: GroupId, topic: TopicId) -> Vec<u64> {
    let of_group = world.delivered.iter().filter(|seen| (seen.0, seen.1) == (group, topic));
    of_group.map(|seen| seen.2.get()).collect()
}

/// A world with one running group, a topic that the group reads, and its only worker.
struct EmittingGroup {
    world: World,
    group: GroupId,
    topic: TopicId,
    worker: WorkerId,
}

/// One group, in which every success emits an event.
fn one_emitting_group() -> EmittingGroup {
    let mut world = World::new(7, 1);
    world.fail_percent = 0;
    world.always_emits = true;
    world.lead();
    let group = world.groups[0];
    let other = world.groups[1];
    let topic = world.topics[0];
    world.drain(other);
    EmittingGroup { world, group, topic, worker: WorkerId::new(0) }
}

/// A transaction that was proposed before the epoch changed must still count, without another
/// attempt, and the transactions of later events must not overtake it. The test changes the epoch
/// while the transaction of one event is proposed or lost, and the next event of its key is in
/// flight.
#[test]
fn transactions_keep_their_order_when_the_epoch_changes() {
    for is_lost in [false, true] {
        let EmittingGroup { mut world, group, topic, worker } = one_emitting_group();
        world.publish_keyed(topic, &["mover", "mover"]);
        assert_eq!(world.last_batch, [0], "a new worker gets one event");
        world.work_and_report(group, worker);
        assert_eq!(world.last_batch, [1]);
        world.move_away_and_back(group);
        // First the report that no longer counts, then the report of the next delivery.
        (0..3).for_each(|_| world.work_and_report(group, worker));
        if is_lost {
            world.lose(0);
        }
        world.finish();
        assert_eq!(delivered_offsets(&world, group, topic), [0, 1, 1]);
        assert_eq!(world.emitted_ids(), ["m-1-0-0-0", "m-1-1-0-0"]);
    }
}

/// If the ack of a later event were committed first, a crash would repeat only the earlier event of
/// the key, and its effect would be the last effect. The ack of a third event is in flight.
#[test]
fn acks_of_two_topics_are_proposed_together() {
    let EmittingGroup { mut world, group, topic, worker } = one_emitting_group();
    world.has_plain_acks = true;
    for (topic, key) in [(topic, "other"), (topic, "k"), (world.topics[1], "k")] {
        world.publish_keyed(topic, &[key]);
        world.work_and_report(group, worker);
    }
    assert_eq!(world.proposals.len(), 1);
    world.apply_proposals(1);
    assert_eq!(world.proposals.len(), 2);
    world.finish();
}

/// The reply to a proposal belongs to the attempts in it, and not to a later attempt. An event
/// without back-off fails again before the reply arrives. That failure must be counted before the
/// event runs a third time.
#[test]
fn reply_to_an_earlier_failure_does_not_affect_a_later_one() {
    let mut world = World::new(7, 1);
    world.fail_percent = 0;
    world.fails_at_once = true;
    world.replies_are_slow = true;
    world.lead();
    let group = world.groups[0];
    let other = world.groups[1];
    let topic = world.topics[0];
    world.drain(other);
    let worker = WorkerId::new(0);
    world.publish_keyed(topic, &["hasty"]);
    world.work_and_report(group, worker);
    world.apply_proposals(1);
    world.work_and_report(group, worker);
    world.reply();
    world.work_and_report(group, worker);
    assert_eq!(
        delivered_offsets(&world, group, topic),
        [0, 0],
        "the second failure is not in the log"
    );
    world.finish();
}

/// If a probe returns without an outcome, another probe must follow. The test opens the breaker,
/// and the worker stops during the probe.
#[test]
fn probe_that_did_not_start_is_replaced() {
    let mut world = World::new(7, 1);
    world.fail_percent = 0;
    world.fails_at_once = true;
    world.lead();
    let group = world.groups[0];
    let other = world.groups[1];
    let topic = world.topics[0];
    world.drain(other);
    let worker = WorkerId::new(0);
    world.publish_keyed(topic, &["a", "b", "c", "d", "e", "f", "g"]);
    for _ in 0..20 {
        world.work_and_report(group, worker);
    }
    world.apply_proposals(9);
    world.apply_proposals(9);
    assert_eq!(world.delivered.len(), 7, "each key has its first attempt, and no retry");
    for n_probes in [1, 2] {
        world.pass(1_000);
        assert_eq!(world.delivered.len(), 7 + n_probes);
        world.lose_worker(NODE, group, worker);
        world.worker_up_if_down(NODE, group, worker);
    }
    let is_open = |notice: &&Notice| {
        matches!(notice, Notice::Paused { reason: PauseReason::BreakerOpen { .. }, .. })
    };
    assert_eq!(world.notices.iter().filter(is_open).count(), 1);
    world.finish();
}

/// After a panic the next batch reaches a worker that has ended, and returns. If it had used up its turn, the kind
/// of attempt that panics would get all batches.
#[test]
fn retries_and_first_attempts_take_turns_when_each_attempt_panics() {
    let EmittingGroup { mut world, group, topic, worker } = one_emitting_group();
    world.publish_keyed(topic, &["a", "b", "c", "d", "e", "f"]);
    for _ in 0..6 {
        world.work_at(NODE, group, worker);
        world.now_ms += 200;
        world.wake();
        world.crash_at(NODE, group, worker);
        world.apply_proposals(9);
        world.worker_up_if_down(NODE, group, worker);
    }
    let started: Vec<_> = world.started.iter().map(|seen| seen.2.get()).collect();
    assert_eq!(started, [0, 1, 0, 2, 1, 3]);
    world.finish();
}

/// The reply to a read of an earlier term must not count for a read of this term. A read is in
/// flight, a new term starts further back in the log, and the late reply comes first.
#[test]
fn read_of_an_earlier_term_is_ignored() {
    let mut world = World::new(7, 1);
    let topic = world.topics[0];
    (0..9).for_each(|_| world.publish(topic, 3, 9));
    world.lead();
    (0..2).for_each(|_| world.reply_to_read(false));
    let is_behind = |read: &EventRead| read.topic == topic && read.from > Offset::ZERO;
    assert!(world.reads.iter().any(is_behind));
    world.follow();
    world.lead();
    while !world.reads.is_empty() {
        world.reply_to_read(false);
    }
    let failed = |notice: &Notice| matches!(notice, Notice::Paused { .. });
    assert!(!world.notices.iter().any(failed), "{:?}", world.notices);
    world.finish();
}

/// Faults of members, in addition to the usual faults.
#[derive(Clone, Copy, Debug)]
struct MemberFaults {
    /// More members join.
    joins: bool,
    /// Members are suspended, some for longer than their lease, and are removed.
    pauses: bool,
    /// Processes are killed and start again.
    kills: bool,
}

fn one_step_with_members(world: &mut World, faults: MemberFaults) {
    let nodes: Vec<_> = world.processes.keys().copied().collect();
    let node = nodes[world.rng.below(nodes.len() as u64) as usize];
    let group = world.groups[world.rng.below(2) as usize];
    let worker = WorkerId::new(world.rng.below(2) as u32);
    let topic = world.topics[world.rng.below(2) as usize];
    match world.rng.below(400) {
        0..130 => world.work_at(node, group, worker),
        130..160 => world.take_report_at(node, group, worker),
        160..220 => drop(world.transfer_to_leader(node)),
        220..280 => drop(world.transfer_to_member(node)),
        280..310 => {
            let n = 1 + world.rng.below(4) as usize;
            world.apply_proposals(n);
        }
        310..320 => {
            let n_events = 1 + world.rng.below(8);
            world.publish(topic, n_events, 9);
        }
        320..333 => world.reply_to_read(true),
        333..335 => world.reply(),
        335..360 => {
            let millis = world.rng.below(15);
            world.pass(millis);
        }
        360..364 => {
            let at = world.rng.below(world.proposals.len().max(1) as u64) as usize;
            world.lose(at);
        }
        364..368 => world.worker_up_if_down(node, group, worker),
        368 => world.lose_worker_if_up(node, group, worker),
        369..372 => world.break_link(node),
        372..384 => world.link(node),
        384..388 => world.run_commands(),
        388 if world.is_leading && world.chance(30) => world.follow(),
        388..393 if !world.is_leading => world.lead(),
        393 if faults.pauses && world.chance(30) => {
            world.processes.get_mut(&node).unwrap().is_suspended = true;
        }
        394 => world.processes.get_mut(&node).unwrap().is_suspended = false,
        395 if faults.kills && world.chance(20) => world.kill(node),
        396 => redrive(world),
        397 => retry_now(world),
        398 if faults.joins && nodes.len() < 8 && world.chance(50) => {
            world.add_member(NodeId::new(1 + nodes.len() as u32));
        }
        _ => {}
    }
}

fn run_with_members(seed: u64, n_steps: usize, faults: MemberFaults) -> World {
    run_with_members_in(World::with_nodes(seed, 2, 3), seed, n_steps, faults)
}

fn run_with_members_in(mut world: World, seed: u64, n_steps: usize, faults: MemberFaults) -> World {
    let _seed = Seed(seed);
    world.replies_are_slow = true;
    shrink_pools(&mut world, seed);
    world.lead();
    for _ in 0..n_steps {
        one_step_with_members(&mut world, faults);
    }
    world.finish();
    assert!(world.n_delivered > 0);
    world
}

/// Neither broken sessions nor changes of leader may lose, repeat or reorder the work of running
/// members. There are three members, messages take time, and no member is silent for long.
#[test]
fn healthy_members_lose_and_repeat_nothing() {
    for seed in seeds(3_000..3_020) {
        let world = run_with_members(
            seed,
            8_000,
            MemberFaults { joins: false, pauses: false, kills: false },
        );
        assert!(!world.may_repeat, "no member was removed");
    }
}

/// A new member takes a share of the keys. The events that the other members have in flight must
/// stay there and count, also if the handler emits: nothing has failed, so nothing may be repeated.
#[test]
fn joins_repeat_nothing() {
    for seed in seeds(5_000..5_020) {
        let faults = MemberFaults { joins: true, pauses: false, kills: false };
        let world = run_with_members(seed, 8_000, faults);
        assert!(!world.may_repeat, "no member was removed");
        assert!(world.processes.len() > 4, "hardly any member has joined");
    }
}

/// Members that are suspended for longer than their lease are removed and join again, and processes
/// are killed. Nothing may be lost. No event may run at two members, unless one of them was removed
/// after its lease had expired.
#[test]
fn suspended_and_killed_members_lose_nothing() {
    let mut n_with_removals = 0;
    let seeds = seeds(4_000..4_024);
    for seed in seeds.clone() {
        let world =
            run_with_members(seed, 8_000, MemberFaults { joins: true, pauses: true, kills: true });
        n_with_removals += usize::from(world.may_repeat);
    }
    assert!(
        seeds.count() * 5 / 12 < n_with_removals,
        "members were removed in only {n_with_removals} runs"
    );
}

/// The same promises must hold when most events begin in healthy batches, which each fault takes apart.
#[test]
fn healthy_batches_keep_all_promises() {
    for seed in seeds(6_002..6_042) {
        let mut world = World::new(seed, N_WORKERS);
        world.use_healthy_batches();
        run_in(world, seed, 2_000, Faults { leader_changes: true, reassignments: seed % 3 == 0 });

        let mut world = World::with_nodes(seed, 2, 3);
        world.use_healthy_batches();
        let has_removals = seed % 3 == 1;
        let faults = MemberFaults { joins: true, pauses: has_removals, kills: has_removals };
        let world = run_with_members_in(world, seed, 8_000, faults);
        assert!(has_removals || !world.may_repeat, "no member was removed");
    }
}
