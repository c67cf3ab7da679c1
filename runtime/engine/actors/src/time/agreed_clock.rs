//! The clock of a running node: its wall time is the [agreed time](crate::time::clock_agreement).

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tidings_types::seam::{Clock, TurnTime, millis};

use crate::time::clock_agreement::{PRECISION_MS, origin_of};

/// The clock of the machine as long as it shows the agreed time. Otherwise the agreed time continues
/// by the monotonic clock, so that not even the first reading after a jump is wrong.
pub(crate) struct AgreedClock {
    system: Arc<dyn Clock>,
    /// Agreed time minus monotonic time, in milliseconds. Relaxed ordering is enough, because no other
    /// value depends on it.
    origin: AtomicI64,
}

impl AgreedClock {
    pub(crate) fn new(system: Arc<dyn Clock>) -> Self {
        let origin = origin_of(TurnTime { mono: system.now(), wall_ms: system.wall_ms() });
        Self { system, origin: AtomicI64::new(origin) }
    }

    pub(crate) fn set_origin(&self, origin: i64) {
        self.origin.store(origin, Ordering::Relaxed);
    }

    /// Monotonic time, and the wall time of the machine.
    pub(crate) fn system_time(&self) -> TurnTime {
        TurnTime { mono: self.system.now(), wall_ms: self.system.wall_ms() }
    }

    /// The same moment with the agreed time.
    pub(crate) fn agreed(&self, system: TurnTime) -> TurnTime {
        let wall_ms =
            millis(system.mono).saturating_add_signed(self.origin.load(Ordering::Relaxed));
        let is_right = wall_ms.abs_diff(system.wall_ms) <= PRECISION_MS;
        if is_right { system } else { TurnTime { wall_ms, ..system } }
    }
}

impl Clock for AgreedClock {
    fn now(&self) -> Duration {
        self.system.now()
    }

    fn wall_ms(&self) -> u64 {
        self.agreed(self.system_time()).wall_ms
    }
}
