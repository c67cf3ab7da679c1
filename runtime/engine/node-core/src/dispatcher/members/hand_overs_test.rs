//! An event that was handed over waits for its client, and so does its key.

use std::num::NonZeroU32;

use tidings_core::declaration::{Declaration, Limit, TenantLimit};
use tidings_types::hand_over::{ClientKey, HandedOverEvent};
use tidings_types::id::{GroupId, NodeId, TopicId, WorkerId};
use tidings_types::key::key_hash;
use tidings_types::layout::command::Command;
use tidings_types::limits::HAND_OVER_KEPT_FOR;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::seam::millis;

use crate::dispatcher::driver_test::{NODE, World};
use crate::work::{EventWait, UnsettledEvent, WaitCause};

/// A group whose only member is not the client to which the first event is handed over.
struct Case {
    world: World,
    group: GroupId,
    topic: TopicId,
    handed_over: HandedOverEvent,
}

impl Case {
    /// The leader learns of the hand-over from the state, as after an election.
    fn new(declaration: Declaration, keys: [&str; 3]) -> Self {
        let mut world = World::new(7, 4);
        world.fail_percent = 0;
        let group = world.groups[0];
        let topic = world.topics[0];
        world.declare(NODE, group, declaration);
        world.publish_keyed(topic, &keys);
        let handed_over = HandedOverEvent {
            event: TopicOffset::new(topic, Offset::ZERO),
            key_hash: key_hash(keys[0].as_bytes(), ""),
            row_hash: None,
            client: ClientKey::new(None, 7),
            lease: 1,
        };
        world.command(Command::HandOver { group, events: vec![handed_over] });
        world.lead();
        while !world.reads.is_empty() {
            world.reply_to_read(false);
        }
        world.heal();
        Self { world, group, topic, handed_over }
    }

    fn holders(&self) -> [Option<NodeId>; 3] {
        [0, 1, 2].map(|offset| self.world.holder(self.group, self.topic, Offset::new(offset)))
    }

    fn is_delivered(&self) -> [bool; 3] {
        self.holders().map(|holder| holder.is_some())
    }
}

#[test]
fn only_a_spare_worker_of_its_client_gets_the_event() {
    let mut case = Case::new(Declaration::default(), ["ann", "ann", "bob"]);
    assert_eq!(case.is_delivered(), [false, false, true]);
    let spare = (NODE, case.group, WorkerId::FIRST_SPARE);
    case.world.workers.entry(spare).or_default();
    case.world.worker_up_at(NODE, case.group, WorkerId::FIRST_SPARE);
    let client = Some(case.handed_over.client);
    case.world.declare(NODE, case.group, Declaration { client, ..Declaration::default() });
    assert_eq!(case.is_delivered(), [true, false, true]);
    assert_eq!(case.world.workers[&spare].batches.n_held(), 1);
}

#[test]
fn other_members_get_the_event_when_its_hand_over_ends_or_expires() {
    let mut case = Case::new(Declaration::default(), ["ann", "ann", "bob"]);
    case.world.command(Command::EndHandOver { group: case.group, events: vec![case.handed_over] });
    case.world.transfer_all();
    assert!(case.is_delivered()[0]);

    let mut case = Case::new(Declaration::default(), ["ann", "ann", "bob"]);
    case.world.pass(millis(HAND_OVER_KEPT_FOR) - 5_000);
    case.world.transfer_all();
    assert!(!case.is_delivered()[0]);
    case.world.pass(5_000);
    case.world.transfer_all();
    assert!(case.is_delivered()[0]);
}

#[test]
fn the_event_counts_as_running_and_says_why_it_waits() {
    let case = Case::new(Declaration::default(), ["ann", "ann", "bob"]);
    let HandedOverEvent { event, key_hash, .. } = case.handed_over;
    let dispatcher = &case.world.dispatcher;
    assert!(dispatcher.is_event_in_flight(case.group, event));
    let wait = dispatcher.wait_of(case.group, UnsettledEvent { event, key_hash });
    assert_eq!(wait, Some(EventWait::Own(WaitCause::HandOver)));
}

#[test]
fn the_event_counts_against_the_limits() {
    let limit = Limit { concurrency: NonZeroU32::new(1), ..Limit::default() };
    let keys = ["acme:1", "acme:2", "initech:1"];
    let case = Case::new(Declaration { limit, ..Declaration::default() }, keys);
    assert_eq!(case.is_delivered(), [false, false, false]);
    let tenant_limit = Some(TenantLimit { separator: ':', limit });
    let case = Case::new(Declaration { tenant_limit, ..Declaration::default() }, keys);
    assert_eq!(case.is_delivered(), [false, false, true]);
}
