//! I12: the effects of a group on each key match the events of the log, in the log's order.
//!
//! For a user: a handler that ignores duplicates and adds each event to the state of its key ends
//! with the state that reading the log gives: nothing missing, nothing twice, nothing in another
//! order. Formally this compares a chain `h = H(h, event)` over first successes with a chain over
//! the log without the group's dead letters and cancelled events. It is checked through the equivalent
//! condition: both have the same events, and each first success follows
//! the first success of the previous event.
//! Unlike I1 it also covers events that are stored and were never acknowledged.
//!
//! Not checked in runs that did not end normally.

use crate::facts::{Facts, OffsetFacts, Source, SubscriptionFacts};
use crate::findings::{Breaks, Findings, Point};
use crate::violation::Invariant;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let Some(end) = facts.end else {
        return findings.not_checked(Invariant::I12, "the run did not end by itself");
    };
    if !facts.line_kinds.started {
        return findings.not_checked(Invariant::I12, "no handler was seen");
    }
    let mut breaks = Breaks::default();
    for subscription in facts.subscriptions.iter().filter(|subscription| subscription.is_planned) {
        chains(facts, &mut breaks, subscription, end);
    }
    findings.report(Invariant::I12, breaks);
}

fn chains(facts: &Facts<'_>, breaks: &mut Breaks, subscription: &SubscriptionFacts, end: usize) {
    let Some(topic) = facts.topics.get(subscription.topic) else { return };
    // For each offset, the latest first success of its key so far, and the offset of that event.
    let mut newest: Vec<Option<(usize, usize)>> = vec![None; topic.offset_facts.len()];
    for (idx, (offset_facts, slot)) in
        topic.offset_facts.iter().zip(&subscription.event_facts).enumerate()
    {
        let Some(event) =
            offset_facts.event.filter(|_| is_of_log(offset_facts, topic.read.is_some()))
        else {
            continue;
        };
        let before =
            offset_facts.prev_of_key.and_then(|before| newest.get(before).copied().flatten());
        let offset = topic.offsets.number(idx);
        let point =
            |lines| Point { event: Some(event), place: Some((subscription.topic, offset)), lines };
        let number = facts.number(event);
        let group = subscription.group;
        let is_dead = slot.dead_letter.is_some() || slot.is_settled_dead;
        let now = match slot.done {
            // A handler of a removed member may still succeed on an event that is a dead letter
            // now.
            _ if is_dead => before,
            _ if slot.is_ignored || slot.cancelled.is_some() => before,
            None if slot.over_from().is_some() => before,
            // I1 and I17 report the backlog.
            None if facts.may_be_late(subscription, offset) => before,
            None => {
                breaks.add(end, || {
                    let what = format!(
                        "group {group} has no effect of event {number} (offset {offset}), which the log has"
                    );
                    (point(vec![offset_facts.line]), what)
                });
                before
            }
            Some(done) => {
                if let Some((earlier, other)) = before.filter(|(earlier, _)| done < *earlier) {
                    breaks.add(earlier, || {
                        let other = topic.offsets.number(other);
                        let what = format!(
                            "group {group} has the effect of offset {offset} (event {number}) before the effect of {other}, which has the same key"
                        );
                        (point(vec![done]), what)
                    });
                }
                before.filter(|(earlier, _)| done < *earlier).or(Some((done, idx)))
            }
        };
        if let Some(newest) = newest.get_mut(idx) {
            *newest = now;
        }
    }
}

/// Where logs were read, only their events count.
fn is_of_log(offset_facts: &OffsetFacts, was_read: bool) -> bool {
    if was_read {
        offset_facts.source == Source::Log
    } else {
        offset_facts.source >= Source::Publisher
    }
}
