//! The events that a run does not publish itself: those of a user's load, of handlers, of outboxes and of timers.
//!
//! The journals name such an event only by its position and its id. Its key and its cause are known once the logs are
//! read, at the end of the run. So its lines are held back until then, and enter the history with their own times. From
//! there on, the checker judges it like any other event.
//!
//! Nobody sees the moment at which the event is published. But an emitted event cannot be in the log before the handler
//! of its cause has started, and neither can the later events of its topic. This bound orders a saga across its topics.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use tidings::api::EventInfo;
use tidings_actors::telemetry::handler_journal::{HandlerStep, JournalEntry};
use tidings_checker::history::{Event, HistoryEvent, Key, Line, PROGRAMS};
use tidings_types::layout::headers::{CAUSE, SOURCE};

use crate::harness::in_flight::Subscription;
use crate::harness::workload::key_of;

/// The number of the first event. No workload has this many.
const FIRST_NUMBER: Event = 1_000_000_000_000;
/// The most events in one line of the history.
pub(super) const LINE_EVENTS_MAX: usize = 10_000;

/// Collects these events during a run. All times are by the clock of the journals.
#[derive(Debug, Default)]
pub(super) struct ProgramEvents {
    /// The subscriptions of the history, each with its ack floor at the start of the load.
    first_floors: BTreeMap<Subscription, u64>,
    numbers: BTreeMap<Identity, Event>,
    /// The events that the log of any node has.
    stored: BTreeMap<Event, Stored>,
    /// The events that the groups of the history have started, also those of the workload.
    causes: BTreeMap<Emitter, Cause>,
    /// For each topic, the offset below which all groups have settled it.
    ends: BTreeMap<u32, u64>,
    retained: BTreeMap<u32, Retained>,
    held: Vec<Line>,
}

/// What identifies an event. If a handler gets another event than the log has at that offset, they have different
/// identities.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    topic: u32,
    offset: u64,
    id: String,
}

#[derive(Debug)]
struct Stored {
    kind: String,
    /// The key, or `None` for an event without an order.
    key: Option<Key>,
    emitter: Option<Emitter>,
    /// A hash of the whole event, as the first node has returned it.
    digest: u64,
}

/// A group, and the id of an event that it has handled.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Emitter {
    group: String,
    cause: String,
}

#[derive(Debug)]
struct Cause {
    first_start_us: u64,
    /// Topic and offset. Publishers can use an id again.
    positions: BTreeSet<(String, u64)>,
}

/// The part of a topic that the nodes still have.
#[derive(Clone, Copy, Debug, Default)]
struct Retained {
    start: u64,
    is_compacted: bool,
}

/// An event as the history has it.
#[derive(Clone, Copy, Debug)]
struct Recorded {
    event: Event,
    key: Key,
}

/// The result of [`ProgramEvents::finish`].
#[derive(Debug, Default)]
pub(super) struct Finished {
    /// The lines for the history, in no order.
    pub(super) lines: Vec<Line>,
    /// For each group, the deliveries whose events came after the drain, or are no longer retained.
    pub(super) n_left_out: BTreeMap<u32, u64>,
}

impl ProgramEvents {
    /// Adds a subscription to the history. The group need not have got the events below `floor`, which may be older
    /// than its subscription.
    pub(super) fn add_subscription(&mut self, subscription: Subscription, floor: u64) {
        self.first_floors.insert(subscription, floor);
    }

    pub(super) fn has_subscription(&self, subscription: Subscription) -> bool {
        self.first_floors.contains_key(&subscription)
    }

    /// The number of an event, for the lines that are [held](Self::hold).
    pub(super) fn number(&mut self, topic: u32, offset: u64, id: &str) -> Event {
        let next = FIRST_NUMBER + self.numbers.len() as u64;
        *self.numbers.entry(Identity { topic, offset, id: as_word(id) }).or_insert(next)
    }

    /// Keeps a line about one of these events until the end. The key in the line does not matter.
    pub(super) fn hold(&mut self, at_us: u64, seen: HistoryEvent) {
        self.held.push(Line { at_us, seen });
    }

    /// Remembers the start of a handler, which may emit events.
    pub(super) fn note_cause(&mut self, entry: &JournalEntry) {
        let HandlerStep::Start { id, .. } = &entry.step else { return };
        let emitter = Emitter { group: entry.group.clone(), cause: id.clone() };
        let new = || Cause { first_start_us: entry.at_us, positions: BTreeSet::new() };
        let cause = self.causes.entry(emitter).or_insert_with(new);
        cause.first_start_us = cause.first_start_us.min(entry.at_us);
        cause.positions.insert((entry.topic.clone(), entry.offset));
    }

