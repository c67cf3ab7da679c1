//! The interface between bridges and the clients of brokers.

use std::collections::btree_map::{BTreeMap, IntoValues};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use thiserror::Error;
use tidings_actors::status::bridge::{BridgeStatus, bridge_group};
use tidings_api::{BridgeDirection, BridgeInfo};
use tidings_cloudevents::Binding;
use tidings_config::config::BridgeConfig;
#[cfg(any(feature = "nats", feature = "kafka"))]
use tidings_config::config::CellConfig;
use tidings_types::cell::Cell;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::EventPosition;
use tokio::sync::RwLock;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use crate::flow::Flow;
use crate::message::Message;
use crate::properties::BrokerProperties;
use crate::source_offsets::{Extent, SourceOffsets};

/// The time after which no more messages of a batch are sent. With the last turn and its confirmation, this is less
/// than the time that a handler may take.
const SEND_TIME_MAX: Duration = Duration::from_secs(20);
/// How long a message waits for its turn on the link.
const TURN_WAIT_MAX: Duration = Duration::from_secs(10);

/// The fewest replicas that still have a majority without one of them.
#[cfg(any(feature = "nats", feature = "kafka"))]
pub(crate) const REPLICAS_FOR_MAJORITY: usize = 3;

/// A bridge of the configuration.
#[derive(Debug)]
pub(crate) struct Bridge {
    pub(crate) name: String,
    pub(crate) config: BridgeConfig,
    /// Partitions of a topic that lives at the broker, if it is created; 0 for other bridges.
    #[cfg_attr(
        not(any(feature = "nats", feature = "kafka")),
        allow(dead_code, reason = "RabbitMQ stores no topics")
    )]
    pub(crate) n_partitions: u16,
    /// The topic at the broker whose dead letters it writes, if any. Their place gets as many replicas as that topic.
    #[cfg_attr(
        not(any(feature = "nats", feature = "kafka")),
        allow(dead_code, reason = "RabbitMQ stores no topics")
    )]
    pub(crate) dead_letters_of: Option<String>,
    /// Set if this is an ingress topic or a channel of a cell.
    pub(crate) cell: Option<Cell>,
    /// How long a stream or a topic that it creates keeps a message; `None` for the default of the broker.
    #[cfg_attr(
        not(any(feature = "nats", feature = "kafka")),
        allow(dead_code, reason = "RabbitMQ has no cells")
    )]
    pub(crate) retention: Option<Duration>,
    /// Whether the broker has refused a whole batch as too large, or has sent a batch with a message that cannot be
    /// read.
    pub(crate) needs_small_batches: Arc<AtomicBool>,
    /// The highest sequence that this process has read. It outlives a position that the broker forgets.
    #[cfg_attr(not(feature = "nats"), allow(dead_code, reason = "only NATS has one sequence"))]
    pub(crate) last_read: Arc<AtomicU64>,
    #[cfg(feature = "rabbitmq")]
    pub(crate) full_queues: Arc<parking_lot::Mutex<crate::full_queues::FullQueues>>,
    /// The link to the broker, which all its writers share.
    pub(crate) outgoing: Arc<Flow>,
    /// Each worker of an outbound bridge holds it for reading while it has events.
    pub(crate) sending: RwLock<()>,
    /// The wall time at which such a worker last found the broker unreachable.
    pub(crate) send_failed_ms: AtomicU64,
    /// The status that operators see.
    pub(crate) status: Arc<BridgeStatus>,
}

impl Bridge {
    pub(crate) fn new(name: String, config: BridgeConfig) -> Self {
        let reads = !config.read.is_empty();
        // The broker does not tell how a queue was declared.
        let is_unordered = reads
            && !config.create
            && BrokerProperties::of(config.connection.scheme()).is_some_and(|it| !it.order);
        let note = "RabbitMQ delivers messages to several nodes at once, in any order, unless the queue was \
                    declared with x-single-active-consumer";
        let status = BridgeStatus::new(BridgeInfo {
            name: name.clone(),
            direction: if reads { BridgeDirection::In } else { BridgeDirection::Out },
            url: config.connection.url.clone(),
            remote: if reads { &config.read } else { &config.write }.clone(),
            topics: vec![config.topic.clone()],
            note: is_unordered.then(|| note.to_owned()),
            ..BridgeInfo::default()
        });
        let (needs_small_batches, last_read) = Default::default();
        let status = Arc::new(status);
        Self {
            name,
            config,
            n_partitions: 0,
            dead_letters_of: None,
            cell: None,
            retention: None,
            needs_small_batches,
            last_read,
            #[cfg(feature = "rabbitmq")]
            full_queues: Arc::default(),
            outgoing: Arc::default(),
            sending: RwLock::default(),
            send_failed_ms: AtomicU64::new(0),
            status,
        }
    }

