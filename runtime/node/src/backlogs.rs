//! The newest backlog of each group, which the leader keeps for all callers.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tidings_core::backlog::{self, Backlog};
use tidings_core::{Leader, Process};
use tidings_types::id::GroupId;

use crate::api::{
    BacklogInfo, CircuitBreakerInfo, WaitInfo, WaitReason, WaitingCountInfo, WaitingKeyInfo,
    WaitingTenantInfo, time_text,
};
use crate::topics::TopicTable;

/// Describing a backlog visits all of its keys, and delivery waits meanwhile. A backlog of more events
/// than this is therefore described only once in [`INTERVAL`].
const CHEAP_EVENTS_MAX: u64 = 1_000;
const INTERVAL: Duration = Duration::from_secs(1);

/// Each backlog with the monotonic time at which it was described. Empty unless this node leads.
#[derive(Debug, Default)]
pub(crate) struct Backlogs(Mutex<BTreeMap<GroupId, (Duration, Backlog)>>);

impl Backlogs {
    /// Asks the dispatcher for the backlogs that are due. Runs in the PubSub actor.
    pub(crate) fn refresh<R>(&self, process: &Process<R>, groups: Vec<GroupId>, now: Duration) {
        let mut known = self.lock();
        let mut earlier = std::mem::take(&mut *known);
        if process.leader() != Leader::This {
            return;
        }
        let is_kept = |(at, backlog): &(Duration, Backlog)| {
            CHEAP_EVENTS_MAX < backlog.n_events && now < *at + INTERVAL
        };
        for group in groups {
            let kept = earlier.remove(&group).filter(is_kept);
            let newest = kept.or_else(|| Some((now, process.backlog(group)?)));
            known.extend(newest.map(|newest| (group, newest)));
        }
    }

    pub(crate) fn get(&self, group: GroupId) -> Option<Backlog> {
        self.lock().get(&group).map(|(_, backlog)| backlog.clone())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, (Duration, Backlog)>> {
        // After a panic, backlogs are only missing until the next refresh.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A backlog as the API shows it.
pub(crate) fn backlog_info(backlog: Backlog, topics: &TopicTable) -> BacklogInfo {
    let reasons = backlog.reasons.iter().map(|count| WaitingCountInfo {
        waits_for: wait_info(&count.reason),
        keys: count.n_keys,
        events: count.n_events,
    });
    let keys = backlog.keys.into_iter().map(|key| {
        let topic = topics.name(key.topic);
        let is_copy = topic.as_ref().is_some_and(|name| name.copied().is_some());
        WaitingKeyInfo {
            key: key.key,
            events: key.n_events,
            waits_for: wait_info(&key.reason),
            topic: topic.map_or_else(|| key.topic.to_string(), |name| name.shown().to_owned()),
            offset: (!is_copy).then_some(key.offset.get()),
        }
    });
    let tenants = backlog.tenants.into_iter().map(|tenant| WaitingTenantInfo {
        tenant: tenant.tenant,
        keys: tenant.n_keys,
        events: tenant.n_events,
        running: tenant.n_running,
    });
    let breakers = backlog.breakers.into_iter().map(|breaker| CircuitBreakerInfo {
        kind: breaker.event_type,
        last_error: breaker.last_error,
        since: time_text(breaker.since_ms),
    });
    BacklogInfo {
        events: backlog.n_events,
        events_max: backlog.n_events_max,
        is_full: (1..=backlog.n_events).contains(&backlog.n_events_max),
        unread: backlog.n_unread,
        payload_bytes: backlog.payload_bytes,
        payload_bytes_max: backlog.payload_bytes_max,
        workers: backlog.members.iter().map(|member| member.n_workers).sum(),
        busy_workers: backlog.members.iter().map(|member| member.n_busy).sum(),
        reasons: reasons.collect(),
        keys: keys.collect(),
        tenants: tenants.collect(),
        circuit_breakers: breakers.collect(),
    }
}

pub(crate) fn wait_info(reason: &backlog::WaitReason) -> WaitInfo {
    use backlog::WaitReason as Found;
    let (reason, kind) = match reason {
        Found::EarlierEvent => (WaitReason::EarlierEvent, None),
        Found::FreeWorker => (WaitReason::FreeWorker, None),
        Found::FullBatch => (WaitReason::FullBatch, None),
        Found::GroupLimit => (WaitReason::GroupLimit, None),
        Found::TenantLimit => (WaitReason::TenantLimit, None),
        Found::Retry => (WaitReason::Retry, None),
        Found::Operator => (WaitReason::Operator, None),
        Found::CircuitBreaker { event_type } => (WaitReason::CircuitBreaker, Some(event_type)),
        Found::NoHandler { event_type } => (WaitReason::NoHandler, Some(event_type)),
        Found::DeadLetterQuota => (WaitReason::DeadLetterQuota, None),
        Found::PoisonEvent => (WaitReason::PoisonEvent, None),
        Found::Read => (WaitReason::Read, None),
    };
    WaitInfo::new(reason, kind.map(String::as_str))
}
