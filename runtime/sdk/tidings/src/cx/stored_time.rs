//! Tells a handler when its event was stored.

use std::time::{Duration, SystemTime};

use tidings_actors::cluster::ReadStateError;

use super::Cx;
use crate::failure::{Failure, Handled};

impl Cx {
    /// When the event was stored, by the cluster's clock. Compare deadlines with it: unlike [`now`](Self::now), it does
    /// not move while the service is down, and unlike [`time`](crate::metadata::Metadata::time), no publisher can choose
    /// it. One read of the log gives the times of many waiting events.
    ///
    /// # Errors
    /// - If the log cannot be read now. With `?`, the event is retried without using up an attempt.
    /// - If a broker stores the event, or its topic no longer has it, as after a late redrive. No retry follows.
    pub async fn stored_at(&self) -> Handled<SystemTime> {
        let delivery = &self.metadata.delivery;
        if delivery.event.origin().is_some() {
            return Err(Failure::fatal("the stored time is not known for a topic on your broker"));
        }
        let process = &self.publisher().handle;
        let stored_ms =
            process.catalog().stored_ms(delivery, |event| process.cluster().stored_times(event));
        let stored_ms = stored_ms.await.map_err(Failure::unavailable)?;
        let stored_ms =
            stored_ms.ok_or_else(|| Failure::unstorable(ReadStateError::EventGone.to_string()))?;
        Ok(SystemTime::UNIX_EPOCH + Duration::from_millis(stored_ms))
    }
}
