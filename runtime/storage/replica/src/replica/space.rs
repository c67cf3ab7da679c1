//! The care for disk space.
//!
//! Each replica keeps a reserve. The leader also decides on admission, the quotas of topics and groups, checkpoints and
//! retention.

use std::time::Duration;

use tidings_log::DiskSpace;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::layout::journal::HistoryLimit;
use tidings_types::limits::{
    CHECKPOINT_EVERY_BYTES, CHECKPOINT_INTERVAL, DISK_LOW_BYTES, DUPLICATE_WINDOW_BYTES_MAX,
};
use tidings_types::seam::TurnTime;

use super::Replica;
use crate::admission::{has_disk_space, is_growing_command};
use crate::interface::{Proposal, ProposeRefused};

/// The bytes of log after which a checkpoint is proposed on a full disk.
const FULL_DISK_CHECKPOINT_BYTES: u64 = 4 << 20;
/// The bytes of log by which each byte of remembered ids postpones a checkpoint. Each checkpoint writes all ids again,
/// so this keeps them below a quarter of the size of the log. In return, a restart applies more entries.
const LOG_BYTES_PER_ID_BYTE: u64 = 3;
/// The time, and the bytes of log, after which the quotas are checked.
const QUOTAS_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const QUOTAS_CHECK_BYTES: u64 = 1 << 20;
/// The fraction of the spare space that may be uncommitted. Rows take several times their size in the log and the
/// store, and the spare space does not show them before they are applied. So commands that add rows wait while this
/// fraction of the spare space is not committed.
const UNCOMMITTED_FRACTION: u64 = 16;
/// The fraction of the spare space that step history may take. It shrinks long before any other data has to wait.
const STEP_HISTORY_FRACTION: u64 = 4;
/// The time between two commands with archived sizes, if many topics have shrunk.
const SHRINK_INTERVAL: Duration = Duration::from_secs(1);
/// How long expired answers wait for a log entry before the leader proposes one.
const ANSWERS_OVERDUE_MS: u64 = 1_000;

impl Replica {
    /// The bytes by which the state of a group may grow. Only a leader knows that.
    pub fn state_capacity_bytes(&self, group: GroupId) -> u64 {
        self.state().disk().state_capacity_bytes(group, self.majority.spare_bytes)
    }

    /// How much step history the cluster may keep. Only a leader knows that.
    pub fn step_history_limit(&self) -> HistoryLimit {
        let n_bytes = if self.reader.lacks_descriptor() {
            // Such a log has no spare bytes, although its disk is not full.
            u64::MAX
        } else if self.state().disk().disk_quotas().used_up.is_empty() {
            self.spare_bytes() / STEP_HISTORY_FRACTION
        } else {
            0
        };
        HistoryLimit { age: self.step_history, n_bytes }
    }

    /// Reserves the space that remembered ids add to the next checkpoint, and to a step of a purge.
    pub(super) fn reserve_space(&self) {
        let id_bytes = self.state().duplicates().id_bytes();
        // The state of a restored cluster also counts the entries of the cluster before it.
        let step_bytes =
            self.state().retention().largest_purge_step_bytes().min(self.reader.log_bytes());
        self.reader.raise_reserve_for_checkpoint(id_bytes);
        self.reader.reserve_for_purge(further_purge_bytes(step_bytes, id_bytes));
    }

    /// Queues a proposal, or refuses it.
    pub(super) fn admit(
        &mut self,
        proposal: Proposal,
        now: Duration,
    ) -> Result<(), ProposeRefused> {
        if !self.is_leader {
            return Err(ProposeRefused::NotLeader);
        }
        // A node that has just become ready must not refuse events until its next tick.
        if self.majority.is_full() {
            self.majority = self.consensus.majority_health();
        }
        let space = self.reader.space().max(self.majority.space);
        let n_left = self.reader.prepared_bytes();
        if !has_disk_space(&proposal, space, n_left) {
            // If only this disk is full, another node is about to lead.
            let is_full = self.majority.is_full();
            return Err(if is_full { ProposeRefused::StorageFull } else { ProposeRefused::Busy });
        }
        let is_ahead =
            self.proposals.n_bytes() as u64 > self.majority.spare_bytes / UNCOMMITTED_FRACTION;
        let buffer = self.consensus.buffer_level().max(self.majority.buffer);
        if is_ahead && is_growing_command(&proposal) || !self.buffer_quotas.admit(&proposal, buffer)
        {
            return Err(ProposeRefused::Busy);
        }
        if self.consensus.is_any_low_on_memory() && !self.throttle.admit(&proposal, now) {
            return Err(ProposeRefused::Busy);
        }
        self.proposals.fit_into(n_left);
        self.proposals.admit(proposal, now)
    }

