//! Checks the events of a request against their schemas. Every form of publishing calls it after parsing.

use std::pin::pin;

use tidings_node::handle::NodeHandle;
use tidings_schema::CheckedEvents;
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;

use crate::caller::Caller;
use crate::problem::Problem;

/// Refuses the whole request at its first wrong event. `blame` adds the place of the event with this index.
///
/// The caller must give the events their keys with [`CheckedEvents::set_keys`].
pub(crate) async fn check_events(
    node: &NodeHandle,
    caller: &Caller,
    topic: TopicId,
    events: &[NewEvent<'_>],
    blame: impl Fn(usize, Problem) -> Problem,
) -> Result<CheckedEvents, Problem> {
    let checking = pin!(node.check_events(topic, events, 1, caller.credential()));
    let mut checked = caller.within_time_limit(node, checking).await??;
    match checked.refused.pop() {
        Some((idx, refusal)) => Err(blame(idx, refusal.into())),
        None => Ok(checked),
    }
}

/// The `warnings` of a response.
pub(crate) fn warnings(checked: &CheckedEvents) -> Vec<String> {
    checked.unhandled.iter().map(ToString::to_string).collect()
}
