//! The channels of cells at NATS. Each is a stream with one subject, so their leaders spread over a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_nats::jetstream::context::{PublishError, PublishErrorKind};
use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tidings_cells::broker::{Broker, BrokerFailure, ChannelReader, Extent, StoredMessage};
use tidings_config::config::{BridgeConfig, CellConfig};
use tidings_types::cell::Channel;
use tokio::sync::OnceCell;
use tracing::debug;

use super::connection::{Connection, connect_for_reading, unreachable};
use super::lane::Lane;
use super::positions::extent_of;
use super::streams::{create_stream_for, stream_error, stream_of};
use super::tail::{Delivered, Delivery, Start, Tail};
use crate::broker::{Bridge, BrokerError};
use crate::channels::{
    CellBroker, LINK_NAME, append_in_turn, is_bulk, numbers_after, replicas_warning, with_deadline,
};

/// It decides how long a partition waits when another server of the cluster dies with its consumer.
const HEARTBEAT: Duration = Duration::from_secs(2);

pub(crate) struct NatsBroker {
    /// The setting `cell.name`.
    name: String,
    /// The settings for the connection and for new streams.
    bridge: Bridge,
    /// Once it exists, the client connects again by itself.
    connection: OnceCell<Connection>,
    /// The number of replicas of each stream that is known to exist.
    replicas: Mutex<BTreeMap<Channel, usize>>,
    /// Failed appends and readers. In a cluster, they are the only sign that another server has gone.
    n_failures: Arc<AtomicU64>,
}

impl CellBroker for NatsBroker {
    fn new(config: &CellConfig) -> Result<Self, BrokerError> {
        Ok(Self {
            name: config.name.clone(),
            bridge: Bridge::of_cell(LINK_NAME.to_owned(), config, 0, BridgeConfig::default()),
            connection: OnceCell::new(),
            replicas: Mutex::default(),
            n_failures: Arc::default(),
        })
    }

    async fn check_channels(&self) {
        let channels: Vec<_> = self.replicas.lock().keys().copied().collect();
        for channel in channels {
            if let Err(error) = self.extent(channel).await {
                debug!(%error, "cannot check the stream of a channel");
                return;
            }
        }
    }
}

impl Broker for NatsBroker {
    fn append(
        &self,
        channel: Channel,
        message: Bytes,
    ) -> BoxFuture<'_, Result<u64, BrokerFailure>> {
        append_in_turn(&self.bridge.outgoing, message.len(), async move {
            let appended = self.store(channel, message).await;
            if appended.is_err() {
                self.n_failures.fetch_add(1, Ordering::Relaxed);
            }
            appended.map_err(|error| self.explain(channel, error))
        })
    }

    fn open(
        &self,
        channel: Channel,
        from: u64,
    ) -> BoxFuture<'_, Result<Box<dyn ChannelReader>, BrokerFailure>> {
        with_deadline(async move {
            let reader =
                self.reader(channel, from).await.map_err(|it| self.explain(channel, it))?;
            Ok(Box::new(reader) as Box<dyn ChannelReader>)
        })
    }

    fn extent(&self, channel: Channel) -> BoxFuture<'_, Result<Extent, BrokerFailure>> {
        with_deadline(
            async move { self.find(channel).await.map_err(|it| self.explain(channel, it)) },
        )
    }

    fn cells(&self) -> BoxFuture<'_, Result<Vec<u16>, BrokerFailure>> {
        with_deadline(async move {
            let Connection { context, incidents, .. } = self.connection().await?;
            let names = context.stream_names().try_collect::<Vec<String>>().await;
            let names = names.map_err(|error| incidents.explain(unreachable(error)))?;
            let prefix = stream_of(&format!("{}.cell.", self.name));
            Ok(numbers_after(&prefix, names.iter().map(String::as_str)))
        })
    }

    fn n_incidents(&self) -> u64 {
        let n_interruptions = self.connection.get().map_or(0, |it| it.incidents.n_interruptions());
        u64::from(n_interruptions) + self.n_failures.load(Ordering::Relaxed)
    }

    fn warnings(&self) -> Vec<String> {
        let streams: Vec<_> =
            self.replicas.lock().iter().map(|(it, n)| (self.stream(*it), *n)).collect();
        let remedy = format!(
            "Run NATS as a cluster of three servers, and run `nats stream edit STREAM --replicas 3` for each stream \
             that begins with {}-.",
            self.name
        );
        let streams = streams.iter().map(|(name, n_replicas)| (name.as_str(), *n_replicas));
        replicas_warning(streams, &remedy).into_iter().collect()
    }
}

