//! From a broker to a topic: a task that stores messages, and then acknowledges them.
//!
//! Where the broker has positions, they are committed with the events, and the leader reads. Otherwise the broker
//! chooses the node that reads.

// In reading order.
mod keys;

mod key_forms;

pub(crate) mod failure;

mod registry;

mod unpacking;

pub(crate) mod decoder;

mod events;

pub(crate) mod reports;

mod originals;

mod copied_types;

mod appender;

pub(crate) mod publishing;

mod retrying;

mod task;

#[cfg(any(feature = "nats", feature = "kafka"))]
pub(crate) mod ingress;

use std::sync::Arc;
use std::time::Duration;

use tidings_actors::service::ServiceSpec;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::sources::ErasedKeys;
use tokio::time::{Instant, timeout_at};
use tracing::info;

use crate::backoff::{Backoff, wall_ms};
use crate::broker::{Bridge, Reader};
use crate::inbound::appender::Appender;
use crate::inbound::copied_types::CopiedTypes;
use crate::inbound::decoder::Decoder;
use crate::inbound::failure::Failure;
use crate::inbound::publishing::Publishing;
use crate::inbound::task::{copy_task, prepare_retry};
use crate::message::{Message, Returns};
use crate::record_ids::RecordIds;
use crate::turns::take_turn;

/// After this long without a message, a reader that pauses assumes that none is on its way.
const NEXT_MESSAGE_WITHIN: Duration = Duration::from_secs(2);

/// The task that copies messages.
pub(crate) fn spec<R: Reader>(bridge: Arc<Bridge>) -> ServiceSpec {
    copy_task(bridge, R::BINDING, |bridge, node| async move {
        let types = CopiedTypes::default();
        tokio::select! {
            biased;
            () = types.watch(&bridge, &node) => {}
            () = copy_in_turns::<R>(&bridge, &node, &types) => {}
        }
    })
}

/// Copies whenever it is the turn of this node. It never returns.
async fn copy_in_turns<R: Reader>(bridge: &Bridge, node: &NodeHandle, types: &CopiedTypes) {
    loop {
        let copying = Box::pin(copy_for_ever::<R>(bridge, node, types));
        if has_source_offsets::<R>(bridge, node) {
            take_turn(&bridge.status, node, copying).await
        } else {
            copying.await
        }
    }
}

/// Whether the reader keeps its positions in the log. Events that go to a topic at a broker do not pass through the
/// log.
fn has_source_offsets<R: Reader>(bridge: &Bridge, node: &NodeHandle) -> bool {
    R::HAS_POSITIONS && node.reader().address_of(&bridge.topic()).is_none()
}

/// Copies messages until the task is stopped. It reconnects by itself, however long the broker is away.
async fn copy_for_ever<R: Reader>(bridge: &Bridge, node: &NodeHandle, types: &CopiedTypes) {
    let mut backoff = Backoff::new();
    loop {
        bridge.status.wait_until(false).await;
        let ended = copy::<R>(bridge, node, types, &mut backoff).await;
        match ended {
            Err(Failure::Key(held)) => held.wait(bridge, node).await,
            ended => prepare_retry(bridge, ended, &mut backoff, || {}).await,
        }
        bridge.status.set_lag(None);
    }
}

/// Connects once, and copies messages. Returns without an error if an operator pauses the bridge.
async fn copy<R: Reader>(
    bridge: &Bridge,
    node: &NodeHandle,
    types: &CopiedTypes,
    backoff: &mut Backoff,
) -> Result<(), Failure> {
    // After a restart, the source offsets and the schemas of an old checkpoint must not count.
    node.catch_up().await?;
    let topic = node.publisher().topic(&bridge.topic()).await?;
    node.publisher().add_publisher(topic, bridge.group().as_str());
    let mut appender = if has_source_offsets::<R>(bridge, node) {
        let source = node.source(&bridge.source()).await?;
        Some(Appender::open::<R>(bridge, node, topic, types, source).await?)
    } else {
        None
    };
    let mut decoder = Decoder::new(bridge, R::BINDING, R::HOLD_TIME)?;
    let resume = appender.as_mut().map(Appender::resume);
    let mut reader = Box::pin(R::connect(bridge, resume, backoff.has_failed())).await?;
    let broker_keeps_messages = reader.keeps_messages();
    let mut publishing = Publishing {
        bridge,
        node,
        topic,
        types,
        ids: RecordIds::default(),
        erased: ErasedKeys::default(),
        broker_keeps_messages,
        hold_time: R::HOLD_TIME,
    };
    if let Some(appender) = &mut appender {
        appender.broker_keeps_messages = broker_keeps_messages;
        appender.append(&[], &mut decoder, Vec::new()).await?;
    }
    info!(bridge = bridge.name, from = bridge.config.read, "bridge connected");
    bridge.status.connected(wall_ms());
    let mut last_read = Instant::now();
    loop {
        let read = tokio::select! {
            biased;
            () = bridge.status.wait_until(true) => break,
            read = reader.read() => read?,
        };
        let has_messages = !read.is_empty();
        if let Some(appender) = &mut appender {
            let (messages, receipts): (Vec<_>, Vec<_>) = read.into_iter().unzip();
            appender.append(&messages, &mut decoder, reader.extents().await?).await?;
            if has_messages {
                reader.acknowledge(receipts).await?;
            }
        } else {
            publish(&mut reader, &mut publishing, &mut decoder, read).await?;
        }
        if has_messages {
            last_read = Instant::now();
            *backoff = Backoff::new();
        }
    }
    if R::COUNTS_RETURNS {
        drain_returned(&mut reader, &mut publishing, &mut decoder, last_read).await?;
    }
    Ok(())
}

/// Stores the messages that a pause must not return again. The broker sends them before all others.
async fn drain_returned<R: Reader>(
    reader: &mut R,
    publishing: &mut Publishing<'_>,
    decoder: &mut Decoder<'_>,
    mut last_read: Instant,
) -> Result<(), Failure> {
    while let Ok(read) = timeout_at(last_read + NEXT_MESSAGE_WITHIN, reader.read()).await {
        let mut read = read?;
        let first_safe = read.iter().position(|(message, _)| message.returns == Returns::Few);
        read.truncate(first_safe.unwrap_or(read.len()));
        publish(reader, publishing, decoder, read).await?;
        if first_safe.is_some() {
            break;
        }
        last_read = Instant::now();
    }
    Ok(())
}

/// Publishes and acknowledges messages, in runs with equal [`Returns`].
async fn publish<R: Reader>(
    reader: &mut R,
    publishing: &mut Publishing<'_>,
    decoder: &mut Decoder<'_>,
    mut read: Vec<(Message, R::Receipt)>,
) -> Result<(), Failure> {
    while let Some(returns) = read.first().map(|(first, _)| first.returns) {
        let n_messages = read.iter().take_while(|(message, _)| message.returns == returns).count();
        let (messages, receipts): (Vec<_>, Vec<_>) = read.drain(..n_messages).unzip();
        tokio::select! {
            biased;
            published = publishing.copy(decoder, &messages) => published?,
            error = reader.lost() => return Err(error.into()),
        }
        reader.acknowledge(receipts).await?;
    }
    Ok(())
}
