//! Takes a cancellation to the rows that its caller may have committed to an outbox a moment ago.
//!
//! Usually a flush turns these rows into events within milliseconds. Otherwise the log keeps a pending cancellation,
//! which meets them when they arrive. The last search begins after that entry, so no row falls between the two.

use std::time::Duration;

use tidings_actors::cluster::{
    CancelError, CancelOutcome, CancelRequest, CancelScheduled, CancelTarget, Cancelled,
};
use tidings_actors::error::CommandError;
use tidings_types::effect::Refused;
use tidings_types::erasure::KeyDigest;
use tidings_types::layout::cancellation::{PendingAction, PendingCancellation, RowSelector};
use tidings_types::layout::command::Command;
use tokio::time::sleep;

use super::ReadTopic;
use crate::handle::NodeHandle;
use crate::handle::parts::ServerParts;

/// The time between a pending cancellation and the rows that its caller commits before and after the request. It exceeds
/// the error with which a relay compares the clocks of a nearby database and of the cluster.
const CLOCK_MARGIN: Duration = Duration::from_millis(25);

/// How a cancellation stands to the rows that outboxes have yet to publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnpublishedRows {
    /// There are none that it could cancel.
    Absent,
    /// A pending cancellation waits for them.
    Awaited,
    /// They may escape.
    OutOfReach,
}

impl ServerParts {
    /// See [`Cluster::cancel`](tidings_actors::cluster::Cluster::cancel).
    pub(in crate::handle) async fn cancel_events(
        &self,
        request: CancelRequest,
    ) -> Result<Cancelled, CancelError> {
        let has_outbox = self.bridges.has_outbox();
        match &request.target {
            CancelTarget::Key { key, .. } if has_outbox && !key.is_empty() => {
                self.cancel_key_with_rows(&request, key).await
            }
            CancelTarget::Id { id, .. } if has_outbox => {
                self.cancel_id_with_rows(&request, id).await
            }
            _ => self.cancel_stored(&request).await,
        }
    }

    async fn cancel_key_with_rows(
        &self,
        request: &CancelRequest,
        key: &str,
    ) -> Result<Cancelled, CancelError> {
        let rows =
            self.reach_rows(request, RowSelector::Key(KeyDigest::of(key.as_bytes()))).await?;
        let mut result = self.cancel_stored(request).await?;
        result.is_outbox_behind |= rows == UnpublishedRows::OutOfReach;
        if rows == UnpublishedRows::Awaited && result.count == 0 {
            result.outcome = CancelOutcome::Pending;
        }
        Ok(result)
    }

    async fn cancel_id_with_rows(
        &self,
        request: &CancelRequest,
        id: &str,
    ) -> Result<Cancelled, CancelError> {
        let result = self.cancel_stored(request).await;
        if !matches!(result, Err(CancelError::NotFound { .. })) {
            return result;
        }
        let rows = self.reach_rows(request, RowSelector::Id(KeyDigest::of(id.as_bytes()))).await?;
        match (self.cancel_stored(request).await, rows) {
            (Err(CancelError::NotFound { .. }), UnpublishedRows::Awaited) => {
                let mut result = Cancelled::default();
                result.outcome = CancelOutcome::Pending;
                Ok(result)
            }
            (Err(CancelError::NotFound { what }), UnpublishedRows::OutOfReach) => {
                Err(CancelError::OutboxBehind { what })
            }
            (result, _) => result,
        }
    }

