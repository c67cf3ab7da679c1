//! A member of a consumer group, through which all messages of Kafka are read.
//!
//! It belongs to a thread of its own, because the client blocks. The code on that thread is the commit
//! policy: [`inbound`](super::inbound) commits a message once it is stored, and
//! [`partitions`](super::partitions) once it is handled.

use std::panic::{self, AssertUnwindSafe};
use std::thread;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::KafkaResult;
use rdkafka::message::{BorrowedMessage, Headers, Message as _};
use rdkafka::{Offset, TopicPartitionList};
use tidings_types::offset::EventPosition;
use tracing::debug;

use super::record::Record;
use super::{CONSUMER, Reports, client_config, unreachable};
use crate::broker::{Bridge, BrokerError};
use crate::message::Message;

/// Reads one topic. It leaves its group when it is dropped.
pub(super) struct Member<C: ConsumerContext> {
    pub(super) client: BaseConsumer<C>,
    topic: String,
}

impl<C: ConsumerContext + AsRef<Reports> + 'static> Member<C> {
    /// Joins the group, and gives the member to `run` on a new thread.
    pub(super) fn spawn(
        bridge: &Bridge,
        group: &str,
        context: C,
        run: impl FnOnce(Self) + Send + 'static,
    ) -> Result<(), BrokerError> {
        let mut config = client_config(&bridge.config, &CONSUMER);
        let client = config.set("group.id", group).create_with_context(context);
        let member =
            Self { client: client.map_err(unreachable)?, topic: bridge.config.read.clone() };
        member.client.subscribe(&[&member.topic]).map_err(unreachable)?;
        let thread = thread::Builder::new().name(format!("bridge {}", bridge.name));
        let spawned = thread.spawn(move || run(member));
        spawned.map(drop).map_err(|error| BrokerError::Unreachable(error.to_string()))
    }

    pub(super) fn reports(&self) -> &Reports {
        C::as_ref(self.client.context())
    }

    /// Gives `take` the messages that have arrived, as long as it returns `true`. Waits only for the first message.
    /// Polling also answers the group coordinator.
    pub(super) fn poll(
        &self,
        mut wait: Duration,
        mut take: impl FnMut(EventPosition, Message) -> bool,
    ) -> Result<(), BrokerError> {
        while let Some(polled) = self.client.poll(wait) {
            match polled {
                Ok(message) => {
                    let (partition, offset) = (message.partition(), message.offset());
                    let position =
                        EventPosition::new(partition.unsigned_abs(), offset.unsigned_abs());
                    if !take(position, to_message(&message)) {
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
    let (topic, partition, offset) = (message.topic(), message.partition(), message.offset());
    let position = format!("kafka:{topic}:{partition}:{offset}");
    Message { position, error, ..record.into_message() }
}