    /// Leaves out the events from this ack floor on. Timers and tasks never stop, so a topic has no last event.
    pub(super) fn end_topic_at(&mut self, topic: u32, floor: u64) {
        let end = self.ends.entry(topic).or_insert(floor);
        *end = floor.min(*end);
    }

    /// Records that a node has returned an event of its log.
    pub(super) fn read(&mut self, at_us: u64, node: u32, topic: u32, info: &EventInfo) {
        let event = self.number(topic, info.offset, &info.id);
        let read = Stored::of(info);
        let digest = read.digest;
        let is_whole = self.stored.entry(event).or_insert(read).digest == digest;
        self.hold(at_us, HistoryEvent::Read { node, topic, offset: info.offset, event, is_whole });
    }

    /// Records that a node has returned all events of a topic, from `start` on.
    pub(super) fn read_through(&mut self, topic: u32, start: u64, is_compacted: bool) {
        let retained = self.retained.entry(topic).or_default();
        retained.start = retained.start.max(start);
        retained.is_compacted |= is_compacted;
    }

    /// Returns all lines about these events. `may_ignore` tells whether a group may settle an event of a type without
    /// a line in its journal.
    pub(super) fn finish(mut self, may_ignore: impl Fn(Subscription, &str) -> bool) -> Finished {
        let held = std::mem::take(&mut self.held);
        let mut finished = Finished::default();
        let recorded = self.publish(&mut finished.lines);
        self.name_ignorable(&recorded, may_ignore, &mut finished.lines);
        let is_recorded = |(_, number): &(&Identity, &Event)| recorded.contains_key(*number);
        let positions: BTreeSet<_> =
            self.numbers.iter().filter(is_recorded).map(|(it, _)| (it.topic, it.offset)).collect();
        for mut line in held {
            let is_kept = match &mut line.seen {
                HistoryEvent::Started { group, event, key, .. } => {
                    let Some(found) = recorded.get(event) else {
                        *finished.n_left_out.entry(*group).or_default() += 1;
                        continue;
                    };
                    *event = found.event;
                    *key = found.key;
                    true
                }
                HistoryEvent::Read { event, .. } | HistoryEvent::DeadLetter { event, .. } => {
                    let Some(found) = recorded.get(event) else { continue };
                    *event = found.event;
                    true
                }
                HistoryEvent::Ended { topic, offset, .. }
                | HistoryEvent::Ignored { topic, offset, .. } => {
                    positions.contains(&(*topic, *offset))
                }
                other => unreachable!("{other:?} is about no event"),
            };
            if is_kept {
                finished.lines.push(line);
            }
        }
        finished
    }

    /// Adds a publish for each event that can be judged, and returns these events by their numbers.
    fn publish(&self, lines: &mut Vec<Line>) -> BTreeMap<Event, Recorded> {
        let mut recorded = BTreeMap::new();
        let mut not_before_us = BTreeMap::<u32, u64>::new();
        let mut emitted = BTreeMap::new();
        // In the order of their offsets.
        for (identity, &number) in &self.numbers {
            let stored = self.stored.get(&number);
            if !self.can_judge(identity, stored.is_some()) {
                continue;
            }
            let topic = identity.topic;
            let own =
                Recorded { event: number, key: stored.and_then(|it| it.key).unwrap_or(number) };
            let at_us = not_before_us.entry(topic).or_default();
            let emitter = stored.and_then(|it| it.emitter.as_ref());
            let mut first = own;
            if let Some((emitter, cause)) = emitter.and_then(|it| self.causes.get_key_value(it)) {
                *at_us = (cause.first_start_us + 1).max(*at_us);
                // One event emits an id once, so a second copy is the same event, stored twice.
                if cause.positions.len() == 1 {
                    first = *emitted.entry((topic, &identity.id, emitter)).or_insert(own);
                }
            }
            recorded.insert(number, first);
            if first.event == number {
                let events = vec![(number, own.key)];
                let seen = HistoryEvent::Publish {
                    op: number,
                    publisher: PROGRAMS,
                    events,
                    topic,
                    place: None,
                };
                lines.push(Line { at_us: *at_us, seen });
            }
        }
        recorded
    }

    /// An event that was delivered and is in no log is lost, unless retention or compaction can have deleted it.
    fn can_judge(&self, identity: &Identity, is_stored: bool) -> bool {
        let Identity { topic, offset, .. } = identity;
        let Some((retained, end)) = self.retained.get(topic).zip(self.ends.get(topic)) else {
            return false;
        };
        (retained.start..*end).contains(offset) && (is_stored || !retained.is_compacted)
    }

