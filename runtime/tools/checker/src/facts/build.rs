//! Second pass: links calls with results, offsets with events, and groups with subscriptions.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::facts::dense_ids::DenseIds;
use crate::facts::late_starts::LateStarts;
use crate::facts::numbers::Numbers;
use crate::facts::{
    Call, CallResult, EventFacts, Facts, LineKinds, NodeLog, OffsetFacts, OrphanLine, Sent, Source,
    SubscriptionFacts, Topic,
};
use crate::history::{Event, HistoryEvent, Line, RunInfo, starvation};

/// Most entries (groups × offsets) of a history that is checked; more would not fit into memory.
const SLOTS_MAX: usize = 1 << 24;

/// Indexes a history.
pub(crate) fn facts(lines: &[Line]) -> Facts<'_> {
    let mut builder = Builder::new(lines);
    let mut at_us = 0;
    for (at, line) in lines.iter().enumerate() {
        if line.at_us < at_us {
            builder.stray(at, "is earlier than the line before it");
        }
        at_us = line.at_us;
        builder.line(at, &line.seen);
    }
    builder.finish()
}

/// A partly indexed history.
#[derive(Debug)]
pub(crate) struct Builder<'a> {
    pub(crate) facts: Facts<'a>,
    /// Handlings that may still run; cleaned up when half of them have ended.
    pub(crate) running: Vec<usize>,
    pub(crate) n_over: usize,
    pub(crate) late_starts: LateStarts,
    /// Events read from a log that is not completely read yet, by node and topic.
    reads: BTreeMap<(u32, usize), Vec<(usize, usize)>>,
    /// The idx of each log in the facts, by node and topic.
    log_of: BTreeMap<(u32, usize), usize>,
    n_slots: usize,
}

impl<'a> Builder<'a> {
    fn new(lines: &'a [Line]) -> Self {
        let Numbers { events, ops, topics: topic_names, offsets } = Numbers::of(lines);
        let topic = |(idx, offsets): (usize, DenseIds)| Topic {
            number: topic_names.number(idx) as u32,
            offset_facts: vec![OffsetFacts::default(); offsets.len()],
            offsets,
            read: None,
        };
        let no_call = Call {
            line: usize::MAX,
            topic: 0,
            publisher: 0,
            place: None,
            events: &[],
            result: CallResult::Open,
        };
        let facts = Facts {
            lines,
            calls: vec![no_call; ops.len()],
            sent: vec![Sent::default(); events.len()],
            topics: offsets.into_iter().enumerate().map(topic).collect(),
            ops,
            events,
            topic_names,
            ..Facts::default()
        };
        let reads = BTreeMap::new();
        let log_of = BTreeMap::new();
        Self {
            facts,
            running: Vec::new(),
            n_over: 0,
            late_starts: LateStarts::default(),
            reads,
            log_of,
            n_slots: 0,
        }
    }

    pub(crate) fn stray(&mut self, line: usize, why: &'static str) {
        self.facts.orphans.push(OrphanLine { line, why });
    }

    fn line(&mut self, at: usize, seen: &'a HistoryEvent) {
        match seen {
            HistoryEvent::Run(run) => self.run(at, run),
            HistoryEvent::Publish { op, publisher, events, topic, place } => {
                let topic = self.facts.topic(*topic).unwrap_or_default();
                let publisher = *publisher;
                let place = *place;
                let result = CallResult::Open;
                self.publish(at, *op, Call { line: at, topic, publisher, place, events, result });
            }
            HistoryEvent::Published { op, first } => self.published(at, *op, *first),
            HistoryEvent::Refused { op, .. } => self.refused(at, *op),
            HistoryEvent::Unknown { op, .. } => {
                if self.facts.call_of(*op).is_none() {
                    self.stray(at, "answers a call that was not made");
                }
            }
            HistoryEvent::Placed { topic, first, events, .. } => {
                let topic = self.facts.topic(*topic).unwrap_or_default();
                for (event, offset) in events.iter().zip(*first..=u64::MAX) {
                    self.holds(topic, offset, *event, Source::Log, at);
                }
            }
            HistoryEvent::Read { node, topic, offset, event, .. } => {
                let topic = self.facts.topic(*topic).unwrap_or_default();
                let held = self.holds(topic, *offset, *event, Source::Log, at);
                self.reads.entry((*node, topic)).or_default().extend(held);
            }
            HistoryEvent::ReadThrough { node, topic, start, end } => {
                self.read_through(at, *node, *topic, *start..*end);
            }
            HistoryEvent::DiskLost { .. } => {
                let is_lone = self.facts.run.is_some_and(|run| run.n_voters <= 1);
                self.facts.line_kinds.disks_lost |= is_lone;
            }
            HistoryEvent::Fault { .. } => self.facts.faults.push(at),
            HistoryEvent::Starved { .. } => self.facts.starvation = starvation(self.facts.lines),
            HistoryEvent::Healed => {
                self.facts.healed.get_or_insert(at);
            }
            HistoryEvent::End => {
                if at + 1 != self.facts.lines.len() {
                    self.stray(at, "is an end with lines behind it");
                }
                self.facts.end.get_or_insert(at);
            }
            _ => self.of_group(at, seen),
        }
        if let HistoryEvent::Floor { group, topic, floor, .. } = *seen
            && let Some(topic) = self.facts.topic(topic)
        {
            let highest = self.facts.floors.entry((group, topic)).or_default();
            *highest = floor.max(*highest);
        }
        self.note(seen);
    }

