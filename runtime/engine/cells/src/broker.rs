//! What a cell needs of a broker: ordered logs of opaque messages.
//!
//! The broker may lose confirmed messages, store a message twice, and give old offsets to new messages. It must only
//! keep the order of the messages that it has. The [link](crate::link) repairs everything else.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use thiserror::Error;
use tidings_types::cell::Channel;

/// The size of the largest message. It is below the default limits of NATS and Kafka.
pub const MESSAGE_BYTES_MAX: usize = 512 << 10;

/// A request to the broker has failed, or has reached its deadline. An append may have succeeded nevertheless.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct BrokerFailure(pub String);

/// A message in a channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMessage {
    pub offset: u64,
    /// The wall time at which it was stored or sent, in milliseconds since 1970.
    pub stored_ms: u64,
    pub bytes: Bytes,
    /// The number of later messages in the channel, as far as the reader knows it.
    pub n_pending: u64,
}

/// The messages that a channel has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    pub oldest: u64,
    /// The offset that the next message will get. It equals `oldest` if the channel is empty.
    pub end: u64,
    /// How long the broker keeps a message; `None` if it has no limit of age.
    pub retention: Option<Duration>,
}

/// The channels of one set of cells. Each method has a deadline of some seconds, connects if that is necessary, and
/// creates its channel if that is missing. The methods of different channels run concurrently.
pub trait Broker: Send + Sync + 'static {
    /// Appends a message of at most [`MESSAGE_BYTES_MAX`], and returns its offset when the broker has confirmed it. A large
    /// one may first wait for earlier ones, and its deadline begins after that.
    fn append(&self, channel: Channel, message: Bytes)
    -> BoxFuture<'_, Result<u64, BrokerFailure>>;

    /// Begins to read at an offset, at the oldest message if that is later, or at the end if that is earlier. A
    /// channel can have several readers at a time.
    fn open(
        &self,
        channel: Channel,
        from: u64,
    ) -> BoxFuture<'_, Result<Box<dyn ChannelReader>, BrokerFailure>>;

    fn extent(&self, channel: Channel) -> BoxFuture<'_, Result<Extent, BrokerFailure>>;

    /// The numbers of the cells whose [`Channel::Cell`] exists, in ascending order.
    fn cells(&self) -> BoxFuture<'_, Result<Vec<u16>, BrokerFailure>>;

    /// Counts the incidents after which the broker may have lost messages, such as broken connections and new leaders.
    fn n_incidents(&self) -> u64;

    /// A sentence for each reason why some channel would not survive the loss of a server, with its remedy.
    fn warnings(&self) -> Vec<String>;
}

/// Reads one channel. It holds a few MiB of messages at most, and costs next to nothing while the channel is idle.
pub trait ChannelReader: Send {
    /// Waits for the next message. Dropping the future loses none. After an error, the reader is not used again.
    ///
    /// # Errors
    /// Within some seconds after the reader has lost its connection or its place.
    fn next(&mut self) -> BoxFuture<'_, Result<StoredMessage, BrokerFailure>>;
}
