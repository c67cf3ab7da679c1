//! Reads scheduled events from the store: the earliest events of all topics, and events by their id.

use std::collections::{BTreeMap, BTreeSet};

use thiserror::Error;
use tidings_store::{Store, StoreError};
use tidings_types::id::TopicId;
use tidings_types::layout::Malformed;
use tidings_types::layout::records::Event;
use tidings_types::layout::scheduled::{ScheduleKey, ScheduledRef};
use tidings_types::limits::{CANCELLED_STEP_EVENTS, SCHEDULED_STEP_EVENTS};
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

/// The events that the leader wants to remove next.
#[derive(Debug)]
pub struct ScheduleRead {
    /// The topics that can have due events.
    pub(crate) due: Earliest,
    /// Events up to this wall time are due.
    pub(crate) wall_ms: u64,
    /// Limit of the due events.
    pub(crate) bytes_max: usize,
    /// The ids to cancel.
    pub(crate) ids: Vec<String>,
    /// The topics in which to look for these ids.
    pub(crate) topics: Vec<TopicId>,
}

/// The result of a [`ScheduleRead`].
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// In the order of their keys, and without the cancelled events.
    pub(crate) due: Vec<(ScheduledRef, Event)>,
    /// The topics of the request, after these events.
    pub(crate) earliest: Earliest,
    pub(crate) cancelled: BTreeMap<ScheduleKey, ScheduledRef>,
    /// For the first ids of the request, the number of their events in `cancelled`.
    pub(crate) n_cancelled: Vec<u32>,
    /// Whether the last of these ids can have further events.
    pub(crate) is_cut: bool,
}

impl ScheduleRead {
    pub(crate) fn run(self, store: &Store) -> Result<Found, ScheduleReadError> {
        let mut found = Found { earliest: self.due, ..Found::default() };
        for id in &self.ids {
            let n_before = found.cancelled.len();
            find_id(store, id, &self.topics, &mut found.cancelled)?;
            found.n_cancelled.push((found.cancelled.len() - n_before) as u32);
            found.is_cut = CANCELLED_STEP_EVENTS <= found.cancelled.len();
            if found.is_cut {
                break;
            }
        }
        let limits = (SCHEDULED_STEP_EVENTS, self.bytes_max);
        found.due = read_earliest(store, &mut found.earliest, self.wall_ms, limits)?;
        found.due.retain(|(scheduled, _)| !found.cancelled.contains_key(&scheduled.key));
        Ok(found)
    }
}

/// Adds the events with this id, until there are [`CANCELLED_STEP_EVENTS`].
fn find_id(
    store: &Store,
    id: &str,
    topics: &[TopicId],
    found: &mut BTreeMap<ScheduleKey, ScheduledRef>,
) -> Result<(), ScheduleReadError> {
    let Some(keys) = ScheduledRef::keys_of_id(id) else { return Ok(()) };
    for &topic in topics {
        let page =
            store.scan(Table::ScheduledIds(topic), &keys, CANCELLED_STEP_EVENTS, usize::MAX)?;
        for row in page.value.rows {
            let scheduled = ScheduledRef::parse_id_row(topic, row)?;
            found.insert(scheduled.key, scheduled);
            if CANCELLED_STEP_EVENTS <= found.len() {
                return Ok(());
            }
        }
    }
    Ok(())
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
    (n_events_max, bytes_max): (usize, usize),
) -> Result<Vec<(ScheduledRef, Event)>, ScheduleReadError> {
    let until = ScheduleKey::after(until_ms);
    let mut heads: BTreeSet<_> = earliest.iter().map(|(&topic, &key)| (key, topic)).collect();
    let (mut events, mut n_bytes, mut is_full) = (Vec::new(), 0, false);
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
        for row in page.value.rows {
            let (scheduled, event) = ScheduledRef::parse_row(topic, row)?;
            n_bytes += scheduled.n_bytes();
            is_full = !events.is_empty() && (bytes_max as u64) < n_bytes;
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
