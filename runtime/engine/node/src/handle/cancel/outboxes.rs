//! Takes a cancellation to the rows that its caller may have committed to an outbox a moment ago.
//!
//! Usually a flush turns these rows into events within milliseconds. Otherwise the log keeps a pending cancellation,
//! which meets them when they arrive. The last search begins after that entry, so no row falls between the two.
//! Only one cell runs the outboxes, so the other cells ask it to do this for the topics that they share.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_actors::cluster::{
    CancelError, CancelOutcome, CancelRequest, CancelScheduled, CancelTarget, Cancelled,
};
use tidings_actors::error::CommandError;
use tidings_types::cell::Channel;
use tidings_types::effect::Refused;
use tidings_types::erasure::KeyDigest;
use tidings_types::layout::cancellation::{PendingAction, PendingCancellation, RowSelector};
use tidings_types::layout::command::Command;
use tokio::time::sleep;

use super::Scope;
use crate::handle::NodeHandle;
use crate::handle::cell_calls::CellCall;
use crate::handle::cell_question::{CellQuestion, ForwardedRows};
use crate::handle::parts::ServerParts;

/// The time between a pending cancellation and the rows that its caller commits before and after the request. It exceeds
/// the error with which a relay compares the clocks of a nearby database and of the cluster.
const CLOCK_MARGIN: Duration = Duration::from_millis(25);
/// The cell that runs the outboxes.
const RELAY_CELL: u16 = 1;
/// How long that cell gets to reach the rows. It exceeds the time for a flush, and leaves time for the stored events.
const RELAY_CELL_TIMEOUT: Duration = Duration::from_secs(3);