    /// An ingress topic or a channel of a cell, which creates its stream or topic. `places` says what it reads or writes.
    #[cfg(any(feature = "nats", feature = "kafka"))]
    pub(crate) fn of_cell(
        name: String,
        cell: &CellConfig,
        n_partitions: u16,
        places: BridgeConfig,
    ) -> Self {
        let connection = cell.connection.clone();
        let config = BridgeConfig { connection, create: true, replicas: cell.replicas, ..places };
        let retention = Some(cell.retention);
        Self { n_partitions, cell: cell.cell(), retention, ..Self::new(name, config) }
    }

    /// Names the bridge in lists of services and groups.
    pub(crate) fn group(&self) -> GroupName {
        GroupName::new(bridge_group(&self.name)).expect("the configuration was checked")
    }

    /// Names the reader at the broker. All nodes have the same.
    pub(crate) fn consumer(&self) -> String {
        match self.config.group.as_str() {
            "" => format!("tidings-{}", self.name),
            group => group.to_owned(),
        }
    }

    /// Names the source offsets of the reader in the log. A bridge that gets another source or group starts anew.
    pub(crate) fn source(&self) -> String {
        // A move finds the source offsets of an ingress topic by this name.
        if self.cell.is_some() {
            return self.group().to_string();
        }
        let BridgeConfig { read, write, group, .. } = &self.config;
        let settings = xxh3_64(format!("{read}{write} {group}").as_bytes());
        format!("{} {settings:x}", self.group())
    }

    /// Fails if this bridge belongs to a cell that expects another number of partitions.
    #[cfg(any(feature = "nats", feature = "kafka"))]
    pub(crate) fn check_partitions(&self, n_found: usize) -> Result<(), BrokerError> {
        let BridgeConfig { read, write, .. } = &self.config;
        match self.cell {
            Some(Cell { n_partitions, .. }) if n_found != usize::from(n_partitions) => {
                Err(BrokerError::Unreachable(format!(
                    "{read}{write} has {n_found} partitions at the broker, but cell.partitions is {n_partitions}; \
                     all topics and all cells need the same number"
                )))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn topic(&self) -> TopicName {
        TopicName::new(&*self.config.topic).expect("the configuration was checked")
    }

    /// The topic for messages that cannot become events.
    pub(crate) fn refused_topic(&self) -> TopicName {
        TopicName::new(format!("{}.refused", self.group())).expect("the configuration was checked")
    }
}

/// Why a request to a broker failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum BrokerError {
    /// The broker cannot be reached or does not answer. That does not count as a failed attempt.
    #[error("{0}")]
    Unreachable(String),
    /// The connection has ended because of one of the messages in flight. This is the error of that
    /// message, which is found by sending the messages one at a time.
    #[error("{0}")]
    Disconnected(Box<BrokerError>),
    /// The connection has ended because of another message, which has the reason.
    #[error("the connection has ended")]
    NotSent,
    /// An earlier message of its key was refused permanently. The earlier message becomes a dead
    /// letter first, and then this message is delivered again. So sending it now would store it
    /// twice.
    #[error("an earlier event of its key was refused")]
    HeldBack,
    /// Other messages have kept the link busy, so it was not sent. That does not count as a failed attempt.
    #[error("the link to the broker is busy")]
    Busy,
    /// The broker does not accept the message now.
    #[error("{0}")]
    Retryable(String),
    /// The broker will never accept the message.
    #[error("{0}")]
    Permanent(String),
}

impl BrokerError {
    /// Whether the next message needs a new connection.
    pub(crate) const fn ends_connection(&self) -> bool {
        matches!(self, Self::Unreachable(_) | Self::Disconnected(_) | Self::NotSent)
    }

    /// The result of the later messages of the same key, which are not sent.
    pub(crate) fn of_later_messages(&self) -> Self {
        match self {
            Self::Permanent(_) => Self::HeldBack,
            Self::Disconnected(_) => Self::NotSent,
            _ => self.clone(),
        }
    }
}

/// Fails for a message that no broker may get.
pub(crate) fn check_sendable(message: &Message) -> Result<(), BrokerError> {
    message.error.clone().map_or(Ok(()), |reason| Err(BrokerError::Permanent(reason)))
}

/// Where a reader goes on whose positions are in the log.
#[cfg_attr(
    not(any(feature = "nats", feature = "kafka")),
    allow(dead_code, reason = "RabbitMQ has no positions")
)]
pub(crate) struct Resume<'a> {
    pub(crate) source_offsets: &'a mut SourceOffsets,
    /// The partitions to read, if it is the ingress topic of a cell.
    pub(crate) partitions: Option<&'a [u16]>,
}

