//! The reports of the Kafka clients that serve the channels of a cell.
//!
//! A client connects again and follows new leaders without a word. But after both, the broker may have lost messages,
//! which the link then has to look for.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rdkafka::client::ClientContext;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::statistics::Statistics;
use tokio::sync::watch;
use tracing::debug;

use super::health::{is_read, reaches_leader};
use crate::broker::BrokerError;

/// A partition of a topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) topic: String,
    pub(super) partition: i32,
}

/// Receives the reports of one client.
#[derive(Clone)]
pub(super) struct Incidents(Arc<Shared>);

struct Shared {
    /// It is shared with the other clients of the cell.
    n_incidents: Arc<AtomicU64>,
    seen: Mutex<Seen>,
    /// The partitions that are read, and have had no leader in the last two statistics.
    cut_off: watch::Sender<BTreeSet<Place>>,
}

/// What the client has reported last.
#[derive(Default)]
struct Seen {
    /// Empty while a broker is connected.
    last_error: String,
    n_disconnects: i64,
    partitions: BTreeMap<Place, SeenPartition>,
}

#[derive(Clone, Copy)]
struct SeenPartition {
    leader: i32,
    /// 0 unless the client reads the partition.
    end: u64,
    is_cut_off: bool,
}

impl Incidents {
    pub(super) fn new(n_incidents: Arc<AtomicU64>) -> Self {
        let cut_off = watch::Sender::new(BTreeSet::new());
        Self(Arc::new(Shared { n_incidents, seen: Mutex::default(), cut_off }))
    }

    pub(super) fn count(&self) {
        self.0.n_incidents.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn n_incidents(&self) -> u64 {
        self.0.n_incidents.load(Ordering::Relaxed)
    }

    /// Announces, with each of the statistics, the partitions that a consumer has been unable to read for a while.
    pub(super) fn cut_off(&self) -> watch::Receiver<BTreeSet<Place>> {
        self.0.cut_off.subscribe()
    }

    /// The end that a consumer has seen of a partition some seconds ago; 0 if it has seen none.
    pub(super) fn end_of(&self, place: &Place) -> u64 {
        self.0.seen.lock().partitions.get(place).map_or(0, |it| it.end)
    }

    /// An error with its remedy, or else with the client's last error, which often has the details.
    pub(super) fn describe(&self, topic: &str, error: &KafkaError) -> BrokerError {
        let details = match error.rdkafka_error_code() {
            Some(Code::TopicAuthorizationFailed) => {
                "allow the user to Read and Write it".to_owned()
            }
            _ => self.0.seen.lock().last_error.clone(),
        };
        let separator = if details.is_empty() { "" } else { "; " };
        BrokerError::Unreachable(format!("topic {topic}: {error}{separator}{details}"))
    }
}

impl ClientContext for Incidents {
    fn stats(&self, statistics: Statistics) {
        let mut seen = self.0.seen.lock();
        let brokers = || statistics.brokers.values();
        if brokers().any(|broker| broker.state == "UP") {
            seen.last_error.clear();
        }
        let n_disconnects: i64 = brokers().filter_map(|broker| broker.disconnects).sum();
        let mut has_incident = mem::replace(&mut seen.n_disconnects, n_disconnects) < n_disconnects;
        let mut cut_off = BTreeSet::new();
        for (name, topic) in &statistics.topics {
            // The client lists messages without a partition as partition -1.
            for partition in topic.partitions.values().filter(|it| it.partition >= 0) {
                let place = Place { topic: name.clone(), partition: partition.partition };
                let now = SeenPartition {
                    leader: partition.leader,
                    end: u64::try_from(partition.hi_offset).unwrap_or_default(),
                    is_cut_off: is_read(partition) && !reaches_leader(&statistics, partition),
                };
                let Some(before) = seen.partitions.insert(place.clone(), now) else { continue };
                has_incident |= before.leader != now.leader;
                if before.is_cut_off && now.is_cut_off {
                    cut_off.insert(place);
                }
            }
        }
        drop(seen);
        if has_incident {
            self.count();
        }
        if !cut_off.is_empty() {
            self.0.cut_off.send_replace(cut_off);
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        debug!(reason, "Kafka client error");
        let code = error.rdkafka_error_code();
        if matches!(code, Some(Code::BrokerTransportFailure | Code::AllBrokersDown)) {
            self.count();
        }
        // The error before `AllBrokersDown` tells why, such as a wrong password. The group is never used.
        if !matches!(code, Some(Code::AllBrokersDown | Code::GroupAuthorizationFailed)) {
            reason.clone_into(&mut self.0.seen.lock().last_error);
        }
    }

    fn log(&self, _: RDKafkaLogLevel, facility: &str, text: &str) {
        debug!(facility, "{text}");
    }
}

impl ConsumerContext for Incidents {}
