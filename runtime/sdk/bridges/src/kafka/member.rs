//! A member of a consumer group, through which all messages of Kafka are read.
//!
//! It belongs to a thread of its own, because the client blocks. The code on that thread is the commit
//! policy: [`inbound`](super::inbound) commits a message once it is stored, and
//! [`partitions`](super::partitions) once it is handled.

use std::panic::{self, AssertUnwindSafe};
use std::thread;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::message::{BorrowedMessage, Headers, Message as _};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use tidings_types::offset::EventPosition;
use tracing::debug;

use super::record::Record;
use super::{CONSUMER, REQUEST_TIMEOUT, Reports, client_config, unreachable};
use crate::broker::{Bridge, BrokerError};
use crate::message::Message;

/// Reads one topic. It leaves its group when it is dropped.
pub(super) struct Member<C: ConsumerContext> {
    pub(super) client: BaseConsumer<C>,
    pub(super) topic: String,
}

impl<C: ConsumerContext + AsRef<Reports> + 'static> Member<C> {
    /// Joins the group, whose coordinator then assigns partitions.
    pub(super) fn join(bridge: &Bridge, group: &str, context: C) -> Result<Self, BrokerError> {
        let member = Self::new(
            bridge,
            client_config(&bridge.config.connection, &CONSUMER).set("group.id", group),
            context,
        )?;
        member.client.subscribe(&[&member.topic]).map_err(unreachable)?;
        Ok(member)
    }

    /// A consumer without partitions.
    pub(super) fn new(
        bridge: &Bridge,
        config: &ClientConfig,
        context: C,
    ) -> Result<Self, BrokerError> {
        let client = config.create_with_context(context).map_err(unreachable)?;
        Ok(Self { client, topic: bridge.config.read.clone() })
    }

    pub(super) fn n_partitions(&self) -> KafkaResult<usize> {
        let found = self.client.fetch_metadata(Some(&self.topic), REQUEST_TIMEOUT)?;
        match found.topics().iter().find_map(|topic| topic.error()) {
            Some(error) => Err(KafkaError::MetadataFetch(error.into())),
            None => Ok(found.topics().iter().map(|topic| topic.partitions().len()).sum()),
        }
    }

    pub(super) fn reports(&self) -> &Reports {
        C::as_ref(self.client.context())
    }

    /// Gives `take` the messages that have arrived, as long as it returns `true`. Waits only for the first message.
    /// Polling also answers the group coordinator.
    pub(super) fn poll(
        &self,
        mut wait: Duration,
        mut take: impl FnMut(Message) -> bool,
    ) -> Result<(), BrokerError> {
        while let Some(polled) = self.client.poll(wait) {
            match polled {
                Ok(message) => {
                    if !take(to_message(&message)) {
                        break;
                    }
                }
                Err(error) => self.reports().check_interruption(&error)?,
            }
            wait = Duration::ZERO;
        }
        Ok(())
    }

    /// Stores for each partition the position of its next message, which the client then commits by itself.
    /// That fails for a partition that another process has taken over, which reads the messages again.
    pub(super) fn store_positions(&self, positions: impl Iterator<Item = EventPosition>) {
        log_refused(self.client.store_offsets(&self.list(positions)));
    }

    /// Positions in the form that the client takes.
    pub(super) fn list(
        &self,
        positions: impl Iterator<Item = EventPosition>,
    ) -> TopicPartitionList {
        let mut list = TopicPartitionList::new();
        for EventPosition { partition, offset } in positions {
            let offset = Offset::Offset(offset.get().cast_signed());
            let added = list.add_partition_offset(&self.topic, partition.cast_signed(), offset);
            added.expect("it is not negative");
        }
        list
    }
}

/// Starts the thread of a member.
pub(super) fn spawn(
    bridge: &Bridge,
    run: impl FnOnce() + Send + 'static,
) -> Result<(), BrokerError> {
    let thread = thread::Builder::new().name(format!("bridge {}", bridge.name));
    thread.spawn(run).map(drop).map_err(|error| BrokerError::Unreachable(error.to_string()))
}

pub(super) fn log_refused(result: KafkaResult<()>) {
    if let Err(error) = result {
        debug!(%error, "consumer request failed");
    }
}

fn to_message(message: &BorrowedMessage<'_>) -> Message {
    let own = || message.headers().into_iter().flat_map(|headers| headers.iter());
    let read = || own().map(|it| (it.key.to_owned(), it.value.map(<[u8]>::to_vec))).collect();
    // The client panics if a name is not UTF-8.
    let headers = panic::catch_unwind(AssertUnwindSafe(read));
    let error = headers.is_err().then(|| "the name of a header is not UTF-8".to_owned());
    let record = Record {
        key: message.key().map(<[u8]>::to_vec),
        payload: message.payload().map(|payload| payload.to_vec().into()),
        time_ms: message.timestamp().to_millis(),
        headers: headers.unwrap_or_default(),
    };
    let topic = message.topic();
    let partition = message.partition();
    let offset = message.offset();
    let position = format!("kafka:{topic}:{partition}:{offset}");
    let at = EventPosition::new(partition.unsigned_abs(), offset.unsigned_abs());
    Message { position, at, partition: Some(at.partition), error, ..record.into_message() }
}
