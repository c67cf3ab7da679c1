//! The changes of assignment that Kafka's group coordinator requests from a consumer.

use std::mem;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use rdkafka::TopicPartitionList;
use rdkafka::client::ClientContext;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::statistics::Statistics;
use rdkafka::types::RDKafkaRespErr;

use super::Reports;
use super::member::log_refused;

/// Collects the requests of the group coordinator. Called by the thread that polls.
pub(super) struct Changes {
    reports: Reports,
    new: Mutex<Vec<Change>>,
}

#[derive(Debug)]
pub(super) enum Change {
    Gained(TopicPartitionList),
    /// Another process should get these partitions, or has them already.
    Revoked {
        partitions: TopicPartitionList,
        is_lost: bool,
    },
}

impl Changes {
    pub(super) const fn new(reports: Reports) -> Self {
        Self { reports, new: Mutex::new(Vec::new()) }
    }

    pub(super) fn take(&self) -> Vec<Change> {
        mem::take(&mut self.new.lock())
    }
}

impl AsRef<Reports> for Changes {
    fn as_ref(&self) -> &Reports {
        &self.reports
    }
}

impl ClientContext for Changes {
    fn stats(&self, statistics: Statistics) {
        self.reports.stats(statistics);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.reports.error(error, reason);
    }

    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        self.reports.log(level, facility, text);
    }
}

impl ConsumerContext for Changes {
    fn commit_callback(&self, result: KafkaResult<()>, offsets: &TopicPartitionList) {
        self.reports.commit_callback(result, offsets);
    }

    fn rebalance(
        &self,
        consumer: &BaseConsumer<Self>,
        event: RDKafkaRespErr,
        partitions: &mut TopicPartitionList,
    ) {
        // A client that closes would wait for ever.
        if self.reports.is_closing.load(Ordering::Relaxed) {
            log_refused(consumer.incremental_unassign(partitions));
            return;
        }
        let is_lost = consumer.assignment_lost();
        let partitions = partitions.clone();
        let change = match event {
            RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS => Change::Gained(partitions),
            _ => Change::Revoked { partitions, is_lost },
        };
        self.new.lock().push(change);
    }
}
