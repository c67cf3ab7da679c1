//! Finds a workflow service's unhandled events: unsettled ones, redriven ones and dead letters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tidings_state_machine::{EventState, GroupView, StateMachine};
use tidings_store::Store;
use tidings_types::answer::IdHash;
use tidings_types::cell::LogPlace;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::key::key_hash;
use tidings_types::layout::acks::NextAttempt;
use tidings_types::layout::dead_letter::{DeadLetterKey, DeadLetterRow, DeadReason};
use tidings_types::layout::records::{Event, only_event};
use tidings_types::layout::reply::caller_of;
use tidings_types::layout::row::RowTimer;
use tidings_types::offset::{GroupEpoch, LogIndex, Offset, TopicOffset};
use tidings_types::ownership::CellFilter;
use tidings_types::step::StepResult;
use tidings_types::store::Table;
use tidings_types::timer::timer_of;
use tidings_types::workflow::{DeclaredWorkflow, PARENT_HEADER, RUN_HEADER, WORKFLOW_ANSWERS_TYPE};
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::sleep;

use crate::error::ReadError;
use crate::runs::key_index::KeyIndex;
use crate::runs::stored::unreadable;
use crate::storage::reader::EventReader;

/// A search of a whole service reads this many failing events, and as many unsettled events and dead letters per topic.
pub const SEARCHED_EVENTS_MAX: usize = 5_000;
const DEAD_LETTER_BYTES_MAX: usize = 16 << 20;
/// The events whose payloads are in memory together.
const EVENTS_AT_ONCE: usize = 64;
/// A service's cache is dropped after this time, so it costs nothing unless somebody looks at runs.
const CACHE_LIFETIME: Duration = Duration::from_secs(30);

/// An event that a service has not handled, without its payload.
#[derive(Clone, Debug)]
pub struct Unhandled {
    pub at: TopicOffset,
    pub topic: String,
    pub key: Bytes,
    pub id: String,
    pub kind: String,
    pub role: Role,
    /// Its [`PARENT_HEADER`].
    pub parent: Option<String>,
    /// A start event's [caller](caller_of).
    pub caller: Option<String>,
    /// When it was stored, or became a dead letter.
    pub since_ms: u64,
    pub stage: Stage,
    pub n_failed_attempts: u32,
    pub error: String,
    pub has_steps: bool,
    /// Its latest step, unless that has succeeded.
    pub step: Option<String>,
    place: LogPlace,
}

/// What an event means to workflows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    Start,
    Timer(RowTimer),
    Answers,
    /// A signal, or an event for an ordinary handler.
    Other {
        run_token: Option<String>,
    },
}

/// How an event's delivery stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Deliverable,
    /// The service is paused, or has no instance.
    Unserved,
    /// The next attempt is due at this cluster time.
    Retrying(u64),
    Paused,
    Dead,
}

/// A service, as it was when a request began.
#[derive(Debug)]
pub struct WorkflowService {
    pub group: GroupView,
    pub workflows: Vec<DeclaredWorkflow>,
    topics: BTreeMap<TopicId, String>,
    cell_filters: BTreeMap<TopicId, CellFilter>,
}

/// The result of a search.
#[derive(Debug, Default)]
pub struct Backlog {
    /// Each key's events in delivery order, with dead letters last.
    pub by_key: BTreeMap<Bytes, Vec<Unhandled>>,
    /// Whether the search left out unsettled events.
    pub lacks_events: bool,
    pub lacks_dead_letters: bool,
}

/// Searches backlogs. Its methods fail if the log or the store cannot be read.
pub struct BacklogReader<'a> {
    pub(crate) reader: EventReader,
    pub(crate) caches: &'a BacklogCaches,
}

/// What recent searches have read.
#[derive(Default)]
pub(crate) struct BacklogCaches(Mutex<BTreeMap<(GroupId, GroupEpoch), Weak<Cache>>>);

#[derive(Default)]
struct Cache {
    indexes: AsyncMutex<BTreeMap<TopicId, KeyIndex>>,
    dead_letters: AsyncMutex<DeadLetters>,
}

