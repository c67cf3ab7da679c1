//! The reports of the Kafka client, and how they show in the status of a bridge.
//!
//! The client retries almost everything by itself. Without these reports, a bridge that copies nothing would look
//! healthy as long as it is connected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rdkafka::TopicPartitionList;
use rdkafka::client::ClientContext;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, ConsumerContext, Rebalance};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::statistics::Statistics;
use tidings_actors::status::bridge::BridgeStatus;
use tracing::{debug, warn};

use super::health::{self, Health};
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
    topic: String,
    /// The group of a consumer.
    group: Option<String>,
    /// The last error of the client; empty if it works. The client recovers by itself from most errors.
    last_error: Arc<Mutex<String>>,
    /// Messages that were taken from the client, and whose positions are not stored yet.
    pub(super) n_open: Arc<AtomicUsize>,
    /// Whether the topic was created again.
    pub(super) is_topic_new: Arc<AtomicBool>,
    /// Whether the client closes. Its last statistics must not end the failure for which it was given up.
    pub(super) is_closing: Arc<AtomicBool>,
    /// Partitions that the client has just taken over by itself.
    gained: Arc<Mutex<Option<TopicPartitionList>>>,
    watch: Arc<Watch>,
    /// Whether it belongs to a cell, which has its own warning of new partitions.
    is_cell: bool,
    is_writing: bool,
    pub(super) status: Arc<BridgeStatus>,
}

/// The health of a client. The warnings that come from it end with the client.
struct Watch {
    health: Mutex<Health>,
    status: Arc<BridgeStatus>,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.status.set_warning("transaction", None);
        self.status.set_warning("quota", None);
    }
}

impl Reports {
    pub(super) fn new(bridge: &Bridge, group: Option<&str>) -> Self {
        let unsafe_options = UNSAFE_OPTIONS.iter().filter_map(|(name, values)| {
            let value = bridge.config.connection.options.get(*name)?.expose().to_ascii_lowercase();
            values.contains(&&*value).then(|| format!("{name}={value}"))
        });
        let options = unsafe_options.collect::<Vec<_>>().join(", ");
        let warning = format!(
            "The options {options} override settings that keep every message once and in order."
        );
        bridge.status.set_warning("options", (!options.is_empty()).then_some(warning));
        Self {
            // A bridge has only one of the two.
            topic: format!("{}{}", bridge.config.read, bridge.config.write),
            group: group.map(str::to_owned),
            last_error: Arc::default(),
            n_open: Arc::default(),
            is_topic_new: Arc::default(),
            is_closing: Arc::default(),
            gained: Arc::default(),
            watch: Arc::new(Watch { health: Mutex::default(), status: Arc::clone(&bridge.status) }),
            is_cell: bridge.cell.is_some(),
            is_writing: bridge.config.read.is_empty(),
            status: Arc::clone(&bridge.status),
        }
    }

    pub(super) fn last_error(&self) -> MutexGuard<'_, String> {
        self.last_error.lock()
    }

    pub(super) fn take_gained(&self) -> Option<TopicPartitionList> {
        self.gained.lock().take()
    }

    pub(super) fn is_throttled(&self) -> bool {
        self.watch.health.lock().is_throttled()
    }

    /// Adds the client's last error, which often has the details.
    pub(super) fn explain(&self, error: impl ToString) -> String {
        match self.last_error().as_str() {
            "" => error.to_string(),
            details => format!("{}; {details}", error.to_string()),
        }
    }

    /// An error with its remedy, or else with its details.
    pub(super) fn describe(&self, error: &KafkaError) -> String {
        let topic = &self.topic;
        let group = self.group.as_deref().unwrap_or_default();
        let remedy = match error.rdkafka_error_code() {
            // A user who may write no topic is refused as an idempotent producer.
            Some(Code::TopicAuthorizationFailed | Code::ClusterAuthorizationFailed)
                if self.is_writing =>
            {
                format!("allow the user to Write the topic {topic}")
            }
            Some(Code::TopicAuthorizationFailed) => {
                format!("allow the user to Read the topic {topic}")
            }
            Some(Code::GroupAuthorizationFailed) => {
                format!("allow the user to Read the group {group}")
            }
            Some(Code::UnknownTopic | Code::UnknownTopicOrPartition) => {
                format!("create the topic {topic}, or check its name")
            }
            _ => return self.explain(format!("{topic}: {error}")),
        };
        format!("{error}; {remedy}")
    }

    /// Warns that keys have moved to other partitions.
    pub(super) fn warn_of_new_partitions(&self) {
        let warning = format!(
            "The topic {} now has more partitions, so most keys have moved to another partition. Messages from after \
             that change can overtake earlier messages of their key.",
            self.topic
        );
        if !self.is_cell {
            self.status.set_warning("partitions", Some(warning));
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
                    // The client would skip messages with a wrong checksum.
                    | Code::BadMessage
            )
        );
        if is_fatal || needs_operator {
            return Err(BrokerError::Unreachable(self.describe(error)));
        }
        match error.rdkafka_error_code() {
            // Brokers close idle connections. The statistics tell whether a needed connection is
            // missing.
            Some(Code::BrokerTransportFailure | Code::AllBrokersDown | Code::Resolve) => {
                debug!(%error, "consumer is interrupted");
            }
            _ => self.status.failed(&self.describe(error), wall_ms()),
        }
        Ok(())
    }
}

impl AsRef<Self> for Reports {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl ClientContext for Reports {
    /// Shows what the client waits for, and how far the partitions of a consumer are behind.
    fn stats(&self, statistics: Statistics) {
        if self.is_closing.load(Ordering::Relaxed) {
            return;
        }
        let mut health = self.watch.health.lock();
        health.update(&statistics);
        let quota = "Kafka delays the bridge, because it exceeded a quota for its user or client.id. Use \
                     kafka-configs to view or change quotas.";
        self.status.set_warning("quota", health.is_throttled().then(|| quota.to_owned()));
        if health.has_new_partitions(&statistics) {
            self.warn_of_new_partitions();
        }
        // A producer needs no connection while it has nothing to send.
        if self.group.is_none() {
            return;
        }
        self.status.set_warning("transaction", health.open_transaction(&self.topic));
        match health.failure(&statistics) {
            Some(reason) => self.status.failed(&self.explain(reason), wall_ms()),
            None => self.status.connected(wall_ms()),
        }
        let n_open = self.n_open.load(Ordering::Relaxed) as u64;
        self.status.set_lag(health::n_unread(&statistics).map(|n_unread| n_unread + n_open));
    }

    fn error(&self, error: KafkaError, reason: &str) {
        let mut last = self.last_error();
        if last.is_empty() {
            warn!(reason, "Kafka client error; retrying");
        } else if error.rdkafka_error_code() == Some(Code::AllBrokersDown) {
            // The error before it tells why, such as a wrong password.
            return;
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
            self.is_topic_new.store(true, Ordering::Relaxed);
        }
        debug!(facility, "{text}");
    }
}

impl ConsumerContext for Reports {
    fn post_rebalance(&self, _: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        if let Rebalance::Assign(partitions) = rebalance {
            *self.gained.lock() = Some(TopicPartitionList::clone(partitions));
        }
    }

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
                | Code::StaleMemberEpoch
                | Code::FencedMemberEpoch
                | Code::AssignmentLost,
            ) => {}
            _ => self.status.failed(&self.describe(&error), wall_ms()),
        }
    }
}
