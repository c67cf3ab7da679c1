//! Hand-overs: the keys whose handlers may still run at a client, although no member has their events.
//!
//! Such a key passes none of the usual gates, and is never ready. Its event only waits for its payload and its row, and
//! then for its client. Meanwhile it counts against the limits as if it were in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use tidings_types::hand_over::{ClientKey, HandedOverEvent, Resumption};
use tidings_types::layout::acks::NextAttempt;
use tidings_types::layout::row::row_hash;
use tidings_types::limits::{GROUP_IN_FLIGHT_EVENTS_MAX, HAND_OVER_KEPT_FOR};
use tidings_types::offset::TopicOffset;
use tidings_types::seam::millis;

use super::Scheduler;
use crate::dispatcher::events::key_table::{AttemptKind, Place, Queue};
use crate::dispatcher::events::tracked_events::{Stage, TrackedId};
use crate::dispatcher::fairness::tenants::TenantId;

/// The handed-over events of one group. There are nearly always none.
#[derive(Debug, Default)]
pub(super) struct HandOvers {
    events: BTreeMap<TopicOffset, KeptEvent>,
    /// The hashes of their keys.
    keys: BTreeSet<u64>,
    /// The number of these keys that are not in flight.
    n_waiting: usize,
    /// The known tenants of the waiting keys, each of which counts as running.
    tenants: Vec<TenantId>,
    /// Whether some events are about to be read, so that their tenants are not known yet.
    has_unread: bool,
}

#[derive(Debug)]
struct KeptEvent {
    handed_over: HandedOverEvent,
    /// In monotonic time, because cluster time can run faster than the clock of the client.
    until_ms: u64,
}

/// A handed-over event that can return to its client now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resumable {
    pub(crate) id: TrackedId,
    pub(crate) client: ClientKey,
}

impl HandOvers {
    pub(super) fn holds(&self, key_hash: u64) -> bool {
        self.keys.contains(&key_hash)
    }

    /// Notes that the counts of all tenants were dropped.
    pub(super) fn forget_tenants(&mut self) {
        self.tenants.clear();
    }
}

impl Scheduler {
    pub(crate) fn has_hand_overs(&self) -> bool {
        !self.hand_overs.events.is_empty()
    }

    pub(crate) fn is_handed_over(&self, event: TopicOffset) -> bool {
        self.hand_overs.events.contains_key(&event)
    }

    pub(crate) fn handed_over(&self) -> impl Iterator<Item = TopicOffset> {
        self.hand_overs.events.keys().copied()
    }

    /// Keeps events for their clients. The time of a hand-over that is known does not start again.
    pub(crate) fn begin_hand_overs(&mut self, events: &[HandedOverEvent]) {
        let until_ms = self.turn.mono_ms + millis(HAND_OVER_KEPT_FOR);
        let kept = &mut self.hand_overs.events;
        for &handed_over in events {
            if kept.get(&handed_over.event).is_none_or(|it| it.handed_over != handed_over) {
                kept.insert(handed_over.event, KeptEvent { handed_over, until_ms });
            }
        }
        self.place_handed_over_keys();
    }

    pub(crate) fn end_hand_overs(&mut self, events: &[TopicOffset]) {
        for event in events {
            self.hand_overs.events.remove(event);
        }
        self.place_handed_over_keys();
    }

    /// Ends the hand-overs whose clients have not returned in time, and returns them.
    pub(crate) fn expire_hand_overs(&mut self) -> Vec<HandedOverEvent> {
        let due = self.hand_overs.events.values().filter(|it| it.until_ms <= self.turn.mono_ms);
        let expired: Vec<_> = due.map(|it| it.handed_over).collect();
        if !expired.is_empty() {
            self.end_hand_overs(&expired.iter().map(|it| it.event).collect::<Vec<_>>());
        }
        expired
    }

    /// The cluster time at which the next hand-over expires.
    pub(crate) fn hand_over_wake_ms(&self) -> Option<u64> {
        let until_ms = self.hand_overs.events.values().map(|it| it.until_ms).min()?;
        Some(self.cluster_ms(until_ms))
    }

