//! The answers of this cell to the admins of other cells, which have authorized their callers.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tidings_api::AuditRecord;
use tokio::time::timeout;

use crate::admin::Admin;
use crate::cell_question::{CellQuestion, FromCell, KeyError};
use crate::erasures::Asker;
use crate::error::{EraseError, FindError, MoveError};

/// How long a question waits for the broker to confirm the events of this cell.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

impl Admin {
    /// `None` if the key has left this cell, or this node cannot answer.
    pub(crate) async fn answer_cell(self: &Arc<Self>, asked: FromCell) -> Option<Vec<u8>> {
        let FromCell { question, audit } = asked;
        match question {
            CellQuestion::Number => json(&self.node.cell_number()),
            CellQuestion::Status => json(&self.cell_status().await.ok()?),
            CellQuestion::KeyState { group, key, with_asks } => {
                self.as_owner(None, self.key_state_here(&group, &key, with_asks)).await
            }
            CellQuestion::SetState { group, key, state, version } => {
                self.as_owner(audit, self.set_state_here(&group, &key, &state, version)).await
            }
            CellQuestion::RemoveState { group, key } => {
                self.as_owner(audit, self.remove_state_here(&group, &key)).await
            }
            CellQuestion::RunSchedule(name) => {
                self.as_owner(audit, self.run_schedule_here(&name)).await
            }
            CellQuestion::CancelScheduled(selection) => {
                self.as_owner(audit, self.cancel_scheduled_here(&selection)).await
            }
            CellQuestion::Erase(request) => {
                let erasing = self.erase_for(*request, Asker::OtherCell);
                let result = self.node.audit_for_cell(audit, erasing, EraseError::retry).await;
                json(&result.unwrap_or_else(|error| Err(FindError::from(error).into())))
            }
            CellQuestion::Holdings => json(&self.holdings().await.ok()?),
            CellQuestion::Move(order) => {
                let result =
                    self.node.audit_for_cell(audit, self.move_here(order), MoveError::retry).await;
                json(&result.unwrap_or_else(|error| Err(FindError::from(error).into())))
            }
            CellQuestion::Flush => json(&self.flush_link().await),
            CellQuestion::FlushTicketAnswers => json(&self.flush_ticket_answers().await),
            CellQuestion::Change { change, credential } => {
                self.as_owner(audit, Box::pin(self.change_here(change, credential))).await
            }
            CellQuestion::Seek { seek, credential } => {
                self.as_owner(audit, Box::pin(self.seek_here(seek, credential))).await
            }
            CellQuestion::CheckRetirement => json(&self.check_own_retirement().await),
            CellQuestion::Retire(cell) => {
                let retiring = async { self.node.retire_cell(cell).await.map_err(FindError::from) };
                self.as_owner(audit, retiring).await
            }
            CellQuestion::HasMirrors => json(&self.has_mirrors().await),
            CellQuestion::PendingErasures(id) => json(&self.pending_erasures(id).await.ok()?),
        }
    }

    /// Whether the broker has confirmed, in time, all events that this cell has stored.
    pub(crate) async fn flush_link(&self) -> bool {
        let Some(link) = self.node.cell_link() else { return false };
        matches!(timeout(FLUSH_TIMEOUT, link.flush()).await, Ok(Ok(())))
    }

    /// Whether the other cells have confirmed, in time, the answers that this cell has given to their tickets.
    pub(crate) async fn flush_ticket_answers(&self) -> bool {
        let Some(link) = self.node.cell_link() else { return false };
        matches!(timeout(FLUSH_TIMEOUT, link.flush_ticket_answers()).await, Ok(Ok(())))
    }

    /// Whether this cell may get the events of other cells for its read models.
    pub(crate) async fn has_mirrors(&self) -> bool {
        self.node.read_state(|state| state.has_mirrors()).await.unwrap_or(true)
    }

    /// Carries out a request, and records it if it is a change. `None` leaves it to the next owner of its key.
    async fn as_owner<T: Serialize, E: KeyError>(
        &self,
        audit: Option<AuditRecord>,
        request: impl Future<Output = Result<T, E>>,
    ) -> Option<Vec<u8>> {
        let result = self.node.audit_for_cell(audit, request, E::retry_class).await;
        let result = result.unwrap_or_else(|error| Err(FindError::from(error).into()));
        if result.as_ref().is_err_and(|error| error.foreign_partition().is_some()) {
            return None;
        }
        json(&result)
    }
}

fn json(answer: &impl Serialize) -> Option<Vec<u8>> {
    serde_json::to_vec(answer).ok()
}
