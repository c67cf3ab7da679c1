//! Finds the times at which events were stored, for their handlers.

use tidings_actors::catalog::stored_times::{PAGE_RUNS_MAX, StoredRun, StoredTimes};
use tidings_actors::cluster::ReadStateError;
use tidings_core::worker_batches::Delivery;
use tidings_types::layout::stored_time::StoredTime;
use tidings_types::offset::TopicOffset;

use crate::error::ReadError;
use crate::handle::NodeHandle;
use crate::handle::parts::ServerParts;
use crate::storage::reader::EventReader;

/// The size of the events whose times are read together.
const PAGE_BYTES: usize = 256 << 10;

impl NodeHandle {
    /// The stored time of a delivered event, if this node can tell it without waiting for the leader.
    pub async fn known_stored_ms(&self, delivery: &Delivery) -> Option<u64> {
        let read_page = |event| async move { stored_times(&self.reader(), event).await };
        self.catalog().stored_ms(delivery, read_page).await.ok()?
    }

    /// The stored time of an event that this node has applied.
    ///
    /// # Errors
    /// If it is lost, or the log cannot be read.
    pub async fn stored_ms_of(&self, event: TopicOffset) -> Result<u64, ReadStateError> {
        let stored = match self.reader().stored_event_at(event.topic, event.offset).await {
            Ok(None) | Err(ReadError::BelowStart { .. }) => return Err(ReadStateError::EventGone),
            Ok(Some(stored)) => stored,
            Err(error) => return Err(ReadStateError::unavailable(error)),
        };
        match StoredTime::of(&stored.event, || self.catalog().topics.name(event.topic)) {
            StoredTime::InLog => Ok(stored.stored_ms),
            StoredTime::Carried { stored_ms } => Ok(stored_ms),
            StoredTime::Unknown => Err(ReadStateError::EventGone),
        }
    }
}

impl ServerParts {
    /// See [`Cluster::stored_times`](tidings_actors::cluster::Cluster::stored_times).
    pub(super) async fn read_stored_times(
        &self,
        event: TopicOffset,
    ) -> Result<StoredTimes, ReadStateError> {
        let times = stored_times(&self.reader(), event).await?;
        if times.of(event.offset).is_some() {
            return Ok(times);
        }
        self.replica.catch_up().await.map_err(|_| ReadStateError::no_leader())?;
        stored_times(&self.reader(), event).await
    }
}

async fn stored_times(
    reader: &EventReader,
    from: TopicOffset,
) -> Result<StoredTimes, ReadStateError> {
    let blocks = match reader.blocks(from.topic, from.offset, PAGE_BYTES).await {
        Err(ReadError::BelowStart { .. }) => Vec::new(),
        read => read.map_err(ReadStateError::unavailable)?,
    };
    let retained = blocks.iter().filter(|block| !block.is_gap()).take(PAGE_RUNS_MAX);
    let runs =
        retained.map(|block| StoredRun { offsets: block.offsets(), stored_ms: block.stored_ms });
    Ok(StoredTimes { runs: runs.collect() })
}
