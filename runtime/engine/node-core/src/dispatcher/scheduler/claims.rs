//! Claims: the keys whose handlers may still run at a client, although no member has their events.
//!
//! Such a key passes none of the usual gates, and is never ready. Its event only waits for its payload and its row, and
//! then for its client. Meanwhile it counts against the limits as if it were in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use tidings_types::claim::{Claim, ClaimKind, ClientKey};
use tidings_types::effect::GroupSnapshot;
use tidings_types::id::ProcessId;
use tidings_types::layout::acks::NextAttempt;
use tidings_types::limits::{CLAIM_KEPT_FOR, GROUP_IN_FLIGHT_EVENTS_MAX};
use tidings_types::offset::{GroupEpoch, TopicOffset};
use tidings_types::seam::millis;

use super::Scheduler;
use crate::dispatcher::events::key_table::{AttemptKind, Place, Queue};
use crate::dispatcher::events::tracked_events::{KeyId, Stage, TrackedId};
use crate::dispatcher::fairness::tenants::TenantId;
use crate::dispatcher::members::event_types::MemberIdx;

/// The tag of all members without a client. Clients have odd tags.
const NO_CLIENT_TAG: u32 = 2;

const fn tag_of(client: ClientKey) -> u32 {
    client.get() as u32 | 1
}

/// The claimed events of one group. There are nearly always none.
#[derive(Debug, Default)]
pub(super) struct Claims {
    events: BTreeMap<TopicOffset, KeptEvent>,
    /// The hashes of their keys.
    keys: BTreeSet<u64>,
    /// The number of these keys that are not in flight.
    n_waiting: usize,
    /// The known tenants of the waiting keys, each of which counts as running.
    tenants: Vec<TenantId>,
    /// Whether some events are about to be read, so that their tenants are not known yet.
    has_unread: bool,
    /// The client tag of each member.
    client_tags: Vec<u32>,
    epoch: GroupEpoch,
    term_start: Option<TermStart>,
}

/// What the log said about the deliveries of earlier leaders.
#[derive(Debug)]
struct TermStart {
    /// No earlier leader has issued a higher fencing token.
    epoch: GroupEpoch,
    untaken_since: BTreeMap<ClientKey, GroupEpoch>,
}

#[derive(Debug)]
struct KeptEvent {
    claim: Claim,
    /// Whether this claim is a [`ClaimKind::Keep`], or has replaced one.
    was_kept: bool,
    /// In monotonic time, because cluster time can run faster than the clock of the client.
    until_ms: u64,
}

/// A claimed event that can return to its client now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resumable {
    pub(crate) id: TrackedId,
    pub(crate) instance: ProcessId,
    pub(crate) epoch: GroupEpoch,
}

impl Claims {
    /// Whether it is certain that no earlier leader gave the event to another client with a higher fencing token.
    fn was_untaken(&self, claim: &Claim) -> bool {
        self.events.get(&claim.event).is_some_and(|it| it.was_kept)
            || self.term_start.as_ref().is_some_and(|start| {
                start.epoch <= claim.epoch
                    || start.untaken_since.get(&claim.client).is_some_and(|&it| it <= claim.epoch)
            })
    }

    pub(super) fn holds(&self, key_hash: u64) -> bool {
        self.keys.contains(&key_hash)
    }

    /// Notes that the counts of all tenants were dropped.
    pub(super) fn forget_tenants(&mut self) {
        self.tenants.clear();
    }
}

impl Scheduler {
    pub(crate) fn has_claims(&self) -> bool {
        !self.claims.events.is_empty()
    }

    pub(crate) fn is_claimed(&self, event: TopicOffset) -> bool {
        self.claims.events.contains_key(&event)
    }

    pub(crate) fn claims(&self) -> impl Iterator<Item = Claim> {
        self.claims.events.values().map(|it| it.claim)
    }

    pub(crate) fn expired_claims(&self) -> impl Iterator<Item = Claim> {
        self.claims.events.values().filter(|it| it.until_ms <= self.turn.mono_ms).map(|it| it.claim)
    }

