//! The event of a cron schedule.

use std::fmt::Display;
use std::time::{Duration, SystemTime};

use tidings_types::cron::TickData;
use tidings_types::name::TICK_TOPIC_PREFIX;

use crate::codec::{DecodeError, EncodeError, Json};
use crate::event::Event;

/// A due time of a schedule that [`Plan::cron`](crate::plan::Plan::cron) has declared.
///
/// It is an ordinary event in the topic `tidings.schedules.GROUP`, whose key is the name of its schedule. It is
/// retried and becomes a dead letter as the plan says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tick(TickData);

impl Tick {
    /// The name of its schedule in the plan.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The time at which it was due, which is the same in each attempt. Its handler never starts earlier.
    pub fn due(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.0.due_ms)
    }

    /// The due time in the zone of the schedule, as RFC 3339: `2027-07-01T02:00:00+02:00`.
    pub fn due_local(&self) -> &str {
        &self.0.due
    }
}

impl Event for Tick {
    const TOPIC: &'static str = TICK_TOPIC_PREFIX;
    /// It stands for the types of all schedules, such as `tidings.tick.nightly.v1`.
    const TYPE: &'static str = "tidings.tick";

    fn key(&self) -> impl Display {
        self.name()
    }

    fn encode(&self, _: &mut Vec<u8>) -> Result<(), EncodeError> {
        Err(EncodeError::new("a tick cannot be published; use `tidings schedule run`"))
    }

    fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        Json::decode(payload).map(Self)
    }
}
