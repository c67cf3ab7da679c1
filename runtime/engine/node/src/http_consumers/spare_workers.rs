//! The [spare workers](WorkerId::is_spare) of a consumer, which take its claimed events.
//!
//! One of them is always idle. Each takes a single event, and is then stopped.

use tidings_types::id::WorkerId;

use crate::http_consumers::resize::Resize;

/// The default has no workers, and starts none.
#[derive(Debug, Default)]
pub(super) struct SpareWorkers {
    /// The ID of the next worker; `None` if the client cannot claim events.
    next: Option<WorkerId>,
    idle: Option<WorkerId>,
    n_busy: usize,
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

    pub(super) const fn n_busy(&self) -> usize {
        self.n_busy
    }

    /// Makes a worker busy if it is the idle one, and returns whether it was.
    pub(super) fn occupy(&mut self, worker: WorkerId) -> bool {
        let was_idle = self.idle.take_if(|idle| *idle == worker).is_some();
        self.n_busy += usize::from(was_idle);
        was_idle
    }

    pub(super) fn free(&mut self, worker: WorkerId) {
        self.n_busy -= 1;
        self.finished.push(worker);
    }

    /// Adds the changes of the spare workers.
    pub(super) fn resize(&mut self, resize: &mut Resize) {
        if let (None, Some(worker)) = (self.idle, self.next) {
            self.idle = Some(worker);
            self.next =
                Some(WorkerId::new(worker.get().wrapping_add(1)).max(WorkerId::FIRST_SPARE));
            resize.added.push(worker);
        }
        resize.removed.append(&mut self.finished);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_worker_is_always_idle_and_the_others_stop_after_their_event() {
        let resize = |spares: &mut SpareWorkers| {
            let mut resize = Resize::default();
            spares.resize(&mut resize);
            resize
        };
        let [first, second] =
            [0, 1].map(|number| WorkerId::new(WorkerId::FIRST_SPARE.get() + number));
        let mut spares = SpareWorkers::enabled();
        assert_eq!(resize(&mut spares).added, [first]);
        assert!(spares.occupy(first));
        assert_eq!(resize(&mut spares).added, [second]);
        spares.free(first);
        assert!(!spares.occupy(first));
        assert_eq!(resize(&mut spares).removed, [first]);
    }
}
