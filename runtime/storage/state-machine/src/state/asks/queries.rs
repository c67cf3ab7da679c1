//! Queries about open and complete asks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::ask::ANSWERS_TYPE_PREFIX;
use tidings_types::erasure::ErasureScope;
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::ask_page::PageRow;
use tidings_types::layout::complete_ask::HashedKey;
use tidings_types::layout::headers::{self, CAUSE};
use tidings_types::name::GroupName;
use tidings_types::offset::{LogIndex, TopicOffset};
use tidings_types::priority::Priority;
use tidings_types::store::{KeyRange, Table};
use tidings_types::workflow::PARENT_HEADER;

use crate::collections::chunked_map::ChunkedMap;
use crate::state::StateMachine;
use crate::state::asks::kept_ask::{EventTemplate, Item, ItemStage, KeptAsk};
use crate::state::asks::pages::{Page, PageRecords, Role};
use crate::state::requests::table::AskId;

/// The most asks that are listed for one key.
pub const LISTED_ASKS_MAX: usize = 100;

/// An ask of which not every answer is in an event yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenAsk {
    pub ask: u64,
    /// The type of its first request.
    pub request_type: String,
    /// The id of the event whose handler has asked.
    pub cause_id: String,
    pub n_requests: u32,
    /// The requests that have an answer, in time or late.
    pub n_answered: u32,
    pub deadline_ms: u64,
    /// Whether its deadline has ended it, so that further answers are late.
    pub has_ended: bool,
    /// The groups that owe an answer.
    pub awaited_groups: Vec<GroupName>,
}

/// The open work between a group and others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestTotals {
    /// The [open asks](OpenAsk) of its keys.
    pub n_open_asks: u64,
    /// The requests to the group whose handlers have taken a ticket that nobody has answered.
    pub n_open_tickets: u64,
    /// The size of the rows of its open and complete asks.
    pub ask_bytes: u64,
    /// The memory of its open asks.
    pub ask_memory_bytes: u64,
    /// The memory from which its handlers wait if they ask. Handlers that work for another ask have more.
    pub ask_memory_bytes_max: u64,
}

/// An open ask, as the leader needs it for its next event or its queued requests.
#[derive(Clone, Debug)]
pub struct AskView<'a> {
    pub ask: u64,
    pub group: GroupId,
    /// The timer topic of the group.
    pub topic: TopicId,
    pub key_hash: u64,
    /// Its event, without a payload. The time is the deadline.
    pub event: NewEvent<'a>,
    pub n_requests: u32,
    /// The requests without an answer.
    pub n_awaited: u32,
    /// `None` until it has ended. Then the numbers of the late answers that are in no event yet.
    pub late: Option<Range<u32>>,
    pub origin: Option<TopicOffset>,
    pub priority: Priority,
    items: &'a [Item],
}

impl AskView<'_> {
    /// The key that asks, and the keys that it asks.
    pub fn keys(&self) -> impl Iterator<Item = HashedKey> {
        let asker = HashedKey { topic: self.topic, hash: self.key_hash };
        self.items.iter().map(Item::key).chain([asker])
    }
}

/// A queued request of an ask.
#[derive(Clone, Debug)]
pub struct QueuedView<'a> {
    pub idx: u32,
    pub topic: TopicId,
    /// The group that is asked; `None` if it no longer reads the topic.
    pub group: Option<&'a GroupName>,
    pub key_hash: u64,
    /// The request with only its own headers, and without an id and a time.
    pub event: NewEvent<'a>,
}

/// The open asks at one moment. A search visits all of them, so it belongs on another thread than that of the replica.
#[derive(Debug)]
pub struct OpenAsks {
    asks: ChunkedMap<Arc<KeptAsk>>,
    group_names: Arc<BTreeMap<GroupId, GroupName>>,
}

/// Pages of spilled asks at one moment. A search reads them from the store.
#[derive(Debug)]
pub struct SpilledAsks {
    /// The last row of each page.
    pages: Vec<(GroupId, PageRow)>,
    group_names: Arc<BTreeMap<GroupId, GroupName>>,
}

