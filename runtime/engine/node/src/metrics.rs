//! The metrics that only a node has. `tidings-admin` adds those that are computed from its records and queries.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tidings_actors::telemetry::metrics::{ServiceLabel, duration_histogram, encode, new_registry};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ShardLabel {
    shard: u32,
}

/// The metrics of the log, of the replica, and of whole groups.
#[derive(Debug)]
pub(crate) struct NodeMetrics {
    registry: Registry,
    pub(crate) commit_seconds: Histogram,
    pub(crate) fsync_seconds: Histogram,
    pub(crate) current_fsync_seconds: Gauge<f64, AtomicU64>,
    pub(crate) store_flush_seconds: Histogram,
    pub(crate) log_bytes: Gauge,
    pub(crate) scrubbed_at: Gauge,
    pub(crate) backed_up_at: Gauge,
    pub(crate) resident_bytes: Gauge,
    pub(crate) memory_budget_bytes: Gauge,
    pub(crate) scheduled_events: Gauge,
    pub(crate) dead_letters: Family<ServiceLabel, Counter>,
    pub(crate) cancelled_events: Family<ServiceLabel, Counter>,
    pub(crate) lost_events: Family<ServiceLabel, Counter>,
    pub(crate) elections_won: Counter,
    shard_leader: Family<ShardLabel, Gauge>,
    /// The only gauge of `shard_leader`, because there is one shard.
    pub(crate) is_leader: Gauge,
}

impl NodeMetrics {
    pub(crate) fn new() -> Self {
        let shard_leader = Family::<ShardLabel, Gauge>::default();
        let mut metrics = Self {
            registry: new_registry(),
            commit_seconds: duration_histogram(),
            fsync_seconds: duration_histogram(),
            current_fsync_seconds: Gauge::default(),
            store_flush_seconds: duration_histogram(),
            log_bytes: Gauge::default(),
            scrubbed_at: Gauge::default(),
            backed_up_at: Gauge::default(),
            resident_bytes: Gauge::default(),
            memory_budget_bytes: Gauge::default(),
            scheduled_events: Gauge::default(),
            dead_letters: Family::default(),
            cancelled_events: Family::default(),
            lost_events: Family::default(),
            elections_won: Counter::default(),
            is_leader: shard_leader.get_or_create_owned(&ShardLabel { shard: 0 }),
            shard_leader,
        };
        metrics.register();
        metrics
    }

    fn register(&mut self) {
        let r = &mut self.registry;
        let text = "Time from submitting log entries until they are durable";
        r.register("commit_duration_seconds", text, self.commit_seconds.clone());
        let text = "Duration of one log write, including fdatasync";
        r.register("fsync_duration_seconds", text, self.fsync_seconds.clone());
        let text = "Duration of the log's last fdatasync, or of the current one if longer";
        r.register("fsync_current_seconds", text, self.current_fsync_seconds.clone());
        let text = "Time to flush the store's write buffer to disk";
        r.register("store_flush_duration_seconds", text, self.store_flush_seconds.clone());
        r.register("log_bytes", "Bytes of the log and the archive on disk", self.log_bytes.clone());
        r.register(
            "scrub_timestamp_seconds",
            "When all files were last checked",
            self.scrubbed_at.clone(),
        );
        let text = "When a backup last reported completion to this node; 0 if none since startup";
        r.register("backup_timestamp_seconds", text, self.backed_up_at.clone());
        let text = "Resident memory of the node's process; 0 if unavailable";
        r.register("memory_resident_bytes", text, self.resident_bytes.clone());
        let text = "The memory that the node should stay within";
        r.register("memory_budget_bytes", text, self.memory_budget_bytes.clone());
        let text = "Events scheduled for later delivery";
        r.register("scheduled_events", text, self.scheduled_events.clone());
        r.register("dead_letters", "Events that became dead letters", self.dead_letters.clone());
        r.register("cancelled_events", "Events that were cancelled", self.cancelled_events.clone());
        let help = "Events that retention deleted before the service handled them";
        r.register("lost_events", help, self.lost_events.clone());
        r.register("elections_won", "Elections that this node has won", self.elections_won.clone());
        let text = "1 while this node leads the shard";
        r.register("shard_leader", text, self.shard_leader.clone());
    }

    /// Creates the counters of a group, because Prometheus does not see the first increase of a
    /// counter that did not exist before it.
    pub(crate) fn add_group(&self, group: String) {
        let label = ServiceLabel { service: group };
        for counters in [&self.dead_letters, &self.cancelled_events, &self.lost_events] {
            drop(counters.get_or_create(&label));
        }
    }

    /// Removes the counters of a group that was removed.
    pub(crate) fn remove_group(&self, group: String) {
        let label = ServiceLabel { service: group };
        for counters in [&self.dead_letters, &self.cancelled_events, &self.lost_events] {
            counters.remove(&label);
        }
    }

    pub(crate) fn encode(&self) -> String {
        encode(&self.registry)
    }
}
