//! I7: only committed events are delivered.
//!
//! For a user: a handler never receives an event that later turns out not to exist, for example an
//! event that a leader had received and no majority stored.
//!
//! Checked for handlers and dead letters of topics that were read completely afterwards from at
//! least one node.

use crate::facts::Facts;
use crate::findings::{Breaks, Findings, Point};
use crate::history::HistoryEvent;
use crate::violation::Invariant;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    // For each topic idx, the last line that completed a read.
    let mut read_at: Vec<Option<usize>> = vec![None; facts.topics.len()];
    for log in &facts.logs {
        if let Some(read_at) = read_at.get_mut(log.topic) {
            *read_at = (*read_at).max(Some(log.line));
        }
    }
    let mut breaks = Breaks::default();
    let mut has_unread = false;
    for handling in &facts.handlings {
        let Some(subscription) = facts.subscriptions.get(handling.subscription) else { continue };
        match read_at.get(subscription.topic).copied().flatten() {
            None => has_unread = true,
            Some(read_at) if handling.line < read_at => {
                look(
                    facts,
                    &mut breaks,
                    handling.line,
                    read_at,
                    subscription.topic,
                    handling.place,
                    handling.event,
                    "delivered",
                );
            }
            Some(_) => {}
        }
    }
    for (at, line) in facts.lines.iter().enumerate() {
        let HistoryEvent::DeadLetter { topic, offset, event, .. } = &line.seen else { continue };
        let Some(topic) = facts.topic(*topic) else { continue };
        let place = facts.topics.get(topic).and_then(|topic| topic.offsets.idx(*offset));
        let (Some(place), Some(event)) = (place, facts.event(*event)) else { continue };
        if let Some(read_at) = read_at.get(topic).copied().flatten() {
            look(facts, &mut breaks, at, read_at, topic, place, event, "a dead letter");
        }
    }
    if has_unread {
        findings.not_checked(Invariant::I7, "handlers of topics that no node was read through of");
    }
    findings.report(Invariant::I7, breaks);
}

fn look(
    facts: &Facts<'_>,
    breaks: &mut Breaks,
    at: usize,
    read_at: usize,
    topic_idx: usize,
    place_idx: usize,
    event: usize,
    how: &str,
) {
    let Some(topic) = facts.topics.get(topic_idx) else { return };
    let Some(place) = topic.offset_facts.get(place_idx) else { return };
    let offset = topic.offsets.number(place_idx);
    let is_kept = topic.read.is_some_and(|(start, _)| offset >= start);
    if !is_kept || (place.is_final && place.event == Some(event)) {
        return;
    }
    breaks.add(at, || {
        let number = facts.number(event);
        let there = match place.event.filter(|_| place.is_final) {
            Some(other) => format!("where the log has event {}", facts.number(other)),
            None => "where no log has anything".to_owned(),
        };
        let what = format!("event {number} was {how} from offset {offset}, {there}");
        let point =
            Point { event: Some(event), place: Some((topic_idx, offset)), lines: vec![read_at] };
        (point, what)
    });
}