impl SpilledAsks {
    /// The ID of the newest page; `None` if there are no pages.
    pub fn last_page(&self) -> Option<u64> {
        self.pages.last().map(|(_, row)| row.page)
    }

    /// Reads the pages with `get`, and visits the asks of each. Returns `false` if a page has left the store meanwhile.
    ///
    /// # Errors
    /// The first error of `get`.
    pub fn search<E>(
        &self,
        get: impl Fn(Table, &[Bytes]) -> Result<Vec<Option<Bytes>>, E>,
        mut visit: impl FnMut(&OpenAsks),
    ) -> Result<bool, E> {
        let mut is_complete = true;
        for &(group, last) in &self.pages {
            let keys: Vec<_> = (0..=last.idx).map(|idx| PageRow { idx, ..last }.key()).collect();
            let rows: Option<Vec<_>> = get(Table::Asks(group), &keys)?.into_iter().collect();
            let Some(records) = rows.and_then(|rows| PageRecords::decode(&rows)) else {
                is_complete = false;
                continue;
            };
            let mut asks = ChunkedMap::new();
            for ask in records.asks {
                asks.insert(ask.id, ask);
            }
            visit(&OpenAsks { asks, group_names: Arc::clone(&self.group_names) });
        }
        Ok(is_complete)
    }
}

impl OpenAsks {
    /// The oldest open asks, at most [`LISTED_ASKS_MAX`] each, for the first keys of a range that have any.
    pub fn by_key(
        &self,
        group: GroupId,
        keys: &KeyRange,
        n_keys_max: usize,
    ) -> BTreeMap<Bytes, Vec<OpenAsk>> {
        let mut found = BTreeMap::<&Bytes, Vec<&KeptAsk>>::new();
        for ask in self.iter() {
            if ask.group == group && keys.contains(&ask.event.key) {
                found.entry(&ask.event.key).or_default().push(ask);
                if found.len() > n_keys_max {
                    found.pop_last();
                }
            }
        }
        let describe = |(key, asks): (&Bytes, Vec<&KeptAsk>)| {
            let asks = asks.into_iter().map(|ask| self.describe_one(ask));
            (key.clone(), asks.take(LISTED_ASKS_MAX).collect())
        };
        found.into_iter().map(describe).collect()
    }

    /// See [`AskQueries::in_scope`].
    pub fn in_scope(&self, scope: &ErasureScope) -> BTreeMap<GroupId, usize> {
        let mut counts = BTreeMap::new();
        for ask in self.iter() {
            let n_found = if is_asker(scope, ask) { 1 } else { places_in(scope, ask).len() };
            if n_found > 0 {
                *counts.entry(ask.group).or_default() += n_found;
            }
        }
        counts
    }

    /// The events whose cancellation reaches an ask of this key.
    pub fn origins(&self, key_hash: u64) -> impl Iterator<Item = TopicOffset> {
        self.iter()
            .filter(move |ask| ask.key.hash == key_hash)
            .filter_map(KeptAsk::cancellable_origin)
    }

    fn describe_one(&self, ask: &KeptAsk) -> OpenAsk {
        let view = view_of(ask);
        let event = view.event;
        let awaited = ask.items.iter().filter(|it| it.is_awaited()).map(|it| it.group);
        let awaited = BTreeSet::from_iter(awaited).into_iter();
        let request_type = event.kind.strip_prefix(ANSWERS_TYPE_PREFIX).unwrap_or_default();
        let cause_id = headers::find(event.headers, CAUSE).unwrap_or_default();
        OpenAsk {
            ask: view.ask,
            request_type: request_type.to_owned(),
            cause_id: String::from_utf8_lossy(cause_id).into_owned(),
            n_requests: view.n_requests,
            n_answered: view.n_requests - view.n_awaited,
            deadline_ms: event.time_ms,
            has_ended: view.late.is_some(),
            awaited_groups: awaited.filter_map(|id| self.group_names.get(&id).cloned()).collect(),
        }
    }

