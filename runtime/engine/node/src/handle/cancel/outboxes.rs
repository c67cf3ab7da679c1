//! Flushes the outboxes before a cancellation, so that it finds the rows that its caller has just committed.
//!
//! A flush usually takes milliseconds. If it fails, only stored events are cancelled, and the result says so.
//! Only one cell runs the outboxes, so the other cells call it for the topics that they share.

use std::time::Duration;

use tidings_actors::cluster::{
    CancelError, CancelRequest, CancelScheduled, CancelTarget, Cancelled,
};
use tidings_types::cell::Channel;

use crate::handle::cell_calls::CellCall;
use crate::handle::cell_rpcs::FlushForCell;
use crate::handle::parts::ServerParts;

/// The cell that runs the outboxes.
const RELAY_CELL: u16 = 1;
/// How long to wait for that cell. It exceeds the flush timeout, and leaves time to cancel the stored events.
const RELAY_CELL_TIMEOUT: Duration = Duration::from_secs(3);

impl ServerParts {
    /// See [`Cluster::cancel`](tidings_actors::cluster::Cluster::cancel).
    pub(in crate::handle) async fn cancel_events(
        &self,
        request: CancelRequest,
    ) -> Result<Cancelled, CancelError> {
        let has_outbox = self.bridges.has_outbox();
        match &request.target {
            CancelTarget::Key { key, .. } | CancelTarget::Run { key, .. }
                if has_outbox && !key.is_empty() =>
            {
                self.cancel_key_with_rows(&request, key).await
            }
            CancelTarget::Id { .. } if has_outbox => self.cancel_id_with_rows(&request).await,
            _ => self.cancel_stored(&request).await,
        }
    }

    async fn cancel_key_with_rows(
        &self,
        request: &CancelRequest,
        key: &str,
    ) -> Result<Cancelled, CancelError> {
        let is_flushed = self.flush_for(request, Some(key)).await?;
        match self.cancel_stored(request).await {
            // The run's start event may still be in an outbox.
            Err(CancelError::NotFound { .. }) if !is_flushed => {
                Ok(Cancelled::default().with_outbox_behind(true))
            }
            result => Ok(result?.with_outbox_behind(!is_flushed)),
        }
    }

    async fn cancel_id_with_rows(&self, request: &CancelRequest) -> Result<Cancelled, CancelError> {
        let result = self.cancel_stored(request).await;
        if !matches!(result, Err(CancelError::NotFound { .. })) {
            return result;
        }
        let is_flushed = self.flush_for(request, None).await?;
        match self.cancel_stored(request).await {
            Err(CancelError::NotFound { .. }) if !is_flushed => {
                Ok(Cancelled::default().with_outbox_behind(true))
            }
            result => result,
        }
    }

    /// Flushes the outboxes. Returns `false` if they may still hold a row that the request would cancel.
    async fn flush_for(
        &self,
        request: &CancelRequest,
        key: Option<&str>,
    ) -> Result<bool, CancelError> {
        if self.relays_outboxes() {
            if self.flush_outboxes().await {
                return Ok(true);
            }
            return Ok(self.scope_of(request).await?.cancellable_topics().next().is_none());
        }
        let scope = self.scope_of(request).await?;
        if scope.cancellable_topics().all(|topic| topic.cell_filter.is_none()) {
            return Ok(true);
        }
        let rpc = FlushForCell { key: key.map(str::to_owned) };
        let call = CellCall {
            within: RELAY_CELL_TIMEOUT,
            ..CellCall::repeatable(Channel::Cell(RELAY_CELL))
        };
        // Stored events must stay cancellable while that cell is down.
        Ok(self.call_cell(call, &rpc).await.unwrap_or(false))
    }

    /// Flushes the outboxes for another cell, which then cancels the stored events itself.
    pub(in crate::handle) async fn flush_for_cell(&self, key: Option<String>) -> bool {
        let is_flushed = self.flush_outboxes().await;
        // The other cell searches all cells for an ID, but only the owner for a key.
        if let Some(key) = key
            && self.wait_for_owner(&key).await.is_err()
        {
            return false;
        }
        is_flushed
    }

    /// See [`Cluster::cancel_scheduled_elsewhere`](tidings_actors::cluster::Cluster::cancel_scheduled_elsewhere).
    pub(crate) async fn cancel_scheduled_outside_log(
        &self,
        request: CancelScheduled,
    ) -> Result<Cancelled, CancelError> {
        let mut here = Ok(Cancelled::default());
        if self.relays_outboxes() {
            here = self.cancel_scheduled_in_cell(request.clone()).await;
        }
        let name = request.topic.clone();
        let is_shared = self.query(move |state| {
            state.topic_id(&name).is_some_and(|it| state.cells().is_shared(it))
        });
        if !is_shared.await? || here.as_ref().is_ok_and(|it| it.count > 0) {
            return here;
        }
        let elsewhere = self.cancel_scheduled_in_other_cells(request).await;
        Cancelled::combine([here, elsewhere])
    }

    /// Deletes the scheduled events that this cell or its outboxes have.
    pub(crate) async fn cancel_scheduled_in_cell(
        &self,
        request: CancelScheduled,
    ) -> Result<Cancelled, CancelError> {
        let is_flushed = self.flush_outboxes().await;
        Ok(self.cancel_stored_scheduled(request).await?.with_outbox_behind(!is_flushed))
    }
}
