//! I6: events acknowledged before a call started precede the events of that call.
//!
//! For a user: if one service tells another "it is stored", and the other then publishes, every
//! reader sees both events in that order. If a topic has partitions, that holds in each of them.

use std::collections::BTreeMap;

use crate::facts::{CallResult, Facts};
use crate::findings::{Breaks, Findings, Point};
use crate::history::{HistoryEvent, partition_of};
use crate::violation::Invariant;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let mut breaks = Breaks::default();
    // For each partition of a topic, the highest acknowledged offset so far and its line.
    let mut newest: BTreeMap<(usize, u64), (u64, usize)> = BTreeMap::new();
    for (at, line) in facts.lines.iter().enumerate() {
        match &line.seen {
            HistoryEvent::Publish { op, .. } => {
                let Some(call) = facts.call_of(*op).filter(|call| call.line == at) else {
                    continue;
                };
                let Some((event, offset)) = first_stored(facts, call) else { continue };
                let newest = newest.get(&(call.topic, partition_of(offset)));
                let Some(&(before, told)) = newest else { continue };
                if offset <= before {
                    breaks.add(at, || {
                        let number = facts.number(event);
                        let what = format!(
                            "event {number} lies at offset {offset}, and offset {before} was acknowledged before it was published"
                        );
                        let place = Some((call.topic, offset));
                        (Point { event: Some(event), place, lines: vec![told] }, what)
                    });
                }
            }
            HistoryEvent::Published { op, first } => {
                let Some(call) = facts.call_of(*op) else { continue };
                if call.result != (CallResult::Stored { line: at, first: *first }) {
                    continue;
                }
                let last = first.saturating_add((call.events.len() as u64).saturating_sub(1));
                let newest = newest.entry((call.topic, partition_of(last))).or_insert((last, at));
                if last > newest.0 {
                    *newest = (last, at);
                }
            }
            _ => {}
        }
    }
    findings.report(Invariant::I6, breaks);
}

/// The first event of a call with its offset, if known.
fn first_stored(facts: &Facts<'_>, call: &crate::facts::Call<'_>) -> Option<(usize, u64)> {
    let event = call.events.first().and_then(|(event, _)| facts.event(*event))?;
    if let CallResult::Stored { first, .. } = call.result {
        return Some((event, first));
    }
    let sent = facts.sent.get(event).filter(|sent| sent.n_calls == 1)?;
    sent.place.map(|place| (event, facts.offset(call.topic, place)))
}
