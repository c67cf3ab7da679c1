//! Changes of the number of workers that a consumer has.

use std::time::Duration;

use tidings_types::id::WorkerId;

/// How long workers are kept without a request. A client that asks again at once finds its next events here.
pub(super) const SURPLUS_WAIT: Duration = Duration::from_millis(100);

/// The workers that the node has to start and to stop.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Resize {
    pub(super) added: Vec<WorkerId>,
    pub(super) removed: Vec<WorkerId>,
}
