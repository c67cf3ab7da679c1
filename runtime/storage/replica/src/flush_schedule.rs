//! Flush schedule: when the write buffer of the store goes to its file.
//!
//! ```text
//!   buffer full, or a checkpoint waits ─▶ frozen ─▶ one more write of the log ─▶ flushed ─▶ checkpoint file
//! ```
//!
//! A replay starts at a checkpoint, so the file must have the writes of all earlier entries before the
//! checkpoint is written. And the store cannot undo an entry, whereas a start cuts off the last batch of the
//! log if that batch is corrupted. So a flush waits until its entries are no longer in the last batch.

use std::time::Duration;

use tidings_store::Store;
use tidings_types::limits::DISK_LOW_BYTES;
use tidings_types::offset::LogIndex;

use crate::disk_speed::FlushTimes;
use crate::interface::{DiskTask, Output};
use crate::options::TimeoutProfile;
use crate::ready::Consensus;

/// The pause after a flush that has failed, and between the flushes of a small buffer on a disk that is low.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The lower limit of the size at which a buffer is flushed, which shrinks with the spare disk space.
const FLUSH_BYTES_MIN: u64 = 1 << 20;
/// The disk space that is reserved for each byte of the buffer. Pages of the file may be half empty.
const FILE_BYTES_FACTOR: u64 = 2;

/// The flushes of one replica. One flush runs at a time.
pub(crate) struct FlushSchedule {
    flush_bytes: usize,
    phase: Phase,
    frozen_at: Duration,
    times: FlushTimes,
    /// A checkpoint that is written as soon as the store has flushed this entry.
    checkpoint: Option<(LogIndex, DiskTask)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    /// The buffer is frozen, and waits for this job of the log.
    Frozen {
        job: u64,
    },
    Due,
    Running,
    Failed {
        retry_at: Duration,
    },
}

impl FlushSchedule {
    pub(crate) const fn new(flush_bytes: usize, timeouts: TimeoutProfile) -> Self {
        let times = FlushTimes::new(timeouts);
        Self { flush_bytes, phase: Phase::Idle, frozen_at: Duration::ZERO, times, checkpoint: None }
    }

    /// Starts the task that writes a checkpoint, as soon as the store has flushed the entry `last_write`.
    pub(crate) fn start_checkpoint(
        &mut self,
        last_write: LogIndex,
        task: DiskTask,
        store: &Store,
        out: &mut Vec<Output>,
    ) {
        assert!(self.checkpoint.is_none(), "at most one checkpoint waits for a flush");
        self.checkpoint = Some((last_write, task));
        self.release_checkpoint(store, out);
    }

    fn release_checkpoint(&mut self, store: &Store, out: &mut Vec<Output>) {
        let released = self.checkpoint.take_if(|(last_write, _)| *last_write <= store.flushed());
        out.extend(released.map(|(_, task)| Output::Run(task)));
    }

    /// Takes the next step that is due.
    pub(crate) fn settle(
        &mut self,
        consensus: &mut Consensus,
        now: Duration,
        out: &mut Vec<Output>,
    ) {
        let store = consensus.store();
        self.release_checkpoint(store, out);
        let reader = consensus.log().reader();
        let n_bytes = store.buffer_bytes() as u64;
        reader.reserve_for_flush(FILE_BYTES_FACTOR * n_bytes);
        let spare_bytes = reader.spare_bytes();
        let flush_bytes = (spare_bytes / 8).max(FLUSH_BYTES_MIN).min(self.flush_bytes as u64);
        // The buffer may have deletions, which free space only in the file.
        let is_urgent = || {
            spare_bytes < DISK_LOW_BYTES && n_bytes > 0
                || consensus.memory.is_low && n_bytes >= FLUSH_BYTES_MIN
                || store.needs_compaction()
                || store.may_shrink()
        };
        let is_wanted = match self.phase {
            Phase::Idle => {
                self.checkpoint.is_some()
                    || n_bytes >= flush_bytes
                    || now >= self.frozen_at + RETRY_AFTER && is_urgent()
            }
            Phase::Failed { retry_at } => now >= retry_at,
            Phase::Frozen { .. } | Phase::Due | Phase::Running => false,
        };
        if is_wanted {
            store.freeze();
            self.frozen_at = now;
            self.phase =
                consensus.write_hard_state(out).map_or(Phase::Due, |job| Phase::Frozen { job });
        }
        if self.phase == Phase::Due {
            self.phase = Phase::Running;
            self.times.started(consensus.store().flush_bytes_max(), now);
            out.push(Output::Run(DiskTask::FlushStore));
        }
    }

    /// Records that all jobs of the log up to the given job are durable.
    pub(crate) fn persisted(&mut self, persisted: u64) {
        if matches!(self.phase, Phase::Frozen { job } if job <= persisted) {
            self.phase = Phase::Due;
        }
    }

    /// Whether the last flush has failed, and is not being repeated yet.
    pub(crate) const fn has_failed(&self) -> bool {
        matches!(self.phase, Phase::Failed { .. })
    }

    pub(crate) const fn times(&self) -> &FlushTimes {
        &self.times
    }

    pub(crate) fn flushed(&mut self, now: Duration) {
        self.times.flushed(now);
        self.phase = Phase::Idle;
    }

    /// Records that the flush has failed, and returns the index of the checkpoint that has waited for it. That
    /// checkpoint is given up, because no purge could free disk space while it waits.
    pub(crate) fn failed(&mut self, now: Duration) -> Option<LogIndex> {
        self.times.failed();
        self.phase = Phase::Failed { retry_at: now + RETRY_AFTER };
        match self.checkpoint.take()? {
            (_, DiskTask::WriteCheckpoint { index, .. }) => Some(index),
            _ => None,
        }
    }
}
