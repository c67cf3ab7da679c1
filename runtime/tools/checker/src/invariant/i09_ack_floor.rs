//! I9: a group's ack floor never decreases and never passes an unsettled event.
//!
//! For a user: a group's position is reliable in both directions. Events below it were handled or
//! are dead letters, and they are not handled again. It returns only to an event that had no handler.
//!
//! A lagging node reports an older floor, so floors are compared per node between its start and
//! stop; at the end at least one node must know the highest floor that was ever reported. A floor
//! may only pass events that were committed as settled, and events committed as handled must have a
//! finished handler. If a history does not show commits, a floor may only pass events whose
//! handlers succeeded or that were dead-lettered. Not checked if neither is shown.

use std::collections::BTreeMap;

use crate::facts::{Facts, SubscriptionFacts};
use crate::findings::{Breaks, Findings, Point};
use crate::history::HistoryEvent;
use crate::violation::Invariant;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    if !facts.line_kinds.floor && !facts.line_kinds.settled {
        return findings.not_checked(Invariant::I9, "nobody told floors or outcomes");
    }
    if !facts.line_kinds.started {
        return findings.not_checked(Invariant::I9, "no handler was seen");
    }
    if !facts.line_kinds.floor {
        findings.not_checked(Invariant::I9, "nobody told floors");
    }
    let mut sweep = Sweep {
        facts,
        breaks: Breaks::default(),
        of_life: BTreeMap::new(),
        last: BTreeMap::new(),
        covered: vec![0; facts.subscriptions.len()],
    };
    for (at, line) in facts.lines.iter().enumerate() {
        match &line.seen {
            HistoryEvent::Up { node }
            | HistoryEvent::Down { node, .. }
            | HistoryEvent::DiskLost { node } => {
                sweep.of_life.retain(|(of_node, _), _| of_node != node);
            }
            HistoryEvent::Floor { node, group, topic, floor } => {
                if let Some(subscription) = facts.subscription_of.get(&(*group, *topic)) {
                    sweep.floor(at, *node, *subscription, *floor);
                }
            }
            HistoryEvent::Settled { group, topic, first, n_events, is_dead: false } => {
                if let Some(subscription) = facts.subscription_of.get(&(*group, *topic)) {
                    sweep.settled(at, *subscription, *first, *n_events);
                }
            }
            _ => {}
        }
    }
    if facts.end.is_some() {
        sweep.at_the_end();
    }
    let breaks = sweep.breaks;
    findings.report(Invariant::I9, breaks);
}

struct Sweep<'a> {
    facts: &'a Facts<'a>,
    breaks: Breaks,
    /// For each node and subscription, the latest floor since the node started, with its line.
    of_life: BTreeMap<(u32, usize), (u64, usize)>,
    /// For each subscription and node, the latest and the highest floor of the whole run.
    last: BTreeMap<(usize, u32), (u64, (u64, usize))>,
    /// For each subscription, the offset below which all events are settled.
    covered: Vec<usize>,
}

