//! Cells: their partitions, their backlogs at the broker, and the moves of partitions between them.

use serde::{Deserialize, Serialize};

use crate::fields::{empty_as_none, null_as_default};
use crate::open_enum::open_enum;

/// A cluster's position among the cells, and its backlogs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct CellInfo {
    /// The cell's number, starting at 1.
    pub number: u16,
    pub state: CellState,
    /// The zero-based partitions that this cell owns, including those that it is handing over.
    pub partitions: Vec<u16>,
    pub n_partitions: u16,
    /// Events in shared topics that the broker has not confirmed yet.
    pub unsent: u64,
    /// The age of the oldest of them, in milliseconds.
    pub unsent_age_ms: Option<u64>,
    /// Messages waiting for this cell at the broker, in its channels and the ingress topics. A channel message can
    /// contain many events. `None` while the broker does not report it.
    pub unread: Option<u64>,
    /// The age of the oldest of them, in milliseconds.
    pub unread_age_ms: Option<u64>,
    /// The unfinished moves from and to this cell.
    pub moves: Vec<MoveInfo>,
    /// The result of the recovery after the last restore.
    pub last_recovery: Option<RecoveryInfo>,
}

open_enum! {
    /// Whether a cell exchanges events with the other cells.
    pub enum CellState {
        Running = "running",
        /// It has yet to compare its settings with those of the other cells.
        Joining = "joining",
        /// It was restored, and is searching the broker for what it sent after its backup. Its services are waiting.
        Searching = "searching",
        /// It was restored, and its services are handling the lost events again.
        Recovering = "recovering",
        /// Its broker connection is failing. The problems give the error.
        Failing = "failing",
        /// An operator paused its link, so it neither sends nor reads.
        Paused = "paused",
        /// It has permanently left the other cells, and should be stopped.
        Retired = "retired",
    }
}

/// What a restored cell found when its handlers re-emitted their events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct RecoveryInfo {
    /// When the recovery ended, RFC 3339.
    pub ended_at: String,
    /// Events that were not resent, because the other cells already have them.
    pub left_out: u64,
    /// How many of those had different content. The other cells keep the earlier content.
    pub changed: u64,
    /// Events that handlers emitted before the restore, but not again after it. The other cells have them.
    pub missing: u64,
}

/// The partitions to move. Pass either `partitions` or `count`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MoveRequest {
    /// The destination cell's number.
    pub to: u16,
    /// The partitions to move, whichever cells own them.
    #[serde(default, deserialize_with = "empty_as_none")]
    pub partitions: Option<Vec<u16>>,
    /// How many partitions to move from the cell that receives the request. Only allowed in a dry run, which returns
    /// the chosen partitions, so that a repeated request cannot move additional ones.
    pub count: Option<u16>,
    /// Validates the request without changing anything.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

/// The progress of a move request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct MovesInfo {
    pub to: u16,
    pub dry_run: bool,
    /// All partitions in the request.
    pub partitions: Vec<u16>,
    /// The partitions that the `to` cell already owns.
    pub arrived: Vec<u16>,
    /// One move for each cell that still owns some of the partitions. Moves run one at a time, and repeating the
    /// request starts the next one.
    pub moves: Vec<MoveInfo>,
}

/// A move of partitions from one cell to another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct MoveInfo {
    pub from: u16,
    pub to: u16,
    pub partitions: Vec<u16>,
    pub phase: MovePhase,
    /// Bytes copied so far.
    pub copied_bytes: u64,
    /// Estimated total bytes to copy.
    pub estimated_bytes: Option<u64>,
    /// What the move is currently waiting for.
    pub waits_for: Option<String>,
    /// What the move's check found in its partitions, one sentence each.
    pub notes: Vec<String>,
}

open_enum! {
    /// The phase of a move.
    pub enum MovePhase {
        /// It has not begun.
        Planned = "planned",
        /// The old cell is copying the partitions, and still handles their events.
        Copying = "copying",
        /// The partitions' events wait while the new cell takes over.
        HandingOver = "handing_over",
        /// The new cell owns the partitions, and the old cell is deleting its copy.
        CleaningUp = "cleaning_up",
        /// An operator aborted it.
        Aborted = "aborted",
    }
}

/// The cell to retire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RetireRequest {
    pub cell: u16,
    /// Retires the cell even if it does not respond. Anything stored only in that cell, such as its unsent events, is
    /// lost.
    #[serde(default, deserialize_with = "null_as_default")]
    pub force: bool,
    /// Validates the request without changing anything.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

/// A cell that is retired, or could be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct RetirementInfo {
    pub cell: u16,
    pub dry_run: bool,
    /// What is lost with the cell, and which cells don't know about the retirement yet, one sentence each.
    pub notes: Vec<String>,
}

/// Numbers in ascending order as ranges, such as `3,5-8`.
pub fn ranges_text(numbers: &[u16]) -> String {
    let range = |run: &[u16]| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run.iter().map(u16::to_string).collect(),
    };
    let runs = numbers.chunk_by(|one, next| one.checked_add(1) == Some(*next));
    runs.map(range).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_become_ranges() {
        assert_eq!(ranges_text(&[0, 1, 3, 5, 6, 7, 8]), "0-1,3,5-8");
        assert_eq!(ranges_text(&[]), "");
    }
}
