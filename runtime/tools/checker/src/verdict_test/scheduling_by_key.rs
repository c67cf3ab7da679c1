//! Small histories for order across topics, epochs of joins, and failures that use no attempt.

use super::common::{GROUP, Story, TOPIC, WORKER};
use crate::history::HandlerOutcome::{self, Again, Dead, Done};
use crate::history::{HistoryEvent, RunInfo};
use crate::violation::Invariant::{I8, I9, I10, I11, I13};

const OTHER_TOPIC: u32 = 2;
const KEY: u64 = 7;

/// Topic and offset of an event.
#[derive(Clone, Copy)]
struct Place {
    topic: u32,
    offset: u64,
}

const FIRST: Place = Place { topic: TOPIC, offset: 0 };
const SECOND: Place = Place { topic: OTHER_TOPIC, offset: 0 };

/// A history as real processes write it: it shows neither commits nor removals. It has no end, so
/// only handlers are judged.
fn begin(change: impl FnOnce(&mut RunInfo)) -> Story {
    let mut story = Story::begin(3);
    let HistoryEvent::Run(run) = &mut story.seen[0] else { unreachable!() };
    run.groups = vec![(GROUP, vec![TOPIC, OTHER_TOPIC])];
    run.shows_removals_by_epoch = true;
    change(run);
    story
}

fn event(Place { topic, offset }: Place) -> u64 {
    u64::from(topic) * 100 + offset
}

fn publish(story: &mut Story, place: Place, key: u64) {
    let op = event(place);
    let topic = place.topic;
    let events = vec![(op, key)];
    story.seen.push(HistoryEvent::Publish { op, publisher: 1, events, topic, place: None });
}

fn acknowledge(story: &mut Story, place: Place) {
    story.seen.push(HistoryEvent::Published { op: event(place), first: place.offset });
}

fn store(story: &mut Story, place: Place, key: u64) {
    publish(story, place, key);
    acknowledge(story, place);
}

fn start(story: &mut Story, node: u32, place: Place, key: u64, attempt: u32, epoch: u64) {
    let Place { topic, offset } = place;
    story.seen.push(HistoryEvent::Started {
        group: GROUP,
        node,
        worker: WORKER + key,
        topic,
        offset,
        event: event(place),
        key,
        is_whole: true,
        attempt,
        epoch: Some(epoch),
    });
}

fn end(
    story: &mut Story,
    node: u32,
    Place { topic, offset }: Place,
    key: u64,
    outcome: HandlerOutcome,
) {
    let group = GROUP;
    let worker = WORKER + key;
    story.seen.push(HistoryEvent::Ended { group, node, worker, topic, offset, outcome });
}

fn attempt(story: &mut Story, place: Place, key: u64, number: u32, outcome: HandlerOutcome) {
    start(story, 1, place, key, number, 1);
    end(story, 1, place, key, outcome);
}

fn handled(mut story: Story, order: [Place; 2]) -> Story {
    order.into_iter().for_each(|place| attempt(&mut story, place, KEY, 1, Done));
    story
}

fn dead_letter(story: &mut Story, attempts: u32) {
    let group = GROUP;
    let Place { topic, offset } = FIRST;
    let event = event(FIRST);
    let is_fatal = false;
    story.seen.push(HistoryEvent::DeadLetter { group, topic, offset, event, attempts, is_fatal });
}

/// An event that was acknowledged before another event was published is handled first, whatever
/// their topics are. A broker promises no such order.
#[test]
fn i08_an_acknowledged_event_of_another_topic_goes_first() {
    for has_broker in [false, true] {
        let mut story = begin(|run| run.has_broker = has_broker);
        store(&mut story, FIRST, KEY);
        store(&mut story, SECOND, KEY);
        handled(story.clone(), [FIRST, SECOND]).breaks(&[]);
        handled(story, [SECOND, FIRST]).breaks(if has_broker { &[] } else { &[I8] });
    }
}

