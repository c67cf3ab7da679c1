//! Reads of state and waits for events, at whichever cell owns their key.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::cluster::{
    EntryQuery, Goal, KeyState, KeysQuery, KeysReading, ReadStateError, StoreQuery, StoreReading,
    Wait, WaitEnd,
};
use tidings_actors::error::CallError;
use tidings_state_machine::StateMachine;
use tidings_types::answer::Answer;
use tidings_types::cell::Channel;
use tidings_types::limits::{STORE_PAGE_BYTES_MAX, STORE_PAGE_ITEMS_MAX};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tidings_types::ownership::CellFilter;
use tidings_types::store::successor;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::error::ReadError;
use crate::handle::cell_calls::CellCall;
use crate::handle::cell_pages::{CellPage, Listed, SortedPage};
use crate::handle::cell_rpcs::{AwaitSettled, ListKeys, NamedEvent};
use crate::handle::parts::ServerParts;
use crate::replica::ToReplica;
use crate::storage::keyed_state::Lookup;
use crate::storage::reader::StoredEvent;

/// How long the owner holds the wait of another cell. That cell does not tell it when a caller gives up.
const WAIT_HELD_MAX: Duration = Duration::from_secs(1);
/// The pause before the owner is asked again.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(100);

impl ServerParts {
    /// Whether the cells divide the keys of a topic. It only reads memory.
    pub(super) fn is_shared(&self, topic: &TopicName) -> bool {
        self.catalog.cell.borrow().as_ref().is_some_and(|it| it.topics.contains(topic))
    }

    /// The name of an event, unless the groups of this cell handle it at this position.
    pub(super) async fn name_if_foreign(
        &self,
        stored: StoredEvent,
    ) -> Result<Option<NamedEvent>, CallError> {
        self.replica.read_state(move |state| NamedEvent::unless_handled_here(state, &stored)).await
    }

    /// Reads the store of the cell that owns the key of a query. This node must be up to date.
    pub(super) async fn read_at_owner(
        &self,
        query: Arc<StoreQuery>,
    ) -> Result<StoreReading, ReadStateError> {
        if let StoreQuery::Keys(keys) = &*query
            && self.is_spread_over_cells(&keys.group).await.map_err(ReadStateError::unavailable)?
        {
            return Box::pin(self.keys_of_all_cells(keys.clone())).await.map(StoreReading::Keys);
        }
        let partition = match self.foreign_partition(&query).await? {
            Some(partition) => partition,
            None => {
                let reading = self.read_here(Arc::clone(&query)).await;
                // A partition that has left meanwhile has taken its rows along.
                let Some(partition) = self.foreign_partition(&query).await? else { return reading };
                partition
            }
        };
        let call = CellCall::repeatable(Channel::Partition(partition));
        self.call_cell(call, &*query).await.unwrap_or_else(|error| {
            Err(ReadStateError::OwnerUnavailable { partition, reason: error.reason })
        })
    }

    pub(super) async fn read_here(
        &self,
        query: Arc<StoreQuery>,
    ) -> Result<StoreReading, ReadStateError> {
        let lookup = self.replica.read_state(|state| Lookup::resolve(query, state)).await;
        lookup.map_err(ReadStateError::unavailable)??.read(&self.storage).await?.result
    }

    async fn keys_of_all_cells(&self, query: KeysQuery) -> Result<KeysReading, ReadStateError> {
        let limit = STORE_PAGE_ITEMS_MAX.min(query.limit);
        let own = self.own_keys(query.clone()).await?;
        let page = self.page_of_all_cells(own, &ListKeys(query), limit).await;
        let page = page.map_err(ReadStateError::unavailable)??;
        let mut reading = KeysReading { keys: Vec::new(), has_more: page.next.is_some() };
        let mut n_bytes = 0;
        for Listed { item, .. } in page.items {
            if n_bytes > STORE_PAGE_BYTES_MAX {
                reading.has_more = true;
                break;
            }
            n_bytes += item.key.len() + item.state.as_ref().map_or(0, |(_, json)| json.len());
            reading.keys.push(item);
        }
        Ok(reading)
    }