    fn name_ignorable(
        &self,
        recorded: &BTreeMap<Event, Recorded>,
        may_ignore: impl Fn(Subscription, &str) -> bool,
        lines: &mut Vec<Line>,
    ) {
        for (&subscription, &first_floor) in &self.first_floors {
            let Subscription { group, topic } = subscription;
            let of_topic = self.numbers.iter().filter(|(identity, _)| identity.topic == topic);
            let ignorable = of_topic.filter_map(|(identity, number)| {
                let kind = &self.stored.get(number)?.kind;
                let is_ignorable = identity.offset < first_floor || may_ignore(subscription, kind);
                Some(recorded.get(number).filter(|_| is_ignorable)?.event)
            });
            for events in Vec::from_iter(ignorable).chunks(LINE_EVENTS_MAX) {
                let seen = HistoryEvent::Ignorable { group, events: events.to_vec() };
                lines.push(Line { at_us: 0, seen });
            }
        }
    }
}

impl Stored {
    fn of(info: &EventInfo) -> Self {
        let header =
            |name| info.headers.iter().find(|(own, _)| own == name).map(|(_, value)| value);
        let emitter = header(SOURCE).zip(header(CAUSE));
        let data = info.data.as_ref().map(|data| data.get());
        let mut hasher = DefaultHasher::new();
        (&info.kind, &info.key, &info.time, &info.headers, data, &info.data_base64)
            .hash(&mut hasher);
        Self {
            kind: info.kind.clone(),
            key: info.key.as_deref().map(key_of),
            emitter: emitter
                .map(|(group, cause)| Emitter { group: group.clone(), cause: as_word(cause) }),
            digest: hasher.finish(),
        }
    }
}

