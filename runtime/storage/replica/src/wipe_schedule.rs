//! Wipe schedule: when a replica removes the bytes of erased data from its files, and in which order.
//!
//! ```text
//!   due ─▶ log rolled ─▶ archive rewritten ─▶ checkpoint ─▶ purge ─▶ store rewritten ─▶ old files removed
//! ```
//!
//! A wipe covers all entries that were applied when it began. The events that its purge copies to the archive have
//! passed the filter of the reader, and its checkpoint has flushed the deletions of rows. Each step can be
//! repeated, so after a crash the wipe simply starts again.
//!
//! A corrupted segment is retired with three of these steps: the roll, the checkpoint and the purge.

use std::time::Duration;

use tidings_log::{CorruptedPart, Persisted, Rolled};
use tidings_state_machine::StateMachine;
use tidings_types::id::NodeId;
use tidings_types::limits::TICK;
use tidings_types::offset::LogIndex;

use crate::wipe_task::WipeTask;

/// The pause after a step that has failed. It doubles, from the first value to the second.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(120);
/// The time for which the entries before the checkpoint stay. Only a leader knows whether a follower needs them, but
/// this replica may be about to lead, and a backup may be reading them.
const PURGE_DELAY: Duration = Duration::from_secs(1);
/// The pause after a retirement, in which its purge becomes durable and its segments are removed.
const RETIRE_PAUSE: Duration = Duration::from_secs(5);
/// The fraction of a wipe's delay for which the purge also waits unless an erasure is urgent, by default five minutes.
/// So a node that restarts just then needs no snapshot.
const RESTART_FRACTION: u32 = 6;

/// The wipes of one replica. One wipe runs at a time.
#[derive(Debug)]
pub(crate) struct WipeSchedule {
    /// The time from the oldest erasure of a wipe to its start.
    delay: Duration,
    /// The last entry that a finished wipe has covered.
    wiped: LogIndex,
    /// The cluster time of the next wipe, and the last entry with erased data when that time was computed.
    due: Option<(u64, LogIndex)>,
    /// For how long a wipe has been due, as of the last tick.
    due_for: Option<Duration>,
    running: Option<Wipe>,
    /// The time before which no segment is retired.
    retire_at: Duration,
}

#[derive(Debug)]
struct Wipe {
    /// The corrupted segment, if the wipe only retires the segments so far.
    corrupted: Option<CorruptedPart>,
    through: LogIndex,
    rolled: Rolled,
    phase: Phase,
    paused_until: Duration,
    retry_after: Duration,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    RollDue,
    Rolling { job: u64 },
    TaskDue(WipeTask),
    TaskRunning(WipeTask),
    Checkpointing,
    Purging,
}

/// The log and the checkpoints of a replica, as far as a wipe depends on them.
#[derive(Clone, Copy)]
pub(crate) struct LogProgress {
    pub(crate) applied: LogIndex,
    /// The newest durable checkpoint.
    pub(crate) checkpoint: LogIndex,
    pub(crate) can_checkpoint: bool,
    pub(crate) purged: LogIndex,
}

/// The next action of a wipe.
pub(crate) enum WipeStep {
    /// Roll the log, and call [`WipeSchedule::roll_started`].
    Roll,
    /// Write a checkpoint of the applied state.
    Checkpoint,
    Run(WipeTask),
    /// Record that this segment is retired.
    Retired(CorruptedPart),
}

impl WipeSchedule {
    /// A schedule without a running wipe. Half of the time `within` collects erasures, and the other half is for the
    /// work.
    pub(crate) fn new(within: Duration, wiped: LogIndex) -> Self {
        Self {
            delay: within / 2,
            wiped,
            due: None,
            due_for: None,
            running: None,
            retire_at: Duration::ZERO,
        }
    }

    pub(crate) const fn wiped(&self) -> LogIndex {
        self.wiped
    }

    pub(crate) const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Notes whether a wipe of this node is due at this cluster time.
    pub(crate) fn tick(&mut self, state: &StateMachine, node: NodeId, now_ms: u64) {
        let last = state.erasures().last_erased_entry();
        let due_ms = match self.due {
            _ if last <= self.wiped => u64::MAX,
            // The others believe that the bytes are gone, but this directory is an old copy.
            _ if self.wiped < state.erasures().wiped(node) => 0,
            Some((due_ms, computed_at)) if computed_at == last => due_ms,
            _ => state.erasures().wipe_due_ms(self.wiped, self.delay),
        };
        self.due = Some((due_ms, last));
        self.due_for = match due_ms {
            0 => Some(Duration::MAX),
            _ => now_ms.checked_sub(due_ms).map(Duration::from_millis),
        };
    }

    /// Whether a wipe must start.
    pub(crate) const fn is_due(&self) -> bool {
        self.due_for.is_some() && !self.is_running()
    }

    /// Whether the retirement of a corrupted segment can start.
    pub(crate) fn can_retire(&self, now: Duration) -> bool {
        !self.is_running() && now >= self.retire_at
    }

