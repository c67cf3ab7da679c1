//! The erasures that some node has not wiped from its files yet.

use tidings_actors::error::CallError;
use tidings_api::{ErasureList, PendingErasureInfo, ProblemInfo};
use tidings_node::handle::cell_calls::CellCall;
use tidings_replica::Replica;
use tidings_state_machine::StateMachine;
use tidings_types::cell::Channel;
use tidings_types::seam::millis;

use crate::admin::first_and_count;
use crate::erasures::Erasures;
use crate::error::FindError;
use crate::problems::erasures::wipe_overdue;
use crate::rpcs::cells::PendingErasures;

const LISTED_MAX: usize = 100;

impl Erasures<'_> {
    /// The oldest pending erasures, or the erasure with this id while it is pending.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn pending(self, id: Option<u64>) -> Result<ErasureList, CallError> {
        let query = |replica: &Replica| (replica.state().clone(), replica.members());
        let (state, members) = self.reports.replica(query).await?;
        let selected =
            state.erasures().pending().iter().filter(|it| id.is_none_or(|id| id == it.index.get()));
        let (listed, n_all) = first_and_count(selected, LISTED_MAX);
        let erasures = listed.iter().map(|erasure| {
            let waiting_for =
                members.keys().filter(|&&node| !state.erasures().has_wiped(node, erasure));
            PendingErasureInfo {
                id: erasure.index.get(),
                keys: erasure.scope.keys.len() as u64,
                erased_at: self.admin.time_text_of(erasure.ts_ms),
                wipe_by: self
                    .admin
                    .time_text_of(erasure.ts_ms.saturating_add(millis(self.reports.wipe_within()))),
                waiting_for: waiting_for.map(ToString::to_string).collect(),
            }
        });
        let links = self.reports.node().links.into_iter();
        let down = links.filter(|link| !link.is_up && members.contains_key(&link.peer));
        Ok(ErasureList {
            erasures: erasures.collect(),
            more: (n_all - listed.len()) as u64,
            nodes_down: down.map(|link| link.peer.to_string()).collect(),
        })
    }

    /// As [`Self::pending`], in the cell with this number.
    ///
    /// # Errors
    /// If that cell does not answer.
    pub async fn pending_in(self, cell: u16, id: Option<u64>) -> Result<ErasureList, FindError> {
        if cell == self.node.cell_number() {
            return Ok(self.pending(id).await?);
        }
        self.admin.cells().own_cell().await?;
        let call = CellCall::repeatable(Channel::Cell(cell));
        Ok(self.node.call_cell(call, &PendingErasures(id)).await?)
    }

    /// Updates the gauges of erasures, and returns the problem if a wipe is overdue.
    pub(crate) async fn check_wipes(self) -> Result<Option<ProblemInfo>, CallError> {
        let due_ms = self.node.cluster_ms().saturating_sub(millis(self.reports.wipe_within()));
        let count = move |state: &StateMachine| {
            (
                state.erasures().pending().len(),
                state.erasures().pending().partition_point(|it| it.ts_ms < due_ms),
            )
        };
        let (n_pending, n_overdue) = self.node.read_state(count).await?;
        self.metrics.erasures_pending.set(n_pending as i64);
        self.metrics.erasures_overdue.set(n_overdue as i64);
        if n_overdue == 0 || self.node.has_skipped_time() {
            return Ok(None);
        }
        let mut pending = self.pending(None).await?.erasures.into_iter().take(n_overdue);
        let oldest = pending.find(|it| !it.waiting_for.is_empty());
        Ok(oldest.map(|oldest| wipe_overdue(oldest, n_overdue as u64)))
    }
}