    /// The epoch in which a claimed event's attempt was first delivered.
    pub(super) fn claimed_epoch(&self, event: TopicOffset) -> Option<GroupEpoch> {
        self.claims.events.get(&event).map(|it| it.claim.epoch)
    }

    pub(crate) fn load_claims(&mut self, snapshot: &GroupSnapshot) {
        self.claims.term_start.get_or_insert_with(|| TermStart {
            epoch: snapshot.epoch,
            untaken_since: snapshot.untaken.since.clone(),
        });
        self.begin_claims(&snapshot.claims);
        for (event, kept) in &mut self.claims.events {
            kept.was_kept |= snapshot.untaken.kept.contains(event);
        }
    }

    pub(crate) const fn set_epoch(&mut self, epoch: GroupEpoch) {
        self.claims.epoch = epoch;
    }

    /// Keeps events for their clients. Repeating a claim does not extend it.
    pub(crate) fn begin_claims(&mut self, claims: &[Claim]) {
        let kept = &mut self.claims.events;
        for &claim in claims {
            let earlier = kept.get(&claim.event);
            if earlier.is_none_or(|it| it.claim != claim) {
                let was_kept =
                    claim.kind == ClaimKind::Keep || earlier.is_some_and(|it| it.was_kept);
                let kept_for = match claim.kind {
                    ClaimKind::Take | ClaimKind::Keep => CLAIM_KEPT_FOR,
                    ClaimKind::Hold { seconds } => Duration::from_secs(seconds.into()),
                };
                let until_ms = self.turn.mono_ms + millis(kept_for);
                kept.insert(claim.event, KeptEvent { claim, was_kept, until_ms });
            }
        }
        self.place_claimed_keys();
    }

    pub(crate) fn end_claims(&mut self, claims: &[Claim]) {
        for claim in claims {
            if self.claims.events.get(&claim.event).is_some_and(|it| it.claim == *claim) {
                self.claims.events.remove(&claim.event);
            }
        }
        self.place_claimed_keys();
    }

    /// Takes each member's client, by index.
    pub(crate) fn set_clients(&mut self, clients: impl Iterator<Item = Option<ClientKey>>) {
        self.claims.client_tags = clients.map(|it| it.map_or(NO_CLIENT_TAG, tag_of)).collect();
    }

    /// Notes that a member is receiving a key.
    pub(super) fn assign_key(&mut self, key: KeyId, member: MemberIdx) {
        let key = self.table.key_mut(key);
        key.member = member;
        let tag = self.claims.client_tags.get(member as usize).copied().unwrap_or(NO_CLIENT_TAG);
        if key.client_tag != tag {
            key.has_changed_client = key.client_tag != 0;
            key.client_tag = tag;
            key.client_since = self.claims.epoch;
        }
    }

    /// Notes that the client which has just resumed an event first received it in this epoch.
    pub(crate) fn note_held_since(&mut self, id: TrackedId, epoch: GroupEpoch) {
        let key = self.get(id).key;
        let key = self.table.key_mut(key);
        key.client_since = key.client_since.min(epoch);
    }

    /// Whether another client may have received an event's key since the claimed attempt started. Its fencing token
    /// could be higher, so a database would reject the writes of the claimed attempt.
    pub(crate) fn may_be_taken(&self, id: TrackedId, claim: &Claim) -> bool {
        let key = self.table.key(self.get(id).key);
        if key.client_tag == tag_of(claim.client) {
            key.client_since > claim.epoch
                && (key.has_changed_client || !self.claims.was_untaken(claim))
        } else {
            key.client_tag != 0 || !self.claims.was_untaken(claim)
        }
    }

    /// Whether the attempt with this number may be running. Its backoff does not count, since a new leader's clock lags.
    pub(crate) fn may_be_running(&self, id: TrackedId, attempt: u32) -> bool {
        let tracked = self.get(id);
        tracked.is_current(attempt)
            && tracked.history().is_none_or(|it| it.failures.next != NextAttempt::Paused)
    }

