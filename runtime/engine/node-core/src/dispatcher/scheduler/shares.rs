//! Shares: puts each event into its [priority class](crate::dispatcher::fairness::priority_classes), and decides which class is next.
//!
//! A free worker goes to the class that has the fewest workers for its weight. So long jobs of one class never keep all
//! workers, however rarely they start. Where that does not decide, as with one worker, the classes take turns.

use tidings_core::declaration::{Declaration, Priority};
use tidings_types::id::TopicId;
use tidings_types::layout::records::{Event, Records};
use tidings_types::timer::EXPIRY_TYPE;

use super::Scheduler;
use crate::dispatcher::events::key_table::{AttemptKind, Queue};
use crate::dispatcher::events::tracked_events::{KeyId, TrackedId};
use crate::dispatcher::fairness::priority_classes::PriorityClass;
use crate::dispatcher::fairness::tenants::TenantId;
use crate::dispatcher::members::event_types::MemberIdx;

impl Scheduler {
    /// Takes the priorities of the members. A deferred event keeps its class until it is read again.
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
                self.update_class(id, &event);
            }
        }
    }

    /// Looks for inherited priorities in newly appended events, which the scan may not reach for a long time.
    pub(crate) fn note_appended(&mut self, records: &Records) {
        if records.has_requests() && !self.priorities.are_used() {
            let mut events = records.events().flatten();
            self.priorities.are_inherited =
                events.any(|it| it.inherited_priority() != Priority::Normal);
        }
    }

    /// Puts an event into its class, and with it the key, if that waits in a queue.
    pub(super) fn update_class(&mut self, id: TrackedId, event: &Event) {
        let tracked = self.get(id);
        let key = tracked.key;
        let class = self.class_of(tracked.topic, event);
        if class != tracked.class {
            self.table.set_class(id, class);
        }
        let found = self.table.key(key);
        let place = found.place().filter(|place| place.queue.has_classes());
        if place.is_some_and(|place| PriorityClass::of_rank(place.rank) != found.class()) {
            self.place(key);
        }
    }

    pub(super) fn class_of(&self, topic: TopicId, event: &Event) -> PriorityClass {
        let declared = if self.priorities.are_declared() {
            self.priorities.of(self.types.shown(topic), event.kind())
        } else {
            Priority::Normal
        };
        let priority =
            if declared == Priority::Normal { event.inherited_priority() } else { declared };
        // Nobody waits for the deletion of an expired row.
        let is_due = || self.types.own_topics().contains(&topic) && event.kind() != EXPIRY_TYPE;
        match priority {
            Priority::High => PriorityClass::High,
            Priority::Normal if is_due() => PriorityClass::Due,
            Priority::Normal => PriorityClass::Normal,
            Priority::Low => PriorityClass::Low,
        }
    }

    /// The classes in the order of their claims to the next batch with this kind of attempt.
    pub(crate) fn classes_by_claim(
        &self,
        kind: AttemptKind,
    ) -> impl Iterator<Item = PriorityClass> + use<> {
        if !self.table.queues().are_classes_used() {
            return [PriorityClass::Normal; 4].into_iter().take(1);
        }
        let turns = self.class_turns.get(&kind).copied().unwrap_or_default();
        let shares_workers = !self.is_short_of_tokens();
        let mut classes = PriorityClass::ALL;
        classes.sort_unstable_by_key(|&class| {
            let n_running = if shares_workers { self.batches.n_running_in(kind, class) } else { 0 };
            (n_running * usize::from(class.cost()), turns.wait(class), class)
        });
        classes.into_iter().take(PriorityClass::ALL.len())
    }

    /// Whether the group has a rate and workers to spare. Then its classes compete for the rate, and a class with slow
    /// handlers must not lose its part of it.
    fn is_short_of_tokens(&self) -> bool {
        let concurrency = self.limit.concurrency.map_or(usize::MAX, |max| max.get() as usize);
        self.limit.rate.is_some()
            && self.batches.n_running() + 1 < self.n_workers().min(concurrency)
    }

    /// The rank and the id of the key that gets the next permit of a tenant.
    pub(super) fn next_of_tenant(&self, tenant: TenantId) -> Option<(u64, KeyId)> {
        let queues = self.table.queues();
        let firsts = queues
            .classes()
            .iter()
            .filter_map(|&class| queues.first_in(Queue::Tenant(tenant), class));
        firsts
            .min_by_key(|&(rank, _)| self.tenants.turns(tenant).wait(PriorityClass::of_rank(rank)))
    }

    /// Lifts a key that has a permit of a tenant into the class of the most urgent key that waits for one. That key would
    /// otherwise wait for a whole round of all tenants in a slower class.
    pub(super) fn lift_permit_holder(&mut self, tenant: TenantId) {
        let queues = self.table.queues();
        if queues.are_classes_used()
            && let Some((rank, _)) = queues.first(Queue::Tenant(tenant))
            && let Some(holder) = self.tenants.last_holder(tenant)
            && PriorityClass::of_rank(rank) < self.table.key(holder).class()
        {
            self.table.key_mut(holder).lifted_to = Some(PriorityClass::of_rank(rank));
            self.place(holder);
        }
    }
}
