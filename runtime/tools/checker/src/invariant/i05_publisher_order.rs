//! I5: events of one publisher keep their order.
//!
//! For a user: events that one publisher sends one after the other are in the log in that order,
//! even if it does not wait for results and batches are resent.
//!
//! Only calls with a sequence number are checked, acknowledged or not, as far as their offsets are
//! known. A restarted publisher counts as a new publisher. An earlier acknowledged call that is not
//! stored is reported by I1.

use crate::facts::{Call, CallResult, Facts};
use crate::findings::{Breaks, Findings, Point};
use crate::violation::Invariant;

/// A call whose events are stored. Calls are ordered by publisher, topic and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stored {
    publisher: u32,
    topic: usize,
    sequence: u64,
    first_offset: u64,
    last_offset: u64,
    line: usize,
}

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let mut breaks = Breaks::default();
    let mut stored: Vec<Stored> = Vec::new();
    for call in facts.calls.iter().filter(|call| call.line != usize::MAX) {
        let Some(place) = call.place else { continue };
        let offsets = offsets(facts, call);
        let is_in_order = offsets.windows(2).all(|pair| matches!(pair, [a, b] if a < b));
        if !is_in_order {
            let event = call.events.first().and_then(|(event, _)| facts.event(*event));
            let what = "the events of one call are stored in another order".to_owned();
            let place = offsets.first().map(|offset| (call.topic, *offset));
            breaks.add(call.line, || (Point { event, place, lines: Vec::new() }, what));
        }
        let first = offsets.iter().min();
        let last = offsets.iter().max();
        if let (Some(first), Some(last)) = (first, last) {
            stored.push(Stored {
                publisher: call.publisher,
                topic: call.topic,
                sequence: place,
                first_offset: *first,
                last_offset: *last,
                line: call.line,
            });
        }
    }
    stored.sort_unstable();
    for pair in stored.windows(2) {
        let [earlier, later] = pair else { continue };
        let Stored { publisher, topic, last_offset: earlier_last, line: earlier_line, .. } =
            *earlier;
        let Stored { first_offset: later_first, line, .. } = *later;
        let is_same = later.publisher == publisher && later.topic == topic;
        if is_same && later_first <= earlier_last {
            breaks.add(line.max(earlier_line), || {
                let what = format!(
                    "publisher {publisher} sent the event at offset {earlier_last} before the event at {later_first}"
                );
                let place = Some((topic, later_first));
                (Point { event: None, place, lines: vec![earlier_line, line] }, what)
            });
        }
    }
    findings.report(Invariant::I5, breaks);
}

/// Offsets of a call's events, as far as known, in the order of the call.
fn offsets(facts: &Facts<'_>, call: &Call<'_>) -> Vec<u64> {
    if let CallResult::Stored { first, .. } = call.result {
        let n_events = call.events.len() as u64;
        return (0..n_events).filter_map(|i| first.checked_add(i)).collect();
    }
    let offset = |(event, _): &(u64, u64)| {
        let sent = facts.event(*event).and_then(|idx| facts.sent.get(idx));
        // If several calls published the event, it is unknown which of them stored it.
        let place = sent.filter(|sent| sent.n_calls == 1).and_then(|sent| sent.place)?;
        Some(facts.offset(call.topic, place))
    };
    call.events.iter().filter_map(offset).collect()
}
