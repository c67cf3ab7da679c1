//! What makes a cluster on this machine one of several cells.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The place of a cluster among the cells, and the flags of `tidings up` that later starts need again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CellFlags {
    /// The number of the cell, counted from 1.
    pub number: u16,
    /// The number of cells that the last `tidings up` has asked for.
    pub n_cells: u16,
    /// The number of cells among which the partitions were divided at first.
    pub n_founders: u16,
    pub broker: Option<String>,
    pub topics: Option<String>,
    /// The numbers of the retired cells, which do not start again.
    #[serde(default)]
    pub retired: BTreeSet<u16>,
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
                flag: "--founders",
                key: "cell.founders",
                value: Some(self.n_founders.to_string()),
            },
            CellSetting { flag: "--broker", key: "cell.url", value: self.broker.clone() },
            CellSetting { flag: "--topics", key: "cell.topics", value: self.topics.clone() },
        ]
    }
}

/// The directory of one cell. Cell 1 has the directory of all cells, so that a plain cluster can become that cell while
/// it runs.
pub fn cell_dir(dir: &Path, number: u16) -> PathBuf {
    if number == 1 { dir.to_owned() } else { dir.join(format!("cell-{number}")) }
}
