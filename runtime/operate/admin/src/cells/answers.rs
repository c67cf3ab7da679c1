//! The answers of this cell to the admins of other cells, which have authorized their callers.

use std::time::Duration;

use bytes::Bytes;
use tidings_actors::messages::rpc::RpcRequest;
use tidings_api::AuditRecord;
use tokio::time::timeout;
use tracing::warn;

use crate::cells::Cells;
use crate::erasures::eraser::Asker;
use crate::error::{EraseError, FindError, MoveError};
use crate::rpcs::cells::{
    ApplyChange, CancelSelected, CellStatus, CheckRetirement, Erase, FlushLink, FlushTicketAnswers,
    HasMirrors, KeyError, ListHoldings, ListStates, ListTimers, Move, PendingErasures, ReadState,
    RemoveState, RestartRun, ResumeRun, Retire, RunSchedule, Seek, SetState, SharesCopies, ShowRun,
};

/// How long an RPC waits for the broker to confirm the events of this cell.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

impl Cells<'_> {
    /// `None` if the key has left this cell, or this node cannot answer.
    pub(crate) async fn serve(self, request: &RpcRequest) -> Option<Bytes> {
        let encoded = if let Some((CellStatus, reply)) = request.parse() {
            reply.encode(&self.cell_status().await.ok()?)
        } else if let Some((ReadState { group, key, with_asks }, reply)) = request.parse() {
            let work = self.admin.keyed_states().get_here(&group, &key, with_asks);
            reply.encode(&self.as_owner(None, work).await?)
        } else if let Some((ListStates { group, query }, reply)) = request.parse() {
            let states = self.admin.keyed_states();
            reply.encode(&states.cell_page(Box::pin(states.list_here(&group, query))).await)
        } else if let Some((ListTimers { group, query }, reply)) = request.parse() {
            let states = self.admin.keyed_states();
            reply.encode(&states.cell_page(Box::pin(states.timers_here(&group, query))).await)
        } else if let Some((SetState { group, key, state, version, audit }, reply)) =
            request.parse()
        {
            let work = self.admin.keyed_states().set_here(&group, &key, &state, version);
            reply.encode(&self.as_owner(audit, work).await?)
        } else if let Some((RemoveState { group, key, audit }, reply)) = request.parse() {
            let work = self.admin.keyed_states().remove_here(&group, &key);
            reply.encode(&self.as_owner(audit, work).await?)
        } else if let Some((ShowRun { group, selector }, reply)) = request.parse() {
            let work = Box::pin(self.admin.runs().show_here(&group, &selector));
            reply.encode(&self.as_owner(None, work).await?)
        } else if let Some((ResumeRun { group, selector, audit }, reply)) = request.parse() {
            let work = Box::pin(self.admin.runs().resume_here(&group, &selector));
            reply.encode(&self.as_owner(audit, work).await?)
        } else if let Some((RestartRun { group, request, audit }, reply)) = request.parse() {
            let work = Box::pin(self.admin.runs().restart_here(&group, &request));
            reply.encode(&self.as_owner(audit, work).await?)
        } else if let Some((RunSchedule { name, audit }, reply)) = request.parse() {
            let work = self.admin.schedules().run_here(&name);
            reply.encode(&self.as_owner(audit, work).await?)
        } else if let Some((CancelSelected { selection, audit }, reply)) = request.parse() {
            let work = self.admin.events().cancel_scheduled_here(&selection);
            reply.encode(&self.as_owner(audit, work).await?)
        } else if let Some((Erase { request, audit }, reply)) = request.parse() {
            let work = self.admin.erasures().erase_for(request, Asker::OtherCell);
            let result = self.node.audit_for_cell(audit, work, EraseError::retry).await;
            reply.encode(&result.unwrap_or_else(|error| Err(FindError::from(error).into())))
        } else if let Some((FlushLink, reply)) = request.parse() {
            reply.encode(&self.flush_link().await)
        } else if let Some((FlushTicketAnswers, reply)) = request.parse() {
            reply.encode(&self.flush_ticket_answers().await)
        } else if let Some((HasMirrors, reply)) = request.parse() {
            reply.encode(&self.has_mirrors().await)
        } else if let Some((SharesCopies, reply)) = request.parse() {
            reply.encode(&self.shares_copies().await)
        } else if let Some((PendingErasures(id), reply)) = request.parse() {
            reply.encode(&self.admin.erasures().pending(id).await.ok()?)
        } else if let Some((ListHoldings, reply)) = request.parse() {
            reply.encode(&self.holdings().await.ok()?)
        } else if let Some((Move { order, audit }, reply)) = request.parse() {
            let work = self.move_here(order);
            let result = self.node.audit_for_cell(audit, work, MoveError::retry).await;
            reply.encode(&result.unwrap_or_else(|error| Err(FindError::from(error).into())))
        } else if let Some((ApplyChange { change, credential, audit }, reply)) = request.parse() {
            let work = Box::pin(self.change_here(change, credential));
            reply.encode(&self.as_owner(audit, work).await?)
        } else if let Some((Seek { seek, credential, audit }, reply)) = request.parse() {
            let work = Box::pin(self.seek_here(seek, credential));
            reply.encode(&self.as_owner(audit, work).await?)
        } else if let Some((CheckRetirement, reply)) = request.parse() {
            reply.encode(&self.check_own_retirement().await)
        } else if let Some((Retire { cell, audit }, reply)) = request.parse() {
            let work = async { self.node.retire_cell(cell).await.map_err(FindError::from) };
            reply.encode(&self.as_owner(audit, work).await?)
        } else {
            warn!(rpc = request.name, "declining an unknown or malformed RPC");
            return None;
        };
        Some(encoded)
    }

    /// Whether the broker has confirmed, in time, all events that this cell has stored.
    pub(crate) async fn flush_link(self) -> bool {
        let Some(link) = self.node.cell_link() else { return false };
        matches!(timeout(FLUSH_TIMEOUT, link.flush()).await, Ok(Ok(())))
    }

    /// Whether the other cells have confirmed, in time, the answers that this cell has given to their tickets.
    pub(crate) async fn flush_ticket_answers(self) -> bool {
        let Some(link) = self.node.cell_link() else { return false };
        matches!(timeout(FLUSH_TIMEOUT, link.flush_ticket_answers()).await, Ok(Ok(())))
    }

    /// Whether this cell may get the events of other cells for its read models.
    pub(crate) async fn has_mirrors(self) -> bool {
        self.node.read_state(|state| state.cells().has_mirrors()).await.unwrap_or(true)
    }

    pub(crate) async fn shares_copies(self) -> bool {
        self.node.read_state(|state| state.cells().shares_keyed_copies()).await.unwrap_or(true)
    }

    /// Carries out a request, and records it if it is a change. `None` leaves it to the next owner of its key.
    async fn as_owner<T, E: KeyError>(
        self,
        audit: Option<AuditRecord>,
        request: impl Future<Output = Result<T, E>>,
    ) -> Option<Result<T, E>> {
        let result = self.node.audit_for_cell(audit, request, E::retry_class).await;
        let result = result.unwrap_or_else(|error| Err(FindError::from(error).into()));
        if result.as_ref().is_err_and(|error| error.foreign_partition().is_some()) {
            return None;
        }
        Some(result)
    }
}
