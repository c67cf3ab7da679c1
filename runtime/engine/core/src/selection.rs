//! Selections: batches that refer to the log's compressed sections instead of carrying their events.
//!
//! ```text
//!   leader                                                    member
//!     │ ── Selection: section 0..600; events 0..256 ───────────▶ │   decompresses the section and keeps it
//!     │ ── Selection: events 256..512 ─────────────────────────▶ │
//!     │ ── Selection: section 600..1200; events 512..768 ──────▶ │
//!     │ ── ReleaseSections: 0 ─────────────────────────────────▶ │
//! ```
//!
//! A selection is only a shorter encoding of a [`ToMember::Deliver`]. The dispatcher still decides about every event,
//! and no worker sees an event that it has not selected. The leader alone decides which sections a member holds, and a
//! new session starts without any.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::codec::shared_bytes;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::{Event, Records};
use tidings_types::limits::DELIVERY_EVENTS_MAX;
use tidings_types::name::TopicName;
use tidings_types::offset::{GroupEpoch, TopicOffset};
use tidings_types::priority::Priority;

use crate::session::{BadMessage, SessionId, ToMember};
use crate::worker_batches::{BatchId, Delivery};

/// A batch for a member. The fields without a comment are those of [`ToMember::Deliver`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    pub group: GroupId,
    pub batch: BatchId,
    /// The sections that the member holds from now on.
    pub sections: Vec<SentSection>,
    /// The events of the batch, in order.
    pub parts: Vec<SelectionPart>,
    /// The rows of a stateful group, each with the position of its event in the batch.
    pub rows: Vec<(u32, Arc<Bytes>)>,
    pub redriven: Vec<(u32, u64)>,
    pub new_topics: Vec<(TopicId, TopicName)>,
}

/// A records section of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentSection {
    /// Its first event, which also identifies the section.
    pub first: TopicOffset,
    #[serde(deserialize_with = "shared_bytes")]
    pub records: Bytes,
}

/// The next events of a [`Selection`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SelectionPart {
    Stored(StoredRange),
    /// An event that has a history, or whose section the member does not hold.
    Inline(Delivery),
}

/// The first attempts of consecutive events in one section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredRange {
    pub first: TopicOffset,
    pub n_events: u32,
    pub epoch: GroupEpoch,
    pub priority: Priority,
}

impl StoredRange {
    /// The range of only this delivery. `None` if a range cannot describe it.
    pub const fn of(delivery: &Delivery) -> Option<Self> {
        match delivery {
            &Delivery {
                topic,
                offset,
                epoch,
                attempt: 1,
                n_uncounted: 0,
                is_claimed: false,
                redrive_tag: 0,
                failing_for: Duration::ZERO,
                n_crashes: 0,
                given_up: None,
                event: _,
                row: _,
                has_steps: false,
                priority,
            } => {
                Some(Self { first: TopicOffset::new(topic, offset), n_events: 1, epoch, priority })
            }
            _ => None,
        }
    }

    /// Appends `next` if it continues this range, and returns whether it did. Both must be in the same section.
    pub fn extend(&mut self, next: Self) -> bool {
        let end = TopicOffset::new(self.first.topic, self.first.offset.plus(self.n_events.into()));
        let continues =
            next.first == end && next.epoch == self.epoch && next.priority == self.priority;
        if continues {
            self.n_events += next.n_events;
        }
        continues
    }

    fn delivery(self, idx: u64, event: Event) -> Delivery {
        let at = TopicOffset::new(self.first.topic, self.first.offset.plus(idx));
        Delivery { priority: self.priority, ..Delivery::first_attempt(at, self.epoch, event) }
    }
}

/// The sections that the leader has sent to this process, and has not released yet.
#[derive(Debug, Default)]
pub struct HeldSections {
    session: SessionId,
    /// The events of each section, by its first event.
    sections: BTreeMap<TopicOffset, Vec<Event>>,
}

impl HeldSections {
    /// Keeps the sections of a selection, and returns the batch that it stands for.
    ///
    /// # Errors
    /// If a section is corrupted, or the selection names an event that is in no section.
    pub fn expand(
        &mut self,
        session: SessionId,
        selection: Selection,
    ) -> Result<ToMember, BadMessage> {
        let Selection { group, batch, sections, parts, rows, redriven, new_topics } = selection;
        let invalid = |reason| BadMessage::InvalidBatch { batch, reason };
        if self.session != session {
            *self = Self { session, sections: BTreeMap::new() };
        }
        for SentSection { first, records } in sections {
            let events = events_of(records).ok_or(invalid("a section is corrupted"))?;
            self.sections.insert(first, events);
        }
        let n_events: usize = parts.iter().map(SelectionPart::n_events).sum();
        if n_events > DELIVERY_EVENTS_MAX {
            return Err(invalid("it is too long"));
        }
        let mut deliveries = Vec::with_capacity(n_events);
        for part in parts {
            match part {
                SelectionPart::Inline(delivery) => deliveries.push(delivery),
                SelectionPart::Stored(range) => {
                    let events = self.events(range).ok_or(invalid("an event is in no section"))?;
                    for (idx, event) in (0..).zip(events) {
                        deliveries.push(range.delivery(idx, event.clone()));
                    }
                }
            }
        }
        for (position, row) in rows {
            let delivery = deliveries.get_mut(position as usize);
            delivery.ok_or(invalid("a row has no event"))?.row = Some(row);
        }
        Ok(ToMember::Deliver { group, batch, deliveries, redriven, new_topics })
    }

    /// Drops the sections that start at these events.
    pub fn release(&mut self, session: SessionId, sections: &[TopicOffset]) {
        if self.session == session {
            for first in sections {
                self.sections.remove(first);
            }
        }
    }

    /// The number of sections.
    pub fn n_sections(&self) -> usize {
        self.sections.len()
    }

    fn events(&self, range: StoredRange) -> Option<&[Event]> {
        let (first, events) = self.sections.range(..=range.first).next_back()?;
        if first.topic != range.first.topic {
            return None;
        }
        let start = usize::try_from(range.first.offset.since(first.offset)).ok()?;
        events.get(start..)?.get(..range.n_events as usize)
    }
}

impl SelectionPart {
    const fn n_events(&self) -> usize {
        match self {
            Self::Stored(range) => range.n_events as usize,
            Self::Inline(_) => 1,
        }
    }
}

/// Decompresses a section, and verifies the checksum that its publisher computed.
fn events_of(section: Bytes) -> Option<Vec<Event>> {
    let records = Records::parse(section).ok()?;
    records.check().ok()?;
    let mut events = Vec::with_capacity(records.n_events as usize);
    for event in records.events() {
        events.push(event.ok()?);
    }
    Some(events)
}
