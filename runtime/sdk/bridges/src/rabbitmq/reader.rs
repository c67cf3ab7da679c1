//! Reads a queue of RabbitMQ.
//!
//! When a connection ends, a quorum queue puts its unacknowledged messages behind those that have returned earlier. So
//! order survives only if each reader takes all the returned messages at once. Only an unreadable message prevents that.
//! The queue drops a message that returns too often, so the reader tells the bridge of each message's [`Returns`].

use std::hash::{BuildHasher, RandomState};
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::ReadyChunks;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Connection, Consumer, Error};
use tidings_actors::status::bridge::BridgeStatus;
use tidings_cloudevents::Binding;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::gate::Gate;
use super::properties::{text_header, to_message};
use super::topology::{find_queue, has_own_queue, prepare_source};
use super::{close, connect, error, within};
use crate::backoff::wall_ms;
use crate::broker::{Bridge, BrokerError, Reader, Resume};
use crate::message::{Message, Returns};

/// The most messages that are read and not yet acknowledged. After a crash, at most this many are read twice.
const UNACKED_MAX: u16 = 2_000;
const BATCH_MESSAGES: usize = 1_000;
/// How often the length of the queue is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);
/// The bytes that are read from the socket while a batch is stored.
const READ_AHEAD_BYTES: usize = 4 << 20;
/// This many count as [`Returns::Several`]. One pause can return a message once for each node.
const N_RETURNS_SEVERAL: u64 = 3;
/// After this many returns, the bridge warns of the queue's delivery limit.
const N_RETURNS_NOTED: u64 = 5;
/// This many count as [`Returns::NearLimit`]. It is half of the default delivery limit.
const N_RETURNS_MAX: u64 = 10;

pub(crate) struct RabbitReader {
    /// The connection and its deliveries; `None` only while the reader is dropped.
    subscription: Option<(Connection, ReadyChunks<Consumer>)>,
    channel: Channel,
    gate: Arc<Gate>,
    /// A channel on a second connection, whose answers do not wait behind deliveries.
    control: Channel,
    /// Begins the position of each message. The broker only numbers them for each connection.
    position: String,
    queue: ShortString,
    /// When the reader asked how long the queue is. `None` until this reader, and no other, gets
    /// messages.
    measured: Option<Instant>,
    /// [`Bridge::needs_small_batches`], if this reader gets one message at a time.
    small_batches: Option<Arc<AtomicBool>>,
    /// Whether the last message had never been delivered before.
    has_read_new: bool,
    /// Whether a bridge created the queue, which then has no delivery limit.
    is_own_queue: bool,
    status: Arc<BridgeStatus>,
}

impl Reader for RabbitReader {
    const BINDING: Binding = Binding::RABBITMQ;
    const HAS_POSITIONS: bool = false;
    const COUNTS_RETURNS: bool = true;
    /// Less than the 30 minutes for which the broker waits.
    const HOLD_TIME: Duration = Duration::from_secs(20 * 60);
    type Receipt = u64;

    async fn connect(bridge: &Bridge, _: Option<Resume<'_>>, _: bool) -> Result<Self, BrokerError> {
        let (control_connection, control) = connect(bridge, &Arc::default()).await?;
        within(prepare_source(&control_connection, &bridge.config)).await?;
        let queue = ShortString::truncated(bridge.config.read.as_str());
        let is_own_queue =
            bridge.config.create && within(has_own_queue(&control_connection, &queue)).await?;
        let gate = Arc::<Gate>::default();
        let (connection, channel) = connect(bridge, &gate).await?;
        gate.allow(READ_AHEAD_BYTES);
        let comes_alone = bridge.needs_small_batches.load(Ordering::Relaxed);
        let consume = async {
            // A message that cannot be read then returns alone. A queue drops a message that
            // returns too often.
            let n_unacked = if comes_alone { 1 } else { UNACKED_MAX };
            channel.basic_qos(n_unacked, BasicQosOptions::default()).await?;
            let name = ShortString::truncated(bridge.consumer());
            let options = BasicConsumeOptions::default();
            channel.basic_consume(queue.clone(), name, options, FieldTable::default()).await
        };
        let consumer = within(consume).await;
        if consumer.is_err() {
            // A request without an answer keeps a dropped connection open. If it succeeded later,
            // that consumer would be the active consumer, and its messages would never be read.
            end(&connection, &gate).await;
        }
        let messages = consumer?.ready_chunks(BATCH_MESSAGES);
        // Random, because readers on several nodes may connect at the same moment.
        let position = format!("rabbitmq:{:016x}", RandomState::new().hash_one(wall_ms()));
        bridge.status.repeated(0);
        let status = Arc::clone(&bridge.status);
        Ok(Self {
            subscription: Some((connection, messages)),
            channel,
            gate,
            control,
            position,
            queue,
            measured: None,
            small_batches: comes_alone.then(|| Arc::clone(&bridge.needs_small_batches)),
            has_read_new: false,
            is_own_queue,
            status,
        })
    }

    fn keeps_messages(&self) -> bool {
        false
    }

