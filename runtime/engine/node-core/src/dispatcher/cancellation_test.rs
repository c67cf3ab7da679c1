//! A cancelled event never starts, and a running one keeps its key until its handler has ended, under any leader.

use std::num::NonZeroU32;

use bytes::Bytes;
use tidings_core::declaration::{Declaration, Limit, TenantLimit};
use tidings_types::id::WorkerId;
use tidings_types::layout::cancellation::{CancelEvents, CancelledEvent};
use tidings_types::layout::command::Command;
use tidings_types::offset::{Offset, TopicOffset};

use crate::dispatcher::driver_test::{NODE, World};

const WORKERS: [WorkerId; 2] = [WorkerId::new(0), WorkerId::new(1)];

/// A world whose first group runs the first of three events with one key. Returns the worker that runs it.
fn running_world(declaration: Declaration) -> (World, WorkerId) {
    let mut world = World::new(7, 2);
    world.fail_percent = 0;
    world.has_plain_acks = true;
    world.is_strict = false;
    let group = world.groups[0];
    world.declare(NODE, group, declaration);
    world.lead();
    world.publish_keyed(world.topics[0], &["k"; 3]);
    while !world.reads.is_empty() {
        world.reply_to_read(false);
    }
    let has_batch = |it: &WorkerId| !world.workers[&(NODE, group, *it)].batches.is_idle();
    let worker = WORKERS.into_iter().find(has_batch).unwrap();
    world.work_at(NODE, group, worker);
    (world, worker)
}

fn cancel(world: &mut World, offsets: &[u64]) {
    let event = |&offset: &u64| CancelledEvent {
        event: TopicOffset::new(world.topics[0], Offset::new(offset)),
        is_running: false,
        timer: None,
    };
    let events = offsets.iter().map(event).collect();
    let group = world.groups[0];
    let cancel = CancelEvents {
        group,
        by: None,
        is_forced: false,
        key_hash: 0,
        timer_key: Bytes::new(),
        events,
    };
    world.command(Command::Cancel(cancel));
}

/// Checks that the handler is to be interrupted, and that only the third event follows it.
fn check_end(mut world: World, worker: WorkerId) {
    let group = world.groups[0];
    while !world.reads.is_empty() {
        world.reply_to_read(false);
    }
    for it in WORKERS {
        let batches = &world.workers[&(NODE, group, it)].batches;
        assert_eq!(batches.must_interrupt(), it == worker);
        assert_eq!(batches.n_held(), usize::from(it == worker), "the key must wait");
    }
    world.run(|_| false);
    let started = world.started.iter().filter(|seen| seen.0 == group);
    assert_eq!(started.map(|seen| seen.2.get()).collect::<Vec<_>>(), [0, 2]);
    assert_eq!(world.dispatcher.observe(group), Some(Default::default()));
}

#[test]
fn a_running_event_is_interrupted_and_a_waiting_event_never_starts() {
    let (mut world, worker) = running_world(Declaration::default());
    cancel(&mut world, &[1, 0]);
    check_end(world, worker);
}

#[test]
fn a_new_leader_interrupts_an_event_that_was_cancelled_before_its_term() {
    let (mut world, worker) = running_world(Declaration::default());
    world.follow();
    cancel(&mut world, &[1, 0]);
    world.lead();
    check_end(world, worker);
}

#[test]
fn under_a_new_leader_a_cancelled_handler_holds_up_its_key_but_no_other_tenant() {
    let limit = Limit { concurrency: NonZeroU32::new(2), rate: None };
    let tenant_limit = Some(TenantLimit { separator: ':', limit });
    let (mut world, _) = running_world(Declaration { tenant_limit, ..Declaration::default() });
    world.follow();
    cancel(&mut world, &[1, 0]);
    world.lead();
    world.publish_keyed(world.topics[0], &["other"]);
    while !world.reads.is_empty() {
        world.reply_to_read(false);
    }
    let holder = |offset| world.holder(world.groups[0], world.topics[0], Offset::new(offset));
    assert_eq!([holder(2), holder(3)], [None, Some(NODE)]);
}
