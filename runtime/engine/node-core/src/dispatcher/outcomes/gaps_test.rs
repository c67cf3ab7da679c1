//! Offsets whose events were removed before the first read, or before a second read.

use tidings_types::key::key_hash;

use crate::dispatcher::driver_test::World;
use crate::output::Notice;

fn world() -> World {
    let mut world = World::new(7, 2);
    world.fail_percent = 0;
    world.has_plain_acks = true;
    world.is_strict = false;
    world
}

/// Settles everything, and returns the offsets that the first group has started.
fn finish(world: &mut World) -> Vec<u64> {
    world.run(|_| false);
    assert!(world.state.groups().all().flat_map(|it| it.subscriptions).all(|it| it.lag == 0));
    assert!(!world.notices.iter().any(|notice| matches!(notice, Notice::Paused { .. })));
    let started = world.started.iter().filter(|seen| seen.0 == world.groups[0]);
    started.map(|seen| seen.2.get()).collect()
}

/// Otherwise a leader that has not compacted yet would deliver the old events after the new ones.
#[test]
fn no_event_is_delivered_before_the_gaps_ahead_of_it_are_settled() {
    let mut world = world();
    let first = world.topics[0];
    let second = world.topics[1];
    world.publish_keyed(first, &["k"; 500]);
    world.publish_keyed(second, &["k"]);
    world.publish_keyed(first, &["k"; 500]);
    world.remove_events(first, |offset| ![300, 800].contains(&offset));
    world.lead();
    while !world.reads.is_empty() {
        world.reply_to_read(false);
    }
    assert_eq!((world.n_delivered, world.proposals.len()), (0, world.groups.len()));
    world.lose(0);
    assert_eq!(finish(&mut world), [300, 0, 800]);
}

#[test]
fn deferred_events_that_become_a_gap_are_settled() {
    let mut world = world();
    world.set_pools(8_000, 100_000);
    world.poison = Some(key_hash(b"k", ""));
    world.lead();
    let topic = world.topics[0];
    let until_ms = world.now_ms + 1_000;
    world.publish_keyed(topic, &["k"; 500]);
    world.run(|world| until_ms < world.now_ms);
    world.remove_events(topic, |offset| offset < 499);
    world.poison = None;
    let started = finish(&mut world);
    assert!(started.is_sorted() && started.len() < 100 && started.ends_with(&[499]), "{started:?}");
}
