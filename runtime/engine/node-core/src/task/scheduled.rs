//! Reads scheduled events from the store: the due events of each topic in turn, the earliest events, and events by their id.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use thiserror::Error;
use tidings_state_machine::StateMachine;
use tidings_store::{Store, StoreError};
use tidings_types::credential::Credential;
use tidings_types::id::TopicId;
use tidings_types::layout::Malformed;
use tidings_types::layout::records::Event;
use tidings_types::layout::scheduled::{ScheduleKey, ScheduledRef};
use tidings_types::limits::{CANCELLED_BATCH_EVENTS, SCHEDULED_BATCH_EVENTS};
use tidings_types::name::CredentialName;
use tidings_types::store::{KeyRange, Table};

/// For each topic, a key that is at most the key of its earliest scheduled event. A topic that is missing
/// has no such event.
pub type Earliest = BTreeMap<TopicId, ScheduleKey>;

/// Why scheduled events could not be read.
#[derive(Debug, Error)]
pub enum ScheduleReadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// The scheduled events of a topic that have an id.
#[derive(Clone, Debug)]
pub struct ScheduledId {
    pub topic: TopicId,
    pub id: String,
    /// Selects the events in this range.
    pub keys: Range<ScheduleKey>,
    /// Selects the events of a credential.
    pub owner: Option<EventOwner>,
}

/// A credential, to which the events belong that it has scheduled or that its groups have emitted.
#[derive(Clone, Debug)]
pub struct EventOwner {
    name: CredentialName,
    credential: Arc<Credential>,
}

impl EventOwner {
    /// The owner for the credential with this name; `None` if the credential does not exist.
    pub fn find(state: &StateMachine, name: &CredentialName) -> Option<Self> {
        let credential = Arc::clone(state.access().shared_credentials().get(name)?);
        Some(Self { name: name.clone(), credential })
    }

    fn owns(&self, id_row: &[u8]) -> bool {
        ScheduledRef::is_sent_by(id_row, &self.name, &self.credential.permissions)
    }
}

/// The selected events among some consecutive events with one id.
#[derive(Debug, Default)]
struct IdPage {
    events: Vec<ScheduledRef>,
    /// Where the next page starts, if the id has further events.
    resume_at: Option<ScheduleKey>,
}

impl ScheduledId {
    /// Selects all events with this id, or `only` one of them.
    pub fn new(topic: TopicId, id: String, only: Option<ScheduleKey>) -> Self {
        let keys = only.map_or(ScheduleKey::ALL, |key| key..key.next());
        Self { topic, id, keys, owner: None }
    }

    /// Reads the first `n_max` selected events, however many events of others come before. It can wait for the disk.
    ///
    /// # Errors
    /// If the store cannot be read, or has an invalid row.
    pub fn find(
        &self,
        store: &Store,
        n_max: usize,
    ) -> Result<Vec<ScheduledRef>, ScheduleReadError> {
        let mut rest = self.clone();
        let mut events = Vec::new();
        loop {
            let page = rest.read_page(store, CANCELLED_BATCH_EVENTS)?;
            events.extend(page.events);
            match page.resume_at {
                Some(key) if events.len() < n_max => rest.keys.start = key,
                _ => break,
            }
        }
        events.truncate(n_max);
        Ok(events)
    }

    fn read_page(&self, store: &Store, n_rows_max: usize) -> Result<IdPage, ScheduleReadError> {
        let mut page = IdPage::default();
        let Some(keys) = ScheduledRef::keys_of_id(&self.id, &self.keys) else { return Ok(page) };
        let read =
            store.scan(Table::ScheduledIds(self.topic), &keys, n_rows_max, usize::MAX)?.value;
        for (key, value) in read.rows {
            let is_selected = self.owner.as_ref().is_none_or(|owner| owner.owns(&value));
            let event = ScheduledRef::parse_id_row(self.topic, &key, &value)?;
            if read.has_more {
                page.resume_at = Some(event.key.next());
            }
            if is_selected {
                page.events.push(event);
            }
        }
        Ok(page)
    }
}

/// The events that the leader wants to remove next.
#[derive(Debug)]
pub struct ScheduleRead {
    /// The topics that can have due events.
    pub(crate) due: Earliest,
    /// The wall time up to which events are due.
    pub(crate) wall_ms: u64,
    /// Limit of the due events.
    pub(crate) bytes_max: usize,
    /// The ids to cancel.
    pub(crate) ids: Vec<ScheduledId>,
    /// The topic from which the due topics take their turns.
    pub(crate) turn: TopicId,
}

/// The result of a [`ScheduleRead`].
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// The due events in the order of their keys, without the cancelled events.
    pub(crate) due: Vec<(ScheduledRef, Event)>,
    /// The topics of the request, after these events.
    pub(crate) earliest: Earliest,
    pub(crate) cancelled: BTreeMap<ScheduleKey, ScheduledRef>,
    /// For the first ids of the request, the number of their events in `cancelled`.
    pub(crate) n_cancelled: Vec<u32>,
    /// Where the next read continues, if the last of these ids has further events.
    pub(crate) resume_at: Option<ScheduleKey>,
    /// The topic whose turn is next.
    pub(crate) turn: TopicId,
}