/// Reads the messages of a stream, a topic or a queue in order.
pub(crate) trait Reader: Sized + Send + 'static {
    const BINDING: Binding;
    /// Whether it can resume at source offsets.
    const HAS_POSITIONS: bool = true;
    /// Whether the time of a message is the time at which the broker has stored it.
    const HAS_ORDERED_TIMES: bool = false;
    /// Whether it sets [`Message::returns`].
    const COUNTS_RETURNS: bool = false;
    /// How long no other reader gets the messages of this reader, if this reader neither reads nor
    /// acknowledges.
    const HOLD_TIME: Duration;
    /// Acknowledges a message.
    type Receipt: Send + 'static;

    /// Connects to the broker. Without `resume`, the broker chooses one reader of the bridge, which begins with the
    /// first message that is not acknowledged. `has_failed`: the last connection has brought no messages.
    fn connect(
        bridge: &Bridge,
        resume: Option<Resume<'_>>,
        has_failed: bool,
    ) -> impl Future<Output = Result<Self, BrokerError>> + Send;

    /// Whether the broker keeps acknowledged messages. If not, the report about a refused message is its only copy.
    fn keeps_messages(&self) -> bool;

    /// Waits for the next messages. It may return without any.
    fn read(
        &mut self,
    ) -> impl Future<Output = Result<Vec<(Message, Self::Receipt)>, BrokerError>> + Send;

    /// What the reader knows about offsets that it has passed without a message, as of its last `read`.
    fn extents(&mut self) -> impl Future<Output = Result<Vec<Extent>, BrokerError>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Keeps the connection alive while the last messages are stored. Returns if another reader may have got them.
    fn lost(&mut self) -> impl Future<Output = BrokerError> + Send {
        std::future::pending()
    }

    /// The messages are stored and need not be read again.
    fn acknowledge(
        &mut self,
        stored: Vec<Self::Receipt>,
    ) -> impl Future<Output = Result<(), BrokerError>> + Send;
}

/// Where the broker has stored a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stored {
    /// As in [`Message::position`]; `None` if the broker does not say.
    pub(crate) position: Option<String>,
    /// The same position as numbers.
    pub(crate) at: EventPosition,
    /// Whether the broker has recognized the message, and stored nothing.
    pub(crate) is_repeated: bool,
    /// Whether nobody wanted the message, and the settings allow that.
    pub(crate) is_skipped: bool,
}

/// Sends messages and waits until they are stored.
pub(crate) trait Writer: Sized + Send + Sync + 'static {
    const BINDING: Binding;
    /// The number of workers. Each sends up to 64 events at a time.
    const WORKERS: usize = 4;
    /// Whether all workers use one client.
    const IS_SHARED: bool = false;
    /// The timeout for one batch: longer than connecting, waiting for all confirmations, and the longest pause.
    const BATCH_TIMEOUT: Duration = Duration::from_secs(90);

    fn connect(bridge: &Bridge) -> impl Future<Output = Result<Self, BrokerError>> + Send;

    /// Sends a batch, and returns a result for each message. Keeps the order of each key, as [`send_by_key`] does.
    /// After an error that [ends the connection](BrokerError::ends_connection), this writer is not used again.
    fn send_all(
        &self,
        messages: &[Message],
        in_flight: InFlight,
    ) -> impl Future<Output = Vec<Result<Stored, BrokerError>>> + Send;
}

