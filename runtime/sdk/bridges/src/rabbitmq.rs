//! RabbitMQ: reads a queue, and writes to an exchange.
//!
//! A connection is used until something fails. Then the bridge makes a new connection, and the
//! broker returns everything that was not acknowledged, in order.

use std::hash::{BuildHasher, RandomState};
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::ReadyChunks;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
    ConfirmSelectOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::protocol::constants::REPLY_SUCCESS;
use lapin::protocol::{AMQPErrorKind, AMQPSoftError};
use lapin::runtime::default_runtime;
use lapin::tcp::OwnedTLSConfig;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::uri::{AMQPUri, AMQPUserInfo};
use lapin::{
    BasicProperties, Channel, Connection, ConnectionProperties, Consumer, Error, ErrorKind,
    ExchangeKind,
};
use tidings_actors::status::bridge::BridgeStatus;
use tidings_cloudevents::Binding;
use tidings_config::config::{BridgeConfig, ConnectionConfig};
use tidings_config::text_file;
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::backoff::wall_ms;
use crate::broker::{Bridge, BrokerError, InFlight, Reader, Resume, Stored, Writer, send_by_key};
use crate::message::Message;

mod values;

mod properties;

mod confirms;

use confirms::{Confirm, Identity};
use properties::{properties_of, routing_key_of, text_header, to_message};

/// The seconds between two heartbeats. A reader that misses two or three heartbeats loses the queue to the next reader.
const HEARTBEAT_SECS: u16 = 5;
/// The most messages that are read and not yet acknowledged. After a crash, at most this many are read twice.
const UNACKED_MAX: u16 = 2_000;
const BATCH_MESSAGES: usize = 1_000;
/// How often the length of the queue is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a message of a queue that the bridge declares may be returned. From version 4 on, a quorum queue drops a
/// message that was returned 20 times, unless it has another limit. -1 means no limit there, but version 3 drops each
/// returned message then.
const DELIVERY_LIMIT: i32 = i32::MAX;
/// The number of returns from which on the bridge warns of that limit.
const N_RETURNS_NOTED: u64 = 5;

/// Classifies an error by whether trying again with the same connection could help.
fn error(error: &Error) -> BrokerError {
    let reason = error.to_string();
    match error.kind() {
        ErrorKind::ProtocolError(error) => match error.kind() {
            AMQPErrorKind::Soft(_) => BrokerError::Retryable(reason),
            AMQPErrorKind::Hard(_) => BrokerError::Unreachable(reason),
        },
        ErrorKind::SerialisationError(_) => BrokerError::Permanent(reason),
        ErrorKind::ParsingError(_) => {
            BrokerError::Disconnected(Box::new(BrokerError::Permanent(reason)))
        }
        _ => BrokerError::Unreachable(reason),
    }
}

/// The broker's reason for closing the channel.
fn soft_error(error: &Error) -> Option<AMQPSoftError> {
    let ErrorKind::ProtocolError(error) = error.kind() else { return None };
    let AMQPErrorKind::Soft(soft) = error.kind() else { return None };
    Some(soft.clone())
}

/// Classifies the error of a publish. The broker closes the channel for one message, and all confirmations end with
/// this error.
fn publish_error(failure: &Error) -> BrokerError {
    // The precondition is a rule for each message, such as `max_message_size`.
    let is_permanent = matches!(
        soft_error(failure),
        Some(AMQPSoftError::PRECONDITIONFAILED | AMQPSoftError::CONTENTTOOLARGE)
    );
    match error(failure) {
        ended if ended.ends_connection() => ended,
        _ if is_permanent => {
            BrokerError::Disconnected(Box::new(BrokerError::Permanent(failure.to_string())))
        }
        error => BrokerError::Disconnected(Box::new(error)),
    }
}

/// The first server that answers.
async fn connect(bridge: &Bridge) -> Result<(Connection, Channel), BrokerError> {
    let mut reasons = Vec::new();
    for url in bridge.config.connection.url.split(',') {
        match timeout(REQUEST_TIMEOUT, open(bridge, url.trim())).await {
            Ok(Ok(opened)) => return Ok(opened),
            Ok(Err(error)) => reasons.push(error),
            Err(_) => reasons.push(format!("{url} does not answer")),
        }
    }
    Err(BrokerError::Unreachable(reasons.join("; ")))
}

