//! Catch-up: finds the events that a group passed over before it had their handler, and unsettles them.
//!
//! ```text
//!   a member handles a due type ──▶ the dispatcher holds the group ──▶ search ──▶ one command ──▶ delivery restarts
//! ```
//!
//! A search changes nothing, so a new leader simply starts it again.
//!
//! Only the leader knows the members' `ignore` lists, so this job also records which passed-over types they name.

mod search;

use std::time::Duration;

use tidings_log::Block;
use tidings_state_machine::PassedOverType;
use tidings_types::id::GroupId;
use tidings_types::layout::catch_up::CatchUpChange;
use tidings_types::layout::command::Command;
use tidings_types::offset::LogIndex;
use tracing::{error, info};

use crate::dispatcher::{CatchUpHold, Handling};
use crate::jobs::catch_up::search::Search;
use crate::jobs::job::{Job, JobContext, JobOutput, JobWork};
use crate::task::Task;

/// How long a search waits for the events in flight. Their acks could make it outdated, but a long job must not delay it.
const QUIET_WAIT: Duration = Duration::from_secs(1);
/// The time between two comparisons of the log with the `ignore` lists. A new type is compared at once.
const IGNORED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The failed reads after which a search gives up, so that a corrupted file does not stop the whole service.
const FAILED_READS_MAX: u32 = 30;

#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    running: Option<Running>,
    /// The group whose search is next, and since when.
    waiting: Option<(GroupId, Duration)>,
    ignored_checked_at: LogIndex,
    next_ignored_check: Duration,
}

#[derive(Debug)]
struct Running {
    group: GroupId,
    hold: CatchUpHold,
    read_at: LogIndex,
    search: Search,
    n_failed_reads: u32,
}

impl CatchUp {
    /// Takes the result of a read; `None` if it failed.
    pub(super) fn end_read(&mut self, cx: &JobContext<'_>, blocks: Option<Vec<Block>>) {
        let Some(running) = &mut self.running else { return };
        match blocks {
            Some(blocks) => running.search.take(cx.state, &blocks),
            None => running.n_failed_reads += 1,
        }
    }

    /// Proposes the changes of `ignore` lists. Returns whether there were any.
    fn record_ignored(&mut self, cx: &JobContext<'_>, out: &mut JobOutput) -> bool {
        self.ignored_checked_at = cx.state.applied();
        self.next_ignored_check = cx.now.mono + IGNORED_CHECK_INTERVAL;
        for PassedOverType { group, of, is_ignored: was_ignored } in cx.state.passed_over().types()
        {
            let Some(handling) = cx.dispatcher.handling(group, of) else { continue };
            let is_ignored = handling == Handling::Ignores;
            if is_ignored != was_ignored {
                propose(group, CatchUpChange::SetIgnored { of, is_ignored }, out);
            }
        }
        !out.proposals.is_empty()
    }

    /// The next group to search, once its events in flight have had time to end.
    fn next_quiet_group(&mut self, cx: &JobContext<'_>) -> Option<GroupId> {
        let next = next_group(cx);
        self.waiting.take_if(|(group, _)| Some(*group) != next);
        let (group, since) = *self.waiting.get_or_insert((next?, cx.now.mono));
        if !cx.dispatcher.is_group_idle(group) && cx.now.mono < since + QUIET_WAIT {
            return None;
        }
        self.waiting = None;
        Some(group)
    }
}

impl Running {
    fn begin(cx: &JobContext<'_>, group: GroupId) -> Option<Self> {
        let mut started = cx.dispatcher.delivered_events(group);
        started.extend(cx.state.groups().claims(group).map(|claim| claim.event));
        Some(Self {
            group,
            hold: cx.dispatcher.catch_up_hold(group)?,
            read_at: cx.state.applied(),
            search: Search::new(cx.state, group, started),
            n_failed_reads: 0,
        })
    }

    fn is_outdated(&self, cx: &JobContext<'_>) -> bool {
        cx.dispatcher.catch_up_hold(self.group) != Some(self.hold)
            || !cx.state.passed_over().is_due_since(self.group, self.read_at)
    }
}

fn next_group(cx: &JobContext<'_>) -> Option<GroupId> {
    cx.state.passed_over().due_groups().find(|&group| cx.dispatcher.awaits_catch_up(group))
}

fn propose(group: GroupId, change: CatchUpChange, out: &mut JobOutput) {
    out.proposals.push((JobWork::CatchUp, Command::CatchUp { group, change }.into()));
}

impl Job for CatchUp {
    fn due(&self, cx: &JobContext<'_>) -> Option<Duration> {
        (self.running.is_some() || next_group(cx).is_some()).then_some(Duration::ZERO)
    }

    fn start(&mut self, cx: &JobContext<'_>, out: &mut JobOutput) {
        self.running.take_if(|running| running.is_outdated(cx));
        let quiet_group = if self.running.is_none() { self.next_quiet_group(cx) } else { None };
        // A new catch-all makes the ignored types due as well, so each search begins with this check.
        let must_check = quiet_group.is_some()
            || cx.state.passed_over().added_at() > self.ignored_checked_at
            || cx.now.mono >= self.next_ignored_check;
        if must_check && self.record_ignored(cx, out) {
            return;
        }
        if let Some(group) = quiet_group {
            self.running = Running::begin(cx, group);
        }
        let Some(running) = &mut self.running else { return };
        let has_failed = running.n_failed_reads >= FAILED_READS_MAX;
        if !has_failed && let Some(read) = running.search.next_read(cx.state) {
            out.read = Some(Task::ReadPassedOver(read));
            return;
        }
        let Some(Running { group, read_at, search, .. }) = self.running.take() else { return };
        let service = cx.state.groups().topics_of(group).map_or("", |(name, _)| name.as_str());
        let found = if has_failed {
            error!(
                service,
                "cannot read the events that a new handler missed; see `tidings status`"
            );
            Vec::new()
        } else {
            info!(service, n_events = search.n_found(), "a new handler gets earlier events");
            search.into_found()
        };
        propose(group, CatchUpChange::Finish { read_at, found }, out);
    }
}
