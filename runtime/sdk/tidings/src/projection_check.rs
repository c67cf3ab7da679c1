//! Checks that a broadcast which neither replays nor resumes by choice writes to a projection.
//!
//! A plan does not name its projection, so only the running service can show one: its constructor opens it, or a
//! handler applies a batch to it. Until then no batch is acked, because a restart would not deliver it again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tidings_types::name::{GroupOwner, service_of};

use crate::failure::Failure;

tokio::task_local! {
    /// The check of the service whose constructor is running.
    pub(crate) static IN_CONSTRUCTOR: Option<Arc<ProjectionCheck>>;
}

/// What a service's workers in this process know about its projection.
#[derive(Debug, Default)]
pub(crate) struct ProjectionCheck {
    has_projection: AtomicBool,
    has_rejected: AtomicBool,
}

impl ProjectionCheck {
    #[cfg(feature = "projection")]
    pub(crate) fn pass(&self) {
        self.has_projection.store(true, Ordering::Relaxed);
    }

    /// Whether a batch whose handler has succeeded may be acked. A rejection is remembered.
    pub(crate) fn accept_batch(&self) -> bool {
        let has_projection = self.has_projection.load(Ordering::Relaxed);
        if !has_projection {
            self.has_rejected.store(true, Ordering::Relaxed);
        }
        has_projection
    }

    /// Whether retries must bypass the handler, which would only repeat its effects and be rejected again.
    pub(crate) fn is_failing(&self) -> bool {
        self.has_rejected.load(Ordering::Relaxed) && !self.has_projection.load(Ordering::Relaxed)
    }
}

/// Whether this broadcast group keeps its position across a restart, unlike that of an instance without a data directory.
pub(crate) fn outlives_process(group: &str) -> bool {
    let owner = service_of(group).1.and_then(GroupOwner::parse);
    !matches!(owner, Some(GroupOwner::Process(process)) if process.is_instance())
}

/// The failure of a rejected batch's events, which wait for a corrected plan without using attempts.
pub(crate) fn missing_projection() -> Failure {
    Failure::unavailable(
        "this broadcast has not written to a `Projection`, so it must either replay or resume after a restart; plan \
         `.replay_on_start()` if the service keeps its data in memory, or `.resume_on_start()` if it keeps it in \
         files or keeps none; if it has a projection, open that in its constructor",
    )
}