    /// This cell's part of a page of keys. It is empty only at the end of the listing, because the last key is the cursor.
    pub(super) async fn own_keys(
        &self,
        mut query: KeysQuery,
    ) -> Result<CellPage<KeyState>, ReadStateError> {
        loop {
            let mut last_key = None;
            let read = async {
                let reading = match self.read_here(Arc::new(StoreQuery::Keys(query.clone()))).await
                {
                    Ok(StoreReading::Keys(reading)) => reading,
                    // The service has not started in this cell yet.
                    Err(ReadStateError::NotStateful) => KeysReading::default(),
                    Err(error) => return Err(error),
                    Ok(_) => unreachable!("a reading has the variant of its query"),
                };
                last_key =
                    reading.keys.last().filter(|_| reading.has_more).map(|it| it.key.clone());
                let next = last_key.as_ref().map(|key| successor(key.as_bytes()));
                let items = reading.keys.into_iter().map(|item| {
                    let key = Bytes::from(item.key.clone());
                    Listed { position: key.clone(), key, item }
                });
                Ok(SortedPage { items: items.collect(), next })
            };
            let page = self.cell_page(read).await.map_err(ReadStateError::unavailable)??;
            if last_key.is_none() || !page.is_empty() {
                return Ok(page);
            }
            query.after = last_key;
        }
    }

    /// The partition of the key of a query, if another cell has its state.
    pub(super) async fn foreign_partition(
        &self,
        query: &Arc<StoreQuery>,
    ) -> Result<Option<u16>, ReadStateError> {
        if self.catalog.cell.borrow().is_none() {
            return Ok(None);
        }
        let query = Arc::clone(query);
        let find = move |state: &StateMachine| {
            let key = match &*query {
                StoreQuery::Key(query) | StoreQuery::PastState(query, _) => query.key.as_bytes(),
                StoreQuery::Changes(query) => query.key.as_bytes(),
                StoreQuery::Updates(query) => query.key.as_bytes(),
                StoreQuery::Entries(EntryQuery { key, expected: None, .. }) => key,
                // A handler reads the key that was delivered to it, which can come from a topic of this cell alone.
                StoreQuery::Entries(_) | StoreQuery::Keys(_) | StoreQuery::Answers(..) => {
                    return None;
                }
            };
            Some(
                state
                    .cells()
                    .check_key(state.groups().stateful(query.group())?, key)
                    .err()?
                    .partition,
            )
        };
        self.replica.read_state(find).await.map_err(ReadStateError::unavailable)
    }

    /// See [`Cluster::wait`](tidings_actors::cluster::Cluster::wait).
    pub(super) async fn wait_at_owner(&self, wait: Wait) -> Result<WaitEnd, CallError> {
        let offset = match wait.goal {
            Goal::Settled(offset) if self.is_shared(&wait.topic) => offset,
            // The answer to a request comes back by itself.
            Goal::Answered { .. } => return self.wait_for_answer(wait).await,
            _ => return self.wait_here(wait).await,
        };
        if wait.group.owner().is_some() {
            return self.wait_for_read_model(wait, offset).await;
        }
        let event = match self.foreign_event(&wait.topic, offset).await? {
            Some(event) => event,
            None => {
                let end = self.wait_here(wait.clone()).await?;
                // An event is also settled here when it moves away with its partition.
                let Some(event) = self.foreign_event(&wait.topic, offset).await? else {
                    return Ok(end);
                };
                event
            }
        };
        let call = CellCall::repeatable(Channel::Partition(event.partition));
        let rpc = AwaitSettled { group: wait.group, event };
        loop {
            if let Ok(Some(end)) = self.call_cell(call, &rpc).await {
                return Ok(end);
            }
            sleep(ASK_AGAIN_AFTER).await;
        }
    }

