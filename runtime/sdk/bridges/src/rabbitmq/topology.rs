//! Finds and creates queues, exchanges and their bindings.

use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::protocol::AMQPSoftError;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection, Error, ExchangeKind, Queue};
use tidings_config::config::BridgeConfig;
use tidings_config::mapping::Destination;

use super::soft_error;

/// How often a message of a queue that the bridge declares may be returned. From version 4 on, a quorum queue drops a
/// message that was returned 20 times, unless it has another limit. -1 means no limit there, but version 3 drops each
/// returned message then.
const DELIVERY_LIMIT: i32 = i32::MAX;

/// Prepares the queue of a bridge that reads.
pub(super) async fn prepare_source(
    connection: &Connection,
    config: &BridgeConfig,
) -> Result<(), Error> {
    let queue = ShortString::truncated(config.read.as_str());
    if config.create {
        create_queue(connection, &queue).await?;
    }
    for (exchange, pattern) in config.exchanges_with_patterns() {
        let exchange = ShortString::truncated(exchange);
        if config.create && !has_exchange(connection, &exchange).await? {
            declare_exchange(connection, &exchange).await?;
        }
        bind(connection, &queue, &exchange, pattern).await?;
    }
    Ok(())
}

/// Prepares the exchange or the queue of a bridge that writes, and fails if that is missing. Returns whether the bridge
/// has made a queue that gets all messages of the exchange.
pub(super) async fn prepare_target(
    connection: &Connection,
    config: &BridgeConfig,
) -> Result<bool, Error> {
    let name = &ShortString::truncated(config.write.as_str());
    match (config.write_to, config.create) {
        (Destination::Queue, true) => create_queue(connection, name).await?,
        (Destination::Queue, false) => {
            drop(find_queue(&connection.create_channel().await?, name).await?)
        }
        (Destination::Exchange, true) if !config.skip_unroutable => {
            return create_exchange_with_queue(connection, name).await;
        }
        (Destination::Exchange, true) if !has_exchange(connection, name).await? => {
            declare_exchange(connection, name).await?;
        }
        (Destination::Exchange, _) => find_exchange(connection, name).await?,
    }
    Ok(false)
}

/// Asks for the length of a queue. The broker closes the channel if there is no such queue.
pub(super) async fn find_queue(channel: &Channel, name: &ShortString) -> Result<Queue, Error> {
    let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    channel.queue_declare(name.clone(), options, FieldTable::default()).await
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
    is_found(find_queue(&connection.create_channel().await?, name).await)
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
pub(super) async fn has_own_queue(
    connection: &Connection,
    name: &ShortString,
) -> Result<bool, Error> {
    if !has_queue(connection, name).await? {
        return Ok(false);
    }
    match declare_queue(connection, name).await {
        Ok(()) => Ok(true),
        Err(error) => soft_error(&error).map(|_| false).ok_or(error),
    }
}

async fn find_exchange(connection: &Connection, name: &ShortString) -> Result<(), Error> {
    let options = ExchangeDeclareOptions { passive: true, ..Default::default() };
    let probe = connection.create_channel().await?;
    probe.exchange_declare(name.clone(), ExchangeKind::Topic, options, FieldTable::default()).await
}

async fn has_exchange(connection: &Connection, name: &ShortString) -> Result<bool, Error> {
    is_found(find_exchange(connection, name).await)
}

async fn declare_exchange(connection: &Connection, name: &ShortString) -> Result<(), Error> {
    let options = ExchangeDeclareOptions { durable: true, ..Default::default() };
    let channel = connection.create_channel().await?;
    channel
        .exchange_declare(name.clone(), ExchangeKind::Topic, options, FieldTable::default())
        .await
}

/// An exchange with a queue that gets all messages. An existing exchange only changes if a bridge
/// has created the queue: that bridge may have crashed before it could bind it. Returns whether there is such a queue.
async fn create_exchange_with_queue(
    connection: &Connection,
    name: &ShortString,
) -> Result<bool, Error> {
    if !has_exchange(connection, name).await? {
        create_queue(connection, name).await?;
        declare_exchange(connection, name).await?;
    } else if !has_own_queue(connection, name).await? {
        return Ok(false);
    }
    bind(connection, name, name, "#").await?;
    Ok(true)
}

async fn bind(
    connection: &Connection,
    queue: &ShortString,
    exchange: &ShortString,
    pattern: &str,
) -> Result<(), Error> {
    let channel = connection.create_channel().await?;
    let pattern = ShortString::truncated(pattern);
    let options = QueueBindOptions::default();
    channel
        .queue_bind(queue.clone(), exchange.clone(), pattern, options, FieldTable::default())
        .await
}
