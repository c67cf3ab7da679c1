//! The claim of a cluster to be a cell. The broker keeps it, so that a new cell can find the cells that it contradicts.

use std::fmt;

use tidings_types::cell::Cell;

/// The start of a claim as text, which is the name of a consumer at NATS, and of a group at Kafka.
const PREFIX: &str = "tidings-cell-";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) cell: Cell,
    /// Tells the cluster from other clusters in its place.
    pub(crate) branch: u64,
}

impl Claim {
    /// The reason why a new cell must not read a topic that has this other claim. Other texts contradict nothing.
    pub(crate) fn conflict_with(&self, other: &str) -> Option<String> {
        let (number, rest) = other.strip_prefix(PREFIX)?.split_once("-of-")?;
        let n_cells = rest.split_once('-')?.0;
        let cell = self.cell;
        if n_cells != cell.n_cells.to_string() {
            return Some(format!(
                "{n_cells} cells share the topic, but this is cell {cell}, and their number cannot change"
            ));
        }
        let is_taken = number == cell.number.to_string() && other != self.to_string();
        is_taken.then(|| format!("another cluster is cell {cell} of the topic already"))
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-of-{}-{:x}", self.cell.number, self.cell.n_cells, self.branch)
    }
}
