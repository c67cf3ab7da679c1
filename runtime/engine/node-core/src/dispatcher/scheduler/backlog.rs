//! Describes the waiting events of a group for operators.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::Scheduler;
use crate::backlog::{
    BACKLOG_NAMES_MAX, Backlog, OpenBreaker, WaitReason, WaitingCount, WaitingKey, WaitingTenant,
};
use crate::dispatcher::events::key_table::{AttemptKind, Queue, QueuedKeys};
use crate::dispatcher::events::tracked_events::{KeyId, Stage};
use crate::dispatcher::failures::breaker::Outage;
use crate::dispatcher::fairness::tenants::prefix;
use crate::dispatcher::members::event_types::MemberIdx;

/// The number of keys and of events that wait for one reason.
#[derive(Default)]
struct Tally {
    n_keys: usize,
    n_events: usize,
}

impl Scheduler {
    /// The parts of the backlog that the scheduler knows.
    pub(crate) fn backlog(&self, is_quota_full: bool) -> Backlog {
        Backlog {
            n_events: self.events().len() as u64,
            n_events_max: self.turn.budget.n_events as u64,
            payload_bytes: self.usage().payload_bytes as u64,
            payload_bytes_max: self.turn.budget.in_flight_bytes() as u64,
            reasons: self.reasons(is_quota_full),
            keys: self.waiting_keys(is_quota_full),
            tenants: self.waiting_tenants(),
            breakers: self.describe_breakers(self.breakers.reported()),
            ..Backlog::default()
        }
    }

    /// The first few event types for which a member is ejected.
    pub(crate) fn ejections(&self, member: MemberIdx) -> Vec<OpenBreaker> {
        self.describe_breakers(self.health.ejections(member).take(BACKLOG_NAMES_MAX))
    }

