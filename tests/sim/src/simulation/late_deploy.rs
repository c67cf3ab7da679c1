//! A late deploy: the group declares [`EventType::Added`] after it has passed over some of its events.
//!
//! - I65: each of those events is handled or erased, or is a dead letter whose key has a later event.
//! - I66: none begins after a later event of its key is handled, and no erased one returns.
//!
//! A catch-up unsettles events, which the history cannot express. So the group is not in the history, and has only
//! these checks.

use std::collections::BTreeMap;

use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::effect::Accepted;
use tidings_types::layout::command::DeadReason;
use tidings_types::version::ClusterVersion;

use crate::check::group_model::Place;
use crate::event_queue::ProcessEvent;
use crate::payload;
use crate::simulation::admin::{AdminRequest, create_group};
use crate::simulation::finish::dead_letters;
use crate::simulation::{MS, Simulation};
use crate::workers::WorkerKey;
use crate::workload::{EventType, Version};

#[derive(Debug, Default)]
pub(crate) struct LateDeploy {
    stage: Stage,
    /// The version of each process, by its machine and its start.
    versions: BTreeMap<(usize, u32), Version>,
    events: BTreeMap<Place, Tracked>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Undeclared,
    Declaring,
    Declared,
}

#[derive(Clone, Copy, Debug)]
struct Tracked {
    /// Its place among the events of all topics.
    order: usize,
    key: u64,
    event_type: EventType,
    is_settled: bool,
    has_started: bool,
    has_succeeded: bool,
    /// The number of stored events when it became a dead letter.
    dead_at: Option<usize>,
}

impl LateDeploy {
    pub(crate) fn has_begun(&self) -> bool {
        self.stage != Stage::Undeclared
    }

    pub(crate) fn version(&self, at: usize, start: u32) -> Version {
        self.versions.get(&(at, start)).copied().unwrap_or(Version::Old)
    }

    pub(crate) fn remember(&mut self, accepted: &Accepted) {
        let range = accepted.offset_range;
        for (n_before, event) in (0..).zip(accepted.records.events().flatten()) {
            let tracked = Tracked {
                order: self.events.len(),
                key: payload::decode(event.payload()).key,
                event_type: EventType::of(event.kind()),
                is_settled: false,
                has_started: false,
                has_succeeded: false,
                dead_at: None,
            };
            let place = Place::of(range.topic, range.first.plus(n_before));
            self.events.entry(place).or_insert(tracked);
        }
    }

    pub(crate) fn settle(&mut self, place: Place, is_dead: bool) {
        let n_stored = self.events.len();
        let event = self.event_mut(place);
        event.is_settled = true;
        if is_dead {
            event.dead_at.get_or_insert(n_stored);
        }
    }

    fn event_mut(&mut self, place: Place) -> &mut Tracked {
        self.events.get_mut(&place).expect("some replica has stored the event")
    }

    /// The later events of an event's key that have a handler.
    fn later_than(&self, event: Tracked) -> impl Iterator<Item = (&Place, &Tracked)> {
        self.events.iter().filter(move |(_, other)| {
            other.key == event.key
                && other.order > event.order
                && other.event_type != EventType::Foreign
        })
    }
}

impl Simulation {
    pub(crate) fn has_newest_cluster_version(&self) -> bool {
        let mut replicas = self.nodes.iter().filter_map(|node| node.replica());
        replicas.any(|replica| replica.state().version() == ClusterVersion::NEWEST)
    }

    /// Declares the new type at its time, and then starts the canary.
    pub(crate) fn operate_late_deploy(&mut self) {
        let is_due = self.plan.late_deploy_us.is_some_and(|at_us| at_us <= self.now_us);
        if !is_due || !self.admin.is_idle() {
            return;
        }
        match self.late_deploy.stage {
            Stage::Undeclared => {
                let command = create_group(&self.plan, 0, &EventType::DECLARED);
                self.admin.request(AdminRequest::Command(command));
                self.late_deploy.stage = Stage::Declaring;
            }
            Stage::Declaring => {
                self.late_deploy.stage = Stage::Declared;
                self.schedule(self.canary(), 0, ProcessEvent::Join);
            }
            Stage::Declared => {}
        }
    }

    /// The machine that runs only the new version. The others get it with their next start.
    const fn canary(&self) -> usize {
        self.plan.n_stores
    }

