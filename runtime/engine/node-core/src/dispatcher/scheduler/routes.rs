//! Routes: which members may get an event that has failed, or whose type fails at some member.
//!
//! Such an event waits for the members that suit it best, even while other members are idle: a member that
//! fails at once is always idle. Some member suits it best, so no event waits for ever.
//!
//! | event | prefers |
//! |---|---|
//! | first attempt | members that are not ejected |
//! | retry | the healthiest members; among them, the members where it has not just failed |
//! | given up | the healthiest members, because its service can react only once |
//! | possible poison event | the healthiest members; among them, old processes, which are in no crash loop |

use tidings_types::layout::acks::NextAttempt;
use tidings_types::layout::records::Event;

use super::Scheduler;
use crate::dispatcher::events::key_table::{Purpose, Route};
use crate::dispatcher::events::tracked_events::{KeyId, TrackedId};
use crate::dispatcher::failures::event_history::FailedAt;
use crate::dispatcher::failures::member_health::{Handlers, Health};
use crate::dispatcher::members::event_types::{MemberIdx, Restriction};

/// How long a due retry waits for other members, before a healthy member where it has failed may take it.
/// The other members may have far fewer workers.
const OTHER_MEMBER_WAIT_MS: u64 = 5_000;
/// The age from which a young process may take events with one crash. The old processes may be busy with long jobs.
const STABLE_AFTER_MS: u64 = 15_000;
/// How often a group with routed keys checks whether that time has passed, or a probe is due.
pub(super) const ROUTE_CHECK_MS: u64 = 250;

/// A member that has workers and takes events.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub(crate) member: MemberIdx,
    /// The cluster time since which this leader knows its process.
    pub(crate) since_ms: u64,
}

/// How a member may take the events of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Full,
    /// One event, which shows whether the member works again.
    Probe,
}

impl Scheduler {
    pub(crate) fn set_candidates(&mut self, all: impl Iterator<Item = Candidate>) {
        self.candidates.clear();
        self.candidates.extend(all);
    }

    /// The versions of the service that may get an event. `None` if all may, or its payload is not in memory.
    #[inline]
    pub(super) fn restriction(&self, id: TrackedId) -> Option<Restriction> {
        if self.types.may_restrict() { self.restriction_with(id, self.payload(id)?) } else { None }
    }

    pub(super) fn restriction_with(&self, id: TrackedId, event: &Event) -> Option<Restriction> {
        let tracked = self.get(id);
        self.types.restriction(tracked.topic, event, self.table.key(tracked.key).row_format)
    }

    /// The route of an event with its payload. `None` if all members suit it.
    #[inline]
    pub(super) fn route(&self, id: TrackedId) -> Option<Route> {
        let may_matter = self.candidates.len() > 1
            && (self.health.is_any_ejected() || self.get(id).has_failed());
        if may_matter { self.find_route(id) } else { None }
    }

    fn find_route(&self, id: TrackedId) -> Option<Route> {
        let tracked = self.get(id);
        let event = self.payload(id)?;
        let known = tracked.history().and_then(|history| history.breaker);
        let breaker = known.or_else(|| self.breaker_names.find(tracked.topic, event))?;
        let (purpose, failed_at) = match tracked.history().filter(|it| it.has_failed()) {
            Some(history) if history.n_crashes > 0 => (Purpose::AfterCrash, FailedAt::default()),
            Some(_) if tracked.is_given_up() => (Purpose::Reaction, FailedAt::default()),
            Some(history) => (Purpose::Retry, history.failed_at),
            None if self.health.is_any_ejected_for(breaker) => {
                (Purpose::First, FailedAt::default())
            }
            None => return None,
        };
        Some(Route { purpose, breaker, failed_at, restriction: self.restriction(id) })
    }

