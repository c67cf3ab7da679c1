//! What the link of a cell needs of its cluster. The leading node implements it, and so does the simulator.

use std::any::Any;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use thiserror::Error;
use tidings_log::Block;
use tidings_state_machine::StateMachine;
use tidings_store::{Page, Read};
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::TopicId;
use tidings_types::layout::command::Command;
use tidings_types::offset::Offset;
use tidings_types::store::{KeyRange, Table};
use tokio::sync::{oneshot, watch};

/// A query of the replicated state. The node does nothing else meanwhile, so it must be fast.
pub type Query = Box<dyn FnOnce(&StateMachine) + Send>;

/// Why the cluster has not done something.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum HostError {
    /// The log has refused a command, and nothing was changed.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// Retention has deleted the events.
    #[error("retention has deleted the events")]
    Trimmed,
    /// Any other failure. A command may have been applied, or may still be applied later.
    #[error("{0}")]
    Unavailable(String),
}

/// The cluster of a cell, as its leader sees it. Each method has a deadline.
pub trait Host: Send + Sync + 'static {
    /// Runs a query on the applied state. [`read`] is easier to use.
    fn inspect(&self, query: Query) -> BoxFuture<'_, Result<(), HostError>>;

    /// Waits until everything that was committed before the call is applied.
    fn catch_up(&self) -> BoxFuture<'_, Result<(), HostError>>;

    /// Commits a command, and returns its result when it is applied. It is refused if its events have no capacity.
    fn run(&self, command: Command) -> BoxFuture<'_, Result<CommandReply, HostError>>;

    /// The applied events of a topic, about `bytes_max` of them. The first block contains the offset `from`; there is
    /// none at the end of the topic.
    fn read_events(
        &self,
        topic: TopicId,
        from: Offset,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Vec<Block>, HostError>>;

    /// The first rows of a range, as [`Store::scan`](tidings_store::Store::scan) returns them.
    fn read_rows(
        &self,
        table: Table,
        keys: KeyRange,
        n_rows_max: usize,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Read<Page>, HostError>>;

    /// The values of some keys, as [`Store::get`](tidings_store::Store::get) returns them.
    fn get_rows(
        &self,
        table: Table,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Vec<Option<Bytes>>, HostError>>;

    /// The free bytes of the disk beyond its reserve.
    fn spare_bytes(&self) -> u64;

    /// Is notified after each applied entry that has added events to a shared topic, or has the effect `CellChanged`,
    /// `Erased`, `GroupChanged` or `GroupRemoved`.
    fn changes(&self) -> watch::Receiver<()>;

    /// Answers the [call](crate::link::CellLink::call) of a cell. `None` if the call is for a partition that this cell no
    /// longer owns.
    fn answer(&self, call: Bytes) -> BoxFuture<'_, Option<Bytes>>;

    /// The wall time in milliseconds since 1970.
    fn wall_ms(&self) -> u64;
}

/// Runs a query on the applied state, and returns its result.
///
/// # Errors
/// If the node has stopped or does not answer.
pub async fn read<T: Send + 'static>(
    host: &dyn Host,
    query: impl FnOnce(&StateMachine) -> T + Send + 'static,
) -> Result<T, HostError> {
    // One channel type serves all queries, which keeps the build small.
    let (sender, receiver) = oneshot::channel::<Box<dyn Any + Send>>();
    host.inspect(Box::new(move |state| _ = sender.send(Box::new(query(state))))).await?;
    let Ok(value) = receiver.await else {
        return Err(HostError::Unavailable("the node has stopped".to_owned()));
    };
    Ok(*value.downcast().expect("the query returns a `T`"))
}