    /// Queues the commands of the leader itself that are due.
    pub(super) fn manage_space(&mut self, now: TurnTime) {
        self.check_quotas(now.mono);
        let n_bytes = bytes_towards_checkpoint(
            self.consensus.log().bytes_since_checkpoint(),
            self.state().duplicates().id_bytes(),
            self.spare_bytes(),
        );
        if self.checkpoints.is_due(self.applier.changed(), n_bytes, now.mono) {
            self.proposals.admit_own(Command::Checkpoint, now.mono);
        }
        if self.checkpoints.must_check_retention(now.mono) {
            self.follow_archive(now);
            self.apply_retention(now);
        }
    }

    fn spare_bytes(&self) -> u64 {
        self.reader.spare_bytes().min(self.majority.spare_bytes)
    }

    fn check_quotas(&mut self, now: Duration) {
        let (due_at, due_bytes) = self.quotas_due;
        let log_bytes = self.state().log_bytes();
        if now < due_at && log_bytes < due_bytes {
            return;
        }
        self.quotas_due = (now + QUOTAS_CHECK_INTERVAL, log_bytes + QUOTAS_CHECK_BYTES);
        self.majority = self.consensus.majority_health();
        self.check_memory_scale(now);
        // A log without a file descriptor has no spare bytes either, but publishers must not be told to free space.
        if self.reader.lacks_descriptor() {
            return;
        }
        if self.proposed_quotas.as_ref().is_none_or(|it| it == self.state().disk().disk_quotas()) {
            let limits = (self.quota_limits)(self.majority.spare_bytes);
            self.proposed_quotas = self.state().disk().due_disk_quotas(limits);
            if let Some(quotas) = self.proposed_quotas.clone() {
                self.proposals.admit_own(Command::SetDiskQuotas(quotas), now);
            }
        }
    }

    fn check_memory_scale(&mut self, now: Duration) {
        let current = self.state().memory_scale();
        if self.proposed_scale.is_some_and(|it| it != current) {
            return;
        }
        self.proposed_scale =
            Some(self.consensus.due_memory_scale(current)).filter(|&due| due != current);
        if let Some(scale) = self.proposed_scale {
            self.proposals.admit_own(Command::SetMemoryScale(scale), now);
        }
    }

    /// Proposes the sizes of events that have shrunk in the archive, and the checkpoint that further events need
    /// to get there in time.
    fn follow_archive(&mut self, now: TurnTime) {
        let state = self.applier.state();
        let archive = self.reader.archive();
        let sizes = state.retention().due_archived_sizes(|topic, offsets| {
            let is_archived = offsets.end <= archive.first_missing(topic, offsets.start);
            is_archived.then(|| archive.size_of(topic, offsets))
        });
        // The own commands of a leader skip admission, and this one frees no space.
        if !sizes.is_empty() && self.reader.space().max(self.majority.space) == DiskSpace::Available
        {
            self.proposals.admit_own(Command::ShrinkTopics(sizes), now.mono);
            self.checkpoints.check_retention_within(SHRINK_INTERVAL);
        }
        let interval = self.retention.archive_after / 2;
        self.checkpoints.check_retention_within(interval);
        if interval < CHECKPOINT_INTERVAL
            && state.retention().lacks_purge_point(interval, self.clock.read_ms(now))
            && self.checkpoints.is_due(state.applied(), u64::MAX, now.mono)
        {
            self.proposals.admit_own(Command::Checkpoint, now.mono);
        }
    }