/// Calls that overlap have no known order, unless a node has shown the order of its log.
#[test]
fn i08_the_log_orders_calls_that_overlap() {
    for is_placed in [false, true] {
        let mut story = begin(|_| ());
        [SECOND, FIRST].into_iter().for_each(|place| publish(&mut story, place, KEY));
        for place in [FIRST, SECOND].into_iter().filter(|_| is_placed) {
            let Place { topic, offset: first } = place;
            let events = vec![event(place)];
            story.seen.push(HistoryEvent::Placed { node: 1, topic, first, events });
        }
        [SECOND, FIRST].into_iter().for_each(|place| acknowledge(&mut story, place));
        handled(story.clone(), [FIRST, SECOND]).breaks(&[]);
        handled(story, [SECOND, FIRST]).breaks(if is_placed { &[I8] } else { &[] });
    }
}

/// Even without a known order, two topics do not give one key to two handlers at a time, and the
/// epochs of the key do not go back.
#[test]
fn i08_a_key_has_one_handler_across_topics() {
    let mut story = begin(|_| ());
    [FIRST, SECOND].into_iter().for_each(|place| publish(&mut story, place, KEY));
    [FIRST, SECOND].into_iter().for_each(|place| acknowledge(&mut story, place));
    start(&mut story, 1, FIRST, KEY, 1, 2);
    let mut overlapping = story.clone();
    start(&mut overlapping, 2, SECOND, KEY, 1, 2);
    overlapping.breaks(&[I8]);
    end(&mut story, 1, FIRST, KEY, Done);
    start(&mut story, 2, SECOND, KEY, 1, 1);
    story.breaks(&[I11]);
}

/// Node 2 starts an event in a new epoch while node 1 still runs it. That is right if node 1 was
/// removed. If node 1 works in the new epoch too, a join has started the epoch.
#[test]
fn i08_a_join_excuses_no_second_handler() {
    let mut story = begin(|_| ());
    store(&mut story, FIRST, KEY);
    store(&mut story, SECOND, 8);
    start(&mut story, 1, FIRST, KEY, 1, 1);
    start(&mut story, 2, FIRST, KEY, 1, 2);
    story.breaks(&[]);
    let mut rejoined = story.clone();
    start(&mut rejoined, 1, SECOND, 8, 1, 3);
    rejoined.breaks(&[]);
    start(&mut story, 1, SECOND, 8, 1, 2);
    story.breaks(&[I8, I10, I13]);
}

/// Three attempts count. Each failure that did not count allows one more, and demands it.
#[test]
fn i10_only_counted_failures_use_attempts() {
    for (n_attempts, n_uncounted, expected) in
        [(3, 0, None), (5, 2, None), (5, 1, Some(I10)), (4, 2, Some(I10)), (3, 1, Some(I10))]
    {
        let mut story = begin(|run| run.shows_removals_by_epoch = false);
        store(&mut story, FIRST, KEY);
        for number in 1..=n_attempts {
            attempt(&mut story, FIRST, KEY, number, Again);
        }
        let group = GROUP;
        let Place { topic, offset } = FIRST;
        let uncounted = |attempt| HistoryEvent::Uncounted { group, topic, offset, attempt };
        story.seen.extend((1..=n_uncounted).map(uncounted));
        story.settled(0, 1, true);
        dead_letter(&mut story, n_attempts);
        story.breaks(expected.as_slice());
    }
}

/// Without commits in the history, an event may exceed its three attempts only after five events have
/// failed. It never becomes a dead letter with fewer attempts.
#[test]
fn i10_further_attempts_need_a_breaker_that_can_be_open() {
    for (n_others, n_attempts, expected) in [(4, 5, None), (3, 5, Some(I10)), (4, 2, Some(I10))] {
        let mut story = begin(|_| ());
        store(&mut story, FIRST, KEY);
        for other in 0..n_others {
            store(&mut story, Place { topic: OTHER_TOPIC, offset: other }, 10 + other);
            attempt(&mut story, Place { topic: OTHER_TOPIC, offset: other }, 10 + other, 1, Again);
        }
        for number in 1..=n_attempts {
            attempt(&mut story, FIRST, KEY, number, Again);
        }
        dead_letter(&mut story, n_attempts);
        story.breaks(expected.as_slice());
    }
}

