//! The metrics that the actors update, under the names that dashboards rely on.
//!
//! Counters are atomics, and labels are looked up once per batch. Event ids and keys are never
//! labels. `tidings-admin` adds the metrics that are computed from its records and queries.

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
pub(crate) struct TopicLabel {
    pub(crate) topic: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct GroupLabel {
    pub(crate) group: String,
}

/// Labels of the attempts that the workers of an instance have made.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct AttemptLabel {
    pub(crate) group: String,
    /// How the attempt has ended: `success` or `failure`.
    pub(crate) result: &'static str,
}

/// Label of a stage between publish and commit that holds bytes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StageLabel {
    stage: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ShardLabel {
    shard: u32,
}

#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    /// The published events of each topic, which only an instance counts. A node reads the ends of its topics instead.
    pub(crate) published: Family<TopicLabel, Counter>,
    pub(crate) publish_seconds: Histogram,
    pub(crate) commit_seconds: Histogram,
    pub(crate) fsync_seconds: Histogram,
    pub(crate) store_flush_seconds: Histogram,
    pub(crate) timer_delay_seconds: Histogram,
    pub(crate) log_bytes: Gauge,
    pub(crate) scrubbed_at: Gauge,
    pub(crate) scheduled_events: Gauge,
    in_flight: Family<StageLabel, Gauge>,
    /// The part of `in_flight` that is admitted and not committed yet.
    pub(crate) publish_bytes: Gauge,
    /// The part of `in_flight` that is sent to the log writer and not durable yet.
    pub(crate) write_bytes: Gauge,
    pub(crate) dead_letters: Family<GroupLabel, Counter>,
    pub(crate) lost_events: Family<GroupLabel, Counter>,
    pub(crate) child_restarts: Family<GroupLabel, Counter>,
    pub(crate) handlers_blocked: Family<GroupLabel, Counter>,
    pub(crate) clock_offset_seconds: Gauge<f64, AtomicU64>,
    pub(crate) elections_won: Counter,
    shard_leader: Family<ShardLabel, Gauge>,
    /// The only gauge of `shard_leader`, because there is one shard.
    pub(crate) is_leader: Gauge,
    /// Only in an instance: the number of nodes to which it has a link.
    pub(crate) links: Gauge,
    pub(crate) has_leader: Gauge,
    pub(crate) attempts: Family<AttemptLabel, Counter>,
}

/// A histogram of durations in seconds. Its bucket bounds are 50 µs, doubling, up to about 100 s.
pub fn duration_histogram() -> Histogram {
    Histogram::new((0..22).map(|power| 0.000_05 * f64::from(1_u32 << power)))
}

impl Metrics {
    pub(crate) fn new(node: NodeId) -> Self {
        let in_flight = Family::<StageLabel, Gauge>::default();
        let shard_leader = Family::<ShardLabel, Gauge>::default();
        let mut metrics = Self {
            registry: Registry::with_prefix("tidings"),
            published: Family::default(),
            publish_seconds: duration_histogram(),
            commit_seconds: duration_histogram(),
            fsync_seconds: duration_histogram(),
            store_flush_seconds: duration_histogram(),
            timer_delay_seconds: duration_histogram(),
            log_bytes: Gauge::default(),
            scrubbed_at: Gauge::default(),
            scheduled_events: Gauge::default(),
            publish_bytes: in_flight.get_or_create_owned(&StageLabel { stage: "publish" }),
            write_bytes: in_flight.get_or_create_owned(&StageLabel { stage: "write" }),
            in_flight,
            dead_letters: Family::default(),
            lost_events: Family::default(),
            child_restarts: Family::default(),
            handlers_blocked: Family::default(),
            clock_offset_seconds: Gauge::default(),
            elections_won: Counter::default(),
            is_leader: shard_leader.get_or_create_owned(&ShardLabel { shard: 0 }),
            shard_leader,
            attempts: Family::default(),
            links: Gauge::default(),
            has_leader: Gauge::default(),
        };
        metrics.register(node);
        if node.is_instance() {
            metrics.register_for_instance()
        } else {
            metrics.register_for_node()
        }
        metrics
    }