    /// Whether a member may take the first key of a route.
    pub(super) fn access(&self, member: MemberIdx, route: Route, key: KeyId) -> Option<Access> {
        if !self.accepts(member, route) {
            return None;
        }
        if self.suits_best(member, route) {
            return Some(Access::Full);
        }
        let handlers = Handlers { breaker: route.breaker, member };
        match (route.purpose, self.health.of(handlers)) {
            (Purpose::AfterCrash, Health::Healthy) => {
                let has_one_crash =
                    self.table.key(key).first().is_some_and(|id| self.get(id).n_crashes() == 1);
                (has_one_crash && self.is_stable(member)).then_some(Access::Full)
            }
            (Purpose::Reaction | Purpose::AfterCrash, _) => None,
            (_, Health::Healthy) => self.has_waited_for_others(key).then_some(Access::Full),
            _ => self.health.is_probe_due(handlers, self.turn.now_ms).then_some(Access::Probe),
        }
    }

    /// The members that may get an event which waits for its isolation.
    pub(crate) fn suitable_members(&self, id: TrackedId) -> Vec<MemberIdx> {
        let restriction = self.restriction(id);
        let members = self.candidates.iter().map(|candidate| candidate.member);
        members
            .filter(|&member| restriction.is_none_or(|it| self.types.is_accepted_by(it, member)))
            .filter(|&member| {
                self.may_stay(id, member) || (self.keeps_crashing(id) && self.is_stable(member))
            })
            .collect()
    }

    /// Whether an event may stay at the member that has handled the earlier events of its key.
    pub(super) fn may_stay(&self, id: TrackedId, member: MemberIdx) -> bool {
        self.route(id).is_none_or(|route| self.suits_best(member, route))
    }

    pub(super) fn suits_best(&self, member: MemberIdx, route: Route) -> bool {
        let own = self.rank(member, route);
        own == (Health::Healthy, 0)
            || self.takers(route).all(|it| own <= self.rank(it.member, route))
    }

    /// The members that can handle the events of a route.
    pub(super) fn takers(&self, route: Route) -> impl Iterator<Item = &Candidate> {
        self.candidates.iter().filter(move |it| self.accepts(it.member, route))
    }

    fn accepts(&self, member: MemberIdx, route: Route) -> bool {
        route.restriction.is_none_or(|it| self.types.is_accepted_by(it, member))
    }

    /// The rank of a member for a route. The members with the lowest rank suit a route best.
    fn rank(&self, member: MemberIdx, route: Route) -> (Health, usize) {
        match (route.purpose, self.health.of(Handlers { breaker: route.breaker, member })) {
            (Purpose::First, Health::Suspect) => (Health::Healthy, 0),
            (Purpose::AfterCrash, health) => (health, self.is_young(member, route).into()),
            (_, health) => (health, route.failed_at.recency(member)),
        }
    }

    /// Whether another process is more than twice as old.
    fn is_young(&self, member: MemberIdx, route: Route) -> bool {
        let age_ms = |it: &Candidate| self.turn.now_ms.saturating_sub(it.since_ms);
        let own_ms = self.takers(route).find(|it| it.member == member).map_or(0, age_ms);
        self.takers(route).any(|other| 2 * own_ms < age_ms(other))
    }

    /// Whether an event was in another crash after its isolation had ended early. Older processes may never be idle.
    pub(crate) fn keeps_crashing(&self, id: TrackedId) -> bool {
        self.run_times(id).is_some_and(|it| it.n_samples > 1)
    }

    fn is_stable(&self, member: MemberIdx) -> bool {
        let candidate = self.candidates.iter().find(|it| it.member == member);
        candidate.is_some_and(|it| it.since_ms + STABLE_AFTER_MS <= self.turn.now_ms)
    }

    fn has_waited_for_others(&self, key: KeyId) -> bool {
        let history = self.table.key(key).first().and_then(|id| self.get(id).history());
        let since_ms = self.turn.now_ms.saturating_sub(OTHER_MEMBER_WAIT_MS);
        history.is_some_and(|it| matches!(it.failures.next, NextAttempt::At(ms) if ms <= since_ms))
    }
}
