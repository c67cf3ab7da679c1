//! I14: replicas have the same state.
//!
//! For a user: it does not matter which node responds or leads. After the same entry all nodes have
//! the same topics, groups, ack floors, producers and dead letters.
//!
//! Digests are compared where two digests exist for one entry, from two nodes or from one node that
//! replayed the entry.

use crate::facts::Facts;
use crate::findings::{Breaks, Findings, Point};
use crate::history::HistoryEvent;
use crate::violation::Invariant;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    if !facts.line_kinds.digest {
        return findings.not_checked(Invariant::I14, "nobody told digests");
    }
    let digest = |(at, line): (usize, &crate::history::Line)| match line.seen {
        HistoryEvent::Digest { node, index, digest } => Some((index, at, node, digest)),
        _ => None,
    };
    let mut digests: Vec<_> = facts.lines.iter().enumerate().filter_map(digest).collect();
    digests.sort_unstable();
    let mut breaks = Breaks::default();
    for pair in digests.windows(2) {
        let [(index, at, node, digest), (other_index, other_at, other, other_digest)] = pair else {
            continue;
        };
        if index == other_index && digest != other_digest {
            breaks.add(*other_at, || {
                let what = format!(
                    "after entry {index} node {node} has digest {digest:016x} and node {other} has {other_digest:016x}"
                );
                (Point { event: None, place: None, lines: vec![*at] }, what)
            });
        }
    }
    findings.report(Invariant::I14, breaks);
}
