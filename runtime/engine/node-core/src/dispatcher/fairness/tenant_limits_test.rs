//! A tenant's concurrency limit also counts the running events that the leader learns of late.

use std::num::NonZeroU32;

use tidings_core::declaration::{Declaration, Limit, TenantLimit};
use tidings_types::event::EXPIRY_TYPE;
use tidings_types::filter::EventFilter;
use tidings_types::id::{NodeId, WorkerId};
use tidings_types::key::key_hash;
use tidings_types::layout::command::{Command, GroupStart};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{Offset, TopicOffset};

use crate::dispatcher::driver_test::World;

const NODES: [NodeId; 2] = [NodeId::new(1), NodeId::new(2)];
const WORKERS: [WorkerId; 2] = [WorkerId::new(0), WorkerId::new(1)];

/// A leader, and a stateful service with two members.
fn stateful_world() -> World {
    let mut world = World::new(7, 2);
    world.is_instant = false;
    world.is_strict = false;
    world.has_plain_acks = true;
    world.fail_percent = 0;
    let name = GroupName::new("billing").unwrap();
    let topic = TopicName::new("invoices").unwrap();
    world.command(Command::CreateGroup {
        name: name.clone(),
        topics: vec![topic.clone(), name.timer_topic().unwrap()],
        start: GroupStart::Earliest,
        types: Default::default(),
        credential: None,
    });
    world.groups = vec![world.state.group(&name).unwrap().id];
    world.topics = vec![world.state.topic_id(&topic).unwrap()];
    for node in NODES {
        world.add_member(node);
    }
    world.lead();
    world.heal();
    declare(&mut world, None);
    world
}

fn allow_one_event_per_tenant(world: &mut World) {
    let limit = Limit { concurrency: NonZeroU32::new(1), rate: None };
    declare(world, Some(TenantLimit { separator: ':', limit }));
}

fn declare(world: &mut World, tenant_limit: Option<TenantLimit>) {
    for node in NODES {
        let handled =
            [world.event_type, EXPIRY_TYPE].into_iter().map(EventFilter::of_type).collect();
        world.declare(
            node,
            world.groups[0],
            Declaration { handled: Some(handled), tenant_limit, ..Declaration::default() },
        );
    }
    deliver(world);
}

/// Completes all reads and messages, while no handler makes progress.
fn deliver(world: &mut World) {
    world.transfer_all();
    while !world.reads.is_empty() || !world.store_reads.is_empty() {
        world.reply_to_read(false);
        world.reply_to_store_read();
        world.transfer_all();
    }
}

fn publish(world: &mut World, key: &str) {
    world.publish_keyed(world.topics[0], &[key]);
    deliver(world);
}

fn holder(world: &World, offset: u64) -> Option<NodeId> {
    world.holder(world.groups[0], world.topics[0], Offset::new(offset))
}

/// Starts the handler of a delivered event, and returns its node.
fn start(world: &mut World, offset: u64) -> NodeId {
    let node = holder(world, offset).expect("the event was delivered");
    for worker in WORKERS {
        world.work_at(node, world.groups[0], worker);
    }
    assert!(world.is_running(node, world.groups[0], world.topics[0], Offset::new(offset)));
    node
}

fn finish(world: &mut World, node: NodeId) {
    for worker in WORKERS {
        world.work_at(node, world.groups[0], worker);
        world.take_report_at(node, world.groups[0], worker);
    }
    deliver(world);
}

/// A new leader reads a stateful service's events as soon as the first member reports a success. A key that passes
/// its tenant's limit at that moment must wait again when the last member brings a running event of that tenant.
#[test]
fn tenant_limit_holds_when_a_member_resumes_late() {
    let world = &mut stateful_world();
    allow_one_event_per_tenant(world);

    // The tenant's older event fails once, so that its newer event takes the only permit.
    world.poison = Some(key_hash(b"acme:waiting", ""));
    publish(world, "acme:waiting");
    let node = start(world, 0);
    finish(world, node);
    world.apply_proposals(usize::MAX);
    publish(world, "acme:running");
    let late = start(world, 1);
    let events = vec![TopicOffset::new(world.topics[0], Offset::ZERO)];
    world.command(Command::RetryNow { group: world.groups[0], events });
    publish(world, "other:done");
    let early = start(world, 2);
    assert_ne!(early, late);

    world.follow();
    for node in NODES {
        world.break_link(node);
    }
    finish(world, early);
    world.lead();
    for node in [early, late] {
        world.link(node);
        deliver(world);
    }
    assert_eq!(holder(world, 1), Some(late));
    assert_eq!(holder(world, 0), None, "the tenant runs two events, and its limit is one");

    finish(world, late);
    assert!(holder(world, 0).is_some(), "only the limit held the event back");
}

/// The leader can read an event before it knows the limit: during a deploy, or if the first member to resume is draining.
#[test]
fn tenant_limit_counts_events_that_started_before_it_was_declared() {
    let world = &mut stateful_world();
    publish(world, "acme:running");
    start(world, 0);

    allow_one_event_per_tenant(world);
    publish(world, "acme:waiting");
    publish(world, "other:free");
    assert_eq!(holder(world, 1), None, "the tenant runs two events, and its limit is one");
    assert!(holder(world, 2).is_some(), "only the limit held the event back");
}
