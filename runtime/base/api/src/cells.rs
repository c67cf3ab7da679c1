//! Cells: their partitions, their backlogs at the broker, and the moves of partitions between them.

use serde::{Deserialize, Serialize};

use crate::fields::{empty_as_none, null_as_default};
use crate::open_enum::open_enum;

/// The place of a cluster among the cells, and its backlogs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct CellInfo {
    /// The number of the cell, from 1.
    pub number: u16,
    pub state: CellState,
    /// The partitions that this cell owns, from 0. They include those that it is handing over.
    pub partitions: Vec<u16>,
    pub n_partitions: u16,
    /// The events of the shared topics that the broker has not confirmed yet.
    pub unsent: u64,
    /// The age of the oldest of them, in milliseconds.
    pub unsent_age_ms: Option<u64>,
    /// The messages that wait for this cell at the broker, in its channels and in the ingress topics. A message in a channel
    /// can have many events. `None` while the broker does not tell.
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
        /// It was restored, and searches the broker for what it has sent since its backup. Its services wait.
        Searching = "searching",
        /// It was restored, and its services handle the lost events again.
        Recovering = "recovering",
        /// Its link to the broker has an error, which the problems name.
        Failing = "failing",
        /// An operator has paused its link, so it neither sends nor reads.
        Paused = "paused",
        /// It has left the other cells for good, and is to be stopped.
        Retired = "retired",
    }
}

/// What a restored cell has found when its handlers emitted their events again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct RecoveryInfo {
    /// When the recovery has ended, RFC 3339.
    pub ended_at: String,
    /// The events that were not sent again, because the other cells have them.
    pub left_out: u64,
    /// Those of them whose content has changed. The other cells have the earlier content.
    pub changed: u64,
    /// The events that handlers had emitted, and have not emitted again. The other cells have them.
    pub missing: u64,
}

/// The partitions to move. Give either `partitions` or `count`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MoveRequest {
    /// The number of the cell that gets the partitions.
    pub to: u16,
    /// These partitions, whichever cells own them.
    #[serde(default, deserialize_with = "empty_as_none")]
    pub partitions: Option<Vec<u16>>,
    /// This many partitions of the asked cell. Only a dry run takes it, and names the partitions that it has chosen, so
    /// that a repeated request cannot move further partitions.
    pub count: Option<u16>,
    /// Only checks, and changes nothing.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

/// How far the partitions of a request have come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct MovesInfo {
    pub to: u16,
    pub dry_run: bool,
    /// All partitions of the request.
    pub partitions: Vec<u16>,
    /// Those of them that the cell `to` owns.
    pub arrived: Vec<u16>,
    /// One move for each cell that still has some of them. They run one after the other, and a repeat of the request
    /// begins the next one.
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
    /// The bytes that were copied so far.
    pub copied_bytes: u64,
    /// The estimated bytes of all that has to be copied.
    pub estimated_bytes: Option<u64>,
    /// Why the move does not go on at present.
    pub waits_for: Option<String>,
    /// What the check of the move has found in its partitions, each as a sentence.
    pub notes: Vec<String>,
}

open_enum! {
    /// The step at which a move is.
    pub enum MovePhase {
        /// It has not begun.
        Planned = "planned",
        /// The old cell copies the partitions, and still handles their events.
        Copying = "copying",
        /// The events of the partitions wait while the new cell takes over.
        HandingOver = "handing_over",
        /// The new cell has the partitions, and the old cell deletes its copy.
        CleaningUp = "cleaning_up",
        /// An operator has given it up.
        Aborted = "aborted",
    }
}

/// The cell to retire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RetireRequest {
    pub cell: u16,
    /// Also if it does not answer. All that only this cell has is then lost, such as its unsent events.
    #[serde(default, deserialize_with = "null_as_default")]
    pub force: bool,
    /// Only checks, and changes nothing.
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
    /// What ends with the cell, and which cells do not know of its end yet, each as a sentence.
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