    /// Describes circuit breakers for operators. A type that fails in several topics is listed once.
    fn describe_breakers<'a>(&self, outages: impl Iterator<Item = Outage<'a>>) -> Vec<OpenBreaker> {
        let mut names = BTreeSet::new();
        let mut open = Vec::new();
        for Outage { breaker, last_error, since_ms } in outages {
            let name = self.breaker_names.name(breaker);
            if names.insert(name) {
                let last_error = last_error.to_owned();
                open.push(OpenBreaker { event_type: name.to_owned(), last_error, since_ms });
            }
        }
        open
    }

    pub(super) fn all_queues(&self) -> impl Iterator<Item = (Queue, &QueuedKeys)> {
        self.table.queues().iter(Queue::Ready(AttemptKind::First)..)
    }

    pub(super) fn reason(&self, queue: Queue, is_quota_full: bool) -> WaitReason {
        if let Queue::Handler(restriction) = queue
            && let Some(filter) = self.types.missing_handler(restriction)
        {
            return WaitReason::NoHandler(filter.clone());
        }
        match queue {
            Queue::BackOff => WaitReason::Retry,
            Queue::Paused => WaitReason::Operator,
            Queue::StateLimit => WaitReason::StateLimit,
            Queue::GivenUp if is_quota_full => WaitReason::DeadLetterQuota,
            Queue::PoisonEvent | Queue::Isolation => WaitReason::PoisonEvent,
            Queue::Breaker(it) => {
                WaitReason::CircuitBreaker { event_type: self.breaker_names.name(it).to_owned() }
            }
            Queue::Tenant(_) => WaitReason::TenantLimit,
            _ if self.is_at_limit() => WaitReason::ServiceLimit,
            _ if self.is_out_of_memory() || self.awaits_overdraft() => WaitReason::Read,
            _ if self.filling.is_waiting => WaitReason::FullBatch,
            // While other events are ready, a deferred event would not start sooner with its payload.
            Queue::Load(kind) if self.table.queues().first_ready(kind).is_none() => {
                WaitReason::Read
            }
            Queue::Row(_) if self.table.queues().first_ready(AttemptKind::First).is_none() => {
                WaitReason::Read
            }
            _ => WaitReason::FreeWorker,
        }
    }

    fn reasons(&self, is_quota_full: bool) -> Vec<WaitingCount> {
        let mut counts: BTreeMap<WaitReason, Tally> = BTreeMap::new();
        let mut n_behind = self.events().count(Stage::Waiting);
        for (queue, queued) in self.all_queues() {
            let count = counts.entry(self.reason(queue, is_quota_full)).or_default();
            count.n_keys += queued.keys.len();
            count.n_events += queued.n_events;
            n_behind = n_behind.saturating_sub(queued.n_events);
        }
        let n_healthy: usize = self.healthy.waiting().map(|batch| batch.events.len()).sum();
        let count = counts.entry(self.reason(Queue::Ready(AttemptKind::First), false)).or_default();
        count.n_keys += n_healthy;
        count.n_events += n_healthy;
        n_behind = n_behind.saturating_sub(n_healthy);
        if is_quota_full {
            let n_refused = self.events().count(Stage::DeadLettering);
            let count = counts.entry(WaitReason::DeadLetterQuota).or_default();
            count.n_keys += n_refused;
            count.n_events += n_refused;
        }
        let behind = Tally { n_keys: self.table.n_keys_behind_their_own(), n_events: n_behind };
        counts.insert(WaitReason::EarlierEvent, behind);
        let count = |(reason, Tally { n_keys, n_events }): (WaitReason, Tally)| WaitingCount {
            reason,
            n_keys: n_keys as u64,
            n_events: n_events as u64,
        };
        let mut counts: Vec<_> =
            counts.into_iter().map(count).filter(|it| it.n_events > 0).collect();
        counts.sort_by_key(|count| Reverse(count.n_events));
        counts
    }

    /// The largest of the keys that have a long queue or are first at a gate.
    fn waiting_keys(&self, is_quota_full: bool) -> Vec<WaitingKey> {
        let gates = self.all_queues().filter(|(queue, _)| queue.is_blocked());
        let firsts = gates.flat_map(|(_, queued)| queued.keys.iter().take(BACKLOG_NAMES_MAX));
        // A group can have a gate for each of a million tenants.
        let firsts = firsts.take(100 * BACKLOG_NAMES_MAX).map(|&(_, key)| key);
        let mut largest = BTreeSet::new();
        for key in self.table.large_keys().chain(firsts) {
            let found = self.table.key(key);
            largest.insert((Reverse(found.n_queued().saturating_sub(found.n_in_flight())), key));
            if largest.len() > BACKLOG_NAMES_MAX {
                largest.pop_last();
            }
        }
        let waiting = largest.into_iter().filter(|&(Reverse(n_events), _)| n_events > 0);
        waiting.filter_map(|(Reverse(n), key)| self.waiting_key(key, n, is_quota_full)).collect()
    }

    fn waiting_key(&self, key: KeyId, n_events: usize, is_quota_full: bool) -> Option<WaitingKey> {
        let found = self.table.key(key);
        let first = self.get(found.first()?);
        let reason = match (found.place(), first.stage()) {
            (Some(place), _) => self.reason(place.queue, is_quota_full),
            (None, Stage::DeadLettering) if is_quota_full => WaitReason::DeadLetterQuota,
            (None, _) => WaitReason::EarlierEvent,
        };
        let key = self.table.name(key)?.into();
        let n_events = n_events as u64;
        Some(WaitingKey { key, n_events, reason, topic: first.topic, offset: first.offset })
    }

    fn waiting_tenants(&self) -> Vec<WaitingTenant> {
        let mut largest = BTreeMap::new();
        for (queue, queued) in self.all_queues() {
            let Queue::Tenant(tenant) = queue else { continue };
            largest.insert((Reverse(queued.n_events), tenant), queued);
            if largest.len() > BACKLOG_NAMES_MAX {
                largest.pop_last();
            }
        }
        let waiting = largest.into_iter().filter_map(|((_, tenant), queued)| {
            let name = self.table.name(queued.keys.first()?.1)?;
            let name = prefix(name.as_bytes(), self.tenants.separator()?);
            let is_keyless = Some(tenant) == self.tenants.of(b"");
            Some(WaitingTenant {
                tenant: if is_keyless {
                    String::new()
                } else {
                    String::from_utf8_lossy(name).into()
                },
                n_keys: queued.keys.len() as u64,
                n_events: queued.n_events as u64,
                n_running: self.tenants.n_running(tenant),
            })
        });
        waiting.collect()
    }
}
