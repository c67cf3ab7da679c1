//! The way in which code outside the node learns of its activity, to keep records for operators.

use std::time::Duration;

use tidings_actors::telemetry::incidents::IncidentSink;
use tidings_node_core::NodeNote;
use tidings_types::event::NewEvent;
use tidings_types::id::GroupId;
use tidings_types::seam::Clock;

/// Is told of the activity of a node, from its first step on. `()` ignores everything.
///
/// The actors call these methods, so the methods must be fast and must not wait.
pub trait Observer: IncidentSink {
    /// The process has changed its role, applied log entries, or learned how deliveries have ended.
    /// `group_text` gives the name of a group.
    fn note(&self, _note: &NodeNote, _clock: &dyn Clock, _group_text: &dyn Fn(GroupId) -> String) {}

    /// An event is stored that a handler of this group has emitted through an outbox. The time is monotonic.
    fn relayed(&self, _group: GroupId, _event: &NewEvent<'_>, _now: Duration) {}

    /// Keys were erased. The function gets the hash of a key.
    fn erased(&self, _is_erased: &dyn Fn(u64) -> bool) {}

    /// One write of the log and its sync have taken this long.
    fn synced(&self, _duration: Duration) {}
}

impl Observer for () {}
