//! Key queues: the keys of a group, sorted by the reason why their next event waits.
//!
//! A key is in one queue at most. It is in no queue while one of its events is at a member, or
//! while the failure of its next event is not committed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeFrom;

use crate::dispatcher::event_types::{MemberIdx, TypeId};
use crate::dispatcher::tenants::TenantId;
use crate::dispatcher::tracked_events::KeyId;

/// First attempts and retries take turns, so that neither can occupy all workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AttemptKind {
    First,
    Retry,
}

/// The reason why the next event of a key waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Queue {
    /// A free worker of any member.
    Ready(AttemptKind),
    /// A free worker of this member, which has outcomes of the key that are not committed.
    ReadyAt(MemberIdx),
    /// A free worker of a member that accepts this restricted type.
    ReadyFor(TypeId),
    /// The payload of the event.
    Load(AttemptKind),
    /// The end of its back-off.
    BackOff,
    /// An operator.
    Paused,
    /// The event's turn to become a dead letter.
    GivenUp,
    /// Its turn among the possible poison events.
    PoisonEvent,
    /// The circuit breaker of its type.
    Breaker(TypeId),
    /// A member that accepts this restricted type, or a place in [`Queue::ReadyFor`].
    Handler(TypeId),
    /// A permit of its tenant.
    Tenant(TenantId),
}

impl Queue {
    /// Whether keys can stay here for long although workers are free.
    pub(super) const fn is_blocked(self) -> bool {
        !matches!(self, Self::Ready(_) | Self::ReadyAt(_) | Self::ReadyFor(_) | Self::Load(_))
    }
}

/// The place of a key: its queue, and its rank there. The lowest rank comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) queue: Queue,
    pub(super) rank: u64,
}

/// The keys in one queue.
#[derive(Debug, Default)]
pub(super) struct QueuedKeys {
    pub(super) keys: BTreeSet<(u64, KeyId)>,
    /// The events of these keys.
    pub(super) n_events: usize,
}

/// All queues of one group.
#[derive(Debug, Default)]
pub(super) struct KeyQueues {
    queues: BTreeMap<Queue, QueuedKeys>,
    n_blocked_events: usize,
}

impl KeyQueues {
    pub(super) fn insert(&mut self, Place { queue, rank }: Place, key: KeyId, n_events: usize) {
        let queued = self.queues.entry(queue).or_default();
        queued.keys.insert((rank, key));
        queued.n_events += n_events;
        self.n_blocked_events += if queue.is_blocked() { n_events } else { 0 };
    }

    pub(super) fn remove(&mut self, Place { queue, rank }: Place, key: KeyId, n_events: usize) {
        let queued = self.queues.get_mut(&queue).expect("the key is in this queue");
        queued.keys.remove(&(rank, key));
        queued.n_events -= n_events;
        if queue.is_blocked() {
            self.n_blocked_events -= n_events;
            if queued.keys.is_empty() {
                self.queues.remove(&queue);
            }
        }
    }

    /// A key in this queue has got or lost events.
    pub(super) fn resize(&mut self, queue: Queue, n_before: usize, n_after: usize) {
        let queued = self.queues.get_mut(&queue).expect("the key is in this queue");
        queued.n_events = queued.n_events + n_after - n_before;
        if queue.is_blocked() {
            self.n_blocked_events = self.n_blocked_events + n_after - n_before;
        }
    }

    /// The rank and the id of the first key.
    pub(super) fn first(&self, queue: Queue) -> Option<(u64, KeyId)> {
        self.queues.get(&queue)?.keys.first().copied()
    }

    pub(super) fn last_rank(&self, queue: Queue) -> Option<u64> {
        self.queues.get(&queue)?.keys.last().map(|&(rank, _)| rank)
    }

    pub(super) fn keys(&self, queue: Queue) -> impl Iterator<Item = KeyId> {
        self.queues.get(&queue).into_iter().flat_map(|queued| &queued.keys).map(|&(_, key)| key)
    }

    pub(super) fn len(&self, queue: Queue) -> usize {
        self.queues.get(&queue).map_or(0, |queued| queued.keys.len())
    }

    /// The events of the keys in a queue.
    pub(super) fn n_events(&self, queue: Queue) -> usize {
        self.queues.get(&queue).map_or(0, |queued| queued.n_events)
    }

    pub(super) fn is_empty(&self, queue: Queue) -> bool {
        self.len(queue) == 0
    }

    /// The queues that have keys, in the order of the variants of [`Queue`].
    pub(super) fn iter(
        &self,
        from: RangeFrom<Queue>,
    ) -> impl Iterator<Item = (Queue, &QueuedKeys)> {
        let queues = self.queues.range(from).filter(|(_, queued)| !queued.keys.is_empty());
        queues.map(|(&queue, queued)| (queue, queued))
    }

    /// Whether a key in one of these queues waits only for a worker.
    pub(super) fn has_ready(&self, from: RangeFrom<Queue>) -> bool {
        let next = self.iter(from).next();
        matches!(next, Some((Queue::Ready(_) | Queue::ReadyAt(_) | Queue::ReadyFor(_), _)))
    }

    /// The events of all keys in [blocked](Queue::is_blocked) queues.
    pub(super) const fn n_blocked_events(&self) -> usize {
        self.n_blocked_events
    }
}