    /// Has the committed rows published, or else keeps a cancellation for them.
    async fn reach_rows(
        &self,
        request: &CancelRequest,
        rows: RowSelector,
    ) -> Result<UnpublishedRows, CancelError> {
        let is_relayed_here = self.relays_outboxes();
        if is_relayed_here && self.flush_outboxes().await {
            return Ok(UnpublishedRows::Absent);
        }
        let scope = self.scope_of(request).await?;
        let may_cancel = |topic: &&ReadTopic| {
            scope.handlers.as_ref().is_none_or(|it| it.read(topic.name.shown()))
        };
        let topics: Vec<_> = scope.topics.iter().filter(may_cancel).collect();
        // The event of a shared topic can leave for another cell as soon as it is stored.
        let is_shared = topics.iter().any(|topic| topic.cell_filter.is_some());
        let can_wait = is_relayed_here && topics.iter().any(|topic| topic.cell_filter.is_none());
        if !can_wait && is_shared {
            return Ok(UnpublishedRows::OutOfReach);
        }
        if !can_wait {
            return Ok(UnpublishedRows::Absent);
        }
        let cancellation = PendingCancellation {
            rows,
            topic: request.target.topic().cloned(),
            by: request.by.clone(),
            action: PendingAction::Settle { group: scope.group, is_operator: request.is_operator },
        };
        match self.add_pending(cancellation).await {
            Ok(()) if !is_shared => Ok(UnpublishedRows::Awaited),
            Err(error) if !is_full(&error) => Err(CancelError::unfinished(error)),
            // An outbox that is down must not keep anybody from cancelling the stored events.
            Ok(()) | Err(_) => Ok(UnpublishedRows::OutOfReach),
        }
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
        let is_shared =
            self.query(move |state| state.topic_id(&name).is_some_and(|it| state.is_shared(it)));
        if !is_shared.await? || here.as_ref().is_ok_and(|it| it.count > 0) {
            return here;
        }
        let elsewhere = self.cancel_scheduled_in_other_cells(request).await;
        Cancelled::combine([here, elsewhere])
    }

    /// Deletes the scheduled events that this cell or its outboxes have. A deleted event frees its id, so a row with
    /// that id is no duplicate, and must be dropped too.
    pub(crate) async fn cancel_scheduled_in_cell(
        &self,
        request: CancelScheduled,
    ) -> Result<Cancelled, CancelError> {
        if self.flush_outboxes().await {
            return self.cancel_stored_scheduled(request).await;
        }
        let cancellation = PendingCancellation {
            rows: RowSelector::Id(KeyDigest::of(request.id.as_bytes())),
            topic: Some(request.topic.clone()),
            by: request.by.clone(),
            action: PendingAction::DropScheduled { source: None },
        };
        let added = self.add_pending(cancellation).await;
        let mut result = self.cancel_stored_scheduled(request).await?;
        match added {
            Ok(()) if result.count == 0 => result.outcome = CancelOutcome::Pending,
            Ok(()) => {}
            Err(_) if result.count > 0 => result.is_outbox_behind = true,
            Err(error) if is_full(&error) => {
                return Err(CancelError::TooManyPending { reason: error.to_string() });
            }
            Err(error) => return Err(CancelError::unfinished(error)),
        }
        Ok(result)
    }

    async fn add_pending(&self, cancellation: PendingCancellation) -> Result<(), CommandError> {
        let outboxes = self.bridges.outbox_sources();
        let command =
            Command::AddPendingCancellation { outboxes, cancellation: Box::new(cancellation) };
        sleep(CLOCK_MARGIN).await;
        self.run_repeatable(command).await?;
        sleep(CLOCK_MARGIN).await;
        Ok(())
    }
}

impl NodeHandle {
    /// Keeps a cancellation for the rows that the outboxes have committed by now, after [`Self::flush_outboxes`] has
    /// failed. Some of them may have arrived meanwhile, so the caller must search the stored events afterwards.
    ///
    /// # Errors
    /// [`Refused::TooManyPendingCancellations`], [`Refused::ShareExceeded`], or as
    /// [`ProcessHandle::run`](tidings_actors::process::ProcessHandle::run).
    pub async fn add_pending_cancellation(
        &self,
        cancellation: PendingCancellation,
    ) -> Result<(), CommandError> {
        self.parts.add_pending(cancellation).await
    }
}

/// Whether a pending cancellation was refused for lack of room.
const fn is_full(error: &CommandError) -> bool {
    matches!(
        error,
        CommandError::Refused(Refused::TooManyPendingCancellations | Refused::ShareExceeded(_))
    )
}