    /// Proposes the trim and the purge that are due.
    fn apply_retention(&mut self, now: TurnTime) {
        let state = self.applier.state();
        let retention = self.retention;
        let now_ms = self.clock.read_ms(now);
        if !state.retention().expired(&retention, now_ms).is_empty() {
            self.proposals.admit_own(Command::Trim { retention }, now.mono);
        }
        // Any log entry expires answers, but an idle cluster has none. This command changes nothing else.
        if self.spare_bytes() > 0
            && state.requests().has_expired_answers(now_ms.saturating_sub(ANSWERS_OVERDUE_MS))
        {
            self.proposals.admit_own(Command::ExpireTickets { wall_ms: 0 }, now.mono);
            self.checkpoints.check_retention_soon();
        }
        // Otherwise a quarter of the log may be garbage.
        let is_low = self.spare_bytes() < DISK_LOW_BYTES.max(self.reader.log_bytes() / 4);
        let by_age =
            state.retention().due_archiving(retention.archive_after, now_ms, self.spare_bytes());
        if let Some(index) = state.retention().due_purge(&retention, now_ms, is_low).max(by_age) {
            self.proposals.admit_own(Command::Purge { index }, now.mono);
        } else if is_low && self.proposals.n_bytes() == 0 {
            self.checkpoints.check_retention_soon();
        }
    }
}

/// How many of the bytes of log since the last checkpoint count towards the next one.
fn bytes_towards_checkpoint(log_bytes: u64, id_bytes: u64, spare_bytes: u64) -> u64 {
    // A purge needs a checkpoint, and capacity for the events that it copies from the entries before it. But each
    // checkpoint stays until then, so one that is larger than its entries would take more space than the purge frees.
    if log_bytes >= FULL_DISK_CHECKPOINT_BYTES.max(spare_bytes / 4).max(id_bytes) {
        return u64::MAX;
    }
    log_bytes.saturating_sub(LOG_BYTES_PER_ID_BYTE * id_bytes)
}

/// The bytes that a purge may have to copy because ids postpone checkpoints. The reserve of the log has capacity only for
/// the usual step between two checkpoints, and grows with a log whose older steps are merged.
fn further_purge_bytes(largest_step_bytes: u64, id_bytes: u64) -> u64 {
    let id_bytes_max = id_bytes.max(DUPLICATE_WINDOW_BYTES_MAX as u64);
    let postponed_bytes_max = LOG_BYTES_PER_ID_BYTE * id_bytes_max;
    let postponed_bytes = largest_step_bytes.saturating_sub(CHECKPOINT_EVERY_BYTES);
    // Even on a full disk, the next step can be as large as the ids.
    postponed_bytes.min(postponed_bytes_max).max(id_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_due(log_mib: u64, id_mib: u64, spare_mib: u64) -> bool {
        bytes_towards_checkpoint(log_mib << 20, id_mib << 20, spare_mib << 20)
            >= CHECKPOINT_EVERY_BYTES
    }

    #[test]
    fn remembered_ids_postpone_a_checkpoint_unless_the_disk_is_low() {
        assert!(is_due(128, 0, 10_000));
        assert!(!is_due(427, 100, 10_000));
        assert!(is_due(428, 100, 10_000));
        assert!(is_due(128, 100, 512));
    }

    #[test]
    fn the_reserve_grows_with_a_postponed_checkpoint() {
        let further_mib =
            |step_mib: u64, id_mib: u64| further_purge_bytes(step_mib << 20, id_mib << 20) >> 20;
        assert_eq!(further_mib(128, 0), 0);
        assert_eq!(further_mib(4, 100), 100);
        assert_eq!(further_mib(428, 100), 300);
        assert_eq!(further_mib(428, 0), 300, "the step outlasts the ids");
        assert_eq!(further_mib(100_000, 0), 384);
        assert_eq!(further_mib(100_000, 200), 600, "answered requests add to the ids");
    }

    /// The reserve has capacity for one checkpoint, and a purge needs the rest of it.
    #[test]
    fn a_full_disk_gets_no_checkpoint_that_is_larger_than_its_entries() {
        assert!(is_due(4, 0, 0));
        assert!(!is_due(4, 100, 0));
        assert!(!is_due(99, 100, 200));
        assert!(is_due(100, 100, 0));
    }
}
