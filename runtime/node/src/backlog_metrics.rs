//! Metrics of the events that wait, whose labels come and go with the backlogs.
//!
//! Keys are never labels: there are too many, and they are often personal data.

use std::fmt;
use std::sync::{Mutex, PoisonError};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use crate::api::{BacklogInfo, GroupInfo, WaitInfo, WaitingCountInfo};
use crate::text::printable;

/// The labels beside the group, and the value.
type Sample = (Vec<(&'static str, String)>, u64);
/// Name, help text, and the samples of one group.
type Gauge = (&'static str, &'static str, fn(&BacklogInfo) -> Vec<Sample>);

const GAUGES: [Gauge; 12] = [
    ("group_waiting_events", "Events that wait, by the reason why their key waits", |backlog| {
        backlog.reasons.iter().map(|count| by_reason(count, count.events)).collect()
    }),
    ("group_waiting_keys", "Keys with waiting events, by the reason why they wait", |backlog| {
        backlog.reasons.iter().map(|count| by_reason(count, count.keys)).collect()
    }),
    ("group_largest_key_events", "Waiting events of the key that has the most", |backlog| {
        plain(backlog.keys.first().map_or(0, |key| key.events))
    }),
    ("tenant_waiting_events", "Events that wait for the limit of ten tenants at most", |backlog| {
        let mut tenants: Vec<_> = backlog.tenants.iter().collect();
        // Long names are cut, and equal labels would make the whole response invalid.
        tenants.sort_by_key(|tenant| &tenant.tenant);
        tenants.dedup_by_key(|tenant| tenant.tenant.clone());
        tenants.iter().map(|it| (vec![("tenant", printable(&it.tenant))], it.events)).collect()
    }),
    ("circuit_breaker_open", "1 while retries of the event type are held back", |backlog| {
        backlog.circuit_breakers.iter().map(|it| (vec![("type", it.kind.clone())], 1)).collect()
    }),
    ("group_backlog_events", "Events that are read and not settled", |it| plain(it.events)),
    ("group_backlog_limit_events", "Backlog at which reading stops", |it| plain(it.events_max)),
    ("group_unread_events", "Events that the leader has not read yet", |it| plain(it.unread)),
    ("group_payload_bytes", "Events in the leader's memory", |it| plain(it.payload_bytes)),
    ("group_payload_limit_bytes", "Limit of that memory", |it| plain(it.payload_bytes_max)),
    ("group_workers", "Workers that take events, on all nodes", |it| plain(it.workers.into())),
    ("group_busy_workers", "Workers that have an event", |it| plain(it.busy_workers.into())),
];

/// The backlog of each group, as this node last got it from the leader.
#[derive(Debug, Default)]
pub(crate) struct BacklogMetrics(Mutex<Vec<(String, BacklogInfo)>>);

impl BacklogMetrics {
    pub(crate) fn set(&self, groups: Vec<GroupInfo>) {
        let backlogs = groups.into_iter().filter_map(|group| Some((group.name, group.backlog?)));
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = backlogs.collect();
    }
}

impl Collector for BacklogMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let backlogs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (name, help, samples) in GAUGES {
            let mut gauge = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (group, backlog) in backlogs.iter() {
                for (mut labels, value) in samples(backlog) {
                    labels.insert(0, ("group", group.clone()));
                    let value = i64::try_from(value).unwrap_or(i64::MAX);
                    gauge.encode_family(&labels)?.encode_gauge(&value)?;
                }
            }
        }
        Ok(())
    }
}

fn plain(value: u64) -> Vec<Sample> {
    vec![(Vec::new(), value)]
}

fn by_reason(count: &WaitingCountInfo, value: u64) -> Sample {
    let WaitInfo { reason, kind, .. } = &count.waits_for;
    let kind = kind.clone().map(|kind| ("type", kind));
    ([("reason", reason.as_str().to_owned())].into_iter().chain(kind).collect(), value)
}