/// A worker gives an event up, and the breaker overrules it. The key stays blocked until the last
/// attempt.
#[test]
fn i08_an_overruled_dead_letter_releases_nothing() {
    for is_early in [false, true] {
        let mut story = begin(|run| run.attempts_max = 0);
        store(&mut story, FIRST, KEY);
        store(&mut story, SECOND, KEY);
        attempt(&mut story, FIRST, KEY, 1, Dead);
        let mut order = [(FIRST, 2, Dead), (SECOND, 1, Done)];
        if is_early {
            order.reverse();
        }
        for (place, number, outcome) in order {
            attempt(&mut story, place, KEY, number, outcome);
        }
        dead_letter(&mut story, 2);
        story.breaks(if is_early { &[I8] } else { &[] });
    }
}

#[test]
fn i10_a_crash_before_the_publish_hides_no_attempt() {
    let mut story = begin(|run| {
        run.first_instance = Some(4);
        run.attempts_max = 9;
    });
    story.seen.push(HistoryEvent::Down { node: 4, in_flight: 0 });
    store(&mut story, FIRST, KEY);
    attempt(&mut story, FIRST, KEY, 1, Again);
    attempt(&mut story, FIRST, KEY, 3, Done);
    story.breaks(&[I10]);
}

/// Old instances reject a migrated key only while a fault has taken the new ones away.
#[test]
fn i10_a_deploy_hides_attempts_only_after_a_fault() {
    use crate::history::Impact::{Failover, NewVersion};
    use crate::history::Installed;

    let cases: [(&[_], &[_]); 3] =
        [(&[NewVersion], &[I10]), (&[Failover], &[I10]), (&[NewVersion, Failover], &[])];
    for (impacts, expected) in cases {
        let mut story = begin(|run| {
            run.first_instance = Some(4);
            run.attempts_max = 9;
        });
        story.seen.extend(impacts.iter().map(|&impact| HistoryEvent::Fault {
            what: String::new(),
            impact: Some(impact),
            node: None,
            installed: Installed::Yes,
        }));
        store(&mut story, FIRST, KEY);
        attempt(&mut story, FIRST, KEY, 7, Done);
        story.breaks(expected);
    }
}

/// An instance can crash before it starts an event that it got alone. Nobody knows that, so the attempt
/// counts. The crash of a node hides no attempt.
#[test]
fn i10_each_crash_of_an_instance_can_hide_one_attempt() {
    for (crashed, number, expected) in [(4, 3, [].as_slice()), (4, 4, &[I10]), (3, 3, &[I10])] {
        let mut story = begin(|run| {
            run.first_instance = Some(4);
            run.attempts_max = 9;
        });
        store(&mut story, FIRST, KEY);
        attempt(&mut story, FIRST, KEY, 1, Again);
        story.seen.push(HistoryEvent::Down { node: crashed, in_flight: 0 });
        attempt(&mut story, FIRST, KEY, number, Done);
        story.breaks(expected);
    }
}

/// Process 2 has taken over two events of a key. Then process 1 starts the first `n_late` of them in its old epoch.
fn with_late_starts(mut story: Story, n_late: usize) -> Story {
    let places = [FIRST, Place { topic: TOPIC, offset: 1 }];
    places.into_iter().for_each(|place| store(&mut story, place, KEY));
    for (node, n_events) in [(2, 2), (1, n_late)] {
        for place in places.into_iter().take(n_events) {
            start(&mut story, node, place, KEY, 1, node.into());
            end(&mut story, node, place, KEY, Done);
        }
    }
    story
}