async fn open(bridge: &Bridge, url: &str) -> Result<(Connection, Channel), String> {
    let ConnectionConfig { user, password, ca_file, .. } = &bridge.config.connection;
    let mut uri: AMQPUri = url.parse()?;
    uri.query.heartbeat.get_or_insert(HEARTBEAT_SECS);
    if uri.vhost.is_empty() {
        // The URL is like `amqp://host/`. Other clients use the default virtual host for it, too.
        "/".clone_into(&mut uri.vhost);
    }
    if !user.is_empty() {
        let username = user.clone();
        let password = password.expose().to_owned();
        uri.authority.userinfo = AMQPUserInfo { username, password };
    }
    let mut tls = OwnedTLSConfig::default();
    if !ca_file.as_os_str().is_empty() {
        let chain = tokio::fs::read(ca_file).await.and_then(|bytes| text_file::read_from(&*bytes));
        tls.cert_chain = Some(chain.map_err(|error| format!("{}: {error}", ca_file.display()))?);
    }
    let name = format!("tidings bridge {}", bridge.name);
    let properties = ConnectionProperties::default().with_connection_name(name.into());
    let opened = async {
        let runtime = default_runtime()?;
        let connection = Connection::connect_uri_with_config(uri, properties, tls, runtime).await?;
        let channel = connection.create_channel().await?;
        Ok::<_, Error>((connection, channel))
    };
    opened.await.map_err(|error| error.to_string())
}

async fn close(connection: &Connection) {
    // The connection may be closed already.
    let _ = within(connection.close(REPLY_SUCCESS, "".into())).await;
}

/// Runs a request with a timeout. The client has no deadlines of its own.
async fn within<T>(request: impl Future<Output = Result<T, Error>>) -> Result<T, BrokerError> {
    match timeout(REQUEST_TIMEOUT, request).await {
        Ok(done) => done.map_err(|it| error(&it)),
        Err(_) => {
            let reason = format!("no answer within {} s", REQUEST_TIMEOUT.as_secs());
            Err(BrokerError::Unreachable(reason))
        }
    }
}

