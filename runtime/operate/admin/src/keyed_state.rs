//! Keyed state: read, list, set and remove the state of keys.
//!
//! Among cells, the owner of a key answers for it, and gets the `audit` record of a change. Lists cover all cells.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::error::{CallError, CommandError};
use tidings_actors::messages::rpc::Rpc;
use tidings_api::{
    AskInfo, AuditRecord, KeyStateInfo, StateEditInfo, TimerInfo, TimerState, json, time_text,
};
use tidings_node::error::ReadError;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::cell_calls::CellCall;
use tidings_node::handle::cell_pages::{CellPage, Listed, SortedPage};
use tidings_node::handle::control::Control;
use tidings_node::storage::reader::EventReader;
use tidings_node_core::StateEdit;
use tidings_state_machine::{
    EventState, GroupView, LISTED_ASKS_MAX, OpenAsk, OpenAsks, StateMachine,
};
use tidings_store::Page;
use tidings_types::effect::Refused;
use tidings_types::id::GroupId;
use tidings_types::layout::records::only_event;
use tidings_types::layout::row::{Row, RowTimer, row_bytes};
use tidings_types::limits::{KEY_BYTES_MAX, STATE_BYTES_MAX};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tidings_types::store::{KeyRange, Table, successor};
use tidings_types::timer::FiredTimer;

use crate::admin::{Admin, unreadable};
use crate::error::{FindError, StateError};
use crate::rpcs::cells::{ListStates, ListTimers, ReadState, RemoveState, SetState, StateQuery};

/// How long a read waits until the group has settled an event.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The target size of a page. A page ends with the row that passes this size.
const PAGE_BYTES: usize = 1 << 20;
/// The size with which an ask counts on a page.
const ASK_BYTES: usize = 256;
/// Timers that one page searches for a prefix.
const SEARCHED_TIMERS_MAX: usize = 10_000;
/// Chunks of dead letters that are searched for a key's overdue timers.
const SEARCHED_CHUNKS_MAX: usize = 10;

/// An event that a group must have settled before a caller gets its response.
#[derive(Clone, Debug)]
pub struct AwaitedEvent {
    pub topic: TopicName,
    pub offset: Offset,
}

/// Reads and edits keyed state.
#[derive(Clone, Copy)]
pub struct KeyedStates<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reader: &'a EventReader,
    control: &'a Control,
}

impl Admin {
    pub const fn keyed_states(&self) -> KeyedStates<'_> {
        KeyedStates { admin: self, node: &self.node, reader: &self.reader, control: &self.control }
    }
}

