//! Keeps a full topic for reports from stopping the good messages of a bridge.

use tidings_actors::error::CommandError;
use tidings_actors::publish::RawPublisher;
use tidings_types::event::EventTiming;
use tracing::warn;

use crate::broker::Bridge;
use crate::message::Received;

/// Whether the topic for the reports of a bridge takes events. If it is full or cannot be created, operators are told
/// that a report is missing, so the caller must then go on without it.
pub(super) async fn has_capacity(
    bridge: &Bridge,
    publisher: &RawPublisher,
) -> Result<bool, CommandError> {
    let name = bridge.refused_topic();
    let refused = match publisher.topic(&name).await {
        Ok(topic) => match publisher.check_capacity(topic, EventTiming::Immediate) {
            Ok(()) => return Ok(true),
            Err(refused) => refused,
        },
        Err(CommandError::Refused(refused)) => refused,
        Err(error) => return Err(error),
    };
    let warning = format!(
        "Reports are missing from the topic {name}: {refused}. The log shows the position of each rejected \
         message, which stays at the broker until its retention ends."
    );
    bridge.status.set_warning("reports", Some(warning));
    Ok(false)
}

/// Logs the position of a rejected message, by which it can be found even without a report.
pub(crate) fn log_rejection(bridge: &Bridge, reason: &str, received: &Received) {
    let position = &received.position;
    warn!(bridge = bridge.name, position, reason, "message cannot become an event");
}
