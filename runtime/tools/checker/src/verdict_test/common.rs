//! Test histories: a small history to modify by hand, and a model that generates long histories.

pub(crate) mod model;

use crate::history::{HandlerOutcome, HistoryEvent, Installed, Line, RunInfo};
use crate::verdict::{Verdict, check};
use crate::violation::Invariant;

/// Topic, group and worker of the small history.
pub(crate) const TOPIC: u32 = 1;
pub(crate) const GROUP: u32 = 1;
pub(crate) const WORKER: u64 = 5;

/// A history under construction, with one line per millisecond.
#[derive(Clone, Debug)]
pub(crate) struct Story {
    pub(crate) seen: Vec<HistoryEvent>,
    /// Events by offset.
    log: Vec<u64>,
}

impl Story {
    /// Three nodes. Events 101 and 102 of key 7 and 103 of key 8 are published, acknowledged and
    /// handled on node 1; there is one fault; the final state of everything is recorded.
    pub(crate) fn healthy() -> Self {
        let mut story = Self::begin(3);
        for (event, key) in [(101, 7), (102, 7), (103, 8)] {
            story.acked(event, key);
        }
        for offset in 0..3 {
            story.handled(1, offset);
        }
        story.finish();
        story
    }

    pub(crate) fn begin(n_voters: u32) -> Self {
        let groups = vec![(GROUP, vec![TOPIC])];
        let run = RunInfo {
            seed: 1,
            n_voters,
            groups,
            attempts_max: 3,
            worker_in_flight_max: 2,
            acknowledged_min: 1,
            faults_min: 1,
            shows_removals_by_epoch: false,
            has_broker: false,
            has_batches: false,
            ..RunInfo::default()
        };
        let up = (1..=n_voters).map(|node| HistoryEvent::Up { node });
        Self { seen: [HistoryEvent::Run(run)].into_iter().chain(up).collect(), log: Vec::new() }
    }

    pub(crate) fn publish(&mut self, event: u64, key: u64) {
        let events = vec![(event, key)];
        let place = Some(event);
        self.seen.push(HistoryEvent::Publish {
            op: event,
            publisher: 1,
            events,
            topic: TOPIC,
            place,
        });
    }

    /// Published, durable on two disks, in all logs, acknowledged.
    pub(crate) fn acked(&mut self, event: u64, key: u64) {
        self.publish(event, key);
        self.stored(event);
        self.seen.push(HistoryEvent::Published { op: event, first: self.log.len() as u64 - 1 });
    }

    pub(crate) fn stored(&mut self, event: u64) {
        let first = self.log.len() as u64;
        self.log.push(event);
        self.seen.extend([1, 2].map(|node| HistoryEvent::Durable { node, event }));
        let placed = |node| HistoryEvent::Placed { node, topic: TOPIC, first, events: vec![event] };
        self.seen.extend((1..=3).map(placed));
    }

    pub(crate) fn started(&mut self, node: u32, offset: u64, attempt: u32) {
        let event = self.log[offset as usize];
        let key = if event == 103 { 8 } else { 7 };
        let group = GROUP;
        let worker = WORKER;
        let topic = TOPIC;
        let epoch = Some(1);
        let is_whole = true;
        self.seen.push(HistoryEvent::Started {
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
        });
    }

    pub(crate) fn ended(&mut self, node: u32, offset: u64, outcome: HandlerOutcome) {
        let group = GROUP;
        let worker = WORKER;
        let topic = TOPIC;
        self.seen.push(HistoryEvent::Ended { group, node, worker, topic, offset, outcome });
    }

    pub(crate) fn settled(&mut self, first: u64, n_events: u64, is_dead: bool) {
        let group = GROUP;
        let topic = TOPIC;
        self.seen.push(HistoryEvent::Settled { group, topic, first, n_events, is_dead });
    }

