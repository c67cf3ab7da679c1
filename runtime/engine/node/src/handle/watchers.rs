//! Waits for a watcher's next updates, at whichever cell owns its key.

use std::sync::Arc;
use std::time::Duration;

use tidings_actors::cluster::{ReadStateError, StoreQuery, StoreReading, WatchQuery};
use tidings_types::cell::Channel;
use tidings_types::id::GroupId;
use tidings_types::watch::Update;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::handle::NodeHandle;
use crate::handle::cell_calls::CellCall;
use crate::handle::cell_rpcs::WatchAtOwner;
use crate::handle::parts::ServerParts;
use crate::storage::keyed_state::Lookup;

/// How long the owner holds another cell's call. That cell does not tell it when a watcher leaves.
const CELL_WAIT: Duration = Duration::from_secs(1);
/// The least time between two calls of one watcher that bring nothing. A busy owner answers at once.
const CELL_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl NodeHandle {
    /// Like [`ProcessHandle::watch`](tidings_actors::process::ProcessHandle::watch), without asking the leader. It is for
    /// a watcher whose position came from this node, whose store never goes back.
    ///
    /// # Errors
    /// See [`ReadStateError`].
    pub async fn watch_again(
        &self,
        query: WatchQuery,
        wait: Duration,
    ) -> Result<Vec<Update>, ReadStateError> {
        self.parts.next_updates(query, wait).await
    }
}

impl ServerParts {
    /// The group with this name, without a message to the PubSub actor: one write may wake thousands of watchers.
    fn stateful_group(&self, query: &WatchQuery) -> Option<GroupId> {
        self.catalog.topics.id(&query.group.timer_topic().ok()?)?;
        self.catalog.groups.id_of(&query.group)
    }

    /// The next updates, or none after `wait`.
    pub(super) async fn next_updates(
        &self,
        query: WatchQuery,
        wait: Duration,
    ) -> Result<Vec<Update>, ReadStateError> {
        let deadline = Instant::now() + wait;
        let group = self.stateful_group(&query).ok_or(ReadStateError::NotStateful)?;
        let mut subscription = self.watched_keys.subscribe(group, &query.key);
        let read = Arc::new(StoreQuery::Updates(query.clone()));
        loop {
            let found = Lookup { group, query: Arc::clone(&read) }.read(&self.storage).await?;
            // After the read, because a partition that leaves takes its rows along.
            if let Some(partition) = self.foreign_partition(&read).await? {
                return Box::pin(self.watch_foreign_key(partition, query, deadline)).await;
            }
            let StoreReading::Updates(updates) = found.result? else {
                unreachable!("a reading has the variant of its query")
            };
            // A partition may have arrived since the read, which then saw only a part of its rows.
            if !updates.is_empty() && self.catalog.cell.borrow().is_some() {
                return Box::pin(self.read_at_owner(read)).await?.into_updates();
            }
            if !updates.is_empty() || timeout_at(deadline, subscription.written()).await.is_err() {
                return Ok(updates);
            }
        }
    }

    async fn watch_foreign_key(
        &self,
        partition: u16,
        query: WatchQuery,
        deadline: Instant,
    ) -> Result<Vec<Update>, ReadStateError> {
        let started = Instant::now();
        let turns = &self.cell.foreign_watches;
        let Ok(turn) = timeout_at(deadline, turns.acquire()).await else { return Ok(Vec::new()) };
        let turn = turn.expect("the semaphore is never closed");
        // A held call would keep the other watchers from their turn.
        let is_held = turns.available_permits() > 0 && started < deadline;
        let call = CellCall::repeatable(Channel::Partition(partition));
        let reply = self.call_cell(call, &WatchAtOwner { query, is_held }).await;
        drop(turn);
        let updates = reply.map_err(|error| ReadStateError::OwnerUnavailable {
            partition,
            reason: error.reason,
        })??;
        if updates.is_empty() {
            sleep_until(deadline.min(started + CELL_POLL_INTERVAL)).await;
        }
        Ok(updates)
    }

    /// Serves [`WatchAtOwner`].
    pub(super) async fn watch_for_cell(
        &self,
        WatchAtOwner { query, is_held }: WatchAtOwner,
    ) -> Result<Vec<Update>, ReadStateError> {
        let turn = self.cell.held_waits.try_acquire();
        let wait = if is_held && turn.is_ok() { CELL_WAIT } else { Duration::ZERO };
        self.next_updates(query, wait).await
    }
}