#[derive(Default)]
struct DeadLetters {
    /// The number of rows and the last change at which they were read.
    revision: (u64, LogIndex),
    found: Backlog,
}

impl WorkflowService {
    pub fn new(state: &StateMachine, group: GroupView) -> Arc<Self> {
        let mut topics = BTreeMap::new();
        let mut cell_filters = BTreeMap::new();
        for topic in group.subscriptions.iter().map(|it| it.topic) {
            topics.extend(state.topic_name(topic).map(|name| (topic, name.to_string())));
            cell_filters
                .extend(state.groups().cell_filter_of(group.id, topic).map(|it| (topic, it)));
        }
        Arc::new(Self {
            workflows: state.groups().workflows(group.id),
            group,
            topics,
            cell_filters,
        })
    }

    /// Whether an event of this topic starts a run.
    pub fn is_start(&self, topic: TopicId, event: &Event) -> bool {
        let Some(topic) = self.topics.get(&topic) else { return false };
        !event.key().is_empty()
            && self.workflows.iter().any(|it| it.is_started_by(topic, event.kind()))
    }

    fn unhandled(&self, at: TopicOffset, event: &Event, since_ms: u64) -> Unhandled {
        let role = if self.is_start(at.topic, event) {
            Role::Start
        } else if let Some(timer) = timer_of(event) {
            Role::Timer(timer)
        } else if event.is_kind(WORKFLOW_ANSWERS_TYPE) {
            Role::Answers
        } else {
            Role::Other { run_token: event.header(RUN_HEADER).map(str::to_owned) }
        };
        let is_served = !self.group.is_paused && !self.group.members.is_empty();
        Unhandled {
            at,
            topic: self.topics.get(&at.topic).cloned().unwrap_or_default(),
            key: Bytes::copy_from_slice(event.key()),
            id: event.id().to_owned(),
            kind: event.kind().to_owned(),
            caller: (role == Role::Start).then(|| caller_of(event)),
            role,
            parent: event.header(PARENT_HEADER).map(str::to_owned),
            since_ms,
            stage: if is_served { Stage::Deliverable } else { Stage::Unserved },
            n_failed_attempts: 0,
            error: String::new(),
            has_steps: false,
            step: None,
            place: LogPlace::default(),
        }
    }

    /// Drops the events that are settled by now, and adds redriven events, failures and steps.
    fn update(&self, state: &StateMachine, events: &mut Vec<Unhandled>, key: Option<&[u8]>) {
        let group = self.group.id;
        events.retain_mut(|event| {
            let found = state.subscriptions().event_state(group, event.at.topic, event.at.offset);
            let EventState::Waiting { attempts, next, message, .. } = found else { return false };
            event.set_failures(attempts, next, message);
            true
        });
        for redriven in state.dead_letters().redriven_events(group) {
            let at = TopicOffset::new(redriven.topic, redriven.offset);
            if let Some(event) = only_event(redriven.records)
                && key.is_none_or(|key| key == event.key())
            {
                let mut event = self.unhandled(at, &event, event.time_ms);
                let error = state.subscriptions().last_error(group, at).unwrap_or_default();
                event.set_failures(redriven.failures.attempts, redriven.failures.next, error);
                events.push(event);
            }
        }
        for event in events {
            let last = state.steps().of_event(group, event.at).last();
            event.has_steps = last.is_some();
            event.step = last
                .filter(|it| !matches!(it.result, StepResult::Value(_)))
                .map(|it| it.name.clone());
        }
    }