    fn iter(&self) -> impl Iterator<Item = &KeptAsk> {
        self.asks.iter().map(|(_, ask)| Arc::as_ref(ask))
    }
}

/// Queries about open and complete asks.
#[derive(Clone, Copy, Debug)]
pub struct AskQueries<'a> {
    pub(super) state: &'a StateMachine,
}

impl StateMachine {
    pub const fn asks(&self) -> AskQueries<'_> {
        AskQueries { state: self }
    }
}

impl<'a> AskQueries<'a> {
    /// A snapshot of the open asks that are in memory. It shares that memory, so it costs little.
    pub fn open(self) -> OpenAsks {
        OpenAsks { asks: self.state.asks.records(), group_names: self.group_names() }
    }

    /// Whether the workflow ask with this token has a request for `key` that is not yet in the log.
    pub fn has_queued_child(self, token: &str, key: &[u8]) -> bool {
        let asks = &self.state.asks;
        asks.with_queue.iter().filter_map(|(id, _)| asks.get(id)).any(|ask| {
            let parent = ask.queue.front().and_then(|it| headers::find(&it.headers, PARENT_HEADER));
            parent == Some(token.as_bytes()) && ask.queue.iter().any(|it| it.key == key)
        })
    }

    /// The spilled asks of one group, or of all groups.
    pub fn spilled(self, group: Option<GroupId>) -> SpilledAsks {
        self.select_pages(|_, page| group.is_none_or(|group| page.group == group))
    }

    /// A group's pages after the ID `after_page` that have cancellable asks.
    pub fn spilled_cancellable(self, group: GroupId, after_page: u64) -> SpilledAsks {
        self.select_pages(|id, page| {
            id > after_page
                && page.group == group
                && page.bitmaps.iter().any(|(block, _)| block.role == Role::Origin)
        })
    }

    /// Whether spilled asks may still contain data of the erasure that was cut at this entry.
    pub fn is_erasing(self, through: LogIndex) -> bool {
        self.state.asks.pages.erasures.iter().any(|erasure| erasure.through == through)
    }

    fn select_pages(self, is_wanted: impl Fn(u64, &Page) -> bool) -> SpilledAsks {
        let mut pages = Vec::new();
        for (id, page) in self.state.asks.pages.iter() {
            if is_wanted(id.get(), page) {
                pages.push((page.group, PageRow { page: id.get(), idx: page.n_rows - 1 }));
            }
        }
        let group_names = if pages.is_empty() { Arc::default() } else { self.group_names() };
        SpilledAsks { pages, group_names }
    }

    fn group_names(self) -> Arc<BTreeMap<GroupId, GroupName>> {
        Arc::new(self.state.groups.iter().map(|(&id, it)| (id, it.name.clone())).collect())
    }

    /// The numbers of a group's open asks and tickets.
    pub fn request_totals(self, group: GroupId) -> RequestTotals {
        let n_spilled_tickets = self.state.asks.pages.n_tickets.of(&group);
        RequestTotals {
            n_open_asks: self.n_open(group),
            n_open_tickets: (self.state.requests.n_tickets.of(&group) + n_spilled_tickets) as u64,
            ask_bytes: self.n_bytes(group),
            ask_memory_bytes: self.state.asks.memory_bytes(group) as u64,
            ask_memory_bytes_max: self.state.asks.quota_bytes(group, false) as u64,
        }
    }

    /// The asks of a group that have rows: the open ones, and the complete ones that the leader has not discarded.
    pub fn n_kept(self, group: GroupId) -> u64 {
        let n_complete = self.state.asks.complete.get(&group).map_or(0, |it| it.n_asks);
        self.n_open(group) + n_complete
    }

    fn n_open(self, group: GroupId) -> u64 {
        (self.state.asks.n_open.of(&group) + self.state.asks.pages.n_asks.of(&group)) as u64
    }