    fn register(&mut self, node: NodeId) {
        let build = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
        let r = &mut self.registry;
        r.register("build", "Version of tidings", Info::new(build));
        r.register("node", "Name of the node", Info::new(vec![("name", node.to_string())]));
        let text = "From sending a batch to its result";
        r.register("publish_duration_seconds", text, self.publish_seconds.clone());
        let text =
            "Delay of the core's timers, heartbeats among them: above 0.1 s the node is overloaded";
        r.register("timer_delay_seconds", text, self.timer_delay_seconds.clone());
        let text =
            "Bytes in flight by stage: publish (not committed yet) or write (not on disk yet)";
        r.register("in_flight_bytes", text, self.in_flight.clone());
        let text = "Workers and tasks restarted";
        r.register("child_restarts", text, self.child_restarts.clone());
        let text = "Times that a handler blocked its thread for 3 s";
        r.register("handlers_blocked", text, self.handlers_blocked.clone());
        let text =
            "How far the clock of this machine is ahead of the time on which the nodes agree";
        r.register("clock_offset_seconds", text, self.clock_offset_seconds.clone());
    }

    fn register_for_node(&mut self) {
        let r = &mut self.registry;
        let text = "From handing entries to the log to their being durable";
        r.register("commit_duration_seconds", text, self.commit_seconds.clone());
        let text = "One write of the log and its fdatasync";
        r.register("fsync_duration_seconds", text, self.fsync_seconds.clone());
        let text = "One flush of the store's write buffer to its file";
        r.register("store_flush_duration_seconds", text, self.store_flush_seconds.clone());
        r.register("log_bytes", "Bytes of the log and the archive on disk", self.log_bytes.clone());
        r.register(
            "scrub_timestamp_seconds",
            "When all files were last checked",
            self.scrubbed_at.clone(),
        );
        let text = "Events that are appended to their topic later";
        r.register("scheduled_events", text, self.scheduled_events.clone());
        r.register("dead_letters", "Events that became dead letters", self.dead_letters.clone());
        let help = "Events that retention deleted before the group handled them";
        r.register("lost_events", help, self.lost_events.clone());
        r.register("elections_won", "Elections that this node has won", self.elections_won.clone());
        let text = "1 while this node leads the shard";
        r.register("shard_leader", text, self.shard_leader.clone());
    }

    fn register_for_instance(&mut self) {
        let r = &mut self.registry;
        let text = "Events that this instance has published, without emitted events";
        r.register("instance_events_published", text, self.published.clone());
        r.register("instance_links", "Nodes to which this instance has a link", self.links.clone());
        r.register(
            "instance_has_leader",
            "1 while this instance is connected to the leader",
            self.has_leader.clone(),
        );
        r.register(
            "instance_attempts",
            "Attempts of the handlers in this instance",
            self.attempts.clone(),
        );
    }

    /// Creates the counters of a group, because Prometheus does not see the first increase of a
    /// counter that did not exist before it.
    pub(crate) fn add_group(&self, group: String) {
        let label = GroupLabel { group };
        for counters in [&self.dead_letters, &self.lost_events, &self.child_restarts] {
            drop(counters.get_or_create(&label));
        }
    }

    /// Removes the counters of a group that was removed.
    pub(crate) fn remove_group(&self, group: String) {
        let label = GroupLabel { group };
        for counters in
            [&self.dead_letters, &self.lost_events, &self.child_restarts, &self.handlers_blocked]
        {
            counters.remove(&label);
        }
    }

    pub(crate) fn encode(&self) -> String {
        let mut text = String::new();
        encode_registry(&mut text, &self.registry).expect("writing to a string does not fail");
        text
    }

    pub(crate) fn observe(histogram: &Histogram, duration: Duration) {
        histogram.observe(duration.as_secs_f64());
    }
}
