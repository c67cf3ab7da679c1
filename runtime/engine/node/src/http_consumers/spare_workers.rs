//! The [spare workers](WorkerId::is_spare) of a consumer, which take the events that return after a hand-over.
//!
//! One of them is always idle. Each takes a single event, and is then stopped.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tidings_types::id::WorkerId;

use crate::http_consumers::resize::{Resize, SURPLUS_WAIT};

/// The default has no workers, and starts none.
#[derive(Debug, Default)]
pub(super) struct SpareWorkers {
    /// The id of the next worker; `None` if the client cannot resume events.
    next: Option<WorkerId>,
    idle: Option<WorkerId>,
    /// The workers whose event waits for a request, and since when. Oldest first.
    offers: VecDeque<(WorkerId, Duration)>,
    busy: BTreeSet<WorkerId>,
    finished: Vec<WorkerId>,
}

impl SpareWorkers {
    pub(super) fn enabled() -> Self {
        Self { next: Some(WorkerId::FIRST_SPARE), ..Self::default() }
    }

    /// The worker that has no event.
    pub(super) const fn idle(&self) -> Option<WorkerId> {
        self.idle
    }

    pub(super) fn has_leases(&self) -> bool {
        !self.busy.is_empty()
    }

    pub(super) fn offer(&mut self, worker: WorkerId, now: Duration) {
        if self.idle.take_if(|idle| *idle == worker).is_some() {
            self.offers.push_back((worker, now));
        }
    }

    pub(super) fn oldest_offer(&self) -> Option<WorkerId> {
        self.offers.front().map(|&(worker, _)| worker)
    }

    /// Takes the oldest offer. Returns whether there was one.
    pub(super) fn take_offer(&mut self) -> bool {
        self.offers.pop_front().is_some_and(|(worker, _)| self.busy.insert(worker))
    }

    pub(super) fn free(&mut self, worker: WorkerId) {
        self.finished.extend(self.busy.take(&worker));
    }

    /// Adds the changes of the spare workers. An event that no request takes returns to the leader, because its client
    /// may ask at another instance.
    pub(super) fn resize(&mut self, now: Duration, resize: &mut Resize) {
        if let (None, Some(worker)) = (self.idle, self.next) {
            self.idle = Some(worker);
            self.next =
                Some(WorkerId::new(worker.get().wrapping_add(1)).max(WorkerId::FIRST_SPARE));
            resize.added.push(worker);
        }
        resize.removed.append(&mut self.finished);
        while self.wake_at().is_some_and(|at| at <= now) {
            resize.removed.extend(self.offers.pop_front().map(|(worker, _)| worker));
        }
    }

    pub(super) fn wake_at(&self) -> Option<Duration> {
        self.offers.front().map(|&(_, since)| since + SURPLUS_WAIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_worker_is_always_idle_and_the_others_stop_after_their_event() {
        let resize = |spares: &mut SpareWorkers, now| {
            let mut resize = Resize::default();
            spares.resize(now, &mut resize);
            resize
        };
        let [first, second, third] =
            [0, 1, 2].map(|number| WorkerId::new(WorkerId::FIRST_SPARE.get() + number));
        let mut spares = SpareWorkers::enabled();
        assert_eq!(resize(&mut spares, Duration::ZERO).added, [first]);
        spares.offer(first, Duration::ZERO);
        assert_eq!(resize(&mut spares, Duration::ZERO).added, [second]);
        spares.offer(second, Duration::ZERO);
        assert!(spares.take_offer() && spares.has_leases());
        let expected = Resize { added: vec![third], removed: vec![second] };
        assert_eq!(resize(&mut spares, SURPLUS_WAIT), expected);
        spares.free(first);
        assert_eq!(resize(&mut spares, SURPLUS_WAIT).removed, [first]);
    }
}
