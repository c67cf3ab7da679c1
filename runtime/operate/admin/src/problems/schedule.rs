//! The problem of a topic whose scheduled events have used up its quota.

use tidings_api::ProblemInfo;
use tidings_config::quantity::show_rounded_size;
use tidings_types::limits::TOPIC_SCHEDULED_BYTES_MAX;

use crate::problems::text::problem;

pub(crate) fn schedule_full(topic: &str) -> ProblemInfo {
    ProblemInfo {
        detail: format!(
            "Its scheduled events have reached the quota of {}. Until some are due or cancelled, publishers \
             that schedule an event get an error, and such handlers are retried. Other topics are not affected.",
            show_rounded_size(TOPIC_SCHEDULED_BYTES_MAX)
        ),
        command: format!("tidings scheduled ls --topic {topic}"),
        ..problem(3, "schedule_full", format!("No more events can be scheduled for {topic}"))
    }
}