    /// Records which kinds of lines exist.
    fn note(&mut self, seen: &HistoryEvent) {
        let line_kinds: &mut LineKinds = &mut self.facts.line_kinds;
        match seen {
            HistoryEvent::Settled { .. } => line_kinds.settled = true,
            HistoryEvent::Durable { .. } => line_kinds.durable = true,
            HistoryEvent::Floor { .. } => line_kinds.floor = true,
            HistoryEvent::Digest { .. } => line_kinds.digest = true,
            HistoryEvent::Status { .. } => line_kinds.status = true,
            HistoryEvent::Started { .. } => line_kinds.started = true,
            _ => {}
        }
    }

    fn run(&mut self, at: usize, run: &'a RunInfo) {
        if at > 0 || self.facts.run.is_some() {
            return self.stray(at, "begins a run that has begun");
        }
        self.facts.run = Some(run);
        if run.shows_removals_by_epoch {
            let member_epoch = |line: &Line| match line.seen {
                HistoryEvent::Started { group, node, epoch, .. } => Some((group, node, epoch?)),
                _ => None,
            };
            self.facts.member_epochs.extend(self.facts.lines.iter().filter_map(member_epoch));
        }
        for (group, topic) in
            run.groups.iter().flat_map(|(g, topics)| topics.iter().map(|t| (*g, *t)))
        {
            let subscription = self.subscription(group, topic);
            if let Some(subscription) =
                subscription.and_then(|idx| self.facts.subscriptions.get_mut(idx))
            {
                subscription.is_planned = true;
            }
        }
    }

    fn publish(&mut self, at: usize, op: u64, call: Call<'a>) {
        let Some(idx) = self.facts.ops.idx(op) else { return };
        let Some(entry) = self.facts.calls.get_mut(idx) else { return };
        if entry.line != usize::MAX {
            return self.stray(at, "makes a call that was made");
        }
        *entry = call;
        for (event, key) in call.events {
            let event = self.facts.events.idx(*event);
            let Some(sent) = event.and_then(|idx| self.facts.sent.get_mut(idx)) else { continue };
            sent.n_calls += 1;
            if sent.call.is_none() {
                sent.call = Some(idx);
                sent.topic = call.topic;
                sent.key = *key;
            }
        }
    }

    fn published(&mut self, at: usize, op: u64, first: u64) {
        let idx = self.facts.ops.idx(op);
        let call = idx.and_then(|idx| self.facts.calls.get_mut(idx));
        let Some(call) = call.filter(|call| call.line != usize::MAX) else {
            return self.stray(at, "answers a call that was not made");
        };
        match call.result {
            CallResult::Refused { .. } => return self.stray(at, "answers a call that was refused"),
            // Repeated results are checked by I4.
            CallResult::Stored { .. } => return,
            CallResult::Open => call.result = CallResult::Stored { line: at, first },
        }
        let topic = call.topic;
        let events = call.events;
        for ((event, _), offset) in events.iter().zip(first..=u64::MAX) {
            self.holds(topic, offset, *event, Source::Publisher, at);
            let event = self.facts.events.idx(*event);
            if let Some(sent) = event.and_then(|idx| self.facts.sent.get_mut(idx)) {
                sent.acked.get_or_insert((at, offset));
            }
        }
    }

    fn refused(&mut self, at: usize, op: u64) {
        let idx = self.facts.ops.idx(op);
        let call = idx.and_then(|idx| self.facts.calls.get_mut(idx));
        let Some(call) = call.filter(|call| call.line != usize::MAX) else {
            return self.stray(at, "answers a call that was not made");
        };
        if call.result != CallResult::Open {
            return self.stray(at, "answers a call that was answered");
        }
        call.result = CallResult::Refused { line: at };
        for (event, _) in call.events {
            let event = self.facts.events.idx(*event);
            if let Some(sent) = event.and_then(|idx| self.facts.sent.get_mut(idx)) {
                sent.n_refused += 1;
            }
        }
    }

