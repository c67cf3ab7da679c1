//! The means by which a Rust handler tells operators how far it has come.

use std::fmt;
use std::sync::Arc;

use tidings_core::worker_batches::Delivery;
use tidings_types::offset::TopicOffset;
use tidings_types::seam::Clock;

use crate::delivery::activity::{Activity, RunningCall};
use crate::delivery::worker_inbox::WorkerInbox;

/// Takes the progress of the handlers of one worker. The default belongs to no worker, and drops it.
#[derive(Clone, Default)]
pub struct ProgressSink(Option<Arc<Worker>>);

struct Worker {
    inbox: Arc<WorkerInbox>,
    clock: Arc<dyn Clock>,
}

impl ProgressSink {
    pub(crate) fn new(inbox: Arc<WorkerInbox>, clock: Arc<dyn Clock>) -> Self {
        Self(Some(Arc::new(Worker { inbox, clock })))
    }

    /// The reporter for the call that handles this delivery.
    pub fn reporter(&self, delivery: &Delivery) -> ProgressReporter {
        let event = delivery.address();
        ProgressReporter { sink: self.clone(), event, attempt: delivery.attempt }
    }
}

impl fmt::Debug for ProgressSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProgressSink").finish_non_exhaustive()
    }
}

/// A step whose call runs.
#[derive(Clone, Debug)]
pub struct StartedStep {
    pub name: String,
    /// Wall time in milliseconds since 1970.
    pub started_ms: u64,
}

/// Reports the progress of one handler call. Its methods only write memory, and do nothing once the call has ended.
#[derive(Clone, Debug)]
pub struct ProgressReporter {
    sink: ProgressSink,
    event: TopicOffset,
    attempt: u32,
}

impl ProgressReporter {
    /// Says that `done` of `total` units of work are done. The message stays.
    pub fn set_progress(&self, done: u64, total: u64) {
        self.change(|activity| {
            let progress = activity.progress.get_or_insert_default();
            progress.done = Some(done.into());
            progress.total = Some(total.into());
        });
    }

    /// Sets the message. The numbers stay.
    pub fn set_message(&self, message: String) {
        self.change(|activity| activity.progress.get_or_insert_default().message = Some(message));
    }

    /// Names the newest step that runs; `None` if no step runs.
    pub fn set_step(&self, step: Option<&StartedStep>) {
        self.change(|activity| {
            activity.step = step.map(|step| step.name.clone());
            activity.step_started_ms = step.map(|step| step.started_ms);
        });
    }

    fn change(&self, change: impl FnOnce(&mut Activity)) {
        let Some(Worker { inbox, clock }) = self.sink.0.as_deref() else { return };
        let is_own = |it: &Delivery| it.address() == self.event && it.attempt == self.attempt;
        let running = inbox.with_batches(|batches| {
            let own = batches.all_running().find(|running| is_own(&running.delivery));
            own.map(|running| RunningCall::new(&running.delivery, running.since))
        });
        if let Some(call) = running {
            inbox.activity().change(call, clock.now(), change);
        }
    }
}
