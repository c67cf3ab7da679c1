//! Reads a topic of Kafka for a bridge.
//!
//! The consumer belongs to a thread of its own, because it blocks. Batches come from there through a
//! bounded channel, and the positions up to which all is stored go back.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::message::Message as _;
use rdkafka::{Offset, TopicPartitionList};
use tidings_config::config::BridgeConfig;
use tokio::sync::mpsc as async_mpsc;
use tracing::debug;

use super::changes::log_refused;
use super::{
    BATCH_MESSAGES, CONSUMER, HEADERS, POLL_TIMEOUT, Reports, client_config, create_topic,
    subscribe, to_message,
};
use crate::broker::{Bridge, BrokerError, Reader};
use crate::message::{HeaderStyle, Message};

/// Less than `session.timeout.ms`: if this process was suspended for longer, another process has
/// its messages.
const READ_AHEAD_MAX: Duration = Duration::from_secs(5);
/// Batches that are read ahead.
const BATCHES_MAX: usize = 2;
const BATCH_BYTES: usize = 1 << 20;

/// Where a message is in its topic.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MessagePosition {
    partition: i32,
    offset: i64,
}

type Batch = Vec<(Message, MessagePosition)>;

/// Messages, and when they were read.
type Polled = (Result<Batch, BrokerError>, Instant);

pub(crate) struct KafkaReader {
    batches: async_mpsc::Receiver<Polled>,
    stored: mpsc::Sender<Vec<MessagePosition>>,
}

impl Reader for KafkaReader {
    const HEADERS: HeaderStyle = HEADERS;
    /// Less than `max.poll.interval.ms`.
    const HOLD_TIME: Duration = Duration::from_secs(20);
    type Receipt = MessagePosition;

    async fn connect(bridge: &Bridge, _: bool) -> Result<Self, BrokerError> {
        let BridgeConfig { read, create, .. } = &bridge.config;
        if *create {
            create_topic(bridge, read).await?;
        }
        let mut config = client_config(&bridge.config, &CONSUMER);
        config.set("group.id", bridge.consumer());
        let consumer = subscribe(&config, Reports::new(bridge), read)?;
        let (to_reader, batches) = async_mpsc::channel(BATCHES_MAX);
        let (stored, positions) = mpsc::channel();
        let topic = read.clone();
        let poll = move || poll_all(&consumer, &topic, &to_reader, &positions);
        let thread = thread::Builder::new().name(format!("bridge {}", bridge.name)).spawn(poll);
        thread.map_err(|error| BrokerError::Unreachable(error.to_string()))?;
        Ok(Self { batches, stored })
    }

    async fn read(&mut self) -> Result<Batch, BrokerError> {
        match self.batches.recv().await {
            Some((batch, since)) if since.elapsed() < READ_AHEAD_MAX => batch,
            Some(_) => {
                Err(BrokerError::Unreachable("another node may have the messages".to_owned()))
            }
            None => Err(BrokerError::Unreachable("the consumer has ended".to_owned())),
        }
    }

    async fn acknowledge(&mut self, stored: Vec<MessagePosition>) -> Result<(), BrokerError> {
        let ended = |_| BrokerError::Unreachable("the consumer has ended".to_owned());
        self.stored.send(stored).map_err(ended)
    }
}

/// Runs until the reader is dropped, or the client cannot recover.
fn poll_all(
    consumer: &BaseConsumer<Reports>,
    topic: &str,
    batches: &async_mpsc::Sender<Polled>,
    stored: &Receiver<Vec<MessagePosition>>,
) {
    let mut n_uncommitted = 0;
    loop {
        loop {
            match stored.try_recv() {
                Ok(positions) => {
                    store_offsets(consumer, topic, &positions);
                    n_uncommitted += positions.len();
                }
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return,
            }
        }
        // Auto-commit is asynchronous. This commit blocks while the broker is away, so that prefetched messages
        // are not all stored now and again after the outage. Polling must go on after an error, for rebalances.
        if BATCH_MESSAGES <= n_uncommitted {
            log_refused(consumer.commit_consumer_state(CommitMode::Sync));
            n_uncommitted = 0;
        }
        let batch = poll_batch(consumer).transpose();
        if let Some(batch) = batch {
            let has_failed = batch.is_err();
            if batches.blocking_send((batch, Instant::now())).is_err() || has_failed {
                // The client commits them when it ends.
                stored.try_iter().for_each(|positions| store_offsets(consumer, topic, &positions));
                return;
            }
        }
    }
}

/// All messages that have arrived; `None` if there are none for a moment.
fn poll_batch(consumer: &BaseConsumer<Reports>) -> Result<Option<Batch>, BrokerError> {
    let (mut batch, mut n_bytes, mut wait) = (Batch::new(), 0, POLL_TIMEOUT);
    while batch.len() < BATCH_MESSAGES && n_bytes < BATCH_BYTES {
        match consumer.poll(wait) {
            Some(Ok(message)) => {
                consumer.context().n_open.fetch_add(1, Ordering::Relaxed);
                n_bytes += message.payload_len();
                let (partition, offset) = (message.partition(), message.offset());
                batch.push((to_message(&message), MessagePosition { partition, offset }));
            }
            Some(Err(error)) => consumer.context().check_interruption(&error)?,
            None => break,
        }
        wait = Duration::ZERO;
    }
    if !batch.is_empty() {
        consumer.context().last_error().clear();
    }
    Ok(Some(batch).filter(|batch| !batch.is_empty()))
}

fn store_offsets(consumer: &BaseConsumer<Reports>, topic: &str, positions: &[MessagePosition]) {
    consumer.context().n_open.fetch_sub(positions.len(), Ordering::Relaxed);
    // A later position in the same partition replaces the earlier one.
    let mut last = BTreeMap::new();
    last.extend(positions.iter().map(|position| (position.partition, position.offset)));
    let mut offsets = TopicPartitionList::new();
    for (partition, offset) in last {
        let added = offsets.add_partition_offset(topic, partition, Offset::Offset(offset + 1));
        added.expect("it is not negative");
    }
    // Storing fails for a partition that another node has taken over. That node reads these
    // messages again.
    if let Err(error) = consumer.store_offsets(&offsets) {
        debug!(%error, "positions are not stored");
    }
}