    fn read_dead_letters(&self, store: &Store) -> Result<Backlog, ReadError> {
        let mut found = Backlog::default();
        let table = Table::DeadLetters(self.group.id);
        for &topic in self.topics.keys() {
            let range = DeadLetterKey::range_from(topic, Offset::ZERO);
            let read = store.scan(table, &range, SEARCHED_EVENTS_MAX, DEAD_LETTER_BYTES_MAX);
            let page = read.map_err(unreadable)?.value;
            found.lacks_dead_letters |= page.has_more;
            for (_, value) in page.rows {
                let row = DeadLetterRow::parse(&value).map_err(unreadable)?;
                let Some(event) = only_event(row.records) else { continue };
                let event = Unhandled {
                    stage: Stage::Dead,
                    n_failed_attempts: row.attempts,
                    error: row.message,
                    has_steps: row.journal.is_some(),
                    ..self.unhandled(TopicOffset::new(topic, row.offset), &event, row.dead_at_ms)
                };
                // A signal that its library has rejected never reached a run.
                if !matches!(event.role, Role::Other { .. })
                    || row.reason == DeadReason::Operator
                    || event.has_steps
                {
                    found.push(event);
                }
            }
        }
        Ok(found)
    }
}

impl Unhandled {
    fn set_failures(&mut self, n_attempts: u32, next: NextAttempt, error: String) {
        if next == NextAttempt::Paused {
            self.stage = Stage::Paused;
        } else if n_attempts > 0 {
            self.stage = Stage::Retrying(next.due_ms().unwrap_or_default());
        }
        self.n_failed_attempts = n_attempts;
        self.error = error;
    }
}

impl Backlog {
    pub fn of_key(&self, key: &[u8]) -> &[Unhandled] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    pub const fn is_partial(&self) -> bool {
        self.lacks_events || self.lacks_dead_letters
    }

    fn push(&mut self, event: Unhandled) {
        self.by_key.entry(event.key.clone()).or_default().push(event);
    }
}

