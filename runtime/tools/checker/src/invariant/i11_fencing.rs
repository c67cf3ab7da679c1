//! I11: one outcome per event is accepted, and none from a member that another one has replaced.
//!
//! For a user: when events are reassigned because a process was suspended or cut off, the old process
//! can no longer settle them, however late it resumes. Its success does not hide a failure of the
//! new process, and it starts no handler for a key after the new process has. A removed member that
//! returns keeps only the events that no other handler has started.
//!
//! Needs lines that show commits, and epochs as far as handlers know them.

use std::collections::BTreeMap;

use crate::facts::{Facts, GroupEvent, KeyQueue};
use crate::findings::{Breaks, Findings, Point};
use crate::history::{HandlerOutcome, HistoryEvent};
use crate::violation::Invariant;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let mut breaks = Breaks::default();
    if facts.line_kinds.settled {
        settled_twice(facts, &mut breaks);
        settled_by_fenced(facts, &mut breaks);
    } else {
        findings.not_checked(Invariant::I11, "outcomes: nothing tells which the log took");
    }
    if facts.handlings.iter().any(|handling| handling.epoch.is_some()) {
        epochs_go_back(facts, &mut breaks);
    } else {
        findings.not_checked(Invariant::I11, "epochs: no handler knew its own");
    }
    findings.report(Invariant::I11, breaks);
}

/// Checks that no two accepted outcomes cover the same offset.
fn settled_twice(facts: &Facts<'_>, breaks: &mut Breaks) {
    let mut ranges: Vec<(usize, u64, u64, usize)> = Vec::new();
    for (at, line) in facts.lines.iter().enumerate() {
        let HistoryEvent::Settled { group, topic, first, n_events, .. } = &line.seen else {
            continue;
        };
        let subscription = facts.subscription_of.get(&(*group, *topic));
        let Some(subscription) = subscription.filter(|_| *n_events > 0) else { continue };
        ranges.push((*subscription, *first, first.saturating_add(*n_events), at));
    }
    ranges.sort_unstable();
    // The range of this subscription that ends highest so far.
    let mut furthest: Option<(usize, u64, u64, usize)> = None;
    for range in ranges {
        let (subscription_idx, first, end, line) = range;
        let Some((_, _, furthest_end, other)) = furthest.filter(|f| f.0 == subscription_idx) else {
            furthest = Some(range);
            continue;
        };
        if first < furthest_end {
            breaks.add(line.max(other), || {
                let subscription = facts.subscriptions.get(subscription_idx);
                let (group, topic) = subscription.map_or((0, 0), |m| (m.group, m.topic));
                let what = format!("group {group} settled offset {first} twice");
                let lines = vec![line, other];
                (
                    Point {
                        event: event_at(facts, topic, first),
                        place: Some((topic, first)),
                        lines,
                    },
                    what,
                )
            });
        }
        if end > furthest_end {
            furthest = Some(range);
        }
    }
}

fn event_at(facts: &Facts<'_>, topic: usize, offset: u64) -> Option<usize> {
    let topic = facts.topics.get(topic)?;
    topic
        .offsets
        .idx(offset)
        .and_then(|idx| topic.offset_facts.get(idx))
        .and_then(|place| place.event)
}

/// Outcomes are accepted only from handlers that were not void.
fn settled_by_fenced(facts: &Facts<'_>, breaks: &mut Breaks) {
    for subscription in &facts.subscriptions {
        for (idx, slot) in subscription.event_facts.iter().enumerate() {
            let (Some(settled), Some(done)) = (slot.settled, slot.done) else { continue };
            let is_in_force = slot.done_in_force.is_some_and(|in_force| in_force < settled)
                && (slot.is_ignored || has_valid_success(facts, slot.last, settled));
            if slot.is_settled_dead || slot.cancelled.is_some() || settled < done || is_in_force {
                continue;
            }
            breaks.add(settled, || {
                let offset = facts.offset(subscription.topic, idx);
                let event = event_at(facts, subscription.topic, offset);
                let what = format!(
                    "group {} settled offset {offset} by the report of a member that had been taken out",
                    subscription.group
                );
                let began = facts.chain(slot.last).map(|handling| handling.line);
                let lines = began.take(3).chain([done]).collect();
                (Point { event, place: Some((subscription.topic, offset)), lines }, what)
            });
        }
    }
}

/// Whether a handling before this line has succeeded, and was the last handling if its member was removed.
fn has_valid_success(facts: &Facts<'_>, last: Option<usize>, settled: usize) -> bool {
    let mut latest_first = facts.chain(last).filter(|handling| handling.line < settled).enumerate();
    latest_first.any(|(idx, handling)| {
        matches!(handling.end, Some((line, HandlerOutcome::Done)) if line < settled)
            && (idx == 0 || !handling.is_fenced())
    })
}

/// Checks that, once a handler has started on a key, no handler of an earlier epoch starts on it.
fn epochs_go_back(facts: &Facts<'_>, breaks: &mut Breaks) {
    let mut newest: BTreeMap<KeyQueue, (u64, usize)> = BTreeMap::new();
    for handling in &facts.handlings {
        let Some(epoch) = handling.epoch else { continue };
        let newest = newest.entry(facts.key_queue(handling)).or_insert((epoch, handling.line));
        if epoch < newest.0 {
            let (newer, line) = *newest;
            breaks.add(handling.line, || {
                let GroupEvent { group, offset, .. } = facts.about(handling);
                let what = format!(
                    "group {group} began event {} in epoch {epoch}, after its key had moved on to {newer}",
                    facts.number(handling.event)
                );
                let topic = facts.subscriptions.get(handling.subscription).map(|subscription| subscription.topic);
                let place = topic.map(|topic| (topic, offset));
                (Point { event: Some(handling.event), place, lines: vec![line] }, what)
            });
        } else {
            *newest = (epoch, handling.line);
        }
    }
}
