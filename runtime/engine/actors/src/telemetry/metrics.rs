//! The metrics that the actors of every process update, under the names that dashboards rely on.
//!
//! Counters are atomics, and labels are looked up once per batch. Event ids and keys are never
//! labels. An instance and a node each add metrics of their own.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tidings_types::id::NodeId;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ServiceLabel {
    pub service: String,
}

/// Label of a stage between publish and commit that holds bytes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StageLabel {
    stage: &'static str,
}

/// The metrics that every process has.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    pub(crate) publish_seconds: Histogram,
    pub(crate) timer_delay_seconds: Histogram,
    in_flight: Family<StageLabel, Gauge>,
    /// The part of `in_flight` that is admitted and not committed yet.
    pub(crate) publish_bytes: Gauge,
    /// The part of `in_flight` that is sent to the log writer and not durable yet.
    pub write_bytes: Gauge,
    pub(crate) child_restarts: Family<ServiceLabel, Counter>,
    pub(crate) handlers_blocked: Family<ServiceLabel, Counter>,
    pub(crate) steps_unreached: Family<ServiceLabel, Counter>,
    pub(crate) clock_offset_seconds: Gauge<f64, AtomicU64>,
}

/// A histogram of durations in seconds. Its bucket bounds are 50 µs, doubling, up to about 100 s.
pub fn duration_histogram() -> Histogram {
    Histogram::new((0..22).map(|power| 0.000_05 * f64::from(1_u32 << power)))
}

/// An empty registry with the prefix of all metrics.
pub fn new_registry() -> Registry {
    Registry::with_prefix("tidings")
}

/// The metrics of a registry as OpenMetrics text, without the line that ends it.
pub fn encode(registry: &Registry) -> String {
    let mut text = String::new();
    encode_registry(&mut text, registry).expect("writing to a string does not fail");
    text
}

impl Metrics {
    pub(crate) fn new(node: NodeId) -> Self {
        let in_flight = Family::<StageLabel, Gauge>::default();
        let mut metrics = Self {
            registry: new_registry(),
            publish_seconds: duration_histogram(),
            timer_delay_seconds: duration_histogram(),
            publish_bytes: in_flight.get_or_create_owned(&StageLabel { stage: "publish" }),
            write_bytes: in_flight.get_or_create_owned(&StageLabel { stage: "write" }),
            in_flight,
            child_restarts: Family::default(),
            handlers_blocked: Family::default(),
            steps_unreached: Family::default(),
            clock_offset_seconds: Gauge::default(),
        };
        metrics.register(node);
        metrics
    }

    fn register(&mut self, node: NodeId) {
        let build = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
        let r = &mut self.registry;
        r.register("build", "Version of tidings", Info::new(build));
        r.register("node", "Name of the node", Info::new(vec![("name", node.to_string())]));
        let text = "Time from sending a batch to receiving its result";
        r.register("publish_duration_seconds", text, self.publish_seconds.clone());
        let text = "Core timer delay, including heartbeats; above 0.1 s the node is overloaded";
        r.register("timer_delay_seconds", text, self.timer_delay_seconds.clone());
        let text =
            "Bytes in flight by stage: publish (not committed yet) or write (not on disk yet)";
        r.register("in_flight_bytes", text, self.in_flight.clone());
        let text = "Workers and tasks restarted";
        r.register("child_restarts", text, self.child_restarts.clone());
        let text = "Number of times a handler blocked its thread for 3 s";
        r.register("handlers_blocked", text, self.handlers_blocked.clone());
        let text = "Events whose handler succeeded without reaching all recorded steps";
        r.register("steps_unreached", text, self.steps_unreached.clone());
        let text = "How far this machine's clock is ahead of cluster time";
        r.register("clock_offset_seconds", text, self.clock_offset_seconds.clone());
    }

    /// Creates the counters of a group, because Prometheus does not see the first increase of a
    /// counter that did not exist before it.
    pub(crate) fn add_group(&self, group: String) {
        drop(self.child_restarts.get_or_create(&ServiceLabel { service: group }));
    }

    /// Removes the counters of a group that was removed.
    pub fn remove_group(&self, group: String) {
        let label = ServiceLabel { service: group };
        for counters in [&self.child_restarts, &self.handlers_blocked, &self.steps_unreached] {
            counters.remove(&label);
        }
    }

    pub(crate) fn encode(&self) -> String {
        encode(&self.registry)
    }

    pub fn observe(histogram: &Histogram, duration: Duration) {
        histogram.observe(duration.as_secs_f64());
    }
}