impl BacklogReader<'_> {
    /// A key's first `limit` events in each topic, and its events with this ID.
    pub async fn of_key(
        &self,
        service: &Arc<WorkflowService>,
        key: &Bytes,
        id: Option<&str>,
        limit: usize,
    ) -> Result<Backlog, ReadError> {
        let group = service.group.id;
        let mut candidates = Vec::new();
        let mut lacks_events = false;
        for subscription in service.group.subscriptions.iter().filter(|it| it.lag > 0) {
            let cache = self.cache(&service.group);
            let mut indexes = cache.indexes.lock().await;
            let index = indexes.entry(subscription.topic).or_default();
            lacks_events |= !index.catch_up(&self.reader, group, subscription).await?;
            let events: Vec<_> = index.of_key(key_hash(key, ""), subscription.floor).collect();
            if !events.is_empty() {
                candidates.push((subscription.topic, events));
            }
        }
        let wanted = id.map(IdHash::of);
        let has_candidates = !candidates.is_empty();
        let select = move |state: &StateMachine| {
            let mut positions = BTreeSet::new();
            for (topic, events) in candidates {
                let mut n_selected = 0;
                for (offset, id) in events {
                    if (n_selected < limit || Some(id) == wanted)
                        && state.subscriptions().event_state(group, topic, offset)
                            != EventState::Settled
                    {
                        n_selected += 1;
                        positions.insert(TopicOffset { topic, offset });
                    }
                }
            }
            positions
        };
        let positions = if has_candidates {
            self.reader.replica.read_state(select).await?
        } else {
            BTreeSet::new()
        };
        Ok(Backlog { lacks_events, ..self.read(service, positions, Some(key)).await? })
    }

    /// The events of all keys: those at `positions`, the failing ones, and each topic's oldest ones.
    pub async fn of_service(
        &self,
        service: &Arc<WorkflowService>,
        mut positions: BTreeSet<TopicOffset>,
    ) -> Result<Backlog, ReadError> {
        let group = service.group.id;
        let topics: Vec<_> = service.topics.keys().copied().collect();
        let select = move |state: &StateMachine| {
            let failing = state.subscriptions().failing(group).take(SEARCHED_EVENTS_MAX);
            positions.extend(failing.map(|it| TopicOffset::new(it.topic, it.offset)));
            for topic in topics {
                let ranges = state.subscriptions().unsettled(group, topic).into_iter().flatten();
                let offsets =
                    ranges.flat_map(|it| (0..u64::from(it.len)).map(move |n| it.start.plus(n)));
                positions.extend(
                    offsets.take(SEARCHED_EVENTS_MAX).map(|it| TopicOffset::new(topic, it)),
                );
            }
            positions
        };
        let positions = self.reader.replica.read_state(select).await?;
        let lacks_events =
            service.group.subscriptions.iter().any(|it| it.lag > SEARCHED_EVENTS_MAX as u64);
        Ok(Backlog { lacks_events, ..self.read(service, positions, None).await? })
    }

    async fn read(
        &self,
        service: &Arc<WorkflowService>,
        positions: BTreeSet<TopicOffset>,
        key: Option<&Bytes>,
    ) -> Result<Backlog, ReadError> {
        let mut events = Vec::new();
        for &topic in service.topics.keys() {
            let filter = service.cell_filters.get(&topic);
            let offsets: Vec<_> =
                positions.iter().filter(|it| it.topic == topic).map(|it| it.offset).collect();
            for chunk in offsets.chunks(EVENTS_AT_ONCE) {
                let chunk = chunk.iter().copied().collect();
                for stored in self.reader.stored_events_at(topic, &chunk).await? {
                    if filter.is_none_or(|it| it.accepts(&stored.event, stored.place)) {
                        let at = TopicOffset::new(topic, stored.offset);
                        let event = service.unhandled(at, &stored.event, stored.stored_ms);
                        events.push(Unhandled { place: stored.place, ..event });
                    }
                }
            }
        }
        let shared = Arc::clone(service);
        let only_key = key.cloned();
        let update = move |state: &StateMachine| {
            shared.update(state, &mut events, only_key.as_deref());
            (events, state.dead_letters().revision(shared.group.id))
        };
        let (mut events, revision) = self.reader.replica.read_state(update).await?;
        events.sort_by_key(|event| event.place);
        let mut backlog = Backlog::default();
        if let Some(revision) = revision {
            let cache = self.cache(&service.group);
            let mut dead = cache.dead_letters.lock().await;
            if dead.revision != revision {
                let service = Arc::clone(service);
                let found = self.reader.read_store(move |store| service.read_dead_letters(store));
                *dead = DeadLetters { revision, found: found.await? };
            }
            backlog.lacks_dead_letters = dead.found.lacks_dead_letters;
            match key {
                Some(key) => events.extend_from_slice(dead.found.of_key(key)),
                None => events.extend(dead.found.by_key.values().flatten().cloned()),
            }
        }
        for event in events {
            backlog.push(event);
        }
        Ok(backlog)
    }

    /// The offsets that may hold a key's unsettled events, in order. `None` if the topic cannot be indexed.
    pub(crate) async fn offsets_of_key(
        &self,
        group: &GroupView,
        topic: TopicId,
        key: &[u8],
    ) -> Result<Option<Vec<Offset>>, ReadError> {
        let Some(subscription) = group.subscriptions.iter().find(|it| it.topic == topic) else {
            return Ok(None);
        };
        let cache = self.cache(group);
        let mut indexes = cache.indexes.lock().await;
        let index = indexes.entry(topic).or_default();
        if !index.catch_up(&self.reader, group.id, subscription).await? {
            return Ok(None);
        }
        let events = index.of_key(key_hash(key, ""), subscription.floor);
        Ok(Some(events.map(|(offset, _)| offset).collect()))
    }

    fn cache(&self, group: &GroupView) -> Arc<Cache> {
        let name = (group.id, group.epoch);
        let mut caches = self.caches.0.lock();
        if let Some(cache) = caches.get(&name).and_then(Weak::upgrade) {
            return cache;
        }
        let cache = Arc::<Cache>::default();
        caches.retain(|_, cache| cache.strong_count() > 0);
        caches.insert(name, Arc::downgrade(&cache));
        let kept = Arc::clone(&cache);
        self.reader.storage.core.spawn(async move {
            sleep(CACHE_LIFETIME).await;
            drop(kept);
        });
        cache
    }
}
