//! The node's metrics, under the names that dashboards rely on.
//!
//! Counters are atomics, and labels are looked up once per batch. Event ids and keys are never
//! labels.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

use crate::backlog_metrics::BacklogMetrics;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct TopicLabel {
    pub(crate) topic: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct GroupLabel {
    pub(crate) group: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct BridgeLabel {
    pub(crate) bridge: String,
}

/// Labels of a group's outcomes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct OutcomeLabel {
    pub(crate) group: String,
    pub(crate) outcome: &'static str,
}

/// Label of a stage between publish and commit that holds bytes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StageLabel {
    stage: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PeerLabel {
    pub(crate) peer: String,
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
struct ShardLabel {
    shard: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabel {
    route: &'static str,
    code: u16,
}

/// All metrics of a node.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    pub(crate) published: Family<TopicLabel, Counter>,
    pub(crate) publish_seconds: Histogram,
    pub(crate) commit_seconds: Histogram,
    pub(crate) fsync_seconds: Histogram,
    pub(crate) timer_delay_seconds: Histogram,
    pub(crate) log_bytes: Gauge,
    pub(crate) scheduled_events: Gauge,
    in_flight: Family<StageLabel, Gauge>,
    /// The part of `in_flight` that is admitted and not committed yet.
    pub(crate) publish_bytes: Gauge,
    /// The part of `in_flight` that is sent to the log writer and not durable yet.
    pub(crate) write_bytes: Gauge,
    pub(crate) group_lag: Family<GroupLabel, Gauge>,
    pub(crate) group_oldest_seconds: Family<GroupLabel, Gauge<f64, AtomicU64>>,
    pub(crate) backlogs: Arc<BacklogMetrics>,
    pub(crate) handler_seconds: Family<OutcomeLabel, Histogram>,
    pub(crate) attempts: Family<OutcomeLabel, Counter>,
    pub(crate) dead_letters: Family<GroupLabel, Counter>,
    pub(crate) lost_events: Family<GroupLabel, Counter>,
    pub(crate) child_restarts: Family<GroupLabel, Counter>,
    pub(crate) handlers_blocked: Family<GroupLabel, Counter>,
    pub(crate) bridge_copied: Family<BridgeLabel, Counter>,
    pub(crate) bridge_repeated: Family<BridgeLabel, Counter>,
    pub(crate) bridge_refused: Family<BridgeLabel, Counter>,
    pub(crate) bridge_lag: Family<BridgeLabel, Gauge>,
    pub(crate) bridges_up: Family<BridgeLabel, Gauge>,
    pub(crate) links_up: Family<PeerLabel, Gauge>,
    pub(crate) link_round_trip_seconds: Family<PeerLabel, Gauge<f64, AtomicU64>>,
    pub(crate) link_in_flight_bytes: Family<PeerLabel, Gauge>,
    pub(crate) entries_behind: Gauge,
    pub(crate) term: Gauge,
    pub(crate) disk_free_bytes: Gauge,
    pub(crate) safe_to_stop: Gauge,
    pub(crate) clock_offset_seconds: Gauge<f64, AtomicU64>,
    pub(crate) problem_severity: Family<ProblemLabel, Gauge>,
    pub(crate) certificate_expiry: Family<CertificateLabel, Gauge>,
    pub(crate) elections_won: Counter,
    shard_leader: Family<ShardLabel, Gauge>,
    /// The only gauge of `shard_leader`, because there is one shard.
    pub(crate) is_leader: Gauge,
    http_requests: Family<RequestLabel, Counter>,
}

/// Bucket bounds of all duration histograms: 50 µs, doubling, up to about 100 s.
fn seconds() -> Histogram {
    Histogram::new((0..22).map(|power| 0.000_05 * f64::from(1_u32 << power)))
}

impl Metrics {
    pub(crate) fn new(node: &str) -> Self {
        let in_flight = Family::<StageLabel, Gauge>::default();
        let shard_leader = Family::<ShardLabel, Gauge>::default();
        let mut metrics = Self {
            registry: Registry::with_prefix("tidings"),
            published: Family::default(),
            publish_seconds: seconds(),
            commit_seconds: seconds(),
            fsync_seconds: seconds(),
            timer_delay_seconds: seconds(),
            log_bytes: Gauge::default(),
            scheduled_events: Gauge::default(),
            publish_bytes: in_flight.get_or_create_owned(&StageLabel { stage: "publish" }),
            write_bytes: in_flight.get_or_create_owned(&StageLabel { stage: "write" }),
            in_flight,
            group_lag: Family::default(),
            group_oldest_seconds: Family::default(),
            backlogs: Arc::default(),
            handler_seconds: Family::new_with_constructor(seconds),
            attempts: Family::default(),
            dead_letters: Family::default(),
            lost_events: Family::default(),
            child_restarts: Family::default(),
            handlers_blocked: Family::default(),
            bridge_copied: Family::default(),
            bridge_repeated: Family::default(),
            bridge_refused: Family::default(),
            bridge_lag: Family::default(),
            bridges_up: Family::default(),
            links_up: Family::default(),
            link_round_trip_seconds: Family::default(),
            link_in_flight_bytes: Family::default(),
            entries_behind: Gauge::default(),
            term: Gauge::default(),
            disk_free_bytes: Gauge::default(),
            safe_to_stop: Gauge::default(),
            clock_offset_seconds: Gauge::default(),
            problem_severity: Family::default(),
            certificate_expiry: Family::default(),
            elections_won: Counter::default(),
            is_leader: shard_leader.get_or_create_owned(&ShardLabel { shard: 0 }),
            shard_leader,
            http_requests: Family::default(),
        };
        metrics.register(node);
        metrics.registry.register_collector(Box::new(Arc::clone(&metrics.backlogs)));
        metrics
    }

    fn register(&mut self, node: &str) {
        let build = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
        let r = &mut self.registry;
        r.register("build", "The build of the running program", Info::new(build));
        r.register("node", "Which node", Info::new(vec![("name", node.to_owned())]));
        r.register("events_published", "Events stored durably", self.published.clone());
        let text = "From sending a batch to its result";
        r.register("publish_duration_seconds", text, self.publish_seconds.clone());
        let text = "From handing entries to the log to their being durable";
        r.register("commit_duration_seconds", text, self.commit_seconds.clone());
        let text = "One write of the log and its fdatasync";
        r.register("fsync_duration_seconds", text, self.fsync_seconds.clone());
        let text =
            "Delay of the core's timers, heartbeats among them: above 0.1 s the node is overloaded";
        r.register("timer_delay_seconds", text, self.timer_delay_seconds.clone());
        r.register("log_bytes", "Bytes of the log on disk", self.log_bytes.clone());
        let text = "Events that are appended to their topic later";
        r.register("scheduled_events", text, self.scheduled_events.clone());
        let text =
            "Bytes in flight by stage: publish (not committed yet) or write (not on disk yet)";
        r.register("in_flight_bytes", text, self.in_flight.clone());
        r.register("group_lag_events", "Events not settled", self.group_lag.clone());
        let text = "Age of the oldest event that is not settled, by its publisher's clock";
        let ages = self.group_oldest_seconds.clone();
        r.register("group_oldest_unsettled_seconds", text, ages);
        let text = "Time that handlers took with one event";
        r.register("handler_duration_seconds", text, self.handler_seconds.clone());
        let text = "Attempts to handle an event; ignored means that its type has no handler";
        r.register("attempts", text, self.attempts.clone());
        r.register("dead_letters", "Events that became dead letters", self.dead_letters.clone());
        let help = "Events that retention deleted before the group handled them";
        r.register("lost_events", help, self.lost_events.clone());
        let text = "Workers and tasks restarted";
        r.register("child_restarts", text, self.child_restarts.clone());
        let text = "Times that a handler blocked its thread for 3 s";
        r.register("handlers_blocked", text, self.handlers_blocked.clone());
        let text = "Events that the bridge has copied";
        r.register("bridge_events", text, self.bridge_copied.clone());
        let text = "Copied events that may have been copied before";
        r.register("bridge_repeated_events", text, self.bridge_repeated.clone());
        let text = "Messages that cannot become events";
        r.register("bridge_refused_messages", text, self.bridge_refused.clone());
        r.register("bridge_lag_events", "Events that are to be copied", self.bridge_lag.clone());
        let text = "0 while the bridge is failing";
        r.register("bridge_up", text, self.bridges_up.clone());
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
        let text = "1 if publishing and delivery continue when this node stops";
        r.register("safe_to_stop", text, self.safe_to_stop.clone());
        let text =
            "How far the clock of this machine is ahead of the time on which the nodes agree";
        r.register("clock_offset_seconds", text, self.clock_offset_seconds.clone());
        let text = "Severity of each problem in the status, from 1 to 5, while the problem lasts";
        r.register("problem_severity", text, self.problem_severity.clone());
        let text = "When the certificate in use expires, in seconds since 1970";
        r.register("certificate_expiry_timestamp_seconds", text, self.certificate_expiry.clone());
        r.register("elections_won", "Elections that this node has won", self.elections_won.clone());
        let text = "1 while this node leads the shard";
        r.register("shard_leader", text, self.shard_leader.clone());
        r.register("http_requests", "HTTP requests answered", self.http_requests.clone());
    }

    /// Counts a finished HTTP request; `route` is its pattern, never its path.
    pub fn http_request(&self, route: &'static str, code: u16) {
        self.http_requests.get_or_create(&RequestLabel { route, code }).inc();
    }

    /// All metrics as OpenMetrics text. Some gauges are only updated by
    /// [`NodeHandle::refresh_gauges`](crate::handle::NodeHandle::refresh_gauges).
    pub fn encode(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("writing to a string does not fail");
        text
    }

    pub(crate) fn observe(histogram: &Histogram, duration: Duration) {
        histogram.observe(duration.as_secs_f64());
    }
}
