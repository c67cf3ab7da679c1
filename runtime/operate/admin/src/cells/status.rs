//! The status of all cells, as each of them describes itself.

use std::time::Duration;

use tidings_actors::error::CallError;
use tidings_api::{CellList, CellStatusInfo, MovePhase, NodeState, OverviewInfo};
use tidings_state_machine::StateMachine;
use tidings_types::cell::{Cell, SENDER_GROUP};

use crate::cells::Cells;
use crate::error::FindError;
use crate::rpcs::cells::CellStatus;

/// The time that a cell has to describe itself. It waits half a second for a node that is slow.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

impl Cells<'_> {
    /// All cells that the broker knows of. A cell that does not answer within two seconds is listed with its error.
    ///
    /// # Errors
    /// If the cluster is no cell, or this node does not answer.
    pub async fn list(self) -> Result<CellList, FindError> {
        let Cell { number, n_founders, n_partitions, .. } = self.own_cell().await?;
        let others = self.node.other_cells().await;
        let asked = others.as_deref().unwrap_or_default();
        let (own, answers) = tokio::join!(
            self.cell_status(),
            self.node.call_cells(asked, &CellStatus, STATUS_TIMEOUT)
        );
        let silent =
            |number, error| CellStatusInfo { number, error: Some(error), ..Default::default() };
        let mut cells = vec![own?];
        for (number, answer) in answers {
            cells.push(answer.unwrap_or_else(|error| silent(number, error.to_string())));
        }
        let error = others.err().map(|error| error.to_string());
        if let Some(error) = &error {
            let founders = (1..=n_founders).filter(|&founder| founder != number);
            cells.extend(founders.map(|founder| silent(founder, error.clone())));
        }
        cells.sort_by_key(|it| it.number);
        let is_owned = |partition: &u16| {
            let mut answers = cells.iter().flat_map(|it| &it.cell);
            // The cells answer at different moments, between which a partition can change hands.
            answers.any(|cell| {
                let mut coming = cell
                    .moves
                    .iter()
                    .filter(|it| it.to == cell.number && it.phase == MovePhase::HandingOver);
                cell.partitions.contains(partition)
                    || coming.any(|it| it.partitions.contains(partition))
            })
        };
        let unowned = (0..n_partitions).filter(|partition| !is_owned(partition)).collect();
        Ok(CellList { asked: number, n_partitions, cells, unowned, error })
    }

    pub(crate) async fn own_cell(self) -> Result<Cell, FindError> {
        let what = "the setting cell.number of this cluster".to_owned();
        self.node.read_state(StateMachine::cell).await?.ok_or(FindError::NotFound { what })
    }

    pub(crate) async fn cell_status(self) -> Result<CellStatusInfo, CallError> {
        let OverviewInfo { problems, nodes, services: groups, cell, .. } =
            self.admin.health().overview().await?;
        Ok(CellStatusInfo {
            number: self.node.cell_number(),
            cell,
            error: None,
            nodes: nodes.len() as u64,
            nodes_up: nodes.iter().filter(|it| it.state == NodeState::Up).count() as u64,
            lag: groups.iter().filter(|it| it.name != SENDER_GROUP).map(|it| it.lag).sum(),
            problems,
        })
    }
}
