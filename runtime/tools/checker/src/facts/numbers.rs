//! First pass: collects all numbers in the lines, to map them to dense indexes.

use std::collections::BTreeMap;

use crate::facts::dense_ids::DenseIds;
use crate::history::{HistoryEvent, Line};

/// All numbers in a history.
#[derive(Debug)]
pub(crate) struct Numbers {
    pub(crate) events: DenseIds,
    pub(crate) ops: DenseIds,
    pub(crate) topics: DenseIds,
    /// Offsets by topic idx.
    pub(crate) offsets: Vec<DenseIds>,
}

#[derive(Default)]
struct Sweep {
    events: Vec<u64>,
    ops: Vec<u64>,
    offsets: BTreeMap<u32, Vec<u64>>,
    /// Topic and number of events, by call.
    calls: Vec<(u64, u32, u64)>,
    told: Vec<(u64, u64)>,
}

impl Numbers {
    pub(crate) fn of(lines: &[Line]) -> Self {
        let mut sweep = Sweep::default();
        for line in lines {
            sweep.line(&line.seen);
        }
        let ops = DenseIds::of(sweep.ops);
        let mut by_op = vec![None; ops.len()];
        for (op, topic, n_events) in sweep.calls {
            if let Some(entry) = ops.idx(op).and_then(|idx| by_op.get_mut(idx)) {
                *entry = Some((topic, n_events));
            }
        }
        for (op, first) in sweep.told {
            let call = ops.idx(op).and_then(|idx| by_op.get(idx).copied().flatten());
            let Some((topic, n_events)) = call else { continue };
            let offsets = sweep.offsets.entry(topic).or_default();
            offsets.extend((0..n_events).filter_map(|i| first.checked_add(i)));
        }
        let topics = DenseIds::of(sweep.offsets.keys().map(|topic| u64::from(*topic)).collect());
        let offsets = sweep.offsets.into_values().map(DenseIds::of).collect();
        Self { events: DenseIds::of(sweep.events), ops, topics, offsets }
    }
}

impl Sweep {
    fn line(&mut self, seen: &HistoryEvent) {
        match seen {
            HistoryEvent::Run(run) => {
                for topic in run.groups.iter().flat_map(|(_, topics)| topics) {
                    self.offsets.entry(*topic).or_default();
                }
            }
            HistoryEvent::Publish { op, events, topic, .. } => {
                self.ops.push(*op);
                self.events.extend(events.iter().map(|(event, _)| *event));
                self.offsets.entry(*topic).or_default();
                self.calls.push((*op, *topic, events.len() as u64));
            }
            HistoryEvent::Published { op, first } => self.told.push((*op, *first)),
            HistoryEvent::Durable { event, .. } => self.events.push(*event),
            HistoryEvent::Placed { topic, first, events, .. } => {
                self.events.extend(events);
                let offsets = self.offsets.entry(*topic).or_default();
                let n_events = events.len() as u64;
                offsets.extend((0..n_events).filter_map(|i| first.checked_add(i)));
            }
            HistoryEvent::Started { topic, offset, event, .. }
            | HistoryEvent::Read { topic, offset, event, .. }
            | HistoryEvent::DeadLetter { topic, offset, event, .. } => {
                self.events.push(*event);
                self.offsets.entry(*topic).or_default().push(*offset);
            }
            HistoryEvent::Settled { topic, .. }
            | HistoryEvent::Floor { topic, .. }
            | HistoryEvent::Ended { topic, .. }
            | HistoryEvent::ReadThrough { topic, .. } => {
                self.offsets.entry(*topic).or_default();
            }
            _ => {}
        }
    }
}
