//! I19: no part of the system fails without an injected fault, and errors are typed.
//!
//! For a user: every failure has a code that programs can match, and nodes do not crash by
//! themselves.

use crate::facts::Facts;
use crate::findings::{Breaks, Findings, Point};
use crate::history::HistoryEvent;
use crate::violation::Invariant;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let mut breaks = Breaks::default();
    for (at, line) in facts.lines.iter().enumerate() {
        match &line.seen {
            HistoryEvent::Panicked { node, message } => {
                let message: String = message.chars().take(200).collect();
                let what = format!("node {node} broke by itself: {message}");
                breaks.add(at, || (Point::default(), what));
            }
            HistoryEvent::TimedOut { message } => match &facts.starvation {
                Some(starvation) => findings.doubts.push(format!("{starvation}: {message}")),
                None => breaks.add(at, || (Point::default(), message.clone())),
            },
            HistoryEvent::Refused { op, error } | HistoryEvent::Unknown { op, error }
                if error.is_empty() =>
            {
                let what = format!("call {op} failed with an error that has no code");
                let call = facts.call_of(*op);
                let event = call.and_then(|call| call.events.first());
                let event = event.and_then(|(event, _)| facts.event(*event));
                breaks.add(at, || (Point { event, place: None, lines: Vec::new() }, what));
            }
            _ => {}
        }
    }
    findings.report(Invariant::I19, breaks);
}
