//! Which services of this process cannot run because handlers block their threads.
//!
//! `GracePeriod` says for how long the process then stays in their groups.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_api::BlockedHandlerInfo;
use tidings_types::layout::command::PoisonEvent;
use tidings_types::limits::{
    HANDLER_BLOCKED_AFTER, HUNG_EVENTS_MAX, SERVICE_HANGS_AFTER, SERVICES_SILENT_MAX,
};
use tidings_types::name::GroupName;

use crate::status::failure::ServiceFailure;

/// The time without blocked handlers after which a process leaves as quickly as the first time.
const CALM: Duration = Duration::from_secs(600);
/// Handlers that a check or a problem names.
const CULPRITS_MAX: usize = 4;

/// The result of one check for blocked handlers.
#[derive(Clone, Debug, Default)]
pub struct Blockage {
    /// For how long the threads of the services have run nothing.
    pub silent: Duration,
    /// The groups with a handler that has blocked its thread for [`HANDLER_BLOCKED_AFTER`].
    pub(crate) groups: BTreeMap<GroupName, BlockedWorkers>,
}

#[derive(Clone, Debug)]
pub(crate) struct BlockedWorkers {
    /// The handler that has blocked longest.
    pub(crate) longest: BlockedHandlerInfo,
    /// The events of the blocked handlers, the longest first.
    pub(crate) events: Vec<PoisonEvent>,
    pub(crate) n_blocked: u32,
    /// Whether all workers of the service block their threads.
    pub(crate) are_all: bool,
    /// Whether a handler is far beyond its timeout.
    pub(crate) is_overdue: bool,
    /// For how long every blocked handler has been beyond its timeout.
    pub(crate) all_overdue: Duration,
}

impl Blockage {
    /// For how long the service has been unable to take an event. One blocked worker beside healthy
    /// workers does not count: its event would only block a thread of the next node too.
    pub(crate) fn blocked_for(&self, group: &GroupName) -> Duration {
        let workers = self.groups.get(group).filter(|workers| workers.are_all);
        self.silent.max(workers.map_or(Duration::ZERO, |workers| workers.all_overdue))
    }

    pub(crate) fn is_blocked(&self, group: &GroupName) -> bool {
        self.blocked_for(group) >= SERVICES_SILENT_MAX
    }

    /// Whether the handlers of a group have begun to block. This condition becomes true seconds before
    /// [`Self::is_blocked`], so two nodes that block at the same time never rely on each other.
    pub(crate) fn is_stalling(&self, group: &GroupName) -> bool {
        self.silent >= HANDLER_BLOCKED_AFTER
            || self.groups.get(group).is_some_and(|workers| workers.are_all)
    }

    /// The failure of a service that hangs, if there is one. A handler that is still within its timeout may only be
    /// slow, and so may code outside of handlers.
    pub(crate) fn hang(&self) -> Option<ServiceFailure> {
        let (group, _) = self.hanging().next()?;
        Some(ServiceFailure::Hangs { group: group.to_string() })
    }

    /// The events whose handlers have caused the [hang](Self::hang).
    pub(crate) fn hung_events(&self) -> Vec<PoisonEvent> {
        let events = self.hanging().flat_map(|(_, workers)| &workers.events);
        events.take(HUNG_EVENTS_MAX).copied().collect()
    }

    fn hanging(&self) -> impl Iterator<Item = (&GroupName, &BlockedWorkers)> {
        self.groups.iter().filter(|(group, workers)| {
            workers.all_overdue.min(self.blocked_for(group)) >= SERVICE_HANGS_AFTER
        })
    }

    pub(crate) fn blocked_by(&self, group: &GroupName) -> Option<BlockedHandlerInfo> {
        let workers = self.groups.get(group)?;
        (workers.is_overdue || self.is_blocked(group)).then(|| workers.longest.clone())
    }

    /// The blocked handlers as a text, such as `mail worker 3 and 7 more, audit worker 0`.
    pub fn culprits(&self) -> String {
        let name = |(group, workers): (&GroupName, &BlockedWorkers)| match workers.n_blocked - 1 {
            0 => format!("{group} {}", workers.longest.worker),
            n_more => format!("{group} {} and {n_more} more", workers.longest.worker),
        };
        let names: Vec<_> = self.groups.iter().take(CULPRITS_MAX).map(name).collect();
        if names.is_empty() { "unknown code".to_owned() } else { names.join(", ") }
    }
}

/// How long the handlers of one group may be blocked before this process leaves the group.
///
/// An event that blocks every node for a while would be passed on for ever, because the outcome of a
/// process that has left does not count. So the time doubles with each leave, until a node keeps the
/// event long enough to finish it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GracePeriod {
    n_leaves: u32,
    /// Monotonic time at which the handlers were last seen blocked.
    blocked_at: Duration,
}

impl GracePeriod {
    /// Whether handlers that have been blocked for this long have used it up.
    pub(crate) fn is_over(&mut self, blocked_for: Duration, now: Duration) -> bool {
        if blocked_for < SERVICES_SILENT_MAX {
            return false;
        }
        if now >= self.blocked_at + CALM {
            self.n_leaves = 0;
        }
        self.blocked_at = now;
        blocked_for >= SERVICES_SILENT_MAX.saturating_mul(2_u32.saturating_pow(self.n_leaves))
    }

    pub(crate) const fn left(&mut self) {
        self.n_leaves += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_hangs_if_overdue_handlers_hold_all_its_workers_or_all_threads() {
        let hangs = |silent, are_all, all_overdue| {
            let [worker, event, since] = Default::default();
            let longest = BlockedHandlerInfo { worker, event, since };
            let workers = BlockedWorkers {
                longest,
                events: Vec::new(),
                n_blocked: 1,
                are_all,
                is_overdue: true,
                all_overdue,
            };
            let groups = [(GroupName::new("mail").unwrap(), workers)].into();
            Blockage { silent, groups }.hang().is_some()
        };
        let short = SERVICE_HANGS_AFTER / 2;
        let long = SERVICE_HANGS_AFTER;
        assert!(hangs(short, true, long) && hangs(long, false, long));
        assert!(!hangs(short, false, long) && !hangs(long, true, short));
    }

    /// An event that blocks for 30 s, again and again, must be allowed to finish in the end.
    #[test]
    fn the_grace_period_doubles_with_each_leave_until_there_is_calm() {
        let mut grace = GracePeriod::default();
        let mut leaves_after = |start: u64| {
            let at = Duration::from_secs;
            let found = (0..30).find(|&second| grace.is_over(at(second), at(start + second)));
            found.inspect(|_| grace.left())
        };
        let found = [0, 40, 80, 120, 1_000].map(&mut leaves_after);
        assert_eq!(found, [Some(5), Some(10), Some(20), None, Some(5)]);
    }
}
