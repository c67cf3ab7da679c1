//! Converts the dispatcher's backlog of a group into the types of the API.

use tidings_api::{
    BacklogInfo, CircuitBreakerInfo, WaitInfo, WaitReason, WaitingCountInfo, WaitingKeyInfo,
    WaitingTenantInfo, time_text,
};
use tidings_core::backlog;
use tidings_core::backlog::Backlog;
use tidings_node::reader::EventReader;
use tidings_types::offset::Offset;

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
