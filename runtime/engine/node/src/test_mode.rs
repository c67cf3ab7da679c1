//! The clock of a node in test mode, and the source of events for which it waits.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use tidings_actors::time::skipping_clock::SkippingClock;

/// The state of a node whose time a test can advance.
#[derive(Debug)]
pub(crate) struct TestMode {
    /// The source of the node's time.
    pub(crate) clock: Arc<SkippingClock>,
    /// The clock does not jump while events of this source are under way.
    pub(crate) source: OnceLock<Box<dyn TestSource>>,
}

/// Says why a source is not drained.
pub type SourceCheck<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + Send + 'a>>;

/// A source of events outside the node, such as an outbox, for which the clock of a test waits before it jumps.
pub trait TestSource: std::fmt::Debug + Send + Sync {
    /// The name under which its position is stored.
    fn name(&self) -> &str;

    /// Succeeds if the source has no event after this position.
    fn check_ends_at(&self, position: u64) -> SourceCheck<'_>;
}