impl Sweep<'_> {
    fn floor(&mut self, at: usize, node: u32, subscription_idx: usize, floor: u64) {
        let facts = self.facts;
        let Some(subscription) = facts.subscriptions.get(subscription_idx) else { return };
        let point = |lines| Point { event: None, place: Some((subscription.topic, floor)), lines };
        let group = subscription.group;
        let older = self.of_life.insert((node, subscription_idx), (floor, at));
        let place = facts.topics.get(subscription.topic).and_then(|topic| topic.offsets.idx(floor));
        let slot = place.and_then(|place| subscription.event_facts.get(place));
        if let Some((older, line)) = older
            && floor < older
            && !slot.is_some_and(|slot| slot.may_be_caught_up)
        {
            self.breaks.add(at, || {
                let what = format!("node {node} told floor {older} of group {group}, then {floor}");
                (point(vec![line]), what)
            });
        }
        let last = self.last.entry((subscription_idx, node)).or_insert((floor, (floor, at)));
        last.0 = floor;
        last.1 = last.1.max((floor, at));
        self.passes(at, subscription_idx, subscription, floor);
    }

    /// Checks that no event below the floor is unsettled.
    fn passes(
        &mut self,
        at: usize,
        subscription_idx: usize,
        subscription: &SubscriptionFacts,
        floor: u64,
    ) {
        let facts = self.facts;
        let Some(topic) = facts.topics.get(subscription.topic) else { return };
        let Some(covered) = self.covered.get_mut(subscription_idx) else { return };
        let node_read_it = topic.read.filter(|_| facts.end.is_some());
        if let Some((_, end)) = node_read_it.filter(|(_, end)| floor > *end) {
            self.breaks.add(at, || {
                let what = format!(
                    "the floor of group {} is {floor}, and the log ends at {end}",
                    subscription.group
                );
                (
                    Point {
                        event: None,
                        place: Some((subscription.topic, end)),
                        lines: Vec::new(),
                    },
                    what,
                )
            });
        }
        while *covered < topic.offset_facts.len() && topic.offsets.number(*covered) < floor {
            let event_facts = subscription.event_facts.get(*covered);
            let place = topic.offset_facts.get(*covered);
            let over = event_facts.and_then(|event_facts| {
                if facts.line_kinds.settled { event_facts.settled } else { event_facts.over_from() }
            });
            if over.is_some_and(|over| over < at)
                || place.is_some_and(|p| p.event.is_none())
                || event_facts.is_some_and(|slot| slot.may_be_caught_up)
            {
                *covered += 1;
                continue;
            }
            let offset = topic.offsets.number(*covered);
            let event = place.and_then(|place| place.event);
            let began = event_facts
                .and_then(|event_facts| facts.chain(event_facts.last).map(|h| h.line).next());
            self.breaks.add(at, || {
                let number = event.map_or(0, |event| facts.number(event));
                let what = format!(
                    "group {} passed offset {offset} (event {number}), which it had not settled: its floor was {floor}",
                    subscription.group
                );
                let lines = over.into_iter().chain(began).collect();
                (Point { event, place: Some((subscription.topic, offset)), lines }, what)
            });
            return;
        }
    }

    /// Checks that events that are settled as handled were handled before, or cancelled.
    fn settled(&mut self, at: usize, subscription: usize, first: u64, n_events: u64) {
        let facts = self.facts;
        let Some(subscription) = facts.subscriptions.get(subscription) else { return };
        let Some(topic) = facts.topics.get(subscription.topic) else { return };
        let start = topic.offsets.lower_bound(first);
        let end = topic.offsets.lower_bound(first.saturating_add(n_events)).max(start);
        let event_facts = subscription.event_facts.get(start..end).unwrap_or_default();
        let is_open = |(_, slot): &(usize, &crate::facts::EventFacts)| {
            slot.cancelled.is_none() && slot.done.is_none_or(|done| done > at)
        };
        let Some((idx, slot)) = event_facts.iter().enumerate().find(is_open) else { return };
        let place = topic.offset_facts.get(start + idx);
        let offset = topic.offsets.number(start + idx);
        let event = place.and_then(|place| place.event);
        self.breaks.add(at, || {
            let number = event.map_or(0, |event| facts.number(event));
            let what = format!(
                "group {} settled offset {offset} (event {number}) as handled, and no handler had succeeded",
                subscription.group
            );
            let lines = facts.chain(slot.last).map(|handling| handling.line).take(2).collect();
            (Point { event, place: Some((subscription.topic, offset)), lines }, what)
        });
    }

    /// Checks that at least one node still knows the highest floor.
    fn at_the_end(&mut self) {
        let facts = self.facts;
        for (idx, subscription) in facts.subscriptions.iter().enumerate() {
            let of_subscription = self.last.range((idx, 0)..=(idx, u32::MAX));
            let told = of_subscription.map(|(_, told)| *told);
            let newest = told.clone().map(|(newest, _)| newest).max();
            let greatest = told.map(|(_, greatest)| greatest).max();
            let (Some(newest), Some((greatest, line))) = (newest, greatest) else { continue };
            if newest < greatest {
                self.breaks.add(facts.end.unwrap_or(line), || {
                    let what = format!(
                        "group {} had floor {greatest}; at the end no node knows more than {newest}",
                        subscription.group
                    );
                    let place = Some((subscription.topic, newest));
                    (Point { event: None, place, lines: vec![line] }, what)
                });
            }
        }
    }
}
