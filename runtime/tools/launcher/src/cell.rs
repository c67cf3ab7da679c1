//! What makes a cluster on this machine one of several cells.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The place of a cluster among the cells, and the flags of `tidings up` that later starts need again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CellFlags {
    /// The number of the cell, counted from 1.
    pub number: u16,
    pub n_cells: u16,
    pub broker: Option<String>,
    pub topics: Option<String>,
}

/// A setting that a flag of `tidings up` gives to the nodes of a cell.
#[derive(Clone, Debug)]
pub struct CellSetting {
    pub flag: &'static str,
    pub key: &'static str,
    /// The value, if the flag was given.
    pub value: Option<String>,
}

impl CellFlags {
    /// The settings that these flags stand for.
    pub fn settings(&self) -> [CellSetting; 4] {
        [
            CellSetting {
                flag: "--cells",
                key: "cell.number",
                value: Some(self.number.to_string()),
            },
            CellSetting {
                flag: "--cells",
                key: "cell.count",
                value: Some(self.n_cells.to_string()),
            },
            CellSetting { flag: "--broker", key: "cell.url", value: self.broker.clone() },
            CellSetting { flag: "--topics", key: "cell.topics", value: self.topics.clone() },
        ]
    }
}

/// The directory of one cell within the directory of all cells.
pub fn cell_dir(dir: &Path, number: u16) -> PathBuf {
    dir.join(format!("cell-{number}"))
}
