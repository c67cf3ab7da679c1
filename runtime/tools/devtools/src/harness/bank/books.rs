//! The observations of one cluster during a run: the only input of the audit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidings_types::cell::Cell;

use crate::harness::bank::account::{Account, Posting, Receipt};

/// The observations of one cluster, after it has settled all events and fired all timers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Books {
    /// The cluster under test, or the cluster that was restored from its backup.
    pub(super) name: String,
    /// The publishes that the cluster must have, each with the offset of its acknowledgement.
    pub(super) acknowledged: Vec<(usize, Posting)>,
    /// The whole topic, from offset 0.
    pub(super) log: Vec<Logged>,
    /// Its own accounts in the order of their numbers, as each node has them.
    pub(super) accounts: BTreeMap<String, Vec<Account>>,
    pub(super) n_dead_letters: u64,
    #[serde(default)]
    pub(super) cell: Option<CellBooks>,
}

/// The observations that only a cell has.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct CellBooks {
    pub(super) place: Cell,
    /// The partitions that it owns in the end.
    pub(super) partitions: Vec<u16>,
    /// The whole topic of the receipts.
    pub(super) receipts: Vec<Receipt>,
    /// When each acknowledged posting was first sent, by its offset.
    pub(super) sent_ms: BTreeMap<usize, u64>,
    /// Only the cell with which a growing run has begun has this.
    pub(super) growth: Option<Growth>,
}

/// The moves between all cells.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Growth {
    pub(super) moves: Vec<Move>,
    pub(super) has_faults: bool,
}

/// A move, from the first start of its command to the success of that command.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Move {
    pub(super) partitions: Vec<u16>,
    pub(super) began_ms: u64,
    pub(super) ended_ms: u64,
    pub(super) n_tries: u32,
    /// Whether a fault has begun in that time.
    pub(super) is_disturbed: bool,
}

impl Books {
    /// The empty books of a cell.
    pub(super) fn of_cell(place: Cell) -> Self {
        let cell = CellBooks {
            place,
            partitions: Vec::new(),
            receipts: Vec::new(),
            sent_ms: BTreeMap::new(),
            growth: None,
        };
        Self { name: format!("cell {place}"), cell: Some(cell), ..Self::default() }
    }

    pub const fn is_of_cell(&self) -> bool {
        self.cell.is_some()
    }

    pub(super) fn owns(&self, account: u32) -> bool {
        self.cell.as_ref().is_none_or(|cell| cell.partitions.contains(&cell.partition_of(account)))
    }
}

impl CellBooks {
    pub(super) fn partition_of(&self, account: u32) -> u16 {
        self.place.partition_of(account.to_string().as_bytes())
    }
}

/// A posting in the log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Logged {
    pub(super) posting: Posting,
    /// When it was read, in milliseconds since 1970. It was stored no later.
    pub(super) seen_ms: u64,
}

/// The time of this machine, in milliseconds since 1970.
pub(super) fn wall_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, tidings_types::seam::millis)
}