/// The result of a passive declaration. The broker closes the channel if it finds nothing.
fn is_found<T>(declared: Result<T, Error>) -> Result<bool, Error> {
    match declared {
        Ok(_) => Ok(true),
        Err(error) if soft_error(&error) == Some(AMQPSoftError::NOTFOUND) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn has_queue(connection: &Connection, name: &ShortString) -> Result<bool, Error> {
    let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    let probe = connection.create_channel().await?;
    is_found(probe.queue_declare(name.clone(), options, FieldTable::default()).await)
}

/// A replicated queue of which one reader at a time gets messages, so that they stay in order. Fails if there is a
/// queue with this name and other arguments.
async fn declare_queue(connection: &Connection, name: &ShortString) -> Result<(), Error> {
    let channel = connection.create_channel().await?;
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
    arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(DELIVERY_LIMIT));
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare(name.clone(), options, arguments).await?;
    Ok(())
}

/// Creates a queue, unless there is a queue with this name.
async fn create_queue(connection: &Connection, name: &ShortString) -> Result<(), Error> {
    if has_queue(connection, name).await? { Ok(()) } else { declare_queue(connection, name).await }
}

/// Whether there is a queue with this name and the arguments that only a bridge chooses.
async fn has_own_queue(connection: &Connection, name: &ShortString) -> Result<bool, Error> {
    if !has_queue(connection, name).await? {
        return Ok(false);
    }
    match declare_queue(connection, name).await {
        Ok(()) => Ok(true),
        Err(error) => soft_error(&error).map(|_| false).ok_or(error),
    }
}

/// An exchange with a queue that gets all messages. An existing exchange only changes if a bridge
/// has created the queue: that bridge may have crashed before it could bind it.
async fn create_exchange(connection: &Connection, name: &ShortString) -> Result<(), Error> {
    let topic = ExchangeKind::Topic;
    let none = FieldTable::default;
    let options = ExchangeDeclareOptions { passive: true, ..Default::default() };
    let probe = connection.create_channel().await?;
    let channel = connection.create_channel().await?;
    if !is_found(probe.exchange_declare(name.clone(), topic.clone(), options, none()).await)? {
        create_queue(connection, name).await?;
        let options = ExchangeDeclareOptions { durable: true, ..Default::default() };
        channel.exchange_declare(name.clone(), topic, options, none()).await?;
    } else if !has_own_queue(connection, name).await? {
        return Ok(());
    }
    let options = QueueBindOptions::default();
    channel.queue_bind(name.clone(), name.clone(), "#".into(), options, none()).await
}

pub(crate) struct RabbitReader {
    /// The connection and its deliveries; `None` only while the reader is dropped.
    subscription: Option<(Connection, ReadyChunks<Consumer>)>,
    channel: Channel,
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
    status: Arc<BridgeStatus>,
}

impl Reader for RabbitReader {
    const BINDING: Binding = Binding::RABBITMQ;
    const HAS_POSITIONS: bool = false;
    /// Less than the 30 minutes for which the broker waits.
    const HOLD_TIME: Duration = Duration::from_secs(20 * 60);
    type Receipt = u64;

    async fn connect(bridge: &Bridge, _: Option<Resume<'_>>, _: bool) -> Result<Self, BrokerError> {
        let (connection, channel) = connect(bridge).await?;
        let BridgeConfig { read, create, .. } = &bridge.config;
        let queue = ShortString::truncated(read.as_str());
        let comes_alone = bridge.needs_small_batches.load(Ordering::Relaxed);
        let consume = async {
            if *create {
                create_queue(&connection, &queue).await?;
            }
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
            close(&connection).await;
        }
        let messages = consumer?.ready_chunks(BATCH_MESSAGES);
        // Random, because readers on several nodes may connect at the same moment.
        let position = format!("rabbitmq:{:016x}", RandomState::new().hash_one(wall_ms()));
        bridge.status.repeated(0);
        let status = Arc::clone(&bridge.status);
        Ok(Self {
            subscription: Some((connection, messages)),
            channel,
            position,
            queue,
            measured: None,
            small_batches: comes_alone.then(|| Arc::clone(&bridge.needs_small_batches)),
            has_read_new: false,
            status,
        })
    }

    fn keeps_messages(&self) -> bool {
        false
    }

    async fn read(&mut self) -> Result<Vec<(Message, u64)>, BrokerError> {
        let ended = || BrokerError::Unreachable("the broker ended the subscription".to_owned());
        // All messages that were returned with an unreadable one are stored. Only a new consumer gets another limit.
        if let Some(small_batches) = self.small_batches.as_ref().filter(|_| self.has_read_new) {
            small_batches.store(false, Ordering::Relaxed);
            return Err(BrokerError::NotSent);
        }
        let deliveries = loop {
            if self.measured.is_some_and(|at| at.elapsed() >= MEASURE_INTERVAL) {
                self.measure().await?;
            }
            let (_, messages) = self.subscription.as_mut().expect("it is not dropped yet");
            if let Ok(deliveries) = timeout(MEASURE_INTERVAL, messages.next()).await {
                break deliveries.ok_or_else(ended)?;
            }
        };
        if self.measured.is_none() {
            self.measured = Some(Instant::now());
            self.warn_of_loss(deliveries.first());
        }
        let mut read = Vec::new();
        for delivery in deliveries {
            let delivery = delivery.map_err(|it| error(&it))?;
            let tag = delivery.delivery_tag;
            self.has_read_new = !delivery.redelivered;
            read.push((to_message(delivery, format!("{}-{tag}", self.position)), tag));
        }
        Ok(read)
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
        let header = |name| text_header(&first.properties, name);
        let stream = header("x-stream-offset").map(|_| {
            format!(
                "{queue} is a stream. The bridge misses the messages that arrive while it is not \
                 connected; read a queue instead."
            )
        });
        self.status.set_warning("stream", stream);
        let n_returns = header("x-delivery-count").and_then(|n| n.parse().ok()).unwrap_or(0);
        let returns = (n_returns >= N_RETURNS_NOTED).then(|| {
            format!(
                "A message was returned to the queue {queue} {n_returns} times. RabbitMQ 4 drops a \
                 message after 20 returns, unless the queue has a larger delivery-limit."
            )
        });
        self.status.set_warning("delivery-limit", returns);
    }

    /// Asks how many messages wait.
    async fn measure(&mut self) -> Result<(), BrokerError> {
        self.measured = Some(Instant::now());
        let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let found = self.channel.queue_declare(self.queue.clone(), options, FieldTable::default());
        self.status.set_lag(Some(within(found).await?.message_count().into()));
        Ok(())
    }
}

impl Drop for RabbitReader {
    /// Ends the connection before the subscription. The other way round, the next reader would get
    /// later messages first: the broker returns the messages that this reader has not acknowledged
    /// when the connection ends.
    fn drop(&mut self) {
        let (connection, messages) = self.subscription.take().expect("it is dropped once");
        // If this process ends before the task, so does the connection.
        let messages = ManuallyDrop::new(messages);
        let closing = async move {
            close(&connection).await;
            drop(ManuallyDrop::into_inner(messages));
        };
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(closing);
        }
    }
}

