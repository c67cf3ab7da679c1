//! I1: no acknowledged event is lost.
//!
//! For a user: an event for which `publish` returned `Ok` is in the log of every replica, and every
//! group that subscribes to the topic has handled it successfully or holds it as a dead letter. The same holds for
//! an event of a program, such as an emitted event, that the log of any node has.
//!
//! Logs are checked where a node was read completely, from its first retained offset on, and for
//! events acknowledged before that. Groups are checked only in runs that ended normally, because
//! before the end an event may still be in flight. A dead letter counts only if it is listed: an
//! event that is settled as a dead letter and not listed is lost.
//!
//! On a starved machine, an event is late rather than lost if a group has not reached it, or if only a lagging
//! replica lacks it. That makes the run inconclusive.

use crate::facts::{EventFacts, Facts, NodeLog, Sent, SubscriptionFacts, Topic};
use crate::findings::{Breaks, Findings, Point};
use crate::history::HistoryEvent;
use crate::violation::Invariant;

/// An acknowledged event. Events are ordered by their offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Acked {
    offset: u64,
    /// The idx of the event.
    event: usize,
    /// The line of the acknowledgement.
    line: usize,
}

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let mut search = Search { facts, breaks: Breaks::default(), is_missing: Vec::new(), n_late: 0 };
    search.is_missing.resize(facts.sent.len(), false);
    let acked = acked_by_topic(facts);
    if facts.line_kinds.disks_lost {
        findings.not_checked(Invariant::I1, "logs: the only disk was lost");
    } else if facts.logs.is_empty() {
        findings.not_checked(Invariant::I1, "logs: no node was read through");
    } else {
        for log in &facts.logs {
            search.log(log, acked.get(log.topic).map_or(&[], Vec::as_slice));
        }
    }
    if facts.end.is_none() {
        findings.not_checked(Invariant::I1, "groups: the run did not end by itself");
    } else if !facts.subscriptions.iter().any(|subscription| subscription.is_planned) {
        findings.not_checked(Invariant::I1, "groups: the run names none");
    } else {
        for idx in 0..facts.subscriptions.len() {
            search.group(idx, &acked);
        }
    }
    findings.n_missing = search.is_missing.iter().filter(|is_missing| **is_missing).count() as u64;
    if let Some(starvation) = &facts.starvation
        && search.n_late > 0
    {
        findings.doubts.push(format!(
            "{starvation}: {} events had not reached a service or a replica yet",
            search.n_late
        ));
    }
    findings.report(Invariant::I1, search.breaks);
}

/// The line from which an event must not be lost, and its offset.
fn promise(facts: &Facts<'_>, sent: &Sent) -> Option<(usize, u64)> {
    match facts.call_of_programs(sent) {
        Some(call) => Some((call.line, facts.offset(sent.topic, sent.place?))),
        None => sent.acked,
    }
}

fn acked_by_topic(facts: &Facts<'_>) -> Vec<Vec<Acked>> {
    let mut by_topic = vec![Vec::new(); facts.topics.len()];
    for (event, sent) in facts.sent.iter().enumerate() {
        let Some((line, offset)) = promise(facts, sent) else { continue };
        if let Some(acked) = by_topic.get_mut(sent.topic) {
            acked.push(Acked { offset, event, line });
        }
    }
    for acked in &mut by_topic {
        acked.sort_unstable();
    }
    by_topic
}

struct Search<'a> {
    facts: &'a Facts<'a>,
    breaks: Breaks,
    is_missing: Vec<bool>,
    n_late: usize,
}