impl KeyedStates<'_> {
    /// The state, the timers and the maps of a key. With `after`, it first waits until the group has settled that event.
    /// Its asks and its timers' states come only on request, because their search holds up the node's other work.
    ///
    /// # Errors
    /// If the group is not stateful, the key has none of these, the group does not read the event or has
    /// not settled it after 3 s, or the store cannot be read.
    pub async fn get(
        self,
        name: &GroupName,
        key: &str,
        after: Option<AwaitedEvent>,
        with_asks: bool,
    ) -> Result<KeyStateInfo, StateError> {
        checked_key(key)?;
        if let Some(AwaitedEvent { topic, offset }) = after {
            self.wait_until_settled(&self.find_stateful(name).await?, topic, offset).await?;
        }
        let here = self.get_here(name, key, with_asks).await;
        let rpc = ReadState { group: name.clone(), key: key.into(), with_asks };
        self.admin.cells().or_call_owner(here, CellCall::repeatable, &rpc).await
    }

    /// Waits until any group, also one without a state, has settled an event.
    ///
    /// # Errors
    /// If the group does not exist, does not read the event, or has not settled it after 3 s.
    pub async fn wait_for_event(
        self,
        name: &GroupName,
        event: AwaitedEvent,
    ) -> Result<(), StateError> {
        self.wait_until_settled(&self.admin.groups().find(name).await?, event.topic, event.offset)
            .await
    }

    pub(crate) async fn get_here(
        self,
        name: &GroupName,
        key: &str,
        with_asks: bool,
    ) -> Result<KeyStateInfo, StateError> {
        let bytes = checked_key(key)?;
        let id = self.find_stateful(name).await?.id;
        let row = self.state_row(id, bytes.clone()).await?;
        let asks = if with_asks {
            let keys = KeyRange { end: Some(successor(&bytes)), start: bytes };
            self.search_asks(id, keys, 1).await?.into_values().next().unwrap_or_default()
        } else {
            Vec::new()
        };
        // After the read, because a partition that leaves takes its rows along.
        self.check_owner(id, key).await?;
        if row.is_none() && asks.is_empty() {
            return Err(no_state(name, key));
        }
        let mut info = key_info(key.as_bytes(), row.unwrap_or_default(), asks);
        if with_asks {
            self.add_timer_states(id, name, &mut info.timers).await?;
        }
        Ok(info)
    }

    /// Marks the timers whose time has passed. A timer stays in its row until its handler succeeds.
    async fn add_timer_states(
        self,
        group: GroupId,
        name: &GroupName,
        timers: &mut [TimerInfo],
    ) -> Result<(), FindError> {
        // These texts sort like their times.
        let now = time_text(self.node.wall_ms());
        let mut overdue: Vec<_> = timers.iter_mut().filter(|timer| timer.due_at < now).collect();
        if overdue.is_empty() {
            return Ok(());
        }
        let dead_letters = self.admin.dead_letters();
        let scope = dead_letters.scope_of(group, name.timer_topic().ok()).await?;
        let mut after = None;
        for _ in 0..SEARCHED_CHUNKS_MAX {
            let chunk = dead_letters.read_chunk(group, &scope, after).await?;
            for event in chunk.rows.into_iter().filter_map(|row| only_event(row.records)) {
                let Ok(fired) = serde_json::from_slice::<FiredTimer>(event.payload()) else {
                    continue;
                };
                let dead = TimerInfo::new(event.key(), fired.into());
                for timer in overdue.extract_if(.., |timer| **timer == dead) {
                    timer.state = Some(TimerState::Dead);
                }
            }
            after = chunk.next;
            if after.is_none() || overdue.is_empty() {
                break;
            }
        }
        for timer in overdue {
            timer.state = Some(TimerState::Overdue);
        }
        Ok(())
    }

    /// The oldest open asks of the first keys in a range. The search runs on blocking threads, so that it does not hold up
    /// the replica.
    async fn search_asks(
        self,
        group: GroupId,
        keys: KeyRange,
        n_keys_max: usize,
    ) -> Result<BTreeMap<Bytes, Vec<OpenAsk>>, FindError> {
        let snapshot =
            move |state: &StateMachine| (state.asks().open(), state.asks().spilled(Some(group)));
        let (asks, spilled) = self.node.read_state(snapshot).await?;
        let range = keys.clone();
        let found = self.node.core().spawn_blocking(move || asks.by_key(group, &range, n_keys_max));
        let found = found.await.map_err(|_| CallError::Stopped)?;
        let merge = move |found: &mut BTreeMap<Bytes, Vec<OpenAsk>>, page: &OpenAsks| {
            for (key, asks) in page.by_key(group, &keys, n_keys_max) {
                let listed = found.entry(key).or_default();
                listed.extend(asks);
                listed.sort_by_key(|open| open.ask);
                listed.truncate(LISTED_ASKS_MAX);
                if found.len() > n_keys_max {
                    found.pop_last();
                }
            }
        };
        let (found, _) = self.reader.search_spilled_asks(spilled, found, merge).await?;
        Ok(found)
    }

    /// A page of keys with their states, in the order of their bytes.
    ///
    /// # Errors
    /// If the group is not stateful, the store cannot be read, or a cell with some of its keys does not answer.
    pub async fn list(
        self,
        name: &GroupName,
        query: StateQuery,
    ) -> Result<SortedPage<KeyStateInfo>, StateError> {
        let rpc = ListStates { group: name.clone(), query: query.clone() };
        self.of_all_cells(name, &rpc.query, Box::pin(self.list_here(name, query)), &rpc).await
    }

    /// A page of the timers that have not fired, the next timer first. With a prefix, a page can be short or empty before
    /// the last one.
    ///
    /// # Errors
    /// As [`Self::list`].
    pub async fn timers(
        self,
        name: &GroupName,
        query: StateQuery,
    ) -> Result<SortedPage<TimerInfo>, StateError> {
        let rpc = ListTimers { group: name.clone(), query: query.clone() };
        self.of_all_cells(name, &rpc.query, Box::pin(self.timers_here(name, query)), &rpc).await
    }

    /// Runs a read here, and adds the pages of the other cells if they have keys of the group.
    async fn of_all_cells<T>(
        self,
        name: &GroupName,
        query: &StateQuery,
        here: impl Future<Output = Result<SortedPage<T>, StateError>>,
        rpc: &impl Rpc<Reply = Result<CellPage<T>, StateError>>,
    ) -> Result<SortedPage<T>, StateError> {
        if query.this_cell
            || !self.node.is_spread_over_cells(name).await.map_err(FindError::from)?
        {
            return here.await;
        }
        let own = self.cell_page(here).await?;
        self.node.page_of_all_cells(own, rpc, query.limit).await.map_err(FindError::Cell)?
    }

    /// This cell's part of a listing. It is empty if the service has not started here yet.
    pub(crate) async fn cell_page<T>(
        self,
        here: impl Future<Output = Result<SortedPage<T>, StateError>>,
    ) -> Result<CellPage<T>, StateError> {
        let read = async {
            match here.await {
                Err(StateError::Find(FindError::NotFound { .. })) => Ok(SortedPage::EMPTY),
                page => page,
            }
        };
        self.node.cell_page(read).await.map_err(FindError::from)?
    }

    pub(crate) async fn list_here(
        self,
        name: &GroupName,
        StateQuery { prefix, cursor, limit, with_asks, .. }: StateQuery,
    ) -> Result<SortedPage<KeyStateInfo>, StateError> {
        let group = self.find_stateful(name).await?.id;
        let end = end_of_prefix(&prefix);
        let start = cursor.max(prefix);
        if end.as_ref().is_some_and(|end| *end <= start) {
            return Ok(SortedPage::EMPTY);
        }
        let range = KeyRange { start, end };
        let Page { rows, mut has_more } =
            self.scan(Table::State(group), range.clone(), limit).await?;
        // The keys after a full page of rows belong to the next page.
        let end = rows.last().filter(|_| has_more).map(|(key, _)| successor(key)).or(range.end);
        let range = KeyRange { start: range.start, end };
        let mut asks = if with_asks {
            self.search_asks(group, range, limit + 1).await?
        } else {
            BTreeMap::new()
        };
        let mut rows: BTreeMap<_, _> =
            rows.into_iter().map(|(key, row)| (key, Some(row))).collect();
        for key in asks.keys() {
            rows.entry(key.clone()).or_default();
        }
        // The store has counted the compressed sizes.
        let mut n_bytes = 0;
        let mut keys = Vec::new();
        for (key, row) in rows {
            if keys.len() == limit || n_bytes >= PAGE_BYTES {
                has_more = true;
                break;
            }
            let asks = asks.remove(&key).unwrap_or_default();
            n_bytes += row.as_deref().map_or(0, row_bytes) + asks.len() * ASK_BYTES;
            let row = row.map(Row::parse).transpose().map_err(unreadable)?;
            let item = key_info(&key, row.unwrap_or_default(), asks);
            keys.push(Listed { position: key.clone(), key, item });
        }
        if with_asks && let [only] = keys.as_mut_slice() {
            self.add_timer_states(group, name, &mut only.item.timers).await?;
        }
        let next = keys.last().filter(|_| has_more).map(|last| successor(&last.key));
        Ok(SortedPage { items: keys, next })
    }

    pub(crate) async fn timers_here(
        self,
        name: &GroupName,
        StateQuery { prefix, cursor, limit, .. }: StateQuery,
    ) -> Result<SortedPage<TimerInfo>, StateError> {
        let table = Table::Timers(self.find_stateful(name).await?.id);
        let n_rows_max = if prefix.is_empty() { limit } else { SEARCHED_TIMERS_MAX };
        let keys = KeyRange { start: cursor, end: None };
        let Page { rows, has_more } = self.scan(table, keys, n_rows_max).await?;
        let cursor = rows.last().filter(|_| has_more).map(|(key, _)| successor(key));
        let mut timers = Vec::new();
        for (index_key, _) in rows {
            if timers.len() == limit {
                return Ok(SortedPage { items: timers, next: Some(index_key) });
            }
            let (timer, key) = RowTimer::parse_index_key(index_key.clone()).map_err(unreadable)?;
            if key.starts_with(&prefix) {
                let item = TimerInfo::new(&key, timer);
                timers.push(Listed { position: index_key, key, item });
            }
        }
        Ok(SortedPage { items: timers, next: cursor })
    }

    /// Replaces the state of a key with this JSON, byte for byte, and keeps its timers and entries. The default `version` is the stored
    /// version, or else 1. A handler of the key that runs meanwhile runs again. Only the leader can do this.
    ///
    /// # Errors
    /// If the key or the state is invalid, the group is not stateful, or the command fails.
    pub async fn set(
        self,
        name: &GroupName,
        key: &str,
        state: &str,
        version: Option<u32>,
        audit: Option<AuditRecord>,
    ) -> Result<StateEditInfo, StateError> {
        let here = self.set_here(name, key, state, version).await;
        let group = name.clone();
        let rpc = SetState { group, key: key.into(), state: state.into(), version, audit };
        self.admin.cells().or_call_owner(here, CellCall::once, &rpc).await
    }

    pub(crate) async fn set_here(
        self,
        name: &GroupName,
        key: &str,
        state: &str,
        version: Option<u32>,
    ) -> Result<StateEditInfo, StateError> {
        let bytes = checked_key(key)?;
        if state.len() > STATE_BYTES_MAX {
            return Err(StateError::TooLarge { n_bytes: state.len() });
        }
        json::check(state).map_err(|error| StateError::BadJson { reason: error.to_string() })?;
        let group = self.find_stateful(name).await?.id;
        self.check_owner(group, key).await?;
        let stored = self.state_row(group, bytes.clone()).await?.filter(|it| !it.state.is_empty());
        let version = version.or_else(|| stored.map(|row| row.version)).unwrap_or(1);
        let edit = StateEdit {
            key: bytes,
            state: Some((version, state.to_owned().into())),
            is_erasure: false,
        };
        let existed = self.control.edit_state(group, edit).await.map_err(FindError::from)?;
        Ok(StateEditInfo { key: key.to_owned(), version: Some(version), existed })
    }

    /// Removes the state, the timers and the entries of a key. Its asks stay. Only the leader can do this.
    ///
    /// # Errors
    /// If the group is not stateful, the key has neither state nor timers, or the command fails.
    pub async fn remove(
        self,
        name: &GroupName,
        key: &str,
        audit: Option<AuditRecord>,
    ) -> Result<StateEditInfo, StateError> {
        let here = self.remove_here(name, key).await;
        let rpc = RemoveState { group: name.clone(), key: key.into(), audit };
        self.admin.cells().or_call_owner(here, CellCall::once, &rpc).await
    }

    pub(crate) async fn remove_here(
        self,
        name: &GroupName,
        key: &str,
    ) -> Result<StateEditInfo, StateError> {
        let edit = StateEdit { key: checked_key(key)?, state: None, is_erasure: false };
        let group = self.find_stateful(name).await?.id;
        self.check_owner(group, key).await?;
        let existed = self.control.edit_state(group, edit).await.map_err(FindError::from)?;
        let removed = StateEditInfo { key: key.to_owned(), version: None, existed };
        existed.then_some(removed).ok_or_else(|| no_state(name, key))
    }

    /// Fails if another cell has the state of the key.
    pub(crate) async fn check_owner(self, group: GroupId, key: &str) -> Result<(), FindError> {
        let key = key.to_owned();
        let checked =
            self.node.read_state(move |state| state.cells().check_key(group, key.as_bytes()));
        Ok(checked.await?.map_err(|it| CommandError::Refused(Refused::ForeignKey(it)))?)
    }

    async fn find_stateful(self, name: &GroupName) -> Result<GroupView, StateError> {
        let group =
            Some(self.admin.groups().find(name).await?).filter(|group| group.state.is_some());
        group.ok_or_else(|| StateError::NotStateful { group: name.to_string() })
    }

    async fn wait_until_settled(
        self,
        group: &GroupView,
        topic: TopicName,
        offset: Offset,
    ) -> Result<(), StateError> {
        let id = group.id;
        let name = &group.name;
        let read = topic.clone();
        let event = format!("{topic}@{}", offset.get());
        let exists = self.node.read_state(move |state: &StateMachine| {
            let topic = state.topic_id(&read);
            topic.is_some_and(|topic| {
                state.subscriptions().event_state(id, topic, offset) != EventState::Unknown
            })
        });
        if !exists.await.map_err(FindError::from)? {
            let what = format!("event {event} in the topics of service {name}");
            return Err(FindError::NotFound { what }.into());
        }
        let waited_max = SETTLE_TIMEOUT;
        let settled = self.node.wait_until_settled(name, topic, offset, waited_max).await;
        settled.map_err(|_| StateError::NotSettled { group: name.to_string(), event, waited_max })
    }

    pub(crate) async fn state_row(
        self,
        group: GroupId,
        key: Bytes,
    ) -> Result<Option<Row>, ReadError> {
        self.reader
            .read_store(move |store| {
                let rows = store.get(Table::State(group), &[key]).map_err(unreadable)?.value;
                rows.into_iter().flatten().next().map(Row::parse).transpose().map_err(unreadable)
            })
            .await
    }

    async fn scan(self, table: Table, keys: KeyRange, limit: usize) -> Result<Page, ReadError> {
        self.reader
            .read_store(move |store| {
                Ok(store.scan(table, &keys, limit, PAGE_BYTES).map_err(unreadable)?.value)
            })
            .await
    }
}