/// How many messages wait for their confirmation at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InFlight {
    /// One message at a time, to find the message for which the broker closes the connection.
    One,
    OnePerKey,
}

/// Sends this many bytes once the link has capacity for them.
pub(crate) async fn send_in_turn<T>(
    outgoing: &Arc<Flow>,
    n_bytes: usize,
    sending: impl Future<Output = Result<T, BrokerError>>,
) -> Result<T, BrokerError> {
    let turn = timeout(TURN_WAIT_MAX, outgoing.reserve(n_bytes)).await;
    let reservation = turn.map_err(|_| BrokerError::Busy)?;
    let sent = sending.await;
    reservation.end_with(&sent);
    sent
}

/// Sends each message of a round in its turn. Those that wait are not sent to a connection that has failed meanwhile.
#[cfg(any(feature = "nats", feature = "rabbitmq"))]
pub(crate) async fn send_round_in_turns<'a, T, F: Future<Output = Result<T, BrokerError>>>(
    outgoing: &Arc<Flow>,
    round: Vec<&'a Message>,
    send: impl Fn(&'a Message) -> F,
) -> Vec<Result<T, BrokerError>> {
    use std::sync::atomic::Ordering::Relaxed;

    let has_ended = &AtomicBool::new(false);
    let in_turn = |message: &'a Message| {
        let sending = send(message);
        send_in_turn(outgoing, message.n_bytes(), async move {
            if has_ended.load(Relaxed) {
                return Err(BrokerError::NotSent);
            }
            let sent = sending.await;
            if sent.as_ref().is_err_and(BrokerError::ends_connection) {
                has_ended.store(true, Relaxed);
            }
            sent
        })
    };
    futures_util::future::join_all(round.into_iter().map(in_turn)).await
}

/// The messages of each key in order, with their index.
pub(crate) fn by_key(messages: &[Message]) -> IntoValues<&str, Vec<(usize, &Message)>> {
    let mut by_key: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (idx, message) in messages.iter().enumerate() {
        let id = message.id.as_deref().unwrap_or_default();
        let key = if message.key.is_empty() { id } else { &message.key };
        by_key.entry(key).or_default().push((idx, message));
    }
    by_key.into_values()
}

/// Returns a result for each message. Sends in rounds of at most one message per key, because two with the
/// same key could be stored in any order when a connection fails. `send_round` sends its messages at the same time.
pub(crate) async fn send_by_key<'a, F: Future<Output = Vec<Result<Stored, BrokerError>>>>(
    messages: &'a [Message],
    in_flight: InFlight,
    send_round: impl Fn(Vec<&'a Message>) -> F,
) -> Vec<Result<Stored, BrokerError>> {
    let began = Instant::now();
    let round_max = match in_flight {
        InFlight::One => 1,
        InFlight::OnePerKey => usize::MAX,
    };
    let mut queues: Vec<_> = by_key(messages).map(Vec::into_iter).collect();
    let mut results = Vec::with_capacity(messages.len());
    let mut ended = None;
    while !queues.is_empty() {
        let (indexes, round): (Vec<_>, Vec<_>) =
            queues.iter_mut().take(round_max).filter_map(Iterator::next).unzip();
        if began.elapsed() >= SEND_TIME_MAX {
            ended.get_or_insert(BrokerError::Busy);
        }
        let sent = match &ended {
            None => send_round(round).await,
            Some(error) => vec![Err(error.clone()); round.len()],
        };
        for ((idx, result), queue) in indexes.into_iter().zip(sent).zip(&mut queues) {
            if let Err(error) = &result {
                let error = error.of_later_messages();
                results.extend(queue.map(|(idx, _)| (idx, Err(error.clone()))));
                ended = ended.or_else(|| error.ends_connection().then_some(error));
            }
            results.push((idx, result));
        }
        queues.retain(|queue| !queue.as_slice().is_empty());
    }
    in_batch_order(results)
}

/// Restores the order that the messages had before [`by_key`].
pub(crate) fn in_batch_order<T>(mut results: Vec<(usize, T)>) -> Vec<T> {
    results.sort_unstable_by_key(|(idx, _)| *idx);
    results.into_iter().map(|(_, result)| result).collect()
}