impl Search<'_> {
    fn log(&mut self, log: &NodeLog, acked: &[Acked]) {
        let mut has = vec![false; self.facts.sent.len()];
        for (_, event) in &log.reads {
            if let Some(has) = has.get_mut(*event) {
                *has = true;
            }
        }
        let promised = |it: &&Acked| it.offset >= log.start && it.line < log.line;
        let mut promised: Vec<_> = acked.iter().filter(promised).copied().collect();
        if self.facts.starvation.is_some() {
            // The longest log is still checked for all of them.
            let same_topic = self.facts.logs.iter().filter(|other| other.topic == log.topic);
            let longest = same_topic.map(|other| other.end).max().unwrap_or(log.end);
            let is_late = |acked: &mut Acked| (log.end..longest).contains(&acked.offset);
            self.n_late += promised.extract_if(.., is_late).count();
        }
        let is_there = |event: usize| has.get(event).copied().unwrap_or_default();
        let whose = || format!("the log of node {}", log.node);
        self.compare(&promised, is_there, log.topic, log.line, whose);
    }

    fn group(&mut self, subscription: usize, acked: &[Vec<Acked>]) {
        let facts = self.facts;
        let Some(subscription) = facts.subscriptions.get(subscription).filter(|m| m.is_planned)
        else {
            return;
        };
        let Some(topic) = facts.topics.get(subscription.topic) else { return };
        let acked = acked.get(subscription.topic).map_or(&[][..], Vec::as_slice);
        let is_there = |event: usize| {
            let sent = facts.sent.get(event);
            let offset = sent.and_then(|sent| promise(facts, sent)).map(|(_, offset)| offset);
            is_over(topic, &subscription.event_facts, offset)
        };
        let whose = || format!("group {}, as success or dead letter", subscription.group);
        let end = facts.end.unwrap_or_default();
        let (late, due): (Vec<Acked>, Vec<Acked>) = acked.iter().partition(|acked| {
            facts.may_be_late(subscription, acked.offset) && !is_there(acked.event)
        });
        if exceed_backlog(facts, subscription, &late) {
            return self.compare(acked, is_there, subscription.topic, end, whose);
        }
        self.n_late += late.len();
        self.compare(&due, is_there, subscription.topic, end, whose);
    }

    fn compare(
        &mut self,
        promised: &[Acked],
        is_there: impl Fn(usize) -> bool,
        topic: usize,
        line: usize,
        whose: impl Fn() -> String,
    ) {
        let missing = |(_, acked): &(usize, &Acked)| !is_there(acked.event);
        let missing: Vec<_> = promised.iter().enumerate().filter(missing).collect();
        let (Some((first_idx, first)), Some((last_idx, _))) = (missing.first(), missing.last())
        else {
            return;
        };
        for (_, acked) in &missing {
            if let Some(is_missing) = self.is_missing.get_mut(acked.event) {
                *is_missing = true;
            }
        }
        let is_run = last_idx - first_idx + 1 == missing.len();
        let part = match (*first_idx == 0, last_idx + 1 == promised.len()) {
            _ if !is_run => "scattered",
            (true, true) => "all of them",
            (true, false) => "the first ones",
            (false, true) => "the last ones",
            (false, false) => "from the middle",
        };
        let n = missing.len();
        let of = promised.len();
        let Acked { offset, event, line: acked } = **first;
        self.breaks.add(line, || {
            let number = self.facts.number(event);
            let what = format!(
                "acknowledged event {number} is missing in {}; {n} of {of} are missing there ({part})",
                whose()
            );
            let point = Point { event: Some(event), place: Some((topic, offset)), lines: vec![acked] };
            (point, what)
        });
    }
}

/// Whether more events are unhandled than the group had waiting. Then it has settled some without a handler.
fn exceed_backlog(
    facts: &Facts<'_>,
    subscription: &SubscriptionFacts,
    unhandled: &[Acked],
) -> bool {
    if unhandled.is_empty() {
        return false;
    }
    facts.lines.iter().any(|line| {
        let HistoryEvent::Backlog { group, topic, end, n_unsettled } = line.seen else {
            return false;
        };
        group == subscription.group
            && facts.topic(topic) == Some(subscription.topic)
            && unhandled.iter().filter(|acked| acked.offset < end).count() as u64 > n_unsettled
    })
}

fn is_over(topic: &Topic, event_facts: &[EventFacts], offset: Option<u64>) -> bool {
    let facts =
        offset.and_then(|offset| topic.offsets.idx(offset)).and_then(|idx| event_facts.get(idx));
    facts.is_some_and(|facts| facts.done.or(facts.dead_letter).or(facts.cancelled).is_some())
}
