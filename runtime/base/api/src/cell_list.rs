//! The list of all cells.

use serde::{Deserialize, Serialize};

use crate::cells::CellInfo;
use crate::cluster::ProblemInfo;

/// All cells known to the broker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct CellList {
    /// The number of the cell that received the request.
    pub asked: u16,
    pub n_partitions: u16,
    /// The cells, sorted by number.
    pub cells: Vec<CellStatusInfo>,
    /// The partitions that no responding cell owns.
    pub unowned: Vec<u16>,
    /// Why the broker did not list the cells. The list then contains only the founders and the cell that received the
    /// request.
    pub error: Option<String>,
}

/// A cell's self-reported status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct CellStatusInfo {
    pub number: u16,
    /// `None` if the cell did not respond.
    pub cell: Option<CellInfo>,
    /// Why it did not respond.
    pub error: Option<String>,
    /// The number of nodes in the cell.
    pub nodes: u64,
    pub nodes_up: u64,
    /// The events that its services have yet to handle.
    pub lag: u64,
    /// The cell's problems, most severe first.
    pub problems: Vec<ProblemInfo>,
}
