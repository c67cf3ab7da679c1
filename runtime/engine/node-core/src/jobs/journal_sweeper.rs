//! Journal sweeper: discards step history that is too old or too large, and the results of deleted dead letters.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tidings_core::CommandFailure;
use tidings_state_machine::EndedLoad;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::layout::journal::{HOUR_MS, RowKind};
use tidings_types::offset::LogIndex;
use tidings_types::seam::millis;
use tidings_types::store::KeyRange;
use tracing::info;

use crate::jobs::job::{Job, JobContext, JobOutput, JobWork};
use crate::task::Task;
use crate::task::journals::{FoundJournals, JournalSweep};

/// The pause between two pages, which spreads the expiry of a busy hour.
const PAGE_PAUSE: Duration = Duration::from_millis(20);
/// The pause when nothing is due, and a group's pause after a failure.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// How long the history must exceed its space before it shrinks. A new leader does not know the other disks at once.
const PRESSURE_DELAY: Duration = Duration::from_secs(3);
/// The time between two log lines about a lack of space.
const LOG_INTERVAL: Duration = Duration::from_secs(3_600);

#[derive(Debug, Default)]
pub(crate) struct JournalSweeper {
    groups: BTreeMap<GroupId, GroupProgress>,
    running: Option<Running>,
    paused_until: Duration,
    /// Since when the history has exceeded its space.
    too_large_since: Option<Duration>,
    next_log_at: Duration,
}

#[derive(Debug, Default)]
struct GroupProgress {
    paused_until: Duration,
    /// The last change of the dead letters that a finished or running pass over their journals covers.
    covered: Option<LogIndex>,
    /// Where the running pass continues.
    next: Option<Bytes>,
}

/// The sweep whose read or command is in flight.
#[derive(Debug)]
struct Running {
    group: GroupId,
    is_of_dead_letters: bool,
    next: Option<Bytes>,
}

impl JournalSweeper {
    /// Proposes to discard the journals that a read has found.
    pub(super) fn propose(
        &mut self,
        cx: &JobContext<'_>,
        found: FoundJournals,
        out: &mut JobOutput,
    ) {
        let FoundJournals { read_at, journals, next } = found;
        let Some(running) = &mut self.running else { return };
        running.next = next;
        if journals.is_empty() {
            return self.finish(cx, JobWork::SweepJournals, None, out);
        }
        let command = Command::DiscardJournals { group: running.group, read_at, journals };
        out.proposals.push((JobWork::SweepJournals, command.into()));
    }

    /// The bytes by which the history has to shrink.
    fn excess_bytes(&mut self, cx: &JobContext<'_>, loads: &[EndedLoad]) -> u64 {
        let now = cx.now.mono;
        let history_bytes: u64 = loads.iter().map(|load| load.history_bytes).sum();
        let limit_bytes = cx.step_history.n_bytes;
        if history_bytes <= limit_bytes {
            self.too_large_since = None;
            return 0;
        }
        if now < *self.too_large_since.get_or_insert(now) + PRESSURE_DELAY {
            return 0;
        }
        if now >= self.next_log_at {
            self.next_log_at = now + LOG_INTERVAL;
            info!(history_bytes, limit_bytes, "dropping old step history early to save disk space");
        }
        history_bytes - limit_bytes
    }

    fn next_dead_letter_sweep(&mut self, loads: &[EndedLoad]) -> Option<JournalSweep> {
        for &EndedLoad { group, dead_letters_changed_at, .. } in loads {
            let progress = self.groups.entry(group).or_default();
            if progress.next.is_none() && dead_letters_changed_at > progress.covered {
                progress.covered = dead_letters_changed_at;
                progress.next = Some(RowKind::DeadLetter.keys().start);
            }
            if let Some(start) = progress.next.clone() {
                let keys = KeyRange { start, end: None };
                return Some(JournalSweep { group, keys, wanted_bytes: u64::MAX });
            }
        }
        None
    }
}

/// The sweep of an expired hour, or else of the largest history's oldest hour. So a busy service loses only its own.
fn next_history_sweep(
    loads: &[EndedLoad],
    expired_ms: u64,
    excess_bytes: u64,
) -> Option<JournalSweep> {
    for load in loads {
        if let Some(hour) = load.oldest_hour
            && u64::from(hour) < expired_ms / HOUR_MS
        {
            let keys = RowKind::History { hour }.keys();
            return Some(JournalSweep { group: load.group, keys, wanted_bytes: u64::MAX });
        }
    }
    if excess_bytes == 0 {
        return None;
    }
    let largest = loads.iter().max_by_key(|load| load.history_bytes)?;
    let keys = RowKind::History { hour: largest.oldest_hour? }.keys();
    Some(JournalSweep { group: largest.group, keys, wanted_bytes: excess_bytes })
}

impl Job for JournalSweeper {
    /// Nobody waits for a sweep, so the next clock tick is soon enough.
    fn due(&self, _: &JobContext<'_>) -> Option<Duration> {
        None
    }

    fn start(&mut self, cx: &JobContext<'_>, out: &mut JobOutput) {
        let now = cx.now.mono;
        // The commands of a running erasure would keep conflicting with those of a long sweep.
        if now < self.paused_until || !cx.dispatcher.held_keys().is_empty() {
            return;
        }
        let mut loads = cx.state.steps().ended_loads();
        self.groups.retain(|group, _| loads.binary_search_by_key(group, |it| it.group).is_ok());
        loads.retain(|load| {
            !cx.state.moves().changes_rows_of(load.group)
                && self.groups.get(&load.group).is_none_or(|it| now >= it.paused_until)
        });
        let expired_ms = cx.now.wall_ms.saturating_sub(millis(cx.step_history.age));
        let of_history = next_history_sweep(&loads, expired_ms, self.excess_bytes(cx, &loads));
        let is_of_dead_letters = of_history.is_none();
        let Some(sweep) = of_history.or_else(|| self.next_dead_letter_sweep(&loads)) else {
            self.paused_until = now + IDLE_PAUSE;
            return;
        };
        self.running = Some(Running { group: sweep.group, is_of_dead_letters, next: None });
        out.read = Some(Task::SweepJournals(sweep));
    }

    fn finish(
        &mut self,
        cx: &JobContext<'_>,
        _: JobWork,
        failure: Option<CommandFailure>,
        _: &mut JobOutput,
    ) {
        let Some(Running { group, is_of_dead_letters, next }) = self.running.take() else { return };
        self.paused_until = cx.now.mono + PAGE_PAUSE;
        let progress = self.groups.entry(group).or_default();
        if failure.is_some() {
            progress.paused_until = cx.now.mono + IDLE_PAUSE;
        } else if is_of_dead_letters {
            progress.next = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_hours_expire_and_only_the_largest_history_shrinks_early() {
        let loads = [(1, 10, 5), (2, 11, 900)].map(|(group, hour, history_bytes)| EndedLoad {
            group: GroupId::new(group),
            oldest_hour: Some(hour),
            history_bytes,
            dead_letters_changed_at: None,
        });
        let swept = |expired_ms, excess_bytes| {
            let sweep = next_history_sweep(&loads, expired_ms, excess_bytes)?;
            Some((sweep.group.get(), sweep.wanted_bytes))
        };
        assert_eq!(swept(11 * HOUR_MS - 1, 0), None);
        assert_eq!(swept(11 * HOUR_MS - 1, 70), Some((2, 70)));
        assert_eq!(swept(11 * HOUR_MS, 70), Some((1, u64::MAX)));
    }
}
