//! The behaviour of handlers in the workload: versions, troubled keys, broken members and outages.

use std::time::Duration;

use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::id::GroupId;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::Command;

use crate::payload;
use crate::plan::topic_name;
use crate::simulation::admin::AdminRequest;
use crate::simulation::{MS, Simulation};
use crate::workers::{HANDLER_TIMEOUT, HandlerEnding};
use crate::workload::{EventType, KeyBehaviour, Version};

/// For how long after its first attempt an event of a waiting key asks to wait.
const WAITING_TIME: Duration = Duration::from_millis(400);

impl Simulation {
    /// The version that the current process of a node runs.
    pub(crate) fn version(&self, at: usize) -> Version {
        let start = self.node(at).start;
        if self.plan.deploys_late() {
            return self.late_deploy.version(at, start);
        }
        self.plan.workload.version(at, start)
    }

    /// Whether a process has a handler for an event. It must not get an event of a declared type that
    /// it neither handles nor ignores on purpose.
    pub(crate) fn has_handler(&mut self, at: usize, group: GroupId, delivery: &Delivery) -> bool {
        let version = self.version(at);
        let event_type = EventType::of(delivery.event.kind());
        if !version.may_get(event_type) && !self.forgetting.contains(&group) {
            let node = self.id(at);
            let Delivery { topic, offset, .. } = delivery;
            self.fail(format!(
                "I33: {node} skips {topic}/{offset} of {group}, which is {event_type:?}"
            ));
        }
        if event_type == EventType::Added && version != Version::Old {
            let has_old = self.versions(group).any(|it| it == Version::Old);
            self.stats.routed_by_type += u64::from(has_old);
        }
        version.handles(event_type)
    }

    /// The versions of the running processes that serve a group.
    fn versions(&self, group: GroupId) -> impl Iterator<Item = Version> {
        let serves = move |at: &usize| {
            self.node(*at).running.as_ref().is_some_and(|it| it.services.contains(&group))
        };
        (0..self.nodes.len()).filter(serves).map(|at| self.version(at))
    }

    /// Lets the operator make a group forget the new type, after a rollback of all processes.
    pub(crate) fn forget_unhandled_type(&mut self) {
        for group in self.admin.groups().to_vec() {
            if self.versions(group).all(|it| it == Version::Old) && self.forgetting.insert(group) {
                self.stats.forgotten_types += 1;
                let filters = (0..self.plan.n_topics)
                    .map(|it| EventType::Added.filter(&topic_name(it)))
                    .collect();
                self.admin.request(AdminRequest::Command(Command::ForgetType {
                    group,
                    filters,
                    n_unsettled: 0,
                }));
            }
        }
    }

    /// How a handler ends and how long it takes, if its member is broken.
    pub(crate) fn broken_ending(
        &mut self,
        at: usize,
        delivery: &Delivery,
    ) -> Option<(HandlerEnding, u64)> {
        let defect = &self.plan.workload.defect;
        if !defect.hits(at, EventType::of(delivery.event.kind()), self.now_us) {
            return None;
        }
        self.stats.broken_attempts += 1;
        Some(match defect.crashes_after_us {
            Some(after_us) => (HandlerEnding::Crashes, after_us),
            None => (HandlerEnding::Returns(self.failed(delivery, FailureClass::Error)), 50),
        })
    }

    /// How a handler ends and how long it takes, if its key or an outage decides that.
    pub(crate) fn troubled_ending(&mut self, delivery: &Delivery) -> Option<(HandlerEnding, u64)> {
        let workload = &self.plan.workload;
        let takes_us = self.rng.below(10 * MS);
        let behaviour = workload.behaviour(payload::decode(delivery.event.payload()).key);
        let is_down = workload.outage_us.contains(&self.now_us)
            && EventType::of(delivery.event.kind()) == EventType::Charged;
        let result = match behaviour {
            _ if is_down => {
                self.stats.outage_attempts += 1;
                self.failed(delivery, FailureClass::Error)
            }
            KeyBehaviour::Failing => {
                self.stats.failing_attempts += 1;
                self.failed(delivery, FailureClass::Error)
            }
            KeyBehaviour::Waiting if delivery.failing_for < WAITING_TIME => {
                self.stats.waiting_attempts += 1;
                let after = Duration::from_millis(self.plan.retry_min_ms * 4 + self.rng.below(20));
                DeliveryResult::Retry {
                    after,
                    class: FailureClass::RetryIn,
                    message: String::new(),
                }
            }
            KeyBehaviour::Hanging => {
                self.stats.hanging_attempts += 1;
                return Some((HandlerEnding::Crashes, HANDLER_TIMEOUT.as_micros() as u64));
            }
            KeyBehaviour::Slow => {
                self.stats.slow_attempts += 1;
                let takes_us = self.rng.between(30 * MS, 500 * MS);
                return Some((HandlerEnding::Returns(DeliveryResult::Done), takes_us));
            }
            KeyBehaviour::Healthy | KeyBehaviour::Waiting => return None,
        };
        Some((HandlerEnding::Returns(result), takes_us))
    }
}