impl ScheduleRead {
    pub(crate) fn run(self, store: &Store) -> Result<Found, ScheduleReadError> {
        let mut found = Found { earliest: self.due, turn: self.turn, ..Found::default() };
        for id in &self.ids {
            let n_before = found.cancelled.len();
            // Only one page, so that the events of other publishers with this id cannot delay the due events.
            let page = id.read_page(store, CANCELLED_BATCH_EVENTS - n_before)?;
            found.cancelled.extend(page.events.into_iter().map(|event| (event.key, event)));
            found.n_cancelled.push((found.cancelled.len() - n_before) as u32);
            found.resume_at = page.resume_at;
            if found.resume_at.is_some() || found.cancelled.len() >= CANCELLED_BATCH_EVENTS {
                break;
            }
        }
        found.read_in_turns(store, self.wall_ms, self.bytes_max)?;
        found.due.retain(|(scheduled, _)| !found.cancelled.contains_key(&scheduled.key));
        Ok(found)
    }
}

impl Found {
    /// Reads the events that are due at `wall_ms`, as far as they fit into one command. In each turn, a topic gets
    /// an equal part of the command, so that the backlog of one topic delays no other topic.
    fn read_in_turns(
        &mut self,
        store: &Store,
        wall_ms: u64,
        bytes_max: usize,
    ) -> Result<(), ScheduleReadError> {
        let heads = self.earliest.range(self.turn..).chain(self.earliest.range(..self.turn));
        let mut turns: VecDeque<_> = heads.map(|(&topic, &key)| (topic, key)).collect();
        let mut n_bytes = 0;
        while let Some(&(topic, key)) = turns.front() {
            self.turn = topic;
            let n_left = SCHEDULED_BATCH_EVENTS - self.due.len();
            if n_left == 0 || n_bytes >= bytes_max {
                break;
            }
            let n_part = n_left.div_ceil(turns.len());
            let part_bytes = (bytes_max - n_bytes).div_ceil(turns.len());
            let mut head = Earliest::from([(topic, key)]);
            let events = read_earliest(store, &mut head, wall_ms, n_part, part_bytes)?;
            n_bytes += events.iter().map(|(it, _)| it.n_bytes() as usize).sum::<usize>();
            if n_bytes > bytes_max && !self.due.is_empty() {
                break;
            }
            self.due.extend(events);
            self.earliest.remove(&topic);
            self.earliest.extend(&head);
            turns.pop_front();
            turns.extend(head.into_iter().filter(|(_, key)| key.at_ms <= wall_ms));
        }
        self.due.sort_by_key(|(scheduled, _)| scheduled.key);
        Ok(())
    }
}

/// Reads the events of these topics that are due at the wall time `until_ms`, in the order of their keys, and
/// moves `earliest` past them. It stops at `n_events_max` events, or before the event that would exceed
/// `bytes_max`, unless that is the first event. It can wait for the disk.
///
/// # Errors
/// If the store cannot be read, or has an invalid row. `earliest` is unchanged then.
pub fn read_earliest(
    store: &Store,
    earliest: &mut Earliest,
    until_ms: u64,
    n_events_max: usize,
    bytes_max: usize,
) -> Result<Vec<(ScheduledRef, Event)>, ScheduleReadError> {
    let until = ScheduleKey::after(until_ms);
    let mut heads: BTreeSet<_> = earliest.iter().map(|(&topic, &key)| (key, topic)).collect();
    let mut events = Vec::new();
    let mut n_bytes = 0;
    let mut is_full = false;
    // A merge: each turn takes the events of one topic that come before the heads of all other topics.
    while !is_full
        && events.len() < n_events_max
        && heads.first().is_some_and(|&(key, _)| key < until)
        && let Some((mut next, topic)) = heads.pop_first()
    {
        let table = Table::Scheduled(topic);
        let end = heads.first().map_or(until, |&(key, _)| key.min(until));
        let keys = KeyRange { start: next.encode(), end: Some(end.encode()) };
        let page = store.scan(table, &keys, n_events_max - events.len(), bytes_max)?;
        for (key, value) in page.value.rows {
            let (scheduled, event) = ScheduledRef::parse_row(topic, &key, value)?;
            n_bytes += scheduled.n_bytes();
            is_full = !events.is_empty() && n_bytes > bytes_max as u64;
            if is_full {
                break;
            }
            next = scheduled.key.next();
            events.push((scheduled, event));
        }
        let rest = KeyRange { start: next.encode(), end: None };
        if let Some((key, _)) = store.scan(table, &rest, 1, usize::MAX)?.value.rows.first() {
            heads.insert((ScheduleKey::parse(key)?, topic));
        }
    }
    *earliest = heads.into_iter().map(|(key, topic)| (topic, key)).collect();
    Ok(events)
}