    /// Records that an offset holds an event, and returns the idx of both.
    pub(crate) fn holds(
        &mut self,
        topic: usize,
        offset: u64,
        event: Event,
        source: Source,
        line: usize,
    ) -> Option<(usize, usize)> {
        let event = self.facts.events.idx(event)?;
        let topic = self.facts.topics.get_mut(topic)?;
        let idx = topic.offsets.idx(offset)?;
        let offset_facts = topic.offset_facts.get_mut(idx)?;
        if offset_facts.source < source {
            offset_facts.event = Some(event);
            offset_facts.source = source;
            offset_facts.line = line;
        }
        Some((idx, event))
    }

    fn read_through(&mut self, at: usize, node: u32, topic: u32, offsets: Range<u64>) {
        let topic = self.facts.topic(topic).unwrap_or_default();
        let reads = self.reads.remove(&(node, topic)).unwrap_or_default();
        let Range { start, end } = offsets;
        let log = NodeLog { node, topic, start, end, line: at, reads };
        match self.log_of.get(&(node, topic)).and_then(|idx| self.facts.logs.get_mut(*idx)) {
            Some(older) => *older = log,
            None => {
                self.log_of.insert((node, topic), self.facts.logs.len());
                self.facts.logs.push(log);
            }
        }
    }

    /// The subscription of a group to a topic.
    pub(crate) fn subscription(&mut self, group: u32, topic_number: u32) -> Option<usize> {
        if let Some(idx) = self.facts.subscription_of.get(&(group, topic_number)) {
            return Some(*idx);
        }
        let topic = self.facts.topic(topic_number)?;
        let n_places = self.facts.topics.get(topic)?.offset_facts.len();
        if self.n_slots + n_places > SLOTS_MAX {
            return None;
        }
        self.n_slots += n_places;
        let idx = self.facts.subscriptions.len();
        let event_facts = vec![EventFacts::default(); n_places];
        self.facts.subscriptions.push(SubscriptionFacts {
            group,
            topic,
            is_planned: false,
            event_facts,
        });
        self.facts.subscription_of.insert((group, topic_number), idx);
        Some(idx)
    }

    fn finish(mut self) -> Facts<'a> {
        // Some writers record the range first and its content later.
        for ((node, topic), reads) in std::mem::take(&mut self.reads) {
            let idx = self.log_of.get(&(node, topic));
            let log = idx.and_then(|idx| self.facts.logs.get_mut(*idx));
            if let Some(log) = log.filter(|log| log.reads.is_empty()) {
                log.reads = reads;
            }
        }
        for log in &self.facts.logs {
            let Some(topic) = self.facts.topics.get_mut(log.topic) else { continue };
            let (start, end) = topic.read.unwrap_or((log.start, log.end));
            topic.read = Some((start.min(log.start), end.max(log.end)));
            for (offset_facts, event) in &log.reads {
                let Some(offset_facts) = topic.offset_facts.get_mut(*offset_facts) else {
                    continue;
                };
                offset_facts.is_final |= offset_facts.event == Some(*event);
            }
        }
        let Facts { topics, sent, .. } = &mut self.facts;
        for (idx, topic) in topics.iter_mut().enumerate() {
            link_keys(idx, topic, sent);
        }
        self.infer_ignored();
        self.give_up();
        self.facts
    }
}

/// Records each event's offset, and each offset's predecessor with the same key.
fn link_keys(topic_idx: usize, topic: &mut Topic, sent: &mut [Sent]) {
    let Topic { offset_facts, offsets, read, .. } = topic;
    let is_in_log = |idx: usize, facts: &OffsetFacts| {
        let was_read = read.is_some_and(|(start, _)| offsets.number(idx) >= start);
        facts.source == Source::Log || !was_read
    };
    let mut keys = Vec::with_capacity(offset_facts.len());
    for facts in offset_facts.iter() {
        let event = facts.event.and_then(|event| sent.get_mut(event));
        let Some(event) = event.filter(|event| event.topic == topic_idx) else { continue };
        keys.push(event.key);
        event.n_places += u32::from(facts.source == Source::Log);
    }
    let keys = DenseIds::of(keys);
    let mut last_of_key = vec![None; keys.len()];
    for (idx, facts) in offset_facts.iter_mut().enumerate() {
        let event = facts.event.and_then(|event| sent.get_mut(event));
        let event = event.filter(|event| event.call.is_some() && event.topic == topic_idx);
        let Some(event) = event.filter(|_| is_in_log(idx, facts)) else { continue };
        event.place.get_or_insert(idx);
        let last = keys.idx(event.key).and_then(|key| last_of_key.get_mut(key));
        facts.prev_of_key = last.and_then(|last| last.replace(idx));
    }
}
