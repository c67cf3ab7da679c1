//! Looks at single messages of a Kafka topic, and neither joins a group nor commits for it.

use std::time::Instant;

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::member::to_message;
use super::{POLL_TIMEOUT, REQUEST_TIMEOUT};
use crate::message::Message;

/// These settings override those of the user.
const SETTINGS: [(&str, &str); 7] = [
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    ("enable.partition.eof", "true"),
    ("auto.offset.reset", "earliest"),
    ("queued.min.messages", "1"),
    ("fetch.wait.max.ms", "10"),
    ("statistics.interval.ms", "0"),
];

/// Its methods block.
pub(super) struct Probe {
    pub(super) client: BaseConsumer,
    pub(super) topic: String,
}

impl Probe {
    /// Takes the settings of a consumer.
    pub(super) fn new(mut config: ClientConfig, topic: &str) -> KafkaResult<Self> {
        for (name, value) in SETTINGS {
            config.set(name, value);
        }
        Ok(Self { client: config.create()?, topic: topic.to_owned() })
    }

    /// The first message that a reader gets from this offset on; `None` if the partition ends before it.
    pub(super) fn read(&self, partition: i32, offset: i64) -> KafkaResult<Option<Message>> {
        let mut start = TopicPartitionList::new();
        start.add_partition_offset(&self.topic, partition, Offset::Offset(offset))?;
        self.client.assign(&start)?;
        let found = self.first_message();
        // This also drops what the client has read ahead.
        self.client.unassign()?;
        found
    }

    fn first_message(&self) -> KafkaResult<Option<Message>> {
        let began = Instant::now();
        // The client retries by itself, and also reports the errors of brokers that it does not need.
        let mut last_error = KafkaError::MessageConsumption(Code::OperationTimedOut);
        while began.elapsed() < REQUEST_TIMEOUT {
            match self.client.poll(POLL_TIMEOUT) {
                Some(Ok(message)) => return Ok(Some(to_message(&message))),
                Some(Err(KafkaError::PartitionEOF(_))) => return Ok(None),
                Some(Err(error)) => last_error = error,
                None => {}
            }
        }
        Err(last_error)
    }
}