impl NatsBroker {
    fn subject(&self, channel: Channel) -> String {
        let name = &self.name;
        match channel {
            Channel::Partition(partition) => format!("{name}.packs.{partition}"),
            Channel::Cell(number) => format!("{name}.cell.{number}"),
            Channel::Moves(number) => format!("{name}.moves.{number}"),
        }
    }

    fn stream(&self, channel: Channel) -> String {
        stream_of(&self.subject(channel))
    }

    /// Fails while the client connects again, because it would collect all messages until then.
    async fn connection(&self) -> Result<&Connection, BrokerError> {
        let connecting = || Box::pin(connect_for_reading(&self.bridge));
        let connection = self.connection.get_or_try_init(connecting).await?;
        if connection.is_connected() {
            Ok(connection)
        } else {
            Err(unreachable("no NATS server is connected"))
        }
    }

    /// Finds or creates the stream of a channel.
    async fn find(&self, channel: Channel) -> Result<Extent, BrokerError> {
        let context = &self.connection().await?.context;
        let subject = self.subject(channel);
        let subjects = vec![subject.clone()];
        let stream = Box::pin(create_stream_for(context, &subject, subjects, &self.bridge)).await?;
        let info = stream.cached_info();
        self.replicas.lock().insert(channel, info.config.num_replicas);
        let found = extent_of(info);
        let retention = Some(info.config.max_age).filter(|age| !age.is_zero());
        Ok(Extent { oldest: found.oldest.min(found.end), end: found.end, retention })
    }

    async fn store(&self, channel: Channel, message: Bytes) -> Result<u64, BrokerError> {
        let connection = self.connection().await?;
        let mut interruptions = connection.incidents.interruptions();
        let is_known = self.replicas.lock().contains_key(&channel);
        if !is_known {
            self.find(channel).await?;
        }
        let publishing = async {
            let first = self.publish(connection, channel, message.clone()).await;
            if !first.as_ref().is_err_and(|it| it.kind() == PublishErrorKind::StreamNotFound) {
                return first.map_err(unreachable);
            }
            // Somebody may have deleted the stream.
            connection.note_no_responders().await;
            self.find(channel).await?;
            self.publish(connection, channel, message).await.map_err(unreachable)
        };
        tokio::select! {
            biased;
            published = publishing => published,
            error = interruptions.next() => Err(error),
        }
    }

    async fn publish(
        &self,
        connection: &Connection,
        channel: Channel,
        message: Bytes,
    ) -> Result<u64, PublishError> {
        let context =
            if is_bulk(message.len()) { &connection.bulk.context } else { &connection.context };
        let confirmation = context.publish(self.subject(channel), message).await?;
        Ok(confirmation.await?.sequence)
    }

    async fn reader(&self, channel: Channel, from: u64) -> Result<NatsChannel, BrokerError> {
        let connection = self.connection().await?.clone();
        let interruptions = connection.incidents.interruptions();
        let Extent { oldest, end, .. } = self.find(channel).await?;
        let stream = self.stream(channel);
        let sequence = from.clamp(oldest, end);
        let lane = match channel {
            Channel::Cell(_) => Lane::new(connection.context.clone()),
            Channel::Partition(_) | Channel::Moves(_) => Arc::clone(&connection.bulk),
        };
        let filter = String::new();
        let start = Start { stream: &stream, filter, sequence, heartbeat: HEARTBEAT, lane };
        let tail = Tail::open(interruptions, start).await?;
        let n_failures = Arc::clone(&self.n_failures);
        Ok(NatsChannel { connection, stream, tail, n_failures })
    }

    /// Adds the name of the stream and the server's last complaint to an error.
    fn explain(&self, channel: Channel, error: BrokerError) -> BrokerError {
        let error = match self.connection.get() {
            Some(connection) => connection.incidents.explain(error),
            None => error,
        };
        stream_error(&self.stream(channel), error)
    }
}

struct NatsChannel {
    connection: Connection,
    stream: String,
    tail: Tail,
    n_failures: Arc<AtomicU64>,
}

impl ChannelReader for NatsChannel {
    fn next(&mut self) -> BoxFuture<'_, Result<StoredMessage, BrokerFailure>> {
        Box::pin(async move {
            let error = loop {
                match self.tail.next().await {
                    Ok(Delivery::Message(delivered)) => return Ok(stored_message(*delivered)),
                    Ok(Delivery::Passed(_)) => {}
                    Err(error) => break error,
                }
            };
            self.n_failures.fetch_add(1, Ordering::Relaxed);
            Err(stream_error(&self.stream, self.connection.incidents.explain(error)).into())
        })
    }
}

fn stored_message(delivered: Delivered) -> StoredMessage {
    let Delivered { message, sequence, time_ms, n_pending } = delivered;
    StoredMessage { offset: sequence, stored_ms: time_ms, bytes: message.payload, n_pending }
}
