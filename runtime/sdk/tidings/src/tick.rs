//! The event delivered when a cron schedule fires.

use std::time::{Duration, SystemTime};

use tidings_types::cron::TickData;

/// One firing of a schedule declared with [`Plan::cron`](crate::plan::Plan::cron).
///
/// It is an ordinary event in the topic `tidings.schedules.SERVICE`, whose key is the name of its schedule. It is
/// retried and dead-lettered according to the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tick(pub(crate) TickData);

impl Tick {
    /// The name of its schedule in the plan.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The time at which it was due, which is the same on every attempt. Its handler never starts earlier.
    pub fn due(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.0.due_ms)
    }

    /// The due time in the schedule's time zone, as RFC 3339: `2027-07-01T02:00:00+02:00`.
    pub fn due_local(&self) -> &str {
        &self.0.due
    }
}
