//! Shares: puts each event into its [lane](crate::dispatcher::lanes), and decides which lane is next.
//!
//! A free worker goes to the lane that has the fewest workers for its weight. So long jobs of one lane never keep all
//! workers, however rarely they start. Where that does not decide, as with one worker, the lanes take turns.

use tidings_core::declaration::{Declaration, Priority};
use tidings_types::id::TopicId;
use tidings_types::layout::records::Event;
use tidings_types::timer::EXPIRY_TYPE;

use super::Scheduler;
use crate::dispatcher::event_types::MemberIdx;
use crate::dispatcher::key_table::{AttemptKind, Queue};
use crate::dispatcher::lanes::Lane;
use crate::dispatcher::tenants::TenantId;
use crate::dispatcher::tracked_events::{KeyId, TrackedId};

impl Scheduler {
    /// Takes the priorities of the members. A deferred event keeps its lane until it is read again.
    pub(super) fn declare_priorities(&mut self, members: &[(MemberIdx, &Declaration)]) {
        let declarations: Vec<_> = members.iter().map(|&(_, declaration)| declaration).collect();
        if !self.priorities.update(&declarations) {
            return;
        }
        for key in self.table.all_keys() {
            let queued = self.table.queue_from(self.table.key(key).first());
            let cached: Vec<_> =
                queued.map_while(|id| Some((id, self.payload(id)?.clone()))).collect();
            for (id, event) in cached {
                self.update_lane(id, &event);
            }
        }
    }

    /// Puts an event into its lane, and with it the key, if that waits in a queue.
    pub(super) fn update_lane(&mut self, id: TrackedId, event: &Event) {
        let tracked = self.get(id);
        let key = tracked.key;
        let lane = self.lane_of(tracked.topic, event);
        if lane != tracked.lane {
            self.table.set_lane(id, lane);
        }
        let found = self.table.key(key);
        let place = found.place().filter(|place| place.queue.has_lanes());
        if place.is_some_and(|place| Lane::of_rank(place.rank) != found.lane()) {
            self.place(key);
        }
    }

    fn lane_of(&self, topic: TopicId, event: &Event) -> Lane {
        let priority = if self.priorities.are_declared() {
            self.priorities.of(self.types.shown(topic), event.kind())
        } else {
            Priority::Normal
        };
        // Nobody waits for the deletion of an expired row.
        let is_due = || self.types.own_topics().contains(&topic) && event.kind() != EXPIRY_TYPE;
        match priority {
            Priority::High => Lane::High,
            Priority::Normal if is_due() => Lane::Due,
            Priority::Normal => Lane::Normal,
            Priority::Low => Lane::Low,
        }
    }

    /// The lanes in the order of their claims to the next batch with this kind of attempt.
    pub(in crate::dispatcher) fn lanes_by_claim(
        &self,
        kind: AttemptKind,
    ) -> impl Iterator<Item = Lane> + use<> {
        if !self.table.queues().are_lanes_used() {
            return [Lane::Normal; 4].into_iter().take(1);
        }
        let turns = self.lane_turns.get(&kind).copied().unwrap_or_default();
        let shares_workers = !self.is_short_of_tokens();
        let mut lanes = Lane::ALL;
        lanes.sort_unstable_by_key(|&lane| {
            let n_running = if shares_workers { self.batches.n_running_in(kind, lane) } else { 0 };
            (n_running * usize::from(lane.cost()), turns.wait(lane), lane)
        });
        lanes.into_iter().take(Lane::ALL.len())
    }

    /// Whether the group has a rate and workers to spare. Then its lanes compete for the rate, and a lane with slow
    /// handlers must not lose its part of it.
    fn is_short_of_tokens(&self) -> bool {
        let concurrency = self.limit.concurrency.map_or(usize::MAX, |max| max.get() as usize);
        self.limit.rate.is_some()
            && self.batches.n_running() + 1 < self.n_workers().min(concurrency)
    }

    /// The rank and the id of the key that gets the next permit of a tenant.
    pub(super) fn next_of_tenant(&self, tenant: TenantId) -> Option<(u64, KeyId)> {
        let queues = self.table.queues();
        let firsts =
            queues.lanes().iter().filter_map(|&lane| queues.first_in(Queue::Tenant(tenant), lane));
        firsts.min_by_key(|&(rank, _)| self.tenants.turns(tenant).wait(Lane::of_rank(rank)))
    }

    /// Lifts a key that has a permit of a tenant into the lane of the most urgent key that waits for one. That key would
    /// otherwise wait for a whole round of all tenants in a slower lane.
    pub(super) fn lift_permit_holder(&mut self, tenant: TenantId) {
        let queues = self.table.queues();
        if queues.are_lanes_used()
            && let Some((rank, _)) = queues.first(Queue::Tenant(tenant))
            && let Some(holder) = self.tenants.last_holder(tenant)
            && Lane::of_rank(rank) < self.table.key(holder).lane()
        {
            self.table.key_mut(holder).lifted_to = Some(Lane::of_rank(rank));
            self.place(holder);
        }
    }
}
