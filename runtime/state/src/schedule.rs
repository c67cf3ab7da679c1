//! Scheduled events: each waits for its time and is then appended to its topic.
//!
//! ```text
//!   publish_at ──▶ scheduled ──at its time──▶ appended to its topic
//!                    │   ▲
//!                    └───┘  written again before a purge deletes it
//! ```
//!
//! The state has only their times and places. Their content is in the log, which knows them as the
//! events of [`TopicId::SCHEDULED`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::effect::{OffsetRange, Refused};
use tidings_types::id::TopicId;
use tidings_types::layout::records::Records;
use tidings_types::limits::{SCHEDULED_BYTES_MAX, SCHEDULED_EVENTS_MAX};
use tidings_types::offset::Offset;

/// All scheduled events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Schedule {
    /// The next offset of [`TopicId::SCHEDULED`].
    end: Offset,
    events: BTreeMap<Offset, ScheduledEvent>,
    #[serde(skip)]
    by_time: BTreeSet<(u64, Offset)>,
    #[serde(skip)]
    n_bytes: usize,
}

/// An event that waits for its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledEvent {
    /// Wall time in milliseconds since 1970.
    pub at_ms: u64,
    /// The topic that it is appended to.
    pub topic: TopicId,
    pub n_bytes: u32,
    pub id: Arc<str>,
}

/// Events that handlers emit are refused only above this multiple of the limits, because the
/// handler's work is already done. Normally its node sees before that that the limit is reached, and
/// retries the event later.
pub(crate) const HANDLERS_FACTOR: usize = 2;

impl Schedule {
    /// The first offset that still has an event, or the end.
    pub(crate) fn start(&self) -> Offset {
        self.events.keys().next().copied().unwrap_or(self.end)
    }

    pub(crate) const fn end(&self) -> Offset {
        self.end
    }

    /// Checks that the limits allow these events. Events that a handler emits may exceed the
    /// limits.
    pub(crate) fn check_room<'a>(
        &self,
        records: impl IntoIterator<Item = &'a Records>,
        is_emitted: bool,
    ) -> Result<(), Refused> {
        let (mut n_events, mut n_bytes) = (0, 0);
        for records in records.into_iter().filter(|records| records.is_scheduled()) {
            n_events += records.n_events as usize;
            n_bytes += records.events_bytes();
        }
        let factor = if is_emitted { HANDLERS_FACTOR } else { 1 };
        let has_room = self.events.len() + n_events <= factor * SCHEDULED_EVENTS_MAX
            && self.n_bytes + n_bytes <= factor * SCHEDULED_BYTES_MAX;
        // Other transactions must not fail because too many events are scheduled.
        if has_room || n_events == 0 { Ok(()) } else { Err(Refused::TooManyScheduled) }
    }

    /// Adds the events of a section that [`is_readable`] accepts.
    pub(crate) fn add(&mut self, records: &Records) -> OffsetRange {
        let first = self.end;
        for (event, offset) in records.events().flatten().zip(first.get()..) {
            let n_bytes = event.encoded_bytes();
            let scheduled = ScheduledEvent {
                at_ms: event.time_ms,
                topic: records.topic,
                n_bytes: u32::try_from(n_bytes).expect("an event is below 1 MiB"),
                id: event.id().into(),
            };
            self.by_time.insert((scheduled.at_ms, Offset::new(offset)));
            self.events.insert(Offset::new(offset), scheduled);
            self.n_bytes += n_bytes;
        }
        self.end = first.plus(records.n_events.into());
        OffsetRange { topic: TopicId::SCHEDULED, first, n_events: records.n_events }
    }

    /// Removes an event. `false`: it was appended or cancelled before.
    pub(crate) fn remove(&mut self, offset: Offset) -> bool {
        let Some(removed) = self.events.remove(&offset) else { return false };
        self.by_time.remove(&(removed.at_ms, offset));
        self.n_bytes -= removed.n_bytes as usize;
        true
    }

    /// Removes all events for which `is_removed` holds, and returns their number.
    pub(crate) fn remove_where(&mut self, is_removed: impl Fn(&ScheduledEvent) -> bool) -> u32 {
        let removed = self.events.iter().filter(|(_, event)| is_removed(event));
        let removed: Vec<_> = removed.map(|(&offset, _)| offset).collect();
        removed.into_iter().map(|offset| u32::from(self.remove(offset))).sum()
    }

    pub(crate) fn len(&self) -> usize {
        self.events.len()
    }

    /// The events in the order of their times.
    pub(crate) fn by_time(&self) -> impl Iterator<Item = (Offset, &ScheduledEvent)> {
        self.by_time.iter().filter_map(|&(_, offset)| Some((offset, self.events.get(&offset)?)))
    }

    /// The events that a purge would delete if [`TopicId::SCHEDULED`] then started at this offset.
    pub(crate) fn before(&self, start: Offset) -> impl Iterator<Item = (Offset, &ScheduledEvent)> {
        self.events.range(..start).map(|(&offset, event)| (offset, event))
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded events are invalid.
    pub(crate) fn restore(&mut self, is_topic: impl Fn(TopicId) -> bool) -> bool {
        self.by_time = self.events.iter().map(|(&offset, event)| (event.at_ms, offset)).collect();
        self.n_bytes = self.events.values().map(|event| event.n_bytes as usize).sum();
        self.events.iter().all(|(offset, event)| *offset < self.end && is_topic(event.topic))
    }
}

/// Whether all events of a section can be read.
pub(crate) fn is_readable(records: &Records) -> bool {
    let mut n_events = 0;
    records.events().all(|event| {
        n_events += 1;
        event.is_ok()
    }) && n_events == records.n_events
}
