//! I3: an offset holds the same event on all nodes and for ever.
//!
//! For a user: an offset never changes its meaning. A cursor, link or dead letter that refers to an
//! offset means the same event tomorrow, and on every node.
//!
//! Logs are compared with each other. Handlers are compared with each other only where no log shows
//! the event; elsewhere I7 compares them with the log.

use crate::facts::{Facts, Source};
use crate::findings::{Breaks, Findings, Point};
use crate::history::{Event, HistoryEvent};
use crate::violation::Invariant;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let mut breaks = Breaks::default();
    for (at, line) in facts.lines.iter().enumerate() {
        match &line.seen {
            HistoryEvent::Read { topic, offset, event, .. } => {
                look(facts, &mut breaks, at, *topic, *offset, *event, true);
            }
            HistoryEvent::Placed { topic, first, events, .. } => {
                for (event, offset) in events.iter().zip(*first..=u64::MAX) {
                    look(facts, &mut breaks, at, *topic, offset, *event, true);
                }
            }
            HistoryEvent::Started { topic, offset, event, .. } => {
                look(facts, &mut breaks, at, *topic, *offset, *event, false);
            }
            _ => {}
        }
    }
    findings.report(Invariant::I3, breaks);
}

fn look(
    facts: &Facts<'_>,
    breaks: &mut Breaks,
    at: usize,
    topic: u32,
    offset: u64,
    event: Event,
    is_log: bool,
) {
    let Some(topic_idx) = facts.topic(topic) else { return };
    let Some(topic) = facts.topics.get(topic_idx) else { return };
    let place = topic.offsets.idx(offset).and_then(|idx| topic.offset_facts.get(idx));
    let Some(place) = place.filter(|place| is_log == (place.source == Source::Log)) else { return };
    let Some(other) = place.event.filter(|held| facts.event(event) != Some(*held)) else { return };
    breaks.add(at, || {
        let other = facts.number(other);
        let number = topic.number;
        let what =
            format!("offset {offset} of topic {number} holds event {other} and event {event}");
        let event = facts.event(event);
        (Point { event, place: Some((topic_idx, offset)), lines: vec![place.line] }, what)
    });
}