pub(crate) struct RabbitWriter {
    connection: Connection,
    channel: Channel,
    exchange: ShortString,
}

impl Writer for RabbitWriter {
    const BINDING: Binding = Binding::RABBITMQ;

    async fn connect(bridge: &Bridge) -> Result<Self, BrokerError> {
        let (connection, channel) = connect(bridge).await?;
        let exchange = ShortString::truncated(bridge.config.write.as_str());
        let prepare = async {
            if bridge.config.create {
                create_exchange(&connection, &exchange).await?;
            } else {
                let options = ExchangeDeclareOptions { passive: true, ..Default::default() };
                let kind = ExchangeKind::Topic;
                let none = FieldTable::default();
                channel.exchange_declare(exchange.clone(), kind, options, none).await?;
            }
            channel.confirm_select(ConfirmSelectOptions::default()).await
        };
        within(prepare).await?;
        Ok(Self { connection, channel, exchange })
    }

    async fn send_all(
        &self,
        messages: &[Message],
        in_flight: InFlight,
    ) -> Vec<Result<Stored, BrokerError>> {
        send_by_key(messages, in_flight, |round| self.send_round(round)).await
    }
}

impl RabbitWriter {
    async fn send_round(&self, messages: Vec<&Message>) -> Vec<Result<Stored, BrokerError>> {
        confirms::results(join_all(messages.iter().map(|message| self.publish(message))).await)
    }

    async fn publish(&self, message: &Message) -> Result<Confirm, BrokerError> {
        let frame_max = self.connection.configuration().frame_max();
        let properties = properties_of(message, frame_max).map_err(BrokerError::Permanent)?;
        // Without this, messages that no queue takes would be confirmed, too.
        let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
        let exchange = self.exchange.clone();
        let key = routing_key_of(message);
        let sent = identity(&key, &properties);
        let confirmation = async {
            let payload = &message.payload;
            let sent = self.channel.basic_publish(exchange, key, options, payload, properties);
            sent.await?.await
        };
        match timeout(REQUEST_TIMEOUT, confirmation).await {
            Ok(Ok(confirmation)) => Ok(Confirm {
                sent,
                is_ack: confirmation.is_ack(),
                returned: confirmation.take_message().map(|returned| {
                    let Delivery { routing_key, properties, .. } = &returned.delivery;
                    (identity(routing_key, properties), returned.reply_text.to_string())
                }),
            }),
            Ok(Err(failure)) => Err(publish_error(&failure)),
            Err(_) if self.connection.status().blocked() => Err(BrokerError::Unreachable(
                "the broker blocks publishers, because it is low on memory or disk space"
                    .to_owned(),
            )),
            Err(_) => Err(BrokerError::Unreachable("no confirmation".to_owned())),
        }
    }
}

/// The parts by which this message is recognized if it is returned. The source and the id are headers, unless they are
/// in an envelope.
fn identity(routing_key: &ShortString, properties: &BasicProperties) -> Identity {
    let [source, id] = ["ce-source", "ce-id"].map(|name| text_header(properties, name));
    let message_id = properties.message_id().as_ref().map(ToString::to_string);
    [Some(routing_key.to_string()), message_id, source, id]
}
