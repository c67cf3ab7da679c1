//! Tells a handler when its event was stored.

use std::time::{Duration, SystemTime};

use tidings_actors::cluster::ReadStateError;

use super::Cx;
use crate::failure::{Failure, Handled};

impl Cx {
    /// When the event was stored, by the cluster's clock. Compare deadlines with it: unlike [`now`](Self::now), it does
    /// not move while the service is down, and unlike [`time`](crate::metadata::Metadata::time), no publisher can choose
    /// it. Each call reads the log, which takes an instance one round trip.
    ///
    /// # Errors
    /// - If the log cannot be read now. With `?`, the event is retried without using up an attempt.
    /// - A fatal failure if a broker stores the event, or if its topic no longer has it, as after a late redrive.
    pub async fn stored_at(&self) -> Handled<SystemTime> {
        let delivery = &self.metadata.delivery;
        if delivery.event.origin().is_some() {
            return Err(Failure::fatal("the stored time is not known for a topic on your broker"));
        }
        match self.publisher().handle.cluster().stored_ms(delivery.address()).await {
            Ok(stored_ms) => Ok(SystemTime::UNIX_EPOCH + Duration::from_millis(stored_ms)),
            Err(error @ ReadStateError::EventGone) => Err(Failure::fatal(error)),
            Err(error) => Err(Failure::unavailable(error)),
        }
    }
}