    /// Places the keys again that are held now, or were held before.
    fn place_handed_over_keys(&mut self) {
        let keys: BTreeSet<_> =
            self.hand_overs.events.values().map(|it| it.handed_over.key_hash).collect();
        let before = mem::replace(&mut self.hand_overs.keys, keys.clone());
        self.count_hand_overs(self.hand_overs.has_unread && !keys.is_empty());
        before.union(&keys).for_each(|&hash| self.place_hash(hash));
    }

    /// Counts the held keys that are not in flight against the limits of the group and of their tenants.
    pub(crate) fn count_hand_overs(&mut self, has_unread: bool) {
        let waiting = self.hand_overs.keys.iter().filter(|&&hash| !self.is_key_in_flight(hash));
        let n_waiting = waiting.clone().count();
        let tenants: Vec<_> =
            waiting.filter_map(|&hash| self.table.key(self.table.find_key(hash)?).tenant).collect();
        self.hand_overs.n_waiting = n_waiting;
        self.hand_overs.has_unread = has_unread;
        if tenants != self.hand_overs.tenants {
            tenants.iter().for_each(|&tenant| self.tenants.key_started(tenant));
            for tenant in mem::replace(&mut self.hand_overs.tenants, tenants) {
                self.tenants.key_ended(tenant);
            }
        }
    }

    /// Whether a further batch could exceed a limit together with the handlers that run without a lease.
    pub(super) fn is_at_limit_with_hand_overs(&self) -> bool {
        let HandOvers { n_waiting, has_unread, .. } = self.hand_overs;
        let n_running = self.batches.n_running() + n_waiting;
        n_waiting > 0
            && (self.limit.concurrency.is_some_and(|max| n_running >= max.get() as usize)
                || (has_unread && self.tenants.separator().is_some()))
    }

    /// The place of a held key with this next event. It goes before all other keys.
    pub(super) fn handed_over_place(&self, id: TrackedId, kind: AttemptKind) -> Option<Place> {
        self.hand_overs.events.get(&self.get(id).address())?;
        if self.payload(id).is_none() {
            return Some(Place { queue: Queue::Load(kind), rank: 0 });
        }
        let lacks_row = self.rows.is_some() && self.row_of(id).is_none();
        lacks_row.then_some(Place { queue: Queue::Row(None), rank: 0 })
    }

    /// The events that can return to their clients. No two of them have the same key.
    pub(crate) fn resumable(&self) -> Vec<Resumable> {
        let mut resumable = Vec::new();
        for KeptEvent { handed_over, .. } in self.hand_overs.events.values() {
            if let Some(id) = self.find(handed_over.event)
                && self.can_resume(id)
            {
                resumable.push(Resumable { id, client: handed_over.client });
            }
        }
        resumable
    }

    fn can_resume(&self, id: TrackedId) -> bool {
        let tracked = self.get(id);
        let key = self.table.key(tracked.key);
        let is_next = key.first() == Some(id)
            && key.n_in_flight() == 0
            && !key.has_uncommitted()
            && tracked.stage() == Stage::Waiting;
        // The failure of a resumed attempt can reach the log before the end of its hand-over.
        let is_due = tracked.history().is_none_or(|history| match history.failures.next {
            NextAttempt::At(at_ms) => at_ms <= self.turn.now_ms,
            NextAttempt::GivenUp(_) => true,
            NextAttempt::Paused => false,
        });
        let has_row = self
            .rows
            .as_ref()
            .is_none_or(|rows| !rows.is_locked(key.hash) && self.row_of(id).is_some());
        is_next
            && is_due
            && has_row
            && self.payload(id).is_some()
            && self.hand_overs.holds(key.hash)
            && !self.held_keys.contains(key.hash)
    }

    /// Whether the memory allows a further event in flight. The limits of the author do not apply to a resumed event.
    pub(crate) fn has_capacity_to_resume(&self) -> bool {
        self.events().n_delivered() < GROUP_IN_FLIGHT_EVENTS_MAX && !self.is_out_of_memory()
    }

    /// How an event that is being delivered continues; `None` unless it was handed over.
    pub(super) fn resumption(&self, id: TrackedId) -> Option<Resumption> {
        let kept = self.hand_overs.events.get(&self.get(id).address())?;
        let is_current = kept.handed_over.row_hash == self.row_of(id).map(|row| row_hash(row));
        let resumption = if is_current { Resumption::Continue } else { Resumption::Restart };
        self.hand_overs.holds(self.key_hash(id)).then_some(resumption)
    }
}
