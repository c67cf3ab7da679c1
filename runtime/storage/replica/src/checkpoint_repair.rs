//! Checkpoint repair: a running replica makes a corrupted or missing checkpoint unnecessary.
//!
//! ```text
//!   corruption ─▶ a later checkpoint, of the applied state if there is none ─▶ the log is purged up to it
//! ```
//!
//! The replica has its state in memory, so it needs no peer. The corrupted file leaves with the old checkpoints. If no
//! entry was applied since, the new checkpoint simply replaces it.

use std::collections::BTreeSet;
use std::time::Duration;

use tidings_log::{CorruptedPart, Reader, RepairProgress, checkpoint};
use tidings_types::offset::LogIndex;
use tidings_types::seam::TurnTime;

use crate::checkpoint_schedule::CheckpointSchedule;

/// The pause between two checkpoints that are written for repairs.
const PAUSE: Duration = Duration::from_secs(5);

/// The checkpoints that one replica must replace.
#[derive(Default)]
pub(crate) struct CheckpointRepair {
    corrupted: BTreeSet<LogIndex>,
    paused_until: Duration,
}

impl CheckpointRepair {
    pub(crate) fn is_idle(&self) -> bool {
        self.corrupted.is_empty()
    }

    /// Ends the repairs that are complete, and begins one for each checkpoint that the reader has found corrupted. The
    /// schedule forgets such a checkpoint, so that no purge ends there.
    pub(crate) fn tick(
        &mut self,
        reader: &Reader,
        schedule: &mut CheckpointSchedule,
        purged: LogIndex,
        now: TurnTime,
    ) {
        let part = |index| CorruptedPart::File(checkpoint::own_path(index));
        self.corrupted.retain(|&index| {
            let is_replaced = index < purged || schedule.has(index);
            if is_replaced {
                reader.repairs().finish(part(index), now.wall_ms);
            }
            !is_replaced
        });
        // A start does without this checkpoint if it finds a later one, but a snapshot needs it.
        let missing = (purged > LogIndex::ZERO && !schedule.has(purged)).then_some(purged);
        for index in reader.corrupted_checkpoints().into_iter().chain(missing) {
            if self.corrupted.insert(index) {
                schedule.forget(index);
                reader.repairs().update(&part(index), RepairProgress::Running);
            }
        }
    }

    /// The entry that an intact checkpoint must cover, and that the log must then lose.
    pub(crate) fn needed(&self) -> Option<LogIndex> {
        self.corrupted.last().copied()
    }

    /// Whether a checkpoint of the applied state must start now, because none covers the entry `needed`.
    pub(crate) fn must_write(
        &mut self,
        needed: LogIndex,
        applied: LogIndex,
        schedule: &CheckpointSchedule,
        now: Duration,
    ) -> bool {
        let is_useful = schedule.newest() < needed && needed <= applied;
        let is_due = is_useful && schedule.is_idle() && now >= self.paused_until;
        if is_due {
            self.paused_until = now + PAUSE;
        }
        is_due
    }
}
