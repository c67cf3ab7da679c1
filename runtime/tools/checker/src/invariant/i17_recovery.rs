//! I17: once there are no more faults, the system recovers by itself.
//!
//! For a user: no operator has to be called. When the nodes are back, publishing works, there is
//! one leader, all replicas have applied the same entries, and every group reaches the end of its
//! topics.
//!
//! Checked with lines after the last fault: a publish must have succeeded, and so must every
//! publish that started more than 30 s later; each node's last progress line; each group's last ack
//! floor on each node. Anything not reported is not checked: a missing leader only counts if as
//! many nodes reported as there are voters. Nodes that left the cluster do not count.

use std::collections::BTreeMap;

use crate::facts::{CallResult, Facts};
use crate::findings::{Breaks, Findings, Point};
use crate::history::HistoryEvent;
use crate::violation::Invariant;

/// Time after which every publish must succeed.
const HEALED_AFTER_US: u64 = 30_000_000;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let (Some(healed), Some(end)) = (facts.healed, facts.end) else {
        return findings.not_checked(Invariant::I17, "the run did not heal and end by itself");
    };
    let mut breaks = Breaks::default();
    publishes(facts, findings, &mut breaks, healed, end);
    let mut last = Last::default();
    for (at, line) in facts.lines.iter().enumerate() {
        last.take(at, healed, &line.seen);
    }
    replicas(facts, findings, &mut breaks, &last);
    floors(facts, findings, &mut breaks, &last, end);
    findings.report_delays(Invariant::I17, breaks);
}

fn publishes(
    facts: &Facts<'_>,
    findings: &mut Findings<'_>,
    breaks: &mut Breaks,
    healed: usize,
    end: usize,
) {
    let at_us = |line: usize| facts.lines.get(line).map_or(0, |line| line.at_us);
    let mut after =
        facts.calls.iter().filter(|call| call.is_of_run() && call.line > healed).peekable();
    if after.peek().is_none() {
        return findings.not_checked(Invariant::I17, "publishing: nobody tried after the faults");
    }
    let mut is_any_stored = false;
    let mut last = healed;
    for call in after {
        let is_stored = matches!(call.result, CallResult::Stored { .. });
        is_any_stored |= is_stored;
        last = last.max(call.line);
        if !is_stored && at_us(call.line) > at_us(healed).saturating_add(HEALED_AFTER_US) {
            let what = "a publish more than 30 s after the faults did not succeed".to_owned();
            let event = call.events.first().and_then(|(event, _)| facts.event(*event));
            let point = || Point { event, place: None, lines: vec![healed] };
            breaks.add(call.line, || (point(), what));
        }
    }
    if !is_any_stored {
        let what = "no publish succeeded after the faults were over".to_owned();
        let point = || Point { event: None, place: None, lines: vec![healed, last] };
        breaks.add(end, || (point(), what));
    }
}

/// The last report of each node after the faults.
#[derive(Debug, Default)]
struct Last {
    /// The last status of each node: its line, whether the node leads, and the applied index.
    status: BTreeMap<u32, (usize, bool, u64)>,
    floors: BTreeMap<(u32, u32, u32), (usize, u64)>,
}

impl Last {
    fn take(&mut self, at: usize, healed: usize, seen: &HistoryEvent) {
        match seen {
            HistoryEvent::DiskLost { node } | HistoryEvent::Left { node } => {
                self.status.remove(node);
                self.floors.retain(|(of_node, _, _), _| of_node != node);
            }
            HistoryEvent::Status { node, leads, applied, .. } if at > healed => {
                self.status.insert(*node, (at, *leads, *applied));
            }
            HistoryEvent::Floor { node, group, topic, floor } if at > healed => {
                self.floors.insert((*node, *group, *topic), (at, *floor));
            }
            _ => {}
        }
    }
}

fn replicas(facts: &Facts<'_>, findings: &mut Findings<'_>, breaks: &mut Breaks, last: &Last) {
    let stand: Vec<_> = last.status.iter().collect();
    let Some((first, (first_line, _, first_applied))) = stand.first() else {
        return findings.not_checked(Invariant::I17, "replicas: none told where it stands after");
    };
    let at = stand.iter().map(|(_, (line, _, _))| *line).max().unwrap_or_default();
    let leaders: Vec<_> = stand.iter().filter(|(_, (_, leads, _))| *leads).collect();
    let have_all_told = facts.run.is_none_or(|run| stand.len() >= run.n_voters as usize);
    if leaders.len() > 1 || (leaders.is_empty() && have_all_told) {
        let n = leaders.len();
        let lines = stand.iter().map(|(_, (line, _, _))| *line).collect();
        breaks.add(at, || {
            let what = format!("after the faults were over, {n} nodes lead");
            (Point { event: None, place: None, lines }, what)
        });
    }
    for (node, (line, _, applied)) in &stand {
        if applied != first_applied {
            breaks.add((*line).max(*first_line), || {
                let what = format!(
                    "after the faults were over, node {first} has applied {first_applied} and node {node} {applied}"
                );
                (Point { event: None, place: None, lines: vec![*line, *first_line] }, what)
            });
        }
    }
}

fn floors(
    facts: &Facts<'_>,
    findings: &mut Findings<'_>,
    breaks: &mut Breaks,
    last: &Last,
    end_line: usize,
) {
    let mut is_any_told = false;
    for ((node, group, topic_number), (at, floor)) in &last.floors {
        let topic = facts.topic(*topic_number).and_then(|idx| facts.topics.get(idx));
        let Some(topic) = topic else { continue };
        is_any_told = true;
        let n_places = topic.offsets.len();
        let behind_last =
            n_places.checked_sub(1).map_or(0, |idx| topic.offsets.number(idx).saturating_add(1));
        // A service may have emitted delayed events after the events of the run.
        let end = topic.read.map_or(behind_last, |(_, end)| end.min(behind_last));
        if *floor < end {
            let idx = facts.topic(*topic_number).unwrap_or_default();
            breaks.add(end_line, || {
                let what = format!(
                    "after the faults were over, node {node} has group {group} at {floor} of {end}"
                );
                (Point { event: None, place: Some((idx, *floor)), lines: vec![*at] }, what)
            });
        }
    }
    if !is_any_told && facts.subscriptions.iter().any(|subscription| subscription.is_planned) {
        findings.not_checked(Invariant::I17, "groups: nobody told floors after the faults");
    }
}
