//! I8: events with the same key are handled one at a time and in order.
//!
//! For a user: in a group, the handler for a later event of a key does not start before the earlier
//! event has succeeded or become a dead letter, and two handlers never work on one key at a time.
//! Handlers need no lock against each other. This holds across the topics of a group, in the order of
//! the log, unless a broker stores them. It is checked wherever the history shows that order.
//!
//! There are two documented exceptions. A handler that was running when its member was removed
//! cannot be stopped remotely. From then on it does not block other handlers, and its success
//! releases the next event only if no other handler has started the event.
//! A handler that *starts* after the removal is a violation. Handlers
//! end with their worker and process. And the handler of an event that an operator gives up
//! does not block other handlers: perhaps it hangs.
//!
//! A handler can also take several events as one batch, which has them in their order.
//!
//! A dead letter releases the next event once it is committed; where a history has no such lines,
//! from the end of the last attempt on.

use std::collections::BTreeMap;

use crate::facts::log_order::LogOrder;
use crate::facts::{Facts, GroupEvent, Handling, KeyQueue, Source, SubscriptionFacts};
use crate::findings::{Breaks, Findings, Point};
use crate::history::HandlerOutcome;
use crate::violation::Invariant;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let mut breaks = Breaks::default();
    let order = LogOrder::of(facts);
    // For each key of a group, the handling that ends last, with the line of its end.
    let mut busy: BTreeMap<KeyQueue, (usize, usize)> = BTreeMap::new();
    for (idx, handling) in facts.handlings.iter().enumerate() {
        waits_for_predecessors(facts, &order, &mut breaks, handling);
        let over = handling.over().into_iter().chain(facts.forced_at(handling)).min();
        let over = over.unwrap_or(usize::MAX);
        let longest = busy.entry(facts.key_queue(handling)).or_insert((0, idx));
        if handling.line < longest.0 {
            overlaps(facts, &mut breaks, handling, longest.1);
        }
        if over >= longest.0 {
            *longest = (over, idx);
        }
    }
    if facts.handlings.is_empty() {
        findings.not_checked(Invariant::I8, "no handler was seen");
    }
    findings.n_out_of_order = breaks.n();
    findings.report(Invariant::I8, breaks);
}

/// Checks that, in each topic of the group, the last earlier event of the key must have ended.
fn waits_for_predecessors(
    facts: &Facts<'_>,
    order: &LogOrder,
    breaks: &mut Breaks,
    handling: &Handling,
) {
    let Some(own) = facts.subscriptions.get(handling.subscription) else { return };
    let place = facts.topics.get(own.topic).and_then(|it| it.offset_facts.get(handling.place));
    // A handler that received another event than the log has is reported by other invariants.
    let Some(place) = place.filter(|place| place.event == Some(handling.event)) else { return };
    waits_for(facts, breaks, handling, own, place.prev_of_key);
    // A subscription that was added during the run delivers its older events late.
    if facts.has_broker() || !own.is_planned {
        return;
    }
    let of_group = facts.subscription_of.range((own.group, 0)..=(own.group, u32::MAX));
    for other in of_group.filter_map(|(_, idx)| facts.subscriptions.get(*idx)) {
        if other.is_planned && other.topic != own.topic {
            let before = order.last_before(handling.event, other.topic, handling.key);
            waits_for(facts, breaks, handling, other, before);
        }
    }
}

/// Checks that a handling has waited for one predecessor. `before` is the idx of the predecessor's offset in the topic
/// of `subscription`.
fn waits_for(
    facts: &Facts<'_>,
    breaks: &mut Breaks,
    handling: &Handling,
    subscription: &SubscriptionFacts,
    before: Option<usize>,
) {
    let Some(topic) = facts.topics.get(subscription.topic) else { return };
    // An event without a handler neither waits for its predecessor nor releases its successor. Nor does a cancelled event.
    let previous = |idx: &usize| topic.offset_facts.get(*idx)?.prev_of_key;
    let is_left_out = |idx: &usize| {
        let found = subscription.event_facts.get(*idx);
        found.is_some_and(|it| {
            it.is_ignored
                || it.cancelled.is_some_and(|line| line < handling.line)
                || (it.may_be_caught_up && !moves_key_on(facts, handling))
        })
    };
    let mut earlier = std::iter::successors(before, previous);
    let Some(before) = earlier.find(|idx| !is_left_out(idx)) else { return };
    let Some(slot) = subscription.event_facts.get(before) else { return };
    let open_from = slot.open_from();
    if open_from.is_some_and(|open_from| open_from < handling.line) {
        return;
    }
    // One handler call for a batch gets them in their order.
    if facts.chain(slot.last).any(|earlier| is_in_batch(facts, earlier, handling)) {
        return;
    }
    breaks.add(handling.line, || {
        let GroupEvent { group, topic: own_topic, offset } = facts.about(handling);
        let before_offset = topic.offsets.number(before);
        let earlier = topic.offset_facts.get(before);
        let held = earlier.and_then(|place| place.event).map_or(0, |event| facts.number(event));
        let known = earlier.filter(|place| place.source > Source::Handler).map(|place| place.line);
        let mut lines: Vec<_> = open_from.into_iter().chain(known).collect();
        lines.extend(facts.chain(slot.last).map(|earlier| earlier.line).take(3));
        let state = if slot.last.is_none() { "was never begun" } else { "was not settled" };
        let what = format!(
            "group {group} began event {} (key {}, topic {own_topic}, offset {offset}) while event {held} of the same key (topic {}, offset {before_offset}) {state}",
            facts.number(handling.event),
            handling.key,
            topic.number,
        );
        let place = facts.topic(own_topic).map(|topic| (topic, offset));
        (Point { event: Some(handling.event), place, lines }, what)
    });
}

/// Whether a handling is its event's final success. A catch-up delivers no earlier event of the key after that.
fn moves_key_on(facts: &Facts<'_>, handling: &Handling) -> bool {
    let subscription = facts.subscriptions.get(handling.subscription);
    let slot = subscription.and_then(|found| found.event_facts.get(handling.place));
    let last = slot.and_then(|slot| facts.chain(slot.last).next());
    last.is_some_and(|last| last.line == handling.line)
        && matches!(handling.end, Some((_, HandlerOutcome::Done)))
}

/// Whether a worker still has the earlier event when it starts the later one.
fn is_in_batch(facts: &Facts<'_>, earlier: &Handling, later: &Handling) -> bool {
    if !facts.run.is_some_and(|run| run.has_batches) {
        return false;
    }
    let is_same_worker = (earlier.node, earlier.worker) == (later.node, later.worker);
    let runs = earlier.over().is_none_or(|over| over > later.line);
    is_same_worker && earlier.line < later.line && runs
}

fn overlaps(facts: &Facts<'_>, breaks: &mut Breaks, handling: &Handling, longest: usize) {
    let other = facts.handlings.get(longest).filter(|other| !is_in_batch(facts, other, handling));
    let Some(other) = other else { return };
    breaks.add(handling.line, || {
        let GroupEvent { group, offset, .. } = facts.about(handling);
        let event = facts.number(handling.event);
let held = facts.number(other.event);
        let what = format!(
            "group {group} began event {event} on node {} while node {} worked on event {held}, both of key {}",
            handling.node, other.node, handling.key
        );
        let lines = [Some(other.line), other.over()].into_iter().flatten().collect();
        let topic = facts.subscriptions.get(handling.subscription).map(|subscription| subscription.topic);
        let place = topic.map(|topic| (topic, offset));
        (Point { event: Some(handling.event), place, lines }, what)
    });
}