    /// The part of a group's [state size](crate::StateTotals::n_bytes) that its ask rows use.
    pub fn n_bytes(self, group: GroupId) -> u64 {
        let table = &self.state.asks;
        let open_bytes = table.stored_bytes.of(&group) + table.pages.stored_bytes.of(&group);
        open_bytes as u64 + self.complete_ask_bytes(group)
    }

    /// The asks whose next event is due at this wall time: first those with new answers, then those at their deadline.
    pub fn due(self, wall_ms: u64) -> impl Iterator<Item = AskView<'a>> {
        let due = self.state.asks.agenda.due(wall_ms).filter_map(|id| self.state.asks.get(id));
        due.filter(|ask| !self.state.moves().is_key_suspended(ask.group, &ask.event.key))
            .map(view_of)
    }

    /// The asks with queued requests, the oldest first.
    pub fn with_queue(self) -> impl Iterator<Item = AskView<'a>> {
        let queues = self
            .state
            .asks
            .with_queue
            .iter()
            .take_while(|_| !self.state.topics.is_ownership_in_doubt);
        queues.filter_map(|(id, ())| self.state.asks.get(id).map(view_of))
    }

    /// The queued requests of an ask, in their order.
    pub fn queued_requests(self, ask: u64) -> impl Iterator<Item = QueuedView<'a>> {
        let ask = self.state.asks.get(AskId::new(ask));
        let queue = ask.into_iter().flat_map(|it| &it.queue);
        queue.filter_map(move |unsent| {
            let &Item { group, topic, key_hash, .. } = ask?.item(unsent.idx)?;
            let reader =
                self.state.groups.get(&group).filter(|it| it.subscriptions.contains_key(&topic));
            let event = NewEvent {
                id: "",
                kind: &unsent.kind,
                key: &unsent.key,
                time_ms: 0,
                headers: &unsent.headers,
                payload: &unsent.payload,
            };
            Some(QueuedView {
                idx: unsent.idx,
                topic,
                group: reader.map(|it| &it.name),
                key_hash,
                event,
            })
        })
    }

    /// The earliest deadline of an ask or a ticket after this wall time.
    pub fn next_deadline_ms(self, wall_ms: u64) -> Option<u64> {
        let of_asks = self.state.asks.agenda.next_after(wall_ms);
        let of_tickets = self.state.requests.deadlines.next_after(wall_ms);
        of_asks.into_iter().chain(of_tickets).min()
    }

    /// For each group, the open asks of these keys, and the requests to them in its other open asks. It leaves out spilled asks.
    pub fn in_scope(self, scope: &ErasureScope) -> BTreeMap<GroupId, usize> {
        self.open().in_scope(scope)
    }
}

fn view_of(ask: &KeptAsk) -> AskView<'_> {
    let EventTemplate { id, kind, key, headers } = &ask.event;
    AskView {
        ask: ask.id.get(),
        group: ask.group,
        topic: ask.key.topic,
        key_hash: ask.key.hash,
        event: NewEvent { id, kind, key, time_ms: ask.deadline_ms, headers, payload: &[] },
        n_requests: ask.items.len() as u32,
        n_awaited: ask.n_awaited,
        late: ask.late.clone(),
        origin: ask.origin,
        priority: ask.priority,
        items: &ask.items,
    }
}

pub(crate) const fn open_position(item: &Item) -> Option<TopicOffset> {
    match item.stage {
        ItemStage::Open(offset) => Some(TopicOffset::new(item.topic, offset)),
        ItemStage::Unsent | ItemStage::Closed => None,
    }
}

pub(crate) fn is_asker(scope: &ErasureScope, ask: &KeptAsk) -> bool {
    scope.has_key(ask.key)
}

/// The places of the requests of an ask to these keys and topics.
pub(crate) fn places_in(scope: &ErasureScope, ask: &KeptAsk) -> Vec<u32> {
    let is_erased = |item: &Item| scope.has_key(item.key());
    (0..).zip(&ask.items).filter(|(_, item)| is_erased(item)).map(|(idx, _)| idx).collect()
}