/// An id as the journals write it.
fn as_word(id: &str) -> String {
    id.replace(char::is_whitespace, "_")
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tidings_checker::history::{HandlerOutcome, RunInfo};
    use tidings_checker::verdict::{Verdict, check};
    use tidings_checker::violation::Invariant::{self, I1, I2, I4, I7, I8, I12, I13};

    use super::*;

    const ORDERS: u32 = 1;
    const INVOICES: u32 = 2;
    const BILLING: u32 = 1;
    const MAIL: u32 = 2;

    /// Topic, offset and id. All events have the same key.
    type Position = (u32, u64, &'static str);

    const ORDER: Position = (ORDERS, 0, "order");
    const CANCEL: Position = (ORDERS, 1, "cancel");
    /// The group `billing` emits it for the order.
    const INVOICE: Position = (INVOICES, 0, "invoice");
    const LOG: [Position; 3] = [ORDER, CANCEL, INVOICE];

    /// The handler calls of a healthy run, in their order. `billing` reads the orders, and `mail` reads both topics.
    const CALLS: [(u32, Position); 5] =
        [(BILLING, ORDER), (BILLING, CANCEL), (MAIL, ORDER), (MAIL, CANCEL), (MAIL, INVOICE)];

    fn info((topic, offset, id): Position, data: u32) -> EventInfo {
        let headers = if topic == INVOICES {
            json!([[CAUSE, "order"], [SOURCE, "billing"]])
        } else {
            json!([])
        };
        let event = json!({"offset": offset, "id": id, "type": "a.v1", "key": "k", "time": "", "data": data, "headers": headers});
        serde_json::from_str(&event.to_string()).unwrap()
    }

    /// Runs the calls, and then reads the logs of two nodes.
    fn run(calls: &[(u32, Position)], logs: [&[Position]; 2]) -> ProgramEvents {
        let mut events = ProgramEvents::default();
        for (group, topic) in [(BILLING, ORDERS), (MAIL, ORDERS), (MAIL, INVOICES)] {
            events.add_subscription(Subscription { group, topic }, 0);
        }
        for (at_us, &(group, (topic, offset, id))) in (10..).step_by(10).zip(calls) {
            let name = if group == BILLING { "billing" } else { "mail" }.to_owned();
            let step = HandlerStep::Start { id: id.to_owned(), attempt: 1, fence: 1 };
            events.note_cause(&JournalEntry {
                at_us,
                group: name,
                worker: 1,
                topic: topic.to_string(),
                offset,
                step,
            });
            let event = events.number(topic, offset, id);
            let node = 1;
            let worker = group.into();
            let outcome = HandlerOutcome::Done;
            let key = 0;
            let is_whole = true;
            let attempt = 1;
            let epoch = None;
            let started = HistoryEvent::Started {
                group,
                node,
                worker,
                topic,
                offset,
                event,
                key,
                is_whole,
                attempt,
                epoch,
            };
            events.hold(at_us, started);
            events.hold(
                at_us + 5,
                HistoryEvent::Ended { group, node, worker, topic, offset, outcome },
            );
        }
        for (node, log) in (1..).zip(logs) {
            log.iter()
                .for_each(|&position| events.read(1_000, node, position.0, &info(position, 1)));
        }
        for topic in [ORDERS, INVOICES] {
            events.end_topic_at(topic, 2);
            events.read_through(topic, 0, false);
        }
        events
    }

    fn judge(events: ProgramEvents) -> Verdict {
        let groups = vec![(BILLING, vec![ORDERS]), (MAIL, vec![ORDERS, INVOICES])];
        let run = RunInfo { n_voters: 2, groups, acknowledged_min: 1, ..RunInfo::default() };
        let mut lines = vec![Line { at_us: 0, seen: HistoryEvent::Run(run) }];
        lines.extend(events.finish(|_, _| false).lines);
        for (node, topic) in [(1, ORDERS), (1, INVOICES), (2, ORDERS), (2, INVOICES)] {
            lines.push(Line {
                at_us: 2_000,
                seen: HistoryEvent::ReadThrough { node, topic, start: 0, end: 2 },
            });
        }
        lines.push(Line { at_us: 3_000, seen: HistoryEvent::End });
        lines.sort_by_key(|line| line.at_us);
        check(&lines)
    }

    #[track_caller]
    fn assert_violates(events: ProgramEvents, invariant: Invariant) {
        let verdict = judge(events);
        assert!(verdict.violation(invariant).is_some(), "{verdict}");
    }

    #[test]
    fn a_healthy_saga_is_valid() {
        let verdict = judge(run(&CALLS, [&LOG; 2]));
        assert!(verdict.is_valid(), "{verdict}");
        assert_eq!(
            (verdict.stats.from_programs, verdict.stats.unknown, verdict.stats.delivered),
            (3, 0, 5)
        );
    }

    #[test]
    fn an_emitted_event_that_a_group_or_a_log_loses_is_a_violation() {
        assert_violates(run(&CALLS[..4], [&LOG; 2]), I1);
        assert_violates(run(&CALLS[..4], [&LOG; 2]), I12);
        assert_violates(run(&CALLS, [&LOG, &LOG[..2]]), I1);
        assert_violates(run(&CALLS, [&LOG[..2]; 2]), I7);
    }

    #[test]
    fn an_event_that_overtakes_its_predecessor_or_its_cause_is_a_violation() {
        let mut in_one_topic = CALLS;
        in_one_topic.swap(2, 3);
        assert_violates(run(&in_one_topic, [&LOG; 2]), I8);
        let mut before_its_cause = CALLS;
        before_its_cause[2..].rotate_right(1);
        assert_violates(run(&before_its_cause, [&LOG; 2]), I8);
    }

    /// The cancellation was stored at an unknown time, so it may have come after the invoice.
    #[test]
    fn events_whose_order_the_history_does_not_show_may_come_in_any_order() {
        let mut calls = CALLS;
        calls.swap(3, 4);
        assert!(judge(run(&calls, [&LOG; 2])).is_valid());
    }

    #[test]
    fn an_emitted_event_that_is_repeated_or_stored_twice_is_a_violation() {
        let with = |call| [CALLS.as_slice(), &[call]].concat();
        assert_violates(run(&with((MAIL, INVOICE)), [&LOG; 2]), I13);
        let copy = (INVOICES, 1, "invoice");
        assert_violates(run(&with((MAIL, copy)), [&[ORDER, CANCEL, INVOICE, copy]; 2]), I4);
    }

    #[test]
    fn an_event_that_differs_between_nodes_is_a_violation() {
        let mut events = run(&CALLS, [&LOG, &LOG[..2]]);
        events.read(1_000, 2, INVOICES, &info(INVOICE, 2));
        assert_violates(events, I2);
    }

    #[test]
    fn events_after_the_drain_and_compacted_events_are_left_out() {
        let mut unsettled = run(&CALLS[..4], [&LOG; 2]);
        unsettled.end_topic_at(INVOICES, 0);
        assert!(judge(unsettled).is_valid());
        let mut compacted = run(&CALLS, [&LOG[..2]; 2]);
        compacted.read_through(INVOICES, 0, true);
        assert_eq!(compacted.finish(|_, _| false).n_left_out, [(MAIL, 1)].into());
    }
}
