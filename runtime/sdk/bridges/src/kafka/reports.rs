//! The reports of the Kafka client, and how they show in the status of a bridge.
//!
//! The client retries almost everything by itself. Without these reports, a bridge that copies nothing would look
//! healthy as long as it is connected.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rdkafka::TopicPartitionList;
use rdkafka::client::ClientContext;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::statistics::{Partition, Statistics};
use tidings_actors::status::bridge::BridgeStatus;
use tracing::{debug, warn};

use crate::backoff::wall_ms;
use crate::broker::{Bridge, BrokerError};

/// Options of the client, and their values with which messages can be lost or repeated.
const UNSAFE_OPTIONS: [(&str, &[&str]); 8] = [
    ("acks", &["0", "1"]),
    ("request.required.acks", &["0", "1"]),
    ("enable.idempotence", &["false"]),
    ("enable.gapless.guarantee", &["false"]),
    ("enable.auto.offset.store", &["true"]),
    ("enable.auto.commit", &["false"]),
    ("auto.offset.reset", &["latest", "largest", "end"]),
    ("isolation.level", &["read_uncommitted"]),
];

const ZERO_ID: &str = "AAAAAAAAAAAAAAAAAAAAAA";

/// Receives the reports of a client.
#[derive(Clone)]
pub(super) struct Reports {
    /// The last error of the client; empty if it works. The client recovers by itself from most errors.
    last_error: Arc<Mutex<String>>,
    /// Messages that were taken from the client, and whose positions are not stored yet.
    pub(super) n_open: Arc<AtomicUsize>,
    /// Whether a partition that is read had no broker in the last statistics.
    was_stalled: Arc<AtomicBool>,
    /// Whether the topic was created again, or has other partitions. Its reader has to check its bookmarks.
    pub(super) has_topic_changed: Arc<AtomicBool>,
    status: Arc<BridgeStatus>,
}

impl Reports {
    pub(super) fn new(bridge: &Bridge) -> Self {
        let unsafe_options = UNSAFE_OPTIONS.iter().filter_map(|(name, values)| {
            let value = bridge.config.connection.options.get(*name)?.expose().to_ascii_lowercase();
            values.contains(&&*value).then(|| format!("{name}={value}"))
        });
        let options = unsafe_options.collect::<Vec<_>>().join(", ");
        let warning = format!(
            "The options {options} override settings that keep every message once and in order."
        );
        bridge.status.set_warning("options", (!options.is_empty()).then_some(warning));
        let (last_error, n_open, was_stalled, has_topic_changed) = Default::default();
        Self {
            last_error,
            n_open,
            was_stalled,
            has_topic_changed,
            status: Arc::clone(&bridge.status),
        }
    }

    pub(super) fn last_error(&self) -> MutexGuard<'_, String> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the client's last error, which often has the details.
    pub(super) fn explain(&self, error: impl ToString) -> String {
        match self.last_error().as_str() {
            "" => error.to_string(),
            details => format!("{}; {details}", error.to_string()),
        }
    }

    /// Reports an error of a consumer. Fails if the client cannot recover by itself: it has ended, or an operator
    /// has to change something, such as a name or a permission.
    pub(super) fn check_interruption(&self, error: &KafkaError) -> Result<(), BrokerError> {
        let is_fatal = matches!(error, KafkaError::MessageConsumptionFatal(_));
        let needs_operator = matches!(
            error.rdkafka_error_code(),
            Some(
                Code::UnknownTopicOrPartition
                    | Code::UnknownPartition
                    | Code::AutoOffsetReset
                    | Code::TopicAuthorizationFailed
                    | Code::GroupAuthorizationFailed
                    | Code::SaslAuthenticationFailed
                    // The client would skip a message with a wrong checksum.
                    | Code::BadMessage
            )
        );
        if is_fatal || needs_operator {
            return Err(BrokerError::Unreachable(self.explain(error)));
        }
        match error.rdkafka_error_code() {
            // Brokers close idle connections. The statistics tell whether a needed connection is
            // missing.
            Some(Code::BrokerTransportFailure | Code::AllBrokersDown | Code::Resolve) => {
                debug!(%error, "consumer is interrupted");
            }
            _ => self.status.failed(&self.explain(error), wall_ms()),
        }
        Ok(())
    }
}

/// How many offsets of a partition were not taken from the client yet. The client's own lag begins at the stored
/// position, so it counts the marker that ends a transaction for ever.
fn n_unread(partition: &Partition) -> Option<u64> {
    let first_known = |offsets: &[i64]| offsets.iter().find_map(|it| u64::try_from(*it).ok());
    let Partition { app_offset, committed_offset, next_offset, ls_offset, hi_offset, .. } =
        *partition;
    let end = first_known(&[ls_offset, hi_offset])?;
    Some(end.saturating_sub(first_known(&[app_offset, committed_offset, next_offset])?))
}

impl AsRef<Self> for Reports {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl ClientContext for Reports {
    /// Whether the cluster can be reached, and how far the partitions of this reader are behind.
    fn stats(&self, statistics: Statistics) {
        let up = || statistics.brokers.values().filter(|broker| broker.state == "UP");
        let partitions = statistics.topics.values().flat_map(|topic| topic.partitions.values());
        let read =
            partitions.filter(|it| !["none", "stopping", "stopped"].contains(&&*it.fetch_state));
        let stalled = read
            .clone()
            .find(|it| up().all(|broker| broker.nodeid != it.leader && broker.nodeid != it.broker));
        let was_stalled = self.was_stalled.swap(stalled.is_some(), Ordering::Relaxed);
        if up().next().is_none() {
            self.status.failed(&self.explain("no broker is connected"), wall_ms());
        } else if let Some(Partition { partition, .. }) = stalled.filter(|_| was_stalled) {
            let reason = format!("the leader of partition {partition} is not connected");
            self.status.failed(&self.explain(reason), wall_ms());
        } else {
            self.status.connected(wall_ms());
        }
        let n_unread = read.filter_map(n_unread).reduce(u64::saturating_add);
        self.status.set_lag(n_unread.map(|n| n + self.n_open.load(Ordering::Relaxed) as u64));
    }

    fn error(&self, _: KafkaError, reason: &str) {
        let mut last = self.last_error();
        if last.is_empty() {
            warn!(reason, "Kafka client error; retrying");
        }
        reason.clone_into(&mut last);
    }

    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        // The client tells this in no other way.
        if matches!(level, RDKafkaLogLevel::Warning) && text.contains("offset reset") {
            let warning = format!(
                "Kafka no longer had the bridge's position, so messages were deleted unread or are \
                 read again: {text}"
            );
            self.status.lost(warning);
        }
        // The client goes on at its old offsets in the new topic. The id of a topic that it did not know yet is zero.
        if text.contains(" changed id from ") && !text.contains(ZERO_ID) {
            self.has_topic_changed.store(true, Ordering::Relaxed);
        }
        debug!(facility, "{text}");
    }
}

impl ConsumerContext for Reports {
    /// Reports a commit that has failed. Without commits, the next reader repeats everything.
    fn commit_callback(&self, result: KafkaResult<()>, _: &TopicPartitionList) {
        let Err(error) = result else { return };
        match error.rdkafka_error_code() {
            // There is nothing new, or the members of the group are changing.
            Some(
                Code::NoOffset
                | Code::RebalanceInProgress
                | Code::IllegalGeneration
                | Code::UnknownMemberId
                | Code::AssignmentLost,
            ) => {}
            _ => self.status.failed(&error.to_string(), wall_ms()),
        }
    }
}