/// How a cancellation stands to the rows that outboxes have yet to publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::handle) enum UnpublishedRows {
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
        if !self.relays_outboxes() {
            return self.reach_rows_in_relay_cell(request, rows).await;
        }
        if self.flush_outboxes().await {
            return Ok(UnpublishedRows::Absent);
        }
        let scope = self.scope_of(request).await?;
        if scope.cancellable_topics().next().is_none() {
            return Ok(UnpublishedRows::Absent);
        }
        let action = PendingAction::Settle {
            group: scope.group,
            is_operator: request.is_operator,
            is_topic_allowed: false,
        };
        let topic = request.target.topic().cloned();
        self.await_rows(vec![PendingCancellation { rows, topic, by: request.by.clone(), action }])
            .await
    }

    async fn reach_rows_in_relay_cell(
        &self,
        request: &CancelRequest,
        rows: RowSelector,
    ) -> Result<UnpublishedRows, CancelError> {
        let scope = self.scope_of(request).await?;
        let shared = scope.cancellable_topics().filter(|topic| topic.cell_filter.is_some());
        let topics: Vec<_> = shared.map(|topic| topic.name.clone()).collect();
        if topics.is_empty() {
            return Ok(UnpublishedRows::Absent);
        }
        let forwarded = ForwardedRows { request: request.clone(), rows, topics };
        let question = CellQuestion::ReachRows(Box::new(forwarded));
        let call = CellCall {
            within: RELAY_CELL_TIMEOUT,
            ..CellCall::repeatable(Channel::Cell(RELAY_CELL))
        };
        let answer = self.ask_cell::<Result<UnpublishedRows, CancelError>>(call, &question).await;
        // A cell that is down must not keep anybody from cancelling the stored events.
        Ok(answer.ok().and_then(Result::ok).unwrap_or(UnpublishedRows::OutOfReach))
    }

    /// Reaches the rows for the cancellation of another cell, which then cancels the stored events itself.
    pub(in crate::handle) async fn reach_rows_for_cell(
        &self,
        ForwardedRows { request, rows, topics }: ForwardedRows,
    ) -> Result<UnpublishedRows, CancelError> {
        let mut unpublished = UnpublishedRows::Absent;
        if !self.flush_outboxes().await {
            let asked = request.clone();
            let scope = self.query(move |state| Scope::of(state, &asked, Some(&topics))).await??;
            let action = PendingAction::Settle {
                group: scope.group,
                is_operator: request.is_operator,
                is_topic_allowed: true,
            };
            let mut cancellations = Vec::new();
            for topic in scope.topics {
                let by = request.by.clone();
                cancellations.push(PendingCancellation {
                    rows,
                    topic: Some(topic.name),
                    by,
                    action,
                });
            }
            unpublished = self.await_rows(cancellations).await?;
        }
        // The other cell looks for an id in all cells, but for a key only at its owner.
        if let CancelTarget::Key { key, .. } = &request.target {
            self.wait_for_owner(key).await?;
        }
        Ok(unpublished)
    }

    async fn await_rows(
        &self,
        cancellations: Vec<PendingCancellation>,
    ) -> Result<UnpublishedRows, CancelError> {
        match self.add_pending(cancellations).await {
            Ok(()) => Ok(UnpublishedRows::Awaited),
            // An outbox that is down must not keep anybody from cancelling the stored events.
            Err(error) if is_full(&error) => Ok(UnpublishedRows::OutOfReach),
            Err(error) => Err(CancelError::unfinished(error)),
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

    /// Deletes the scheduled events that this cell or its outboxes have.
    pub(crate) async fn cancel_scheduled_in_cell(
        &self,
        request: CancelScheduled,
    ) -> Result<Cancelled, CancelError> {
        let cancel_stored = self.cancel_stored_scheduled(request.clone());
        if self.flush_outboxes().await {
            return cancel_stored.await;
        }
        self.cancel_scheduled_rows(request, None, cancel_stored).await?.map_err(|error| {
            if is_full(&error) {
                return CancelError::TooManyPending { reason: error.to_string() };
            }
            CancelError::unfinished(error)
        })
    }

    /// See [`NodeHandle::cancel_scheduled_rows`].
    async fn cancel_scheduled_rows<E>(
        &self,
        CancelScheduled { topic, id, by }: CancelScheduled,
        source: Option<KeyDigest>,
        cancel_stored: impl Future<Output = Result<Cancelled, E>>,
    ) -> Result<Result<Cancelled, CommandError>, E> {
        let cancellation = PendingCancellation {
            rows: RowSelector::Id(KeyDigest::of(id.as_bytes())),
            topic: Some(topic),
            by,
            action: PendingAction::DropScheduled { source },
        };
        let added = self.add_pending(vec![cancellation]).await;
        let mut result = cancel_stored.await?;
        match added {
            Ok(()) if result.count == 0 => result.outcome = CancelOutcome::Pending,
            Ok(()) => {}
            Err(_) if result.count > 0 => result.is_outbox_behind = true,
            Err(error) => return Ok(Err(error)),
        }
        Ok(Ok(result))
    }

    async fn add_pending(
        &self,
        cancellations: Vec<PendingCancellation>,
    ) -> Result<(), CommandError> {
        sleep(CLOCK_MARGIN).await;
        for cancellation in cancellations {
            let outboxes = self.bridges.outbox_sources();
            let command =
                Command::AddPendingCancellation { outboxes, cancellation: Box::new(cancellation) };
            self.run_repeatable(command).await?;
        }
        sleep(CLOCK_MARGIN).await;
        Ok(())
    }
}

impl NodeHandle {
    /// Keeps a cancellation for the scheduled rows that the outboxes have committed by now, after
    /// [`Self::flush_outboxes`] has failed. `source` is the digest of their header `source`. Some rows may have arrived
    /// meanwhile, so it then awaits `cancel_stored`, which must cancel the stored events.
    ///
    /// This is also needed if a stored event has the id. Its cancellation frees the id, so the row is no duplicate.
    ///
    /// # Errors
    /// The outer error is that of `cancel_stored`. The inner error says that no event was cancelled, and why the
    /// cancellation is not kept: [`Refused::TooManyPendingCancellations`], [`Refused::ShareExceeded`], or as
    /// [`ProcessHandle::run`](tidings_actors::process::ProcessHandle::run).
    pub async fn cancel_scheduled_rows<E>(
        &self,
        request: CancelScheduled,
        source: Option<KeyDigest>,
        cancel_stored: impl Future<Output = Result<Cancelled, E>>,
    ) -> Result<Result<Cancelled, CommandError>, E> {
        self.parts.cancel_scheduled_rows(request, source, cancel_stored).await
    }
}

/// Whether a pending cancellation was refused for lack of room.
const fn is_full(error: &CommandError) -> bool {
    matches!(
        error,
        CommandError::Refused(Refused::TooManyPendingCancellations | Refused::ShareExceeded(_))
    )
}
