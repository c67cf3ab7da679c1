//! The list of all cells.

use serde::{Deserialize, Serialize};

use crate::cells::CellInfo;
use crate::cluster::ProblemInfo;

/// All cells that the broker knows of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct CellList {
    /// The number of the cell that was asked.
    pub asked: u16,
    pub n_partitions: u16,
    /// The cells, in the order of their numbers.
    pub cells: Vec<CellStatusInfo>,
    /// The partitions that no answering cell owns.
    pub unowned: Vec<u16>,
    /// Why the broker has not named the cells. The list then has only the founders and the asked cell.
    pub error: Option<String>,
}

/// A cell as it describes itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct CellStatusInfo {
    pub number: u16,
    /// `None` if the cell has not answered.
    pub cell: Option<CellInfo>,
    /// Why it has not answered.
    pub error: Option<String>,
    /// The number of its nodes.
    pub nodes: u64,
    pub nodes_up: u64,
    /// The events that its services have yet to handle.
    pub lag: u64,
    /// The problems of its cluster, most severe first.
    pub problems: Vec<ProblemInfo>,
}
