//! A stateful service with a bug that fails some events, and its fixed release.

use std::time::{Duration, SystemTime};

use tidings::prelude::*;

use crate::Journal;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "readings", type = "reading.taken.v1", key = key)]
struct Reading {
    key: String,
    /// Grows with each event of a key.
    number: u64,
    /// Whether the release with the bug fails it.
    is_affected: bool,
    /// How long the handler works before it succeeds or fails.
    work_us: u64,
    /// When the event was due to be published, in microseconds since 1970. Its latency is noted if this is present.
    due_us: Option<u64>,
}

/// Keeps the number of each key's last reading. A reading that arrives out of order becomes a dead letter.
pub(crate) struct Counters {
    pub(crate) latencies_us: Journal,
    pub(crate) is_fixed: bool,
}

impl Service for Counters {
    const NAME: &'static str = "counters";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::read)
    }
}

impl Stateful for Counters {
    type State = u64;
}

impl Counters {
    async fn read(&mut self, last: &mut u64, reading: Reading, _: &mut StateCx) -> Handled {
        if reading.work_us > 0 {
            tokio::time::sleep(Duration::from_micros(reading.work_us)).await;
        }
        if reading.is_affected && !self.is_fixed {
            return Err(Failure::retryable("the calibration table has no row for this sensor"));
        }
        if reading.number <= *last {
            return Err(Failure::fatal("a later reading has passed this one"));
        }
        *last = reading.number;
        if let Some(due_us) = reading.due_us {
            let due = SystemTime::UNIX_EPOCH + Duration::from_micros(due_us);
            self.latencies_us.add(due.elapsed().unwrap_or_default().as_micros())?;
        }
        Ok(())
    }
}
