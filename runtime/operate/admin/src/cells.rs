//! Cells: the status of all of them, moves, changes in all cells, retirements, and the answers to other cells.

// In reading order; each module uses only the modules above it.
mod status;

mod moves;

pub(crate) mod changes;

mod retirement;

mod answers;

use tidings_actors::messages::rpc::Rpc;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::cell_calls::CellCall;
use tidings_node::handle::reports::Reports;
use tidings_types::cell::Channel;

use crate::admin::Admin;
use crate::error::FindError;
use crate::rpcs::cells::KeyError;

/// Reports on cells, moves partitions between them, and applies changes in all of them.
#[derive(Clone, Copy)]
pub struct Cells<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reports: &'a Reports,
}

impl Admin {
    pub const fn cells(&self) -> Cells<'_> {
        Cells { admin: self, node: &self.node, reports: &self.reports }
    }
}

impl Cells<'_> {
    /// The number of this cell. `None` if the cluster is no cell.
    pub(crate) fn number_if_cell(self) -> Option<u16> {
        Some(self.node.cell_number()).filter(|&number| number > 0)
    }

    /// Returns this cell's result, unless it says that another cell owns the key. Then it calls that cell.
    ///
    /// Pass [`CellCall::once`] for an edit, because a late repeat would undo what handlers have done since.
    pub(crate) async fn or_call_owner<T, E: KeyError>(
        self,
        here: Result<T, E>,
        call: fn(Channel) -> CellCall,
        rpc: &impl Rpc<Reply = Result<T, E>>,
    ) -> Result<T, E> {
        let Some(partition) = here.as_ref().err().and_then(E::foreign_partition) else {
            return here;
        };
        let reply = self.node.call_cell(call(Channel::Partition(partition)), rpc).await;
        reply.map_err(FindError::Cell)?
    }
}