    pub(crate) fn handled(&mut self, node: u32, offset: u64) {
        self.started(node, offset, 1);
        self.ended(node, offset, HandlerOutcome::Done);
        self.settled(offset, 1, false);
    }

    pub(crate) fn dead_letter(&mut self, offset: u64, attempts: u32) {
        let group = GROUP;
        let topic = TOPIC;
        let event = self.log[offset as usize];
        let is_fatal = false;
        self.seen.push(HistoryEvent::DeadLetter {
            group,
            topic,
            offset,
            event,
            attempts,
            is_fatal,
        });
    }

    pub(crate) fn fault(&mut self, what: &str) {
        let what = what.to_owned();
        let node = Some(1);
        let installed = Installed::Yes;
        self.seen.push(HistoryEvent::Fault { what, impact: None, node, installed });
    }

    /// One fault, one more event, and all final reports.
    pub(crate) fn finish(&mut self) {
        self.fault("the link between nodes 1 and 3 was cut");
        self.seen.push(HistoryEvent::Healed);
        self.acked(199, 7);
        let end = self.log.len() as u64;
        self.handled(1, end - 1);
        for node in 1..=3 {
            let group = GROUP;
            let topic = TOPIC;
            let floor = end;
            self.seen.push(HistoryEvent::Floor { node, group, topic, floor });
            let leads = node == 1;
            let commit = 40;
            let applied = 40;
            let last = 40;
            self.seen.push(HistoryEvent::Status { node, term: 2, leads, commit, applied, last });
            self.seen.push(HistoryEvent::Digest { node, index: 40, digest: 0xfeed });
            for (offset, event) in self.log.iter().enumerate() {
                let offset = offset as u64;
                let event = *event;
                let is_whole = true;
                self.seen.push(HistoryEvent::Read { node, topic, offset, event, is_whole });
            }
            self.seen.push(HistoryEvent::ReadThrough { node, topic, start: 0, end });
        }
        self.seen.push(HistoryEvent::End);
    }

    /// Inserts a line before the first match.
    pub(crate) fn before(
        mut self,
        fits: impl Fn(&HistoryEvent) -> bool,
        line: HistoryEvent,
    ) -> Self {
        let at = self.at(fits);
        self.seen.insert(at, line);
        self
    }

    /// Modifies the first match.
    pub(crate) fn bend(
        mut self,
        fits: impl Fn(&HistoryEvent) -> bool,
        bend: impl FnOnce(&mut HistoryEvent),
    ) -> Self {
        let at = self.at(fits);
        bend(&mut self.seen[at]);
        self
    }

    /// Removes all matches.
    pub(crate) fn without(mut self, fits: impl Fn(&HistoryEvent) -> bool) -> Self {
        assert!(self.seen.iter().any(&fits), "a line to take out is there");
        self.seen.retain(|seen| !fits(seen));
        self
    }

    fn at(&self, fits: impl Fn(&HistoryEvent) -> bool) -> usize {
        self.seen.iter().position(fits).expect("a line that fits is there")
    }

    pub(crate) fn lines(&self) -> Vec<Line> {
        let line = |(at, seen): (usize, &HistoryEvent)| Line {
            at_us: at as u64 * 1000,
            seen: seen.clone(),
        };
        self.seen.iter().enumerate().map(line).collect()
    }

    pub(crate) fn verdict(&self) -> Verdict {
        check(&self.lines())
    }

    /// Asserts that exactly these invariants are violated, and prints the verdict.
    #[track_caller]
    pub(crate) fn breaks(&self, expected: &[Invariant]) {
        let verdict = self.verdict();
        let found: Vec<_> = verdict.violations.iter().map(|found| found.invariant).collect();
        assert_eq!(found, expected, "{verdict}");
        for violation in &verdict.violations {
            let text = violation.to_string();
            assert!(text.lines().count() <= 30, "a witness is short:\n{text}");
            println!("{text}");
        }
    }
}
