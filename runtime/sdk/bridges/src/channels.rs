//! The parts that the channels of cells have in common at NATS and at Kafka.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tidings_cells::broker::{Broker, BrokerFailure};
use tidings_config::config::CellConfig;
use tokio::time::timeout;

use crate::broker::{BrokerError, REPLICAS_FOR_MAJORITY};
use crate::flow::Flow;

/// The name under which operators see the link among the bridges.
pub(crate) const LINK_NAME: &str = "cell";
/// The time for one method of a [`Broker`], which may have to connect and to create its channel.
const DEADLINE: Duration = Duration::from_secs(10);
/// The largest message that never waits for others. Calls, replies and the packs of a quiet partition are smaller.
const CONTROL_BYTES_MAX: usize = 8 << 10;

/// The client with which the link of a cell reaches its broker.
pub(crate) trait CellBroker: Broker + Sized {
    /// It does not wait for the broker.
    fn new(config: &CellConfig) -> Result<Self, BrokerError>;

    /// Reads the settings of the channels that it has used again, for [`Broker::warnings`].
    fn check_channels(&self) -> impl Future<Output = ()> + Send;
}

impl From<BrokerError> for BrokerFailure {
    fn from(error: BrokerError) -> Self {
        Self(error.to_string())
    }
}

/// Gives a request to the broker its deadline.
pub(crate) fn with_deadline<'a, T>(
    request: impl Future<Output = Result<T, BrokerError>> + Send + 'a,
) -> BoxFuture<'a, Result<T, BrokerFailure>> {
    Box::pin(async move {
        let late = |_| BrokerFailure(format!("the broker did not answer within {DEADLINE:?}"));
        Ok(timeout(DEADLINE, request).await.map_err(late)??)
    })
}

/// Whether a message of this size waits for its turn on the link, and takes the connection for such messages.
pub(crate) const fn is_bulk(n_bytes: usize) -> bool {
    n_bytes > CONTROL_BYTES_MAX
}

/// Appends a message once the link has capacity for it. Its deadline begins then.
pub(crate) fn append_in_turn<'a>(
    outgoing: &'a Arc<Flow>,
    n_bytes: usize,
    append: impl Future<Output = Result<u64, BrokerError>> + Send + 'a,
) -> BoxFuture<'a, Result<u64, BrokerFailure>> {
    let append = with_deadline(append);
    if !is_bulk(n_bytes) {
        return append;
    }
    Box::pin(async move {
        let reservation = outgoing.reserve(n_bytes).await;
        let appended = append.await;
        reservation.end_with(&appended);
        appended
    })
}

/// The numbers of the names that consist of this prefix and a number, in ascending order.
pub(crate) fn numbers_after<'a>(prefix: &str, names: impl Iterator<Item = &'a str>) -> Vec<u16> {
    let mut numbers: Vec<u16> =
        names.filter_map(|name| name.strip_prefix(prefix)?.parse().ok()).collect();
    numbers.sort_unstable();
    numbers
}

/// One warning for all streams or topics with too few replicas. Each comes with its name and its number of replicas.
pub(crate) fn replicas_warning<'a>(
    places: impl Iterator<Item = (&'a str, usize)>,
    remedy: &str,
) -> Option<String> {
    let fragile = places.filter(|(_, n_replicas)| *n_replicas < REPLICAS_FOR_MAJORITY);
    let (name, n_replicas) = fragile.min_by_key(|(_, n_replicas)| *n_replicas)?;
    Some(format!(
        "The channels between the cells do not survive the loss of a server of the broker, because they have fewer \
         than {REPLICAS_FOR_MAJORITY} replicas: {name} has {n_replicas}. {remedy}"
    ))
}
