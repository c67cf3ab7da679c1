//! Writes events to an exchange or a queue of RabbitMQ.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lapin::message::Delivery;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::protocol::AMQPSoftError;
use lapin::types::ShortString;
use lapin::{BasicProperties, Channel, Connection, Error};
use parking_lot::Mutex;
use tidings_actors::status::bridge::BridgeStatus;
use tidings_cloudevents::Binding;
use tidings_config::mapping::Destination;
use tokio::time::timeout;

use super::confirms::{self, Confirm, FULL, Identity, Unroutable};
use super::properties::{RoutingKey, properties_of, text_header};
use super::topology::{find_queue, prepare_target};
use super::{REQUEST_TIMEOUT, connect, error, soft_error, within};
use crate::backoff::wall_ms;
use crate::broker::{
    Bridge, BrokerError, InFlight, Stored, Writer, check_sendable, send_by_key, send_round_in_turns,
};
use crate::flow::Flow;
use crate::full_queues::FullQueues;
use crate::message::Message;

const BLOCKED: &str =
    "the broker blocks publishers, because it is low on memory or disk space; the bridge waits";
/// How often a writer looks at the queue that a bridge has created for its exchange.
const QUEUE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The length from which on the status shows that nobody reads that queue.
const UNREAD_MESSAGES_MIN: u32 = 100;

pub(crate) struct RabbitWriter {
    connection: Connection,
    channel: Channel,
    outgoing: Arc<Flow>,
    exchange: ShortString,
    routing_key: RoutingKey,
    unroutable: Unroutable,
    /// When to look at the queue that gets all messages of the exchange, if a bridge has created one.
    check_queue_at: Option<Mutex<Instant>>,
    full_queues: Arc<Mutex<FullQueues>>,
    status: Arc<BridgeStatus>,
}

impl Writer for RabbitWriter {
    const BINDING: Binding = Binding::RABBITMQ;
    /// The broker stores a message that it has blocked once its alarm ends. So a batch waits for that, where sending it
    /// again would add a copy each time.
    const BATCH_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

    async fn connect(bridge: &Bridge) -> Result<Self, BrokerError> {
        let config = &bridge.config;
        let (connection, channel) = connect(bridge, &Arc::default()).await?;
        let has_own_queue = within(prepare_target(&connection, config)).await?;
        within(channel.confirm_select(ConfirmSelectOptions::default())).await?;
        let (exchange, routing_key) = match (config.write_to, config.routing_key.as_str()) {
            // The default exchange routes to the queue that the routing key names.
            (Destination::Queue, _) => ("", RoutingKey::Fixed(config.write.clone())),
            (Destination::Exchange, "") => (config.write.as_str(), RoutingKey::Original),
            (Destination::Exchange, template) => {
                (config.write.as_str(), RoutingKey::Template(template.to_owned()))
            }
        };
        Ok(Self {
            connection,
            channel,
            outgoing: Arc::clone(&bridge.outgoing),
            exchange: ShortString::truncated(exchange),
            routing_key,
            unroutable: if config.skip_unroutable { Unroutable::Skip } else { Unroutable::Retry },
            check_queue_at: has_own_queue.then(|| Mutex::new(Instant::now())),
            full_queues: Arc::clone(&bridge.full_queues),
            status: Arc::clone(&bridge.status),
        })
    }

    async fn send_all(
        &self,
        messages: &[Message],
        in_flight: InFlight,
    ) -> Vec<Result<Stored, BrokerError>> {
        self.warn_of_unread_queue().await;
        send_by_key(messages, in_flight, |round| self.send_round(round)).await
    }
}

impl RabbitWriter {
    async fn send_round(&self, messages: Vec<&Message>) -> Vec<Result<Stored, BrokerError>> {
        let publish = |message| self.publish(message);
        let confirms = send_round_in_turns(&self.outgoing, messages, publish).await;
        confirms::results(confirms, self.unroutable)
    }

    async fn publish(&self, message: &Message) -> Result<Confirm, BrokerError> {
        check_sendable(message)?;
        let key = self.routing_key.of(message);
        let frame_max = self.connection.configuration().frame_max();
        let properties = properties_of(message, &key, frame_max).map_err(BrokerError::Permanent)?;
        if !self.full_queues.lock().admit(key.as_str(), Instant::now()) {
            return Err(BrokerError::Retryable(FULL.to_owned()));
        }
        // Without this, messages that no queue takes would be confirmed, too.
        let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
        let sent = identity(&key, &properties);
        let confirmation = async {
            let exchange = self.exchange.clone();
            let payload = &message.payload;
            self.channel
                .basic_publish(exchange, key.clone(), options, payload, properties)
                .await?
                .await
        };
        let confirmation = self.unless_silent(confirmation).await?;
        let is_ack = confirmation.is_ack();
        let mut full_queues = self.full_queues.lock();
        if is_ack {
            full_queues.accepted(key.as_str());
        // The default exchange has only one queue for a routing key, so a retry gives no other a copy.
        } else if !self.exchange.as_str().is_empty() {
            full_queues.rejected(key.as_str(), Instant::now());
        }
        let returned = confirmation.take_message().map(|returned| {
            let Delivery { routing_key, properties, .. } = &returned.delivery;
            (identity(routing_key, properties), returned.reply_text.to_string())
        });
        Ok(Confirm { sent, is_ack, returned })
    }

    /// Waits for a confirmation. The time in which the broker blocks publishers does not count.
    async fn unless_silent<T>(
        &self,
        confirmation: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, BrokerError> {
        let mut confirmation = pin!(confirmation);
        let mut was_blocked = false;
        loop {
            if let Ok(confirmed) = timeout(REQUEST_TIMEOUT, confirmation.as_mut()).await {
                return confirmed.map_err(|failure| publish_error(&failure));
            }
            let is_blocked = self.connection.status().blocked();
            if is_blocked {
                self.status.failed(BLOCKED, wall_ms());
            } else if !was_blocked {
                return Err(BrokerError::Unreachable("no confirmation".to_owned()));
            }
            was_blocked = is_blocked;
        }
    }

    async fn warn_of_unread_queue(&self) {
        let Some(check_at) = &self.check_queue_at else { return };
        // A blocked connection would not answer.
        if Instant::now() < *check_at.lock() || self.connection.status().blocked() {
            return;
        }
        *check_at.lock() = Instant::now() + QUEUE_CHECK_INTERVAL;
        let name = &self.exchange;
        let found =
            within(async { find_queue(&self.connection.create_channel().await?, name).await })
                .await;
        let unread = found.ok().filter(|queue| {
            queue.consumer_count() == 0 && queue.message_count() >= UNREAD_MESSAGES_MIN
        });
        let warning = unread.map(|queue| {
            format!(
                "Nobody reads the queue {name}, which the bridge has created, and which has grown to {} messages. If \
                 the consumers bind queues of their own, delete it, and set skip_unroutable.",
                queue.message_count()
            )
        });
        self.status.set_warning("unread", warning);
    }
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

/// The parts by which this message is recognized if it is returned. The source and the id are headers, unless they are
/// in an envelope.
fn identity(routing_key: &ShortString, properties: &BasicProperties) -> Identity {
    let [source, id] = ["ce-source", "ce-id"].map(|name| text_header(properties, name));
    let message_id = properties.message_id().as_ref().map(ToString::to_string);
    [Some(routing_key.to_string()), message_id, source, id]
}