    /// The claims that wait behind an unclaimed event of their key, which has to run first.
    pub(crate) fn claims_out_of_order(&self) -> Vec<Claim> {
        let must_run =
            |id| self.get(id).stage() == Stage::Waiting && !self.is_claimed(self.get(id).address());
        let mut in_order = BTreeSet::new();
        for key in self.claims.keys.iter().filter_map(|&hash| self.table.find_key(hash)) {
            let queued = self.table.queue_from(self.table.key(key).first());
            in_order.extend(queued.take_while(|&id| !must_run(id)));
        }
        let is_behind = |id| {
            let tracked = self.get(id);
            tracked.stage() == Stage::Waiting && tracked.order.is_some() && !in_order.contains(&id)
        };
        self.claims()
            .filter(|it| it.kind == ClaimKind::Take && self.find(it.event).is_some_and(is_behind))
            .collect()
    }

    /// The cluster time at which the next claim expires.
    pub(crate) fn claim_wake_ms(&self) -> Option<u64> {
        let until_ms = self.claims.events.values().map(|it| it.until_ms).min()?;
        Some(self.cluster_ms(until_ms))
    }

    /// Places the keys again that are held now, or were held before.
    fn place_claimed_keys(&mut self) {
        let keys: BTreeSet<_> = self.claims.events.values().map(|it| it.claim.key_hash).collect();
        let before = mem::replace(&mut self.claims.keys, keys.clone());
        self.count_claims(self.claims.has_unread && !keys.is_empty());
        before.union(&keys).for_each(|&hash| self.place_hash(hash));
    }

    /// Counts the held keys that are not in flight against the limits of the group and of their tenants.
    pub(crate) fn count_claims(&mut self, has_unread: bool) {
        let waiting = self.claims.keys.iter().filter(|&&hash| !self.is_key_in_flight(hash));
        let n_waiting = waiting.clone().count();
        let tenants: Vec<_> =
            waiting.filter_map(|&hash| self.table.key(self.table.find_key(hash)?).tenant).collect();
        self.claims.n_waiting = n_waiting;
        self.claims.has_unread = has_unread;
        if tenants != self.claims.tenants {
            tenants.iter().for_each(|&tenant| self.tenants.key_started(tenant));
            for tenant in mem::replace(&mut self.claims.tenants, tenants) {
                self.tenants.key_ended(tenant);
            }
        }
    }

    /// Whether a further batch could exceed a limit together with the handlers that run without a lease.
    pub(super) fn is_at_limit_with_claims(&self) -> bool {
        let Claims { n_waiting, has_unread, .. } = self.claims;
        let n_running = self.batches.n_running() + n_waiting;
        n_waiting > 0
            && (self.limit.concurrency.is_some_and(|max| n_running >= max.get() as usize)
                || (has_unread && self.tenants.separator().is_some()))
    }

    /// The place of a held key with this next event. It goes before all other keys.
    pub(super) fn claimed_place(&self, id: TrackedId, kind: AttemptKind) -> Option<Place> {
        self.claims.events.get(&self.get(id).address())?;
        if self.payload(id).is_none() {
            return Some(Place { queue: Queue::Load(kind), rank: 0 });
        }
        let lacks_row = self.rows.is_some() && self.row_of(id).is_none();
        lacks_row.then_some(Place { queue: Queue::Row(None), rank: 0 })
    }

    /// The events that can return to their clients. No two of them have the same key.
    pub(crate) fn resumable(&self) -> Vec<Resumable> {
        let mut resumable = Vec::new();
        for claim in self.claims().filter(|it| it.kind == ClaimKind::Take) {
            if let Some(id) = self.find(claim.event)
                && self.can_resume(id)
            {
                resumable.push(Resumable { id, instance: claim.instance, epoch: claim.epoch });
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
        let has_row = self.rows.is_none() || (key.lock.is_none() && self.row_of(id).is_some());
        is_next && has_row && self.payload(id).is_some() && !self.held_keys.contains(key.hash)
    }

    /// Whether the memory allows a further event in flight. The limits of the author do not apply to a resumed event.
    pub(crate) fn has_capacity_to_resume(&self) -> bool {
        self.events().n_delivered() < GROUP_IN_FLIGHT_EVENTS_MAX && !self.is_out_of_memory()
    }
}