    async fn read(&mut self) -> Result<Vec<(Message, u64)>, BrokerError> {
        let ended = || BrokerError::Unreachable("the broker ended the subscription".to_owned());
        // All messages that were returned with an unreadable one are stored. Only a new consumer gets another limit.
        if self.has_read_new
            && let Some(small_batches) = &self.small_batches
        {
            small_batches.store(false, Ordering::Relaxed);
            return Err(BrokerError::NotSent);
        }
        let deliveries = loop {
            if self.measured.is_some_and(|at| at.elapsed() >= MEASURE_INTERVAL) {
                self.measure().await?;
            }
            let (_, messages) = self.subscription.as_mut().expect("it is not dropped yet");
            tokio::select! {
                biased;
                deliveries = timeout(MEASURE_INTERVAL, messages.next()) => {
                    if let Ok(deliveries) = deliveries {
                        break deliveries.ok_or_else(ended)?;
                    }
                }
                // Only a part of a large message has arrived.
                () = self.gate.closed() => self.gate.allow(READ_AHEAD_BYTES),
            }
        };
        // After a full batch, more may have arrived already.
        if deliveries.len() < BATCH_MESSAGES {
            self.gate.allow(READ_AHEAD_BYTES);
        }
        if self.measured.is_none() {
            self.measured = Some(Instant::now());
            self.warn_of_loss(deliveries.first());
        }
        let mut read = Vec::new();
        for delivery in deliveries {
            let delivery = delivery.map_err(|it| error(&it))?;
            let tag = delivery.delivery_tag;
            self.has_read_new = !delivery.redelivered;
            let returns = match n_returns(&delivery) {
                N_RETURNS_MAX.. if !self.is_own_queue => Returns::NearLimit,
                N_RETURNS_SEVERAL.. => Returns::Several,
                _ => Returns::Few,
            };
            let message = to_message(delivery, format!("{}-{tag}", self.position));
            read.push((Message { returns, ..message }, tag));
        }
        Ok(read)
    }

    async fn lost(&mut self) -> BrokerError {
        // Messages that precede an unreadable one must get the time to be stored.
        sleep(MEASURE_INTERVAL).await;
        while self.channel.status().connected() {
            self.gate.trickle();
            sleep(MEASURE_INTERVAL).await;
        }
        BrokerError::Unreachable("the connection has ended while messages were stored".to_owned())
    }

    async fn acknowledge(&mut self, stored: Vec<u64>) -> Result<(), BrokerError> {
        let Some(last) = stored.last() else { return Ok(()) };
        within(self.channel.basic_ack(*last, BasicAckOptions { multiple: true })).await
    }
}

impl RabbitReader {
    /// Warns if the broker may drop messages before they are stored.
    fn warn_of_loss(&self, first: Option<&Result<Delivery, Error>>) {
        let Some(Ok(first)) = first else { return };
        let queue = self.queue.as_str();
        let stream = text_header(&first.properties, "x-stream-offset").map(|_| {
            format!(
                "{queue} is a stream. The bridge misses the messages that arrive while it is not \
                 connected; read a queue instead."
            )
        });
        self.status.set_warning("stream", stream);
        let n_returns = n_returns(first);
        let returns = (n_returns >= N_RETURNS_NOTED && !self.is_own_queue).then(|| {
            format!(
                "A message was returned to the queue {queue} {n_returns} times. After {N_RETURNS_MAX} \
                 returns, the bridge rejects a message that it cannot store. A queue with a delivery-limit below 20 \
                 may drop it first."
            )
        });
        self.status.set_warning("delivery-limit", returns);
    }

    /// Asks how many messages wait.
    async fn measure(&mut self) -> Result<(), BrokerError> {
        self.measured = Some(Instant::now());
        let found = find_queue(&self.control, &self.queue);
        self.status.set_lag(Some(within(found).await?.message_count().into()));
        Ok(())
    }
}

/// Only a quorum queue counts them. A message can also have the count of a queue from which it was moved.
fn n_returns(delivery: &Delivery) -> u64 {
    if !delivery.redelivered {
        return 0;
    }
    let count = text_header(&delivery.properties, "x-delivery-count");
    count.and_then(|count| count.parse().ok()).unwrap_or(0)
}

/// Closes a connection, without reading all the deliveries that may precede the broker's answer.
async fn end(connection: &Connection, gate: &Gate) {
    gate.allow(READ_AHEAD_BYTES);
    tokio::select! {
        () = close(connection) => {}
        () = gate.closed() => {}
    }
    gate.cut();
}

impl Drop for RabbitReader {
    /// Ends the connection before the subscription. The other way round, the next reader would get
    /// later messages first: the broker returns the messages that this reader has not acknowledged
    /// when the connection ends.
    fn drop(&mut self) {
        let (connection, messages) = self.subscription.take().expect("it is dropped once");
        // If this process ends before the task, so does the connection.
        let messages = ManuallyDrop::new(messages);
        let gate = Arc::clone(&self.gate);
        let closing = async move {
            end(&connection, &gate).await;
            drop(ManuallyDrop::into_inner(messages));
        };
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(closing);
        }
    }
}
