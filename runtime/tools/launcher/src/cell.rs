//! What makes a cluster on this machine one of several cells.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The place of a cluster among the cells, and the flags of `tidings up` that later starts need again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CellFlags {
    /// Counts from 1.
    pub number: u16,
    pub n_cells: u16,
    pub broker: Option<String>,
    pub topics: Option<String>,
}

impl CellFlags {
    /// Each flag with its setting and its value.
    pub fn settings(&self) -> [(&'static str, &'static str, Option<String>); 3] {
        [
            ("--cells", "broker.cell", Some(format!("{}/{}", self.number, self.n_cells))),
            ("--broker", "broker.url", self.broker.clone()),
            ("--topics", "broker.topics", self.topics.clone()),
        ]
    }
}

/// The directory of one cell within the directory of all cells.
pub fn cell_dir(dir: &Path, number: u16) -> PathBuf {
    dir.join(format!("cell-{number}"))
}