    /// Chooses the version of a process that is about to join. Returns `false` if it must wait for the declaration.
    pub(crate) fn choose_version(&mut self, at: usize) -> bool {
        let is_declared = self.late_deploy.stage == Stage::Declared;
        if !is_declared && at == self.canary() {
            return false;
        }
        let version = if is_declared { Version::New } else { Version::Old };
        let start = self.node(at).start;
        self.late_deploy.versions.entry((at, start)).or_insert(version);
        true
    }

    /// Starts a handler, which always succeeds.
    pub(crate) fn start_late_handler(&mut self, at: usize, key: WorkerKey, delivery: &Delivery) {
        let place = Place::of(delivery.topic, delivery.offset);
        let event = *self.late_deploy.event_mut(place);
        let id = self.id(at);
        self.trace.line(self.now_us, || format!("{id} gets {place:?}, {event:?}"));
        if !self.version(at).handles(event.event_type) {
            return self.finish_event(at, key, DeliveryResult::Ignored);
        }
        if event.event_type == EventType::Added && !event.has_started {
            self.stats.caught_up_events += u64::from(event.is_settled);
            self.require(self.check_first_start(place, event));
        }
        self.late_deploy.event_mut(place).has_started = true;
        let takes_us = if self.rng.percent(5) { 700 * MS } else { 20 * MS };
        let takes_us = self.rng.below(takes_us);
        let Some(worker) = self.worker(at, key) else { return };
        worker.run += 1;
        let run = worker.run;
        self.schedule(at, takes_us, ProcessEvent::LateHandled { worker: key, run, place });
    }

    pub(crate) fn end_late_handler(&mut self, at: usize, key: WorkerKey, run: u64, place: Place) {
        if self.worker(at, key).is_some_and(|worker| worker.run == run) {
            self.late_deploy.event_mut(place).has_succeeded = true;
            self.finish_event(at, key, DeliveryResult::Done);
        }
    }

    fn check_first_start(&self, place: Place, event: Tracked) -> Result<(), String> {
        if self.erasures.requested.contains(&place) {
            return Err(format!("I66: the erased {place:?} is delivered"));
        }
        let mut later = self.late_deploy.later_than(event);
        // The search cannot see an event that was erased in another topic.
        let handled = later.find(|(place, other)| {
            other.has_succeeded
                && other.is_settled
                && other.dead_at.is_none()
                && !self.erasures.requested.contains(place)
        });
        match handled {
            Some((other, _)) => Err(format!("I66: {place:?} begins after {other:?} of its key")),
            None => Ok(()),
        }
    }

    /// Describes the part of the deploy that is not done yet.
    pub(crate) fn undeployed(&self, leader: usize) -> Option<String> {
        self.plan.late_deploy_us?;
        if self.late_deploy.stage != Stage::Declared {
            return Some("the new type is not declared".to_owned());
        }
        let group = self.node(leader).replica()?.state().passed_over().due_groups().next()?;
        Some(format!("I65: {group} waits for its catch-up"))
    }

    /// Checks the fate of each event, once all are settled.
    pub(crate) fn check_caught_up(&mut self) -> Result<(), String> {
        let replica = self.leading_replica().expect("a finished run has a leader");
        let group = replica.state().groups().all().next().expect("the plan has one group");
        let rows = dead_letters(replica, &group).map_err(|why| why.to_string())?;
        let reasons: BTreeMap<_, _> =
            rows.iter().map(|row| (Place::of(row.topic, row.offset), row.reason)).collect();
        for (place, &event) in &self.late_deploy.events {
            let is_erased = self.erasures.requested.contains(place);
            match reasons.get(place) {
                Some(DeadReason::WaitedTooLong) if is_erased => {
                    return Err(format!("I66: the erased {place:?} is a dead letter"));
                }
                Some(DeadReason::WaitedTooLong) => {
                    self.stats.moved_on_events += 1;
                    let mut later = self.late_deploy.later_than(event);
                    if !later.any(|(_, other)| Some(other.order) < event.dead_at) {
                        return Err(format!("I65: {place:?} is dead, but was the last of its key"));
                    }
                }
                // The crashes of its processes were blamed on it.
                Some(_) => {}
                None if event.has_succeeded || is_erased => {}
                None if event.event_type == EventType::Foreign => {}
                None => return Err(format!("I65: {place:?} was never handled: {event:?}")),
            }
        }
        Ok(())
    }
}
