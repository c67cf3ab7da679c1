//! Converts the dispatcher's backlog of a group into the types of the API.

use tidings_api::{
    BacklogInfo, CircuitBreakerInfo, ServiceInfo, UnhealthyMemberInfo, WaitInfo, WaitReason,
    WaitingCountInfo, WaitingKeyInfo, WaitingTenantInfo, time_text,
};
use tidings_node::storage::reader::EventReader;
use tidings_node_core::backlog;
use tidings_node_core::backlog::Backlog;
use tidings_types::offset::{Offset, TopicOffset};

/// A backlog as the API shows it.
pub(crate) fn backlog_info(backlog: Backlog, reader: &EventReader) -> BacklogInfo {
    let reasons = backlog.reasons.iter().map(|count| WaitingCountInfo {
        waits_for: wait_info(&count.reason),
        keys: count.n_keys,
        events: count.n_events,
    });
    let keys = backlog.keys.into_iter().map(|key| WaitingKeyInfo {
        key: key.key,
        events: key.n_events,
        waits_for: wait_info(&key.reason),
        topic: reader.topic_text(key.topic),
        offset: reader.shown_offset(key.topic, key.offset).map(Offset::get),
    });
    let tenants = backlog.tenants.into_iter().map(|tenant| WaitingTenantInfo {
        tenant: tenant.tenant,
        keys: tenant.n_keys,
        events: tenant.n_events,
        running: tenant.n_running,
    });
    let unhealthy_members =
        backlog.unhealthy_members.into_iter().map(|member| UnhealthyMemberInfo {
            node: member.node.to_string(),
            failing: member.ejections.into_iter().map(breaker_info).collect(),
            removals: member.n_removals,
        });
    BacklogInfo {
        // It also depends on the replicated state of the group.
        runnable: 0,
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
        circuit_breakers: backlog.breakers.into_iter().map(breaker_info).collect(),
        unhealthy_members: unhealthy_members.collect(),
        running: backlog.n_running,
    }
}

/// The events from which the age of a backlog is measured: about the oldest event in a queue, and the first event of
/// each large key.
pub(crate) fn first_waiting(backlog: &Backlog) -> Vec<TopicOffset> {
    let of_keys = backlog.keys.iter().map(|key| TopicOffset::new(key.topic, key.offset));
    backlog.oldest_queued.into_iter().chain(of_keys).collect()
}

fn breaker_info(breaker: backlog::OpenBreaker) -> CircuitBreakerInfo {
    let backlog::OpenBreaker { event_type: kind, last_error, since_ms } = breaker;
    CircuitBreakerInfo { kind, last_error, since: time_text(since_ms) }
}

/// The value of [`BacklogInfo::runnable`].
pub(crate) fn runnable(group: &ServiceInfo, backlog: &BacklogInfo) -> u64 {
    let n_unsettled = group.lag + group.redriven;
    if group.paused_by.is_some() || n_unsettled == 0 {
        return 0;
    }
    let n_held = |count: &WaitingCountInfo| match count.waits_for.reason {
        // The first event of each key could start.
        WaitReason::FreeWorker | WaitReason::Read => count.events.saturating_sub(count.keys),
        _ => count.events,
    };
    // At the reading limit, more workers do not reach the unread events.
    let n_out_of_reach = if backlog.is_full { backlog.unread } else { 0 };
    let n_held = backlog.reasons.iter().map(n_held).sum::<u64>() + n_out_of_reach;
    // Never 0, because some worker must run the next attempt. Also, the leader reads nothing for a group without
    // members, so all these events would look runnable again.
    n_unsettled.saturating_sub(n_held).max(1)
}

pub(crate) fn wait_info(reason: &backlog::WaitReason) -> WaitInfo {
    use backlog::WaitReason as Found;
    let (reason, kind) = match reason {
        Found::EarlierEvent => (WaitReason::EarlierEvent, None),
        Found::FreeWorker => (WaitReason::FreeWorker, None),
        Found::FullBatch => (WaitReason::FullBatch, None),
        Found::ServiceLimit => (WaitReason::ServiceLimit, None),
        Found::TenantLimit => (WaitReason::TenantLimit, None),
        Found::Retry => (WaitReason::Retry, None),
        Found::Operator => (WaitReason::Operator, None),
        Found::CircuitBreaker { event_type } => (WaitReason::CircuitBreaker, Some(event_type)),
        Found::NoHandler(filter) => return WaitInfo::no_handler(filter),
        Found::DeadLetterQuota => (WaitReason::DeadLetterQuota, None),
        Found::StateLimit => (WaitReason::StateLimit, None),
        Found::PoisonEvent => (WaitReason::PoisonEvent, None),
        Found::Read => (WaitReason::Read, None),
    };
    WaitInfo::new(reason, kind.map(String::as_str))
}

#[cfg(test)]
mod tests {
    use tidings_api::PausedBy;

    use super::*;

    /// An autoscaler must start workers from zero, and must not add workers that would be idle.
    #[test]
    fn only_events_that_a_worker_could_start_are_runnable() {
        let group = ServiceInfo { lag: 1_000, ..ServiceInfo::default() };
        let waiting = |reason, keys, events| {
            let count = WaitingCountInfo { waits_for: WaitInfo::new(reason, None), keys, events };
            BacklogInfo { reasons: vec![count], ..BacklogInfo::default() }
        };
        let full = BacklogInfo { is_full: true, unread: 400, ..waiting(WaitReason::Retry, 2, 595) };
        for (backlog, expected) in [
            (BacklogInfo { unread: 1_000, ..BacklogInfo::default() }, 1_000),
            (waiting(WaitReason::FreeWorker, 992, 992), 1_000),
            (waiting(WaitReason::FreeWorker, 30, 992), 38),
            (waiting(WaitReason::EarlierEvent, 2, 998), 2),
            (waiting(WaitReason::ServiceLimit, 996, 996), 4),
            (waiting(WaitReason::CircuitBreaker, 1_000, 1_000), 1),
            (full, 5),
        ] {
            assert_eq!(runnable(&group, &backlog), expected, "{backlog:?}");
        }
        let paused = ServiceInfo { paused_by: Some(PausedBy::Operator), ..group };
        for idle in [paused, ServiceInfo::default()] {
            assert_eq!(runnable(&idle, &BacklogInfo::default()), 0);
        }
    }
}