fn key_info(key: &[u8], row: Row, asks: Vec<OpenAsk>) -> KeyStateInfo {
    let ask_info = |ask: OpenAsk| AskInfo {
        id: ask.ask,
        request_type: ask.request_type,
        caused_by: ask.cause_id,
        requests: ask.n_requests,
        answered: ask.n_answered,
        deadline: time_text(ask.deadline_ms),
        has_ended: ask.has_ended,
        waits_for: ask.awaited_groups.iter().map(ToString::to_string).collect(),
    };
    KeyStateInfo { asks: asks.into_iter().map(ask_info).collect(), ..KeyStateInfo::new(key, row) }
}

pub(crate) fn checked_key(key: &str) -> Result<Bytes, StateError> {
    match key.len() {
        1..=KEY_BYTES_MAX => Ok(Bytes::copy_from_slice(key.as_bytes())),
        n_bytes => Err(StateError::BadKey { n_bytes }),
    }
}

fn no_state(group: &GroupName, key: &str) -> StateError {
    FindError::NotFound { what: format!("state of key {key:?} in service {group}") }.into()
}

/// The first key after all keys that start with the prefix, if there is one.
fn end_of_prefix(prefix: &[u8]) -> Option<Bytes> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            return Some(end.into());
        }
    }
    None
}
