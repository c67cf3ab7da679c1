//! Which events a process may have had in flight when it ended: the bound for duplicates.
//!
//! Only events of the history are known here. A topic can also have other events, and
//! events without a handler, so a count of settled events does not say how many of ours are settled.

use std::collections::{BTreeMap, BTreeSet};

/// A group's subscription to a topic, by their numbers in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subscription {
    pub(super) group: u32,
    pub(super) topic: u32,
}

/// The position of a group on a topic, as a node reported it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Position {
    /// All events below this offset are settled.
    pub(super) floor: u64,
    /// The next offset of the topic.
    pub(super) end: u64,
    /// Unsettled events between `floor` and `end`.
    pub(super) lag: u64,
}

#[derive(Debug, Default)]
pub(super) struct InFlight {
    /// The offsets that the current process of each node has started, from the floor on.
    started: BTreeMap<(u32, Subscription), BTreeSet<u64>>,
    /// The most advanced position that any node has reported.
    positions: BTreeMap<Subscription, Position>,
}

impl InFlight {
    pub(super) fn start(&mut self, node: u32, subscription: Subscription, offset: u64) {
        self.started.entry((node, subscription)).or_default().insert(offset);
    }

    pub(super) fn report(&mut self, subscription: Subscription, position: Position) {
        let n_settled = |position: Position| position.end.saturating_sub(position.lag);
        let known = self.positions.entry(subscription).or_default();
        if n_settled(position) >= n_settled(*known) {
            *known = position;
        }
        for (_, offsets) in self.started.iter_mut().filter(|((_, of), _)| *of == subscription) {
            *offsets = offsets.split_off(&known.floor);
        }
    }

    /// Records that the process of this node has ended. Returns how many of its events may be unsettled.
    pub(super) fn end_process(&mut self, node: u32) -> u64 {
        let mut n_events = 0;
        for ((_, subscription), offsets) in
            self.started.iter_mut().filter(|((of, _), _)| *of == node)
        {
            let Position { floor, end, lag } =
                self.positions.get(subscription).copied().unwrap_or_default();
            let n_reported = offsets.range(floor.min(end)..end).count() as u64;
            n_events += n_reported.min(lag) + offsets.range(end..).count() as u64;
            offsets.clear();
        }
        n_events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUBSCRIPTION: Subscription = Subscription { group: 1, topic: 1 };

    /// Node 1 starts the even offsets below 100; the odd offsets are events that its service
    /// emitted.
    fn bound(position: Position) -> u64 {
        let mut in_flight = InFlight::default();
        (0..100).step_by(2).for_each(|offset| in_flight.start(1, SUBSCRIPTION, offset));
        in_flight.start(2, SUBSCRIPTION, 100);
        in_flight.report(SUBSCRIPTION, position);
        in_flight.report(SUBSCRIPTION, Position { floor: 0, end: 10, lag: 10 });
        let n_events = in_flight.end_process(1);
        assert_eq!(in_flight.end_process(1), 0, "the next process has started nothing");
        n_events
    }

    /// The bound must include every event that may come again, and no event that certainly does not.
    #[test]
    fn only_events_of_the_process_that_may_be_unsettled_count() {
        assert_eq!(bound(Position { floor: 92, end: 200, lag: 108 }), 4);
        assert_eq!(bound(Position { floor: 100, end: 101, lag: 1 }), 0);
        // One old event is retried, and two were started after the report.
        assert_eq!(bound(Position { floor: 4, end: 96, lag: 1 }), 3);
    }
}