    async fn wait_for_answer(&self, wait: Wait) -> Result<WaitEnd, CallError> {
        let end = self.wait_here(wait.clone()).await?;
        if end != WaitEnd::Answered(Answer::Unavailable) {
            return Ok(end);
        }
        // Boxed, because it is rare, and the futures of other callers should stay small.
        Ok(Box::pin(self.answer_from_run(wait)).await.map_or(end, WaitEnd::Answered))
    }

    /// A read model gets the event at an offset either there, or later from the mirror.
    async fn wait_for_read_model(&self, wait: Wait, offset: Offset) -> Result<WaitEnd, CallError> {
        let end = self.wait_here(wait.clone()).await?;
        let stored = self.stored_event(&wait.topic, offset).await;
        let Some(wanted) = stored.filter(|_| end == WaitEnd::Reached) else { return Ok(end) };
        let mut changes = self.cell.changes.subscribe();
        let mut next = offset;
        loop {
            changes.mark_unchanged();
            let ownership =
                self.replica.read_state(|state| state.cells().ownership().cloned()).await?;
            let Some(ownership) = ownership else { return Ok(end) };
            let filter = CellFilter { ownership, is_for_read_model: true };
            let from = next;
            let find = |StoredEvent { offset, place, event, .. }| {
                next = offset.next();
                let is_same = event.id() == wanted.event.id() && event.key() == wanted.event.key();
                (is_same && filter.accepts(&event, place)).then_some(offset)
            };
            let found = self.reader().scan(wanted.topic, from, find).await;
            if let Ok(Some(offset)) = found {
                return self.wait_here(Wait { goal: Goal::Settled(offset), ..wait }).await;
            }
            _ = timeout(ASK_AGAIN_AFTER, changes.changed()).await;
        }
    }

    pub(super) async fn wait_here(&self, wait: Wait) -> Result<WaitEnd, CallError> {
        let (port, ended) = oneshot::channel();
        self.replica.address.send(ToReplica::WaitForGroup(wait, port.into()))?;
        ended.await.map_err(|_| CallError::Stopped)
    }

    /// The event at a position, unless it is handled there or the log does not have it.
    async fn foreign_event(
        &self,
        topic: &TopicName,
        offset: Offset,
    ) -> Result<Option<NamedEvent>, CallError> {
        let mut stored = self.stored_event(topic, offset).await;
        if stored.is_none() && self.replica.catch_up().await.is_ok() {
            stored = self.stored_event(topic, offset).await;
        }
        let Some(stored) = stored else { return Ok(None) };
        self.name_if_foreign(stored).await
    }

    /// `None` if the log has no such event. A failed read is repeated until the caller gives up.
    pub(super) async fn stored_event(
        &self,
        topic: &TopicName,
        offset: Offset,
    ) -> Option<StoredEvent> {
        let name = topic.clone();
        let topic = self.replica.read_state(move |state| state.topic_id(&name)).await.ok()??;
        loop {
            match self.reader().stored_event_at(topic, offset).await {
                Err(ReadError::Log { .. } | ReadError::OutOfDescriptors) => {
                    sleep(ASK_AGAIN_AFTER).await;
                }
                result => return result.ok()?,
            }
        }
    }

    /// Waits a short time until a group has settled the event of another cell. `None` if it has not.
    pub(super) async fn wait_for_cell(
        &self,
        group: GroupName,
        event: NamedEvent,
    ) -> Option<WaitEnd> {
        let topic = event.topic.clone();
        let mut wait = Wait { group, topic, goal: Goal::Subscribed };
        if self.wait_here(wait.clone()).await.ok()? == WaitEnd::NotSubscribed {
            return Some(WaitEnd::NotSubscribed);
        }
        // The search finds every unsettled event.
        let Some(offset) = self.offset_of_named(&wait.group, event).await.ok()? else {
            return Some(WaitEnd::Reached);
        };
        wait.goal = Goal::Settled(offset);
        let turn = self.cell.held_waits.try_acquire();
        let held_max = if turn.is_ok() { WAIT_HELD_MAX } else { ASK_AGAIN_AFTER };
        timeout(held_max, self.wait_here(wait)).await.ok()?.ok()
    }
}
