//! The order of events across topics, as far as a history shows it.
//!
//! Offsets order the events of one topic only. An event of another topic is earlier in the log if a
//! node placed it first, or if it was acknowledged or delivered before the later event was published.

use std::collections::BTreeMap;

use crate::facts::Facts;
use crate::history::{HistoryEvent, Key};

/// The lines between which each event got its position in the log.
#[derive(Debug, Default)]
pub(crate) struct LogOrder {
    /// The line before which each event was not in the log, by event idx.
    earliest: Vec<usize>,
    /// By topic idx and key, in the order of offsets: a line at which the event was in the log, and
    /// the idx of its offset.
    of_key: BTreeMap<(usize, Key), Vec<(usize, usize)>>,
}

impl LogOrder {
    pub(crate) fn of(facts: &Facts<'_>) -> Self {
        let placed = first_placed(facts);
        let mut order = Self::default();
        for ((sent, placed), started) in facts.sent.iter().zip(placed).zip(first_started(facts)) {
            let call = sent.call.and_then(|call| facts.calls.get(call));
            order.earliest.push(placed.or(call.map(|call| call.line)).unwrap_or_default());
            if let Some(place) = sent.place {
                let acked = sent.acked.map(|(line, _)| line);
                let known = [placed, acked, started].into_iter().flatten().min();
                let events = order.of_key.entry((sent.topic, sent.key)).or_default();
                events.push((known.unwrap_or(usize::MAX), place));
            }
        }
        for events in order.of_key.values_mut() {
            events.sort_unstable_by_key(|(_, place)| *place);
            // An event is in the log once a later offset of its topic is.
            let mut known = usize::MAX;
            for (line, _) in events.iter_mut().rev() {
                known = known.min(*line);
                *line = known;
            }
        }
        order
    }

    /// The idx of the last offset in `topic` that has this key and is certainly before the event.
    pub(crate) fn last_before(&self, event: usize, topic: usize, key: Key) -> Option<usize> {
        let earliest = self.earliest.get(event)?;
        let events = self.of_key.get(&(topic, key))?;
        let n_before = events.partition_point(|(line, _)| line < earliest);
        events.get(n_before.checked_sub(1)?).map(|(_, place)| *place)
    }
}

/// By event idx, the first line at which any handler started it.
fn first_started(facts: &Facts<'_>) -> Vec<Option<usize>> {
    let mut started = vec![None; facts.sent.len()];
    for handling in &facts.handlings {
        if let Some(started) = started.get_mut(handling.event) {
            started.get_or_insert(handling.line);
        }
    }
    started
}

/// By event idx, the first line at which a node gave it an offset.
fn first_placed(facts: &Facts<'_>) -> Vec<Option<usize>> {
    let mut placed = vec![None; facts.sent.len()];
    for (at, line) in facts.lines.iter().enumerate() {
        let HistoryEvent::Placed { events, .. } = &line.seen else { continue };
        for event in events.iter().filter_map(|event| facts.event(*event)) {
            if let Some(placed) = placed.get_mut(event) {
                placed.get_or_insert(at);
            }
        }
    }
    placed
}