#[test]
fn a_suspended_worker_may_be_late_once_and_a_client_with_its_whole_run() {
    let resumed = || {
        let mut story = begin(|_| {});
        story.seen.push(HistoryEvent::Resumed { node: 1 });
        story
    };
    with_late_starts(begin(|_| {}), 1).breaks(&[I10, I11, I13]);
    with_late_starts(resumed(), 1).breaks(&[]);
    with_late_starts(resumed(), 2).breaks(&[I10, I11, I13]);
    let client = with_late_starts(begin(|run| run.clients = [1].into()), 2);
    client.breaks(&[]);
    assert_eq!(client.verdict().stats.late_starts, 2);
}

#[test]
fn a_client_repeats_a_success_in_the_same_epoch_only_if_its_lease_can_have_expired() {
    let repeated = |has_fault: bool, after_ms: usize| {
        let mut story = begin(|run| run.clients = [1].into());
        store(&mut story, FIRST, KEY);
        attempt(&mut story, FIRST, KEY, 1, Done);
        if has_fault {
            story.fault("cut of all links");
        }
        // Each line takes a millisecond.
        story.seen.extend(vec![HistoryEvent::Up { node: 3 }; after_ms]);
        attempt(&mut story, FIRST, KEY, 1, Done);
        story
    };
    repeated(true, 3_000).breaks(&[]);
    repeated(true, 100).breaks(&[I10, I13]);
    repeated(false, 3_000).breaks(&[I10, I13]);
}

/// A graceful stop commits the outcomes of the present membership, but not those that were lost with an earlier host.
#[test]
fn a_success_is_repeated_after_the_stop_of_a_client_only_if_it_has_rejoined() {
    let repeated = |epoch_before_the_stop: u64| {
        let mut story = begin(|run| run.clients = [1].into());
        let other_key = KEY + 1;
        store(&mut story, FIRST, KEY);
        store(&mut story, SECOND, other_key);
        attempt(&mut story, FIRST, KEY, 1, Done);
        start(&mut story, 1, SECOND, other_key, 1, epoch_before_the_stop);
        end(&mut story, 1, SECOND, other_key, Done);
        story.seen.push(HistoryEvent::Down { node: 1, in_flight: 0 });
        start(&mut story, 2, FIRST, KEY, 1, 3);
        end(&mut story, 2, FIRST, KEY, Done);
        story
    };
    repeated(2).breaks(&[]);
    repeated(1).breaks(&[I13]);
}

/// A catch-up lowers the floor, and may follow a failed attempt on a later event, but never its success.
#[test]
fn only_an_ignorable_event_may_be_caught_up_and_only_in_order() {
    let caught_up = |events, later_outcome| {
        let mut story = begin(|_| {});
        let later = Place { topic: TOPIC, offset: 1 };
        let floor = |floor| HistoryEvent::Floor { node: 1, group: GROUP, topic: TOPIC, floor };
        story.seen.push(HistoryEvent::Ignorable { group: GROUP, events });
        store(&mut story, FIRST, KEY);
        store(&mut story, later, KEY);
        story.seen.push(floor(1));
        attempt(&mut story, later, KEY, 1, later_outcome);
        story.seen.push(floor(0));
        attempt(&mut story, FIRST, KEY, 1, Done);
        story
    };
    caught_up(vec![event(FIRST)], Again).breaks(&[]);
    caught_up(vec![event(FIRST)], Done).breaks(&[I8]);
    caught_up(Vec::new(), Again).breaks(&[I8, I9]);
}

#[test]
fn only_an_ignorable_event_that_nobody_has_started_may_be_overtaken() {
    let overtaken = |events, is_started: bool| {
        let mut story = begin(|_| {});
        story.seen.push(HistoryEvent::Ignorable { group: GROUP, events });
        store(&mut story, FIRST, KEY);
        store(&mut story, Place { topic: TOPIC, offset: 1 }, KEY);
        if is_started {
            attempt(&mut story, FIRST, KEY, 1, Again);
        }
        attempt(&mut story, Place { topic: TOPIC, offset: 1 }, KEY, 1, Done);
        story
    };
    overtaken(vec![event(FIRST)], false).breaks(&[]);
    overtaken(vec![event(FIRST)], true).breaks(&[I8]);
    overtaken(Vec::new(), false).breaks(&[I8]);
}