    /// Starts a wipe, or else the retirement of a corrupted segment.
    pub(crate) fn start(&mut self, through: LogIndex, corrupted: Option<CorruptedPart>) {
        self.running = Some(Wipe {
            corrupted,
            through,
            rolled: Rolled::default(),
            phase: Phase::RollDue,
            paused_until: Duration::ZERO,
            retry_after: RETRY_AFTER_MIN,
        });
    }

    pub(crate) fn next_step(&mut self, log: LogProgress, now: Duration) -> Option<WipeStep> {
        let wipe = self.running.as_mut()?;
        let needed = wipe.needed();
        match wipe.phase {
            Phase::Checkpointing if log.checkpoint >= needed => {
                wipe.phase = Phase::Purging;
                wipe.paused_until = now + PURGE_DELAY;
                None
            }
            _ if now < wipe.paused_until => None,
            Phase::RollDue => Some(WipeStep::Roll),
            Phase::Checkpointing if log.applied >= needed && log.can_checkpoint => {
                // The pause matters only if the checkpoint fails.
                wipe.back_off(now);
                Some(WipeStep::Checkpoint)
            }
            Phase::Purging if log.purged >= needed => match wipe.corrupted.take() {
                Some(corrupted) => {
                    self.running = None;
                    self.retire_at = now + RETIRE_PAUSE;
                    Some(WipeStep::Retired(corrupted))
                }
                None => Some(wipe.run(WipeTask::RewriteStore)),
            },
            Phase::TaskDue(task) => Some(wipe.run(task)),
            Phase::Rolling { .. }
            | Phase::TaskRunning(_)
            | Phase::Checkpointing
            | Phase::Purging => None,
        }
    }

    /// The entry that the log must reach, and then purge, for the running wipe. Zero if none runs.
    pub(crate) fn needed(&self) -> LogIndex {
        self.running.as_ref().map(Wipe::needed).unwrap_or_default()
    }

    /// Whether the log must now be purged up to [`WipeSchedule::needed`] or further.
    pub(crate) fn wants_purge(&self, now: Duration) -> bool {
        let wants = |wipe: &Wipe| matches!(wipe.phase, Phase::Purging) && now >= wipe.paused_until;
        let has_waited = self.due_for.is_none_or(|time| time >= self.delay / RESTART_FRACTION);
        self.running
            .as_ref()
            .is_some_and(|wipe| wants(wipe) && (has_waited || wipe.corrupted.is_some()))
    }

    pub(crate) const fn roll_started(&mut self, job: u64) {
        if let Some(wipe) = &mut self.running {
            wipe.phase = Phase::Rolling { job };
        }
    }

    pub(crate) fn persisted(&mut self, done: &Persisted, now: Duration) {
        let Some(wipe) = &mut self.running else { return };
        if let Some(rolled) = done.rolled {
            wipe.rolled = rolled;
            wipe.phase = match wipe.corrupted {
                Some(_) => Phase::Checkpointing,
                None => Phase::TaskDue(WipeTask::RewriteArchive { from: Default::default() }),
            };
        } else if matches!(wipe.phase, Phase::Rolling { job } if job <= done.job) {
            wipe.phase = Phase::TaskDue(WipeTask::CheckSpace);
            wipe.paused_until = now + RETRY_AFTER_MIN;
        }
    }

    /// Records that the running task has succeeded, and `rest` continues it. Returns whether the wipe has ended.
    pub(crate) fn task_done(&mut self, rest: Option<WipeTask>, now: Duration) -> bool {
        let Some(wipe) = &mut self.running else { return false };
        let Wipe { phase: Phase::TaskRunning(task), through, rolled, .. } = *wipe else {
            return false;
        };
        wipe.phase = match (task, rest) {
            (WipeTask::Finish { .. }, Some(rest)) => {
                wipe.paused_until = now + TICK;
                Phase::TaskDue(rest)
            }
            (_, Some(rest)) => Phase::TaskDue(rest),
            (WipeTask::CheckSpace, None) => Phase::RollDue,
            (WipeTask::RewriteArchive { .. }, None) => Phase::Checkpointing,
            (WipeTask::RewriteStore, None) => Phase::TaskDue(WipeTask::Finish { through, rolled }),
            (WipeTask::Finish { .. }, None) => {
                self.wiped = through;
                self.running = None;
                self.due = None;
                self.due_for = None;
                return true;
            }
        };
        false
    }

    pub(crate) fn task_failed(&mut self, now: Duration) {
        if let Some(wipe) = &mut self.running
            && let Phase::TaskRunning(task) = wipe.phase
        {
            wipe.phase = Phase::TaskDue(task);
            wipe.back_off(now);
        }
    }
}

impl Wipe {
    fn needed(&self) -> LogIndex {
        self.through.max(self.rolled.max_index)
    }

    const fn run(&mut self, task: WipeTask) -> WipeStep {
        self.phase = Phase::TaskRunning(task);
        WipeStep::Run(task)
    }

    fn back_off(&mut self, now: Duration) {
        self.paused_until = now + self.retry_after;
        self.retry_after = RETRY_AFTER_MAX.min(2 * self.retry_after);
    }
}
