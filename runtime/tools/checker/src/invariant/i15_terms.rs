//! I15: terms and indexes never decrease, and a term has one leader.
//!
//! For a user: two nodes never accept publishes for the same cluster at the same time, and no node
//! forgets a vote or an entry that it has agreed to.
//!
//! While a node runs, its term, commit index and applied index only grow, and applied ≤ commit ≤
//! last. After a restart the indexes may be lower, because they are recovered from the log. The
//! term may only be lower if it was not durable yet. A term in which the node led was durable,
//! because it wrote its own vote before it requested others; for a single voter, a term in which it
//! committed was too.

use std::collections::BTreeMap;

use crate::facts::Facts;
use crate::findings::{Breaks, Findings, Point};
use crate::history::HistoryEvent;
use crate::violation::Invariant;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    if !facts.line_kinds.status {
        return findings.not_checked(Invariant::I15, "nobody told where it stands");
    }
    let mut breaks = Breaks::default();
    let mut nodes: BTreeMap<u32, Node> = BTreeMap::new();
    let mut leaders: BTreeMap<u64, (u32, usize)> = BTreeMap::new();
    let is_lone = facts.run.is_some_and(|run| run.n_voters <= 1);
    for (at, line) in facts.lines.iter().enumerate() {
        match line.seen {
            HistoryEvent::Up { node } | HistoryEvent::Down { node, .. } => {
                nodes.entry(node).or_default().newest = None;
            }
            HistoryEvent::DiskLost { node } => {
                nodes.remove(&node);
            }
            HistoryEvent::Status { node, term, leads, commit, applied, last } => {
                let stand = Stand { at, term, leads, commit, applied, last };
                nodes.entry(node).or_default().take(&mut breaks, node, stand, is_lone);
                let (leader, line) =
                    if leads { *leaders.entry(term).or_insert((node, at)) } else { continue };
                if leader != node {
                    breaks.add(at, || {
                        let what = format!("nodes {leader} and {node} both led in term {term}");
                        (lines(line), what)
                    });
                }
            }
            _ => {}
        }
    }
    findings.report(Invariant::I15, breaks);
}

fn lines(other: usize) -> Point {
    Point { event: None, place: None, lines: vec![other] }
}

#[derive(Clone, Copy, Debug)]
struct Stand {
    at: usize,
    term: u64,
    leads: bool,
    commit: u64,
    applied: u64,
    last: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Node {
    /// The newest values since the node started.
    newest: Option<Stand>,
    /// A term that must be on its disk, and the line that shows it.
    durable_term: Option<(u64, usize)>,
}

impl Node {
    fn take(&mut self, breaks: &mut Breaks, node: u32, now: Stand, is_lone: bool) {
        let order = [
            ("applied", now.applied, "commit", now.commit),
            ("commit", now.commit, "last", now.last),
        ];
        for (name, lower, upper_name, upper) in order {
            if upper < lower {
                let what = format!("node {node} has {name} {lower} beyond {upper_name} {upper}");
                breaks.add(now.at, || (Point::default(), what));
            }
        }
        if let Some(before) = self.newest {
            let grown = [
                ("term", before.term, now.term),
                ("commit", before.commit, now.commit),
                ("applied", before.applied, now.applied),
            ];
            for (name, older, newer) in grown {
                if newer < older {
                    let what = format!(
                        "node {node} went back from {name} {older} to {newer} while it ran"
                    );
                    breaks.add(now.at, || (lines(before.at), what));
                }
            }
        } else if let Some((term, line)) = self.durable_term.filter(|(term, _)| now.term < *term) {
            let newer = now.term;
            breaks.add(now.at, || {
                let what =
                    format!("node {node} forgot term {term} over a restart: it is in {newer}");
                (lines(line), what)
            });
        }
        let has_committed = self.newest.is_some_and(|before| {
            before.leads && before.term == now.term && before.commit < now.commit
        });
        let is_durable = now.leads && (!is_lone || has_committed);
        if is_durable && self.durable_term.is_none_or(|(term, _)| term <= now.term) {
            self.durable_term = Some((now.term, now.at));
        }
        self.newest = Some(now);
    }
}
