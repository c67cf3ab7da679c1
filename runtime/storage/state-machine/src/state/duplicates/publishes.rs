//! Splits a section into its publishes, and finds those that reuse an ID.
//!
//! A section combines the events of many callers. A reused ID rejects the whole publish that it is in, and no other.
//! Events without a [`PublishMark`] have no caller who could be told, so they are stored despite a reused ID.

use std::collections::BTreeMap;

use tidings_types::duplicate::{Duplicate, PublishMark};
use tidings_types::id::GroupId;
use tidings_types::layout::records::{Event, Records};
use tidings_types::version::ClusterVersion;

use crate::state::duplicates::identity::Identity;

/// What the remembered IDs say about an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    Nothing,
    /// It is a duplicate; see [`Duplicate::original`].
    Original(u64),
    /// An event with another type or key has its ID.
    OtherEvent,
}

impl Found {
    /// Falls back to a second lookup. An original wins, because several events can share an ID.
    pub(crate) fn or_else(self, look_up: impl FnOnce() -> Self) -> Self {
        match self {
            Self::Original(_) => self,
            Self::Nothing => look_up(),
            Self::OtherEvent => match look_up() {
                Self::Nothing => self,
                found => found,
            },
        }
    }
}

/// An event that may be stored.
pub(crate) struct Candidate {
    /// Its index in its section.
    pub(crate) idx: u32,
    pub(crate) event: Event,
    pub(crate) identity: Option<Identity>,
    mark: PublishMark,
}

/// The events of a valid section.
pub(crate) struct Publishes(Vec<Candidate>);

/// Events that are stored or rejected together.
pub(crate) struct Publish<'a> {
    pub(crate) events: &'a [Candidate],
    /// Whether storing one of its events can change what is found for a later one.
    pub(crate) has_equal_ids: bool,
}

impl Publishes {
    pub(crate) fn of(records: &Records, emitter: Option<GroupId>, version: ClusterVersion) -> Self {
        let mut events = Vec::with_capacity(records.n_events as usize);
        for ((idx, event), mark) in (0..).zip(records.events().flatten()).zip(records.marks()) {
            let identity = Identity::of(records, emitter, &event, version);
            events.push(Candidate { idx, event, identity, mark });
        }
        Self(events)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Publish<'_>> {
        let publishes = self.0.chunk_by(|_, next| next.mark == PublishMark::Next);
        publishes.map(|events| Publish { events, has_equal_ids: has_equal_ids(events) })
    }
}

fn has_equal_ids(events: &[Candidate]) -> bool {
    if events.len() == 1 {
        return false;
    }
    let mut hashes = Vec::with_capacity(events.len());
    hashes.extend(events.iter().filter_map(|event| Some(event.identity?.untagged.hash)));
    hashes.sort_unstable();
    !hashes.is_sorted_by(|hash, next| hash < next)
}

impl Publish<'_> {
    /// The results of all its events if it is rejected. `found` has the lookup for each of them.
    pub(crate) fn rejection(&self, found: &[Found]) -> Option<impl Iterator<Item = Duplicate>> {
        let reused_idx = self.first_reused(found)?;
        Some(self.events.iter().map(move |&Candidate { idx, .. }| {
            let original =
                if idx == reused_idx { Duplicate::ID_IN_USE } else { Duplicate::BESIDE_ID_IN_USE };
            Duplicate { idx, original }
        }))
    }

    /// The first event whose ID belongs to a remembered event, or to an earlier one in this publish.
    fn first_reused(&self, found: &[Found]) -> Option<u32> {
        if self.events.first()?.mark != PublishMark::First {
            return None;
        }
        let mut new_ids = BTreeMap::new();
        for (event, found) in self.events.iter().zip(found) {
            let is_reused = match (found, event.identity) {
                (Found::OtherEvent, _) => true,
                (Found::Nothing, Some(identity))
                    if self.has_equal_ids && identity.has_short_tag() =>
                {
                    *new_ids.entry(identity.untagged).or_insert(identity.tagged) != identity.tagged
                }
                _ => false,
            };
            if is_reused {
                return Some(event.idx);
            }
        }
        None
    }
}
