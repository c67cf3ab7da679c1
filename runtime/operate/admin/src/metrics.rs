//! The metrics that are computed from records and queries, under the names that dashboards rely on.
//!
//! The node has the metrics that its actors update. Keys are never labels: there are too many, and they
//! are often personal data.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use std::{fmt, mem};

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tidings_actors::telemetry::metrics::duration_histogram;
use tidings_api::{
    BacklogInfo, KeyedStateInfo, RunCounts, ServiceInfo, WaitInfo, WaitingCountInfo, printable,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ServiceLabel {
    pub(crate) service: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct BridgeLabel {
    pub(crate) bridge: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PeerLabel {
    pub(crate) peer: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct CellLabel {
    pub(crate) cell: u16,
}

/// Labels of a group's outcomes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct OutcomeLabel {
    pub(crate) service: String,
    pub(crate) outcome: &'static str,
}

/// Labels of the answers of a group to tickets that have done nothing.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct MissedTicketLabel {
    pub(crate) service: String,
    pub(crate) reason: &'static str,
}

/// Labels of a problem. Its subject is a service, a node or `cluster`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
pub(crate) struct ProblemLabel {
    pub(crate) kind: String,
    pub(crate) subject: String,
}

/// Label of a certificate: `node` or `authority`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct CertificateLabel {
    pub(crate) certificate: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabel {
    route: &'static str,
    code: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RouteLabel {
    route: &'static str,
}

/// The metrics that the gateway updates for each request.
#[derive(Debug)]
struct RequestMetrics {
    answered: Family<RequestLabel, Counter>,
    seconds: Family<RouteLabel, Histogram>,
}

impl Default for RequestMetrics {
    fn default() -> Self {
        Self {
            answered: Family::default(),
            seconds: Family::new_with_constructor(duration_histogram),
        }
    }
}

/// The metrics that the recorder updates for each report of a worker.
#[derive(Debug)]
pub(crate) struct AttemptMetrics {
    pub(crate) handler_seconds: Family<OutcomeLabel, Histogram>,
    pub(crate) attempts: Family<OutcomeLabel, Counter>,
    pub(crate) missed_tickets: Family<MissedTicketLabel, Counter>,
}

impl Default for AttemptMetrics {
    fn default() -> Self {
        Self {
            handler_seconds: Family::new_with_constructor(duration_histogram),
            attempts: Family::default(),
            missed_tickets: Family::default(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Metrics {
    registry: Registry,
    pub(crate) group_lag: Family<ServiceLabel, Gauge>,
    pub(crate) group_oldest_seconds: Family<ServiceLabel, Gauge<f64, AtomicU64>>,
    pub(crate) state_keys: Family<ServiceLabel, Gauge>,
    pub(crate) state_bytes: Family<ServiceLabel, Gauge>,
    pub(crate) state_timers: Family<ServiceLabel, Gauge>,
    /// The labels that these gauges may have.
    groups: Mutex<HashSet<ServiceLabel>>,
    pub(crate) of_groups: Arc<GroupMetrics>,
    pub(crate) of_topics: Arc<TopicMetrics>,
    pub(crate) bridge_copied: Family<BridgeLabel, Counter>,
    pub(crate) bridge_repeated: Family<BridgeLabel, Counter>,
    pub(crate) bridge_refused: Family<BridgeLabel, Counter>,
    pub(crate) bridge_lag: Family<BridgeLabel, Gauge>,
    pub(crate) bridges_up: Family<BridgeLabel, Gauge>,
    pub(crate) cell_partitions: Family<CellLabel, Gauge>,
    pub(crate) cell_moves: Family<CellLabel, Gauge>,
    pub(crate) cell_unsent_events: Family<CellLabel, Gauge>,
    pub(crate) cell_oldest_unsent_seconds: Family<CellLabel, Gauge<f64, AtomicU64>>,
    pub(crate) cell_unread_messages: Family<CellLabel, Gauge>,
    pub(crate) cell_oldest_unread_seconds: Family<CellLabel, Gauge<f64, AtomicU64>>,
    pub(crate) links_up: Family<PeerLabel, Gauge>,
    pub(crate) link_round_trip_seconds: Family<PeerLabel, Gauge<f64, AtomicU64>>,
    pub(crate) link_in_flight_bytes: Family<PeerLabel, Gauge>,
    pub(crate) entries_behind: Gauge,
    pub(crate) term: Gauge,
    pub(crate) disk_free_bytes: Gauge,
    pub(crate) store_buffer_bytes: Gauge,
    pub(crate) repairs: Counter,
    pub(crate) repairs_without_copy: Gauge,
    pub(crate) safe_to_stop: Gauge,
    pub(crate) erasures_pending: Gauge,
    pub(crate) erasures_overdue: Gauge,
    pub(crate) problem_severity: Family<ProblemLabel, Gauge>,
    pub(crate) certificate_expiry: Family<CertificateLabel, Gauge>,
    pub(crate) http_sockets: Gauge,
    requests: RequestMetrics,
}

impl Metrics {
    pub(crate) fn new(attempts: &AttemptMetrics) -> Self {
        let mut metrics = Self { registry: Registry::with_prefix("tidings"), ..Self::default() };
        metrics.register(attempts);
        metrics.registry.register_collector(Box::new(Arc::clone(&metrics.of_groups)));
        metrics.registry.register_collector(Box::new(Arc::clone(&metrics.of_topics)));
        metrics
    }

    fn register(&mut self, of_attempts: &AttemptMetrics) {
        let r = &mut self.registry;
        let text = "Handler duration per event";
        r.register("handler_duration_seconds", text, of_attempts.handler_seconds.clone());
        let text = "Attempts to handle an event; ignored means that its type has no handler";
        r.register("attempts", text, of_attempts.attempts.clone());
        let text = "Ticket replies that had no effect; every node reports the full count";
        r.register("missed_tickets", text, of_attempts.missed_tickets.clone());
        r.register("service_lag_events", "Events not settled", self.group_lag.clone());
        let text = "Age of the oldest event that is not settled, by its publisher's clock";
        r.register("service_oldest_unsettled_seconds", text, self.group_oldest_seconds.clone());
        r.register(
            "service_state_keys",
            "Keys with a state, a timer or an entry",
            self.state_keys.clone(),
        );
        let text = "Size of the keys, states, timers, entries and asks";
        r.register("service_state_bytes", text, self.state_bytes.clone());
        let text = "Timers that are set, including expiries";
        r.register("service_state_timers", text, self.state_timers.clone());
        let text = "Events that the bridge has copied";
        r.register("bridge_events", text, self.bridge_copied.clone());
        let text = "Copied events that may have been copied before";
        r.register("bridge_repeated_events", text, self.bridge_repeated.clone());
        let text = "Messages that could not be converted to events";
        r.register("bridge_refused_messages", text, self.bridge_refused.clone());
        r.register("bridge_lag_events", "Events waiting to be copied", self.bridge_lag.clone());
        let text = "0 while the bridge is failing";
        r.register("bridge_up", text, self.bridges_up.clone());
        let text = "Partitions that the cell owns";
        r.register("cell_partitions", text, self.cell_partitions.clone());
        let text = "Partition moves in progress into or out of the cell";
        r.register("cell_moves", text, self.cell_moves.clone());
        let text = "Events that the broker has not confirmed";
        r.register("cell_unsent_events", text, self.cell_unsent_events.clone());
        let text = "Age of the oldest event that the broker has not confirmed";
        r.register("cell_oldest_unsent_seconds", text, self.cell_oldest_unsent_seconds.clone());
        let text = "Last known number of messages waiting for the cell at the broker";
        r.register("cell_unread_messages", text, self.cell_unread_messages.clone());
        let text = "Age of the oldest message waiting for the cell at the broker";
        r.register("cell_oldest_unread_seconds", text, self.cell_oldest_unread_seconds.clone());
        let text = "1 while there is a link to the peer";
        r.register("link_up", text, self.links_up.clone());
        let text = "Round-trip time of the newest ping to the peer";
        r.register("link_round_trip_seconds", text, self.link_round_trip_seconds.clone());
        let text = "Bytes sent to the peer and not confirmed yet";
        r.register("link_in_flight_bytes", text, self.link_in_flight_bytes.clone());
        let text = "Log entries that other nodes have applied and this one has not";
        r.register("entries_behind", text, self.entries_behind.clone());
        r.register("term", "Raft term", self.term.clone());
        r.register("disk_free_bytes", "Free bytes on the disk", self.disk_free_bytes.clone());
        let text = "Memory used by the store's unflushed writes";
        r.register("store_buffer_bytes", text, self.store_buffer_bytes.clone());
        let text = "Corrupted or missing parts of the data directory that were repaired";
        r.register("repairs", text, self.repairs.clone());
        let text = "Corrupted parts with no good copy on any reachable node";
        r.register("repairs_without_copy", text, self.repairs_without_copy.clone());
        let text = "1 if publishing and delivery continue when this node stops";
        r.register("safe_to_stop", text, self.safe_to_stop.clone());
        let text = "Erasures whose bytes some node has not wiped yet";
        r.register("erasures_pending", text, self.erasures_pending.clone());
        let text = "Pending erasures that are older than retention.wipe_within";
        r.register("erasures_overdue", text, self.erasures_overdue.clone());
        let text = "Severity of each problem in the status, from 1 to 5, while the problem lasts";
        r.register("problem_severity", text, self.problem_severity.clone());
        let text = "When the certificate in use expires, in seconds since 1970";
        r.register("certificate_expiry_timestamp_seconds", text, self.certificate_expiry.clone());
        r.register("http_requests", "HTTP requests answered", self.requests.answered.clone());
        let text = "Time from receiving request headers to sending response headers";
        r.register("http_request_duration_seconds", text, self.requests.seconds.clone());
        r.register("http_sockets", "Open client WebSockets", self.http_sockets.clone());
    }

    /// The metrics as OpenMetrics text, with the line that ends it.
    pub(crate) fn encode(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("writing to a string does not fail");
        text
    }

    /// Removes the gauges of all other groups. The groups of an instance end with it, and their last values
    /// would keep an alert firing.
    pub(crate) fn keep_groups(&self, groups: HashSet<ServiceLabel>) {
        let mut known = self.groups.lock();
        for removed in mem::replace(&mut *known, groups).difference(&known) {
            for family in [&self.group_lag, &self.state_keys, &self.state_bytes, &self.state_timers]
            {
                family.remove(removed);
            }
            self.group_oldest_seconds.remove(removed);
        }
    }

    pub(crate) fn count_request(&self, route: &'static str, code: u16, duration: Duration) {
        self.requests.answered.get_or_create(&RequestLabel { route, code }).inc();
        self.requests.seconds.get_or_create(&RouteLabel { route }).observe(duration.as_secs_f64());
    }
}

/// The labels of a gauge beside the group, and the value.
type Sample = (Vec<(&'static str, String)>, u64);
/// Name, help text, and the samples of one group.
type GaugeOf<T> = (&'static str, &'static str, fn(&T) -> Vec<Sample>);

const GROUP_GAUGES: [GaugeOf<ServiceInfo>; 4] = [
    ("service_state", "1 for the service's current state", |group| {
        vec![(vec![("state", group.state.to_string())], 1)]
    }),
    ("dead_letters_held", "Dead letters waiting for an operator", |it| plain(it.dead_letters)),
    ("retrying_events", "Failed events waiting for a retry", |it| plain(it.retrying)),
    ("service_open_tickets", "Requests waiting for a reply to their ticket", |it| {
        plain(it.open_tickets)
    }),
];

const STATE_GAUGES: [GaugeOf<KeyedStateInfo>; 4] = [
    ("service_state_entries", "Entries in the maps of all keys", |it| plain(it.entries)),
    ("service_open_asks", "Asks waiting for answers", |it| plain(it.open_asks)),
    ("service_ask_memory_bytes", "Memory used by asks", |it| plain(it.ask_memory_bytes)),
    ("service_ask_memory_limit_bytes", "Ask memory quota", |it| plain(it.ask_memory_bytes_max)),
];

const RUN_GAUGES: [GaugeOf<RunCounts>; 3] = [
    ("service_open_runs", "Unfinished workflow runs that reached a wait", |it| plain(it.open)),
    ("service_queued_runs", "Workflow runs queued behind their key's run", |it| plain(it.queued)),
    ("service_failed_runs", "Failed workflow runs that are still kept", |it| plain(it.failed)),
];

const BACKLOG_GAUGES: [GaugeOf<BacklogInfo>; 13] = [
    ("service_waiting_events", "Waiting events, by their key's wait reason", |backlog| {
        backlog.reasons.iter().map(|count| by_reason(count, count.events)).collect()
    }),
    ("service_waiting_keys", "Keys with waiting events, by wait reason", |backlog| {
        backlog.reasons.iter().map(|count| by_reason(count, count.keys)).collect()
    }),
    ("service_largest_key_events", "Largest backlog of a single key, in events", |backlog| {
        plain(backlog.keys.first().map_or(0, |key| key.events))
    }),
    ("tenant_waiting_events", "Events held by a tenant limit (up to ten tenants)", |backlog| {
        let mut tenants: Vec<_> = backlog.tenants.iter().collect();
        // Long names are cut, and equal labels would make the whole response invalid.
        tenants.sort_by_key(|tenant| &tenant.tenant);
        tenants.dedup_by_key(|tenant| tenant.tenant.clone());
        tenants.iter().map(|it| (vec![("tenant", printable(&it.tenant))], it.events)).collect()
    }),
    ("circuit_breaker_open", "1 while retries of the event type are held back", |backlog| {
        backlog.circuit_breakers.iter().map(|it| (vec![("type", it.kind.clone())], 1)).collect()
    }),
    ("service_runnable_events", "Events that workers could start, for autoscalers", |it| {
        plain(it.runnable)
    }),
    ("service_backlog_events", "Events read but not yet settled", |it| plain(it.events)),
    ("service_backlog_limit_events", "Backlog at which reading stops", |it| plain(it.events_max)),
    ("service_unread_events", "Events that the leader has not read yet", |it| plain(it.unread)),
    ("service_payload_bytes", "Payload bytes in leader memory", |it| plain(it.payload_bytes)),
    ("service_payload_limit_bytes", "Payload memory limit", |it| plain(it.payload_bytes_max)),
    ("service_workers", "Workers across all nodes", |it| plain(it.workers.into())),
    ("service_busy_workers", "Workers handling an event", |it| plain(it.busy_workers.into())),
];

/// Each group, with the backlog that this node last got from the leader. The labels of these
/// gauges come and go with the groups.
#[derive(Debug, Default)]
pub(crate) struct GroupMetrics(Mutex<Vec<ServiceInfo>>);

impl GroupMetrics {
    pub(crate) fn set(&self, groups: Vec<ServiceInfo>) {
        *self.0.lock() = groups;
    }
}

impl Collector for GroupMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let groups = self.0.lock();
        encode_gauges(&mut encoder, &GROUP_GAUGES, &groups, |group| Some(group))?;
        encode_gauges(&mut encoder, &STATE_GAUGES, &groups, |group| group.keyed_state.as_ref())?;
        encode_gauges(&mut encoder, &RUN_GAUGES, &groups, |group| group.runs.as_ref())?;
        encode_gauges(&mut encoder, &BACKLOG_GAUGES, &groups, |group| group.backlog.as_ref())
    }
}

fn encode_gauges<T>(
    encoder: &mut DescriptorEncoder<'_>,
    gauges: &[GaugeOf<T>],
    groups: &[ServiceInfo],
    part: fn(&ServiceInfo) -> Option<&T>,
) -> fmt::Result {
    for (name, help, samples) in gauges {
        let mut gauge = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for group in groups {
            for (mut labels, value) in part(group).map(samples).unwrap_or_default() {
                labels.insert(0, ("service", group.name.clone()));
                let value = i64::try_from(value).unwrap_or(i64::MAX);
                gauge.encode_family(&labels)?.encode_gauge(&value)?;
            }
        }
    }
    Ok(())
}

/// The name and the end of each topic. The end counts all its events, wherever they were published or emitted.
#[derive(Debug, Default)]
pub(crate) struct TopicMetrics(Mutex<Vec<(String, u64)>>);

impl TopicMetrics {
    pub(crate) fn set(&self, ends: Vec<(String, u64)>) {
        *self.0.lock() = ends;
    }
}

impl Collector for TopicMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Events appended to the topic; every node reports the full count";
        let mut counter =
            encoder.encode_descriptor("events_published", help, None, MetricType::Counter)?;
        for (topic, end) in self.0.lock().iter() {
            ConstCounter::new(*end).encode(counter.encode_family(&[("topic", topic.as_str())])?)?;
        }
        Ok(())
    }
}

fn plain(value: u64) -> Vec<Sample> {
    vec![(Vec::new(), value)]
}

fn by_reason(count: &WaitingCountInfo, value: u64) -> Sample {
    let WaitInfo { reason, kind, topic, .. } = &count.waits_for;
    let kind = kind.clone().map(|kind| ("type", kind));
    let topic = topic.clone().map(|topic| ("topic", topic));
    ([("reason", reason.as_str().to_owned())].into_iter().chain(kind).chain(topic).collect(), value)
}
