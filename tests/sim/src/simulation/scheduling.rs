//! Keeps a model of each group up to date, and runs the checks of scheduling on it.
//!
//! Progress can be judged only while nothing disturbs the cluster: in a steady run, and after the
//! faults of any other run.

use std::collections::{BTreeMap, BTreeSet};

use tidings_checker::history::HistoryEvent;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::effect::{Accepted, FailureRecord};
use tidings_types::id::GroupId;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::records::Records;
use tidings_types::limits::ISOLATION_QUIET;

use crate::check::breakers::{check_exhausted, may_be_suspect, must_count};
use crate::check::group_model::{
    Attempt, Breaker, Ending, Failure, GroupModel, Place, Stage, Unsettled, WorkerName,
};
use crate::check::healing::{check_dead_letter, check_probe, check_resumed};
use crate::check::limits::{check_limits, check_pools};
use crate::check::progress::{MemoryPromise, Moment, WorkerStatus};
use crate::payload;
use crate::simulation::{SECOND, Simulation};
use crate::workers::{GroupEvent, HANDLER_TIMEOUT, WorkerKey};
use crate::workload::EventType;

/// The time in which the level of a follower's write buffer reaches the leader's admission: a heartbeat and a tick.
const BUFFER_REPORT_US: u64 = 150_000;
/// The time that the cluster has after a disturbance to remove members, resume and read its backlog.
const RECOVERY_US: u64 = 2 * SECOND;

/// The models of all groups.
#[derive(Debug, Default)]
pub(crate) struct Scheduling {
    groups: BTreeMap<u32, GroupModel>,
    /// For each topic, the first offset that no replica has applied.
    ends: BTreeMap<u32, u64>,
    /// Group, event and number of the failures that are committed, and how many did not count.
    failures: BTreeMap<(u32, Place), (u32, u32)>,
    /// Group and place of the possible poison events: unsettled events that were running when a
    /// process crashed.
    poison_events: BTreeSet<(u32, Place)>,
    /// The failed attempts that events had after their second crash.
    second_crashes: BTreeMap<GroupEvent, u32>,
    /// For each group and topic, the highest offset from which the disk was read since the last
    /// disturbance.
    read_from: BTreeMap<(u32, u32), u64>,
    largest_bytes: usize,
    disturbed_us: u64,
    /// The time until which the leader may take a write buffer for half full.
    buffer_high_us: u64,
}

impl Simulation {
    /// Whether the simulator leaves out its small faults: long delays of delivery and of disks.
    pub(crate) const fn is_steady(&self) -> bool {
        self.plan.is_steady || self.is_calm
    }

    /// Records that something has happened after which events may wait for a while.
    pub(crate) fn disturb(&mut self) {
        self.disturb_for(0);
    }

    /// A disturbance starts that lasts for this time, perhaps beyond the end of the faults.
    pub(crate) fn disturb_for(&mut self, length_us: u64) {
        self.scheduling.disturbed_us = self.scheduling.disturbed_us.max(self.now_us + length_us);
        self.scheduling.read_from.clear();
    }

    /// Records the start of an isolation. A process takes no events until its handlers have ended, it has been quiet,
    /// and one event has run there alone.
    pub(crate) fn isolation_began(&mut self) {
        self.stats.isolations += 1;
        self.disturb_for((2 * HANDLER_TIMEOUT + ISOLATION_QUIET).as_micros() as u64);
    }

    /// Records that the log has changed the number of crashes of an event. If it has taken the second crash back, the
    /// event may crash one more process.
    pub(crate) fn follow_crash_count(
        &mut self,
        event: GroupEvent,
        n_crashes: u32,
        n_attempts: u32,
    ) {
        // The second crash uses an attempt. So a replica that applies the first crash later has fewer attempts.
        let second_crashes = &mut self.scheduling.second_crashes;
        if n_crashes == 2 {
            second_crashes.insert(event, n_attempts);
        } else if n_crashes == 1 && second_crashes.get(&event).is_some_and(|&n| n_attempts >= n) {
            second_crashes.remove(&event);
            self.crashes.entry(event).and_modify(|n_kills| *n_kills = n_kills.saturating_sub(1));
        }
    }

    /// A leader reads events from its disk. A read that goes back is for deferred events.
    pub(crate) fn count_reload(&mut self, group: u32, topic: u32, from: u64) {
        let highest = self.scheduling.read_from.entry((group, topic)).or_default();
        self.stats.reloads += u64::from(from < *highest);
        *highest = from.max(*highest);
    }

    /// The start of the time without disturbances, if there are none now.
    pub(crate) fn quiet_from_us(&self) -> Option<u64> {
        let from_us = self.scheduling.disturbed_us + RECOVERY_US;
        (self.is_steady() && self.now_us >= from_us).then_some(from_us)
    }

    pub(crate) fn group_model(&self, group: GroupId) -> Option<&GroupModel> {
        self.scheduling.groups.get(&group.get())
    }

    fn report_violation(&mut self, group: u32, result: Result<(), String>) {
        if let Err(what) = result {
            self.fail(format!("{what} (group {group})"));
        }
    }

    /// Follows a line of the history.
    pub(crate) fn follow(&mut self, seen: &HistoryEvent) {
        let now_us = self.now_us;
        match *seen {
            HistoryEvent::Down { node, .. } => {
                let models = self.scheduling.groups.values_mut();
                models.for_each(|model| model.remove_member(node, now_us));
                self.disturb();
            }
            HistoryEvent::Removed { group, node } => {
                self.scheduling.groups.entry(group).or_default().remove_member(node, now_us);
                self.disturb();
            }
            HistoryEvent::WorkerGone { group, node, .. } => {
                self.scheduling
                    .groups
                    .entry(group)
                    .or_default()
                    .worker_crashes
                    .push((now_us, node));
            }
            HistoryEvent::Up { .. } | HistoryEvent::Healed => self.disturb(),
            HistoryEvent::Settled { group, topic, first, n_events, is_dead } => {
                for offset in first..first + n_events {
                    self.event_settled(group, Place { topic, offset }, is_dead);
                }
            }
            _ => {}
        }
    }

    /// Records that a replica has appended events to a topic.
    pub(crate) fn events_appended(&mut self, accepted: &Accepted, records: &Records) {
        let topic = accepted.offset_range.topic.get();
        let first = accepted.offset_range.first.get();
        let end = self.scheduling.ends.entry(topic).or_default();
        if first < *end {
            return;
        }
        *end = first + u64::from(accepted.offset_range.n_events);
        let mut subscriptions = self.plan.subscriptions();
        subscriptions.retain(|(_, topics)| topics.contains(&topic));
        for (stored, offset) in records.events().flatten().zip(first..) {
            if self.plan.asks {
                self.follow_ask_event(Place { topic, offset }, &stored, accepted.index);
            }
            let payload::Content { event, key, .. } = payload::decode(stored.payload());
            self.scheduling.largest_bytes =
                self.scheduling.largest_bytes.max(stored.payload().len());
            let unsettled = Unsettled {
                event,
                topic,
                key,
                event_type: EventType::of(stored.kind()),
                n_bytes: stored.payload().len(),
                stored_us: self.now_us,
                stage: Stage::Due { at_us: self.now_us },
                failures: Vec::new(),
                has_committed_failure: false,
            };
            for &(group, _) in &subscriptions {
                let model = self.scheduling.groups.entry(group).or_default();
                model.add(Place { topic, offset }, unsettled.clone());
                if self.plan.has_state(GroupId::new(group)) {
                    self.stateful_event_appended(Place { topic, offset }, stored.payload());
                }
            }
        }
    }

    fn event_settled(&mut self, group: u32, place: Place, is_dead: bool) {
        if self.plan.has_state(GroupId::new(group)) {
            self.stateful_event_settled(place, is_dead);
        }
        if self.scheduling.poison_events.remove(&(group, place)) {
            self.disturb();
        }
        let from_us = self.quiet_from_us();
        let now_us = self.now_us;
        let n_tracked = MemoryPromise::of(&self.plan).n_events;
        for model in
            self.scheduling.groups.values_mut().filter(|it| it.unsettled.len() >= n_tracked)
        {
            model.crowded_us = now_us;
        }
        let model = self.scheduling.groups.entry(group).or_default();
        let Some(event) = model.settle(place, now_us).filter(|_| is_dead) else { return };
        if self.plan.is_healing
            && let Err(what) = check_dead_letter(&event, &self.plan.workload.outage_us)
        {
            return self.report_violation(group, Err(what));
        }
        let (n_failed, n_uncounted) =
            self.scheduling.failures.get(&(group, place)).copied().unwrap_or_default();
        let is_exhausted =
            n_failed - n_uncounted >= self.plan.attempts_max && event.has_known_breaker();
        let Some(from_us) = from_us.filter(|_| is_exhausted) else {
            return;
        };
        let results = model.results.entry(event.breaker()).or_default();
        results.exhausted.push(event);
        self.stats.exhaustion_checks += 1;
        let result = check_exhausted(results, from_us);
        self.report_violation(group, result);
    }

    /// A handler starts on an event.
    pub(crate) fn attempt_started(&mut self, at: usize, key: WorkerKey, delivery: &Delivery) {
        let place = Place::of(delivery.topic, delivery.offset);
        self.forget_objected(key.group, place);
        let attempt = Attempt {
            worker: WorkerName { node: self.id(at).get(), number: key.worker.get() },
            place,
            order: self
                .scheduling
                .groups
                .get(&key.group.get())
                .map_or(0, |model| model.order(place)),
            key: payload::decode(delivery.event.payload()).key,
            number: delivery.attempt,
            n_bytes: delivery.event.payload().len(),
            started_us: self.now_us,
        };
        let group = key.group.get();
        let is_quiet = self.quiet_from_us().is_some();
        let Self { scheduling, plan, stats, nodes, .. } = self;
        let model = scheduling.groups.entry(group).or_default();
        let breaker =
            Breaker { topic: place.topic, event_type: EventType::of(delivery.event.kind()) };
        let is_judged =
            plan.is_healing && plan.workload.defect.during_us.contains(&attempt.started_us);
        let results =
            model.member_results.get(&(breaker, attempt.worker.node)).filter(|_| is_judged);
        let probed = results.map_or(Ok(false), |results| check_probe(results, attempt.started_us));
        stats.probe_checks += u64::from(probed == Ok(true));
        model.start(attempt);
        let n_per_call = plan.workload.batching.map_or(1, |batching| batching.size);
        let n_workers = if is_quiet { 1 } else { nodes.len() * plan.n_workers as usize };
        let n_held = n_workers * n_per_call;
        let mut result =
            check_limits(model, &plan.workload, &attempt, n_held, stats).and(probed.map(drop));
        if is_quiet {
            result = result.and(check_pools(model, &plan.workload, &attempt, stats));
        }
        self.report_violation(group, result);
    }

    /// Records that a worker has finished an event.
    pub(crate) fn attempt_ended(
        &mut self,
        at: usize,
        key: WorkerKey,
        delivery: &Delivery,
        result: &DeliveryResult,
    ) {
        let ending = match result {
            DeliveryResult::Done | DeliveryResult::DoneEmitting(_) => Ending::Success,
            DeliveryResult::Ignored | DeliveryResult::Skipped { .. } => Ending::Ignored,
            DeliveryResult::NotStarted | DeliveryResult::Checkpoint => Ending::Void,
            DeliveryResult::DeadLetter { .. } | DeliveryResult::Reacted(_) => Ending::Fatal,
            DeliveryResult::GiveUp { .. } => Ending::Error { after_us: None },
            DeliveryResult::Retry { after, class: FailureClass::RetryIn, .. } => {
                Ending::Wait { after_us: after.as_micros() as u64 }
            }
            DeliveryResult::Retry { after, .. } => {
                Ending::Error { after_us: Some(after.as_micros() as u64) }
            }
        };
        let worker = WorkerName { node: self.id(at).get(), number: key.worker.get() };
        let now_us = self.now_us;
        let place = Place::of(delivery.topic, delivery.offset);
        let model = self.scheduling.groups.entry(key.group.get()).or_default();
        model.end(worker, place, delivery.attempt, ending, now_us);
    }

    /// Records that a replica has applied the report that a process crashed while it handled an event.
    pub(crate) fn crash_counted(&mut self, group: u32, place: Place, failures: FailureRecord) {
        if self.scheduling.groups.get(&group).is_some_and(|model| model.get(place).is_some()) {
            self.scheduling.poison_events.insert((group, place));
        }
        // A first crash during a step ends its attempt without counting it.
        let FailureRecord { attempts: attempt, n_uncounted, .. } = failures;
        let known = self.scheduling.failures.get(&(group, place)).copied().unwrap_or_default();
        if attempt > known.0 && n_uncounted > known.1 {
            self.scheduling.failures.insert((group, place), (attempt, n_uncounted));
            let Place { topic, offset } = place;
            self.record(HistoryEvent::Uncounted { group, topic, offset, attempt });
        }
    }

    /// Records that a replica has applied a step, after which none of the earlier attempts and crashes of its event
    /// counts.
    pub(crate) fn attempts_renewed(&mut self, event: GroupEvent, n_attempts: u32) {
        self.crashes.remove(&event);
        self.scheduling.second_crashes.remove(&event);
        let group = event.group.get();
        let place = Place::of(event.topic, event.offset);
        let known = self.scheduling.failures.entry((group, place)).or_default();
        // Another replica has been ahead.
        if n_attempts < known.0 || n_attempts == known.1 {
            return;
        }
        *known = (n_attempts, n_attempts);
        let Place { topic, offset } = place;
        for attempt in 1..=n_attempts {
            self.record(HistoryEvent::Uncounted { group, topic, offset, attempt });
        }
    }

    /// Records that a replica has applied a failed attempt.
    pub(crate) fn failure_applied(&mut self, group: u32, place: Place, failures: FailureRecord) {
        let FailureRecord { attempts: attempt, n_uncounted, .. } = failures;
        let known = self.scheduling.failures.entry((group, place)).or_default();
        if attempt <= known.0 {
            return;
        }
        let is_counted = n_uncounted == known.1;
        *known = (attempt, n_uncounted);
        self.scheduling.groups.entry(group).or_default().commit_failure(place);
        if !is_counted {
            self.stats.uncounted += 1;
            self.record(HistoryEvent::Uncounted {
                group,
                topic: place.topic,
                offset: place.offset,
                attempt,
            });
        }
        let Some(from_us) = self.quiet_from_us() else { return };
        let Some(model) = self.scheduling.groups.get(&group) else { return };
        let Some(event) = model.get(place) else { return };
        let Some(must_count) = must_count(model, event, attempt, from_us) else {
            return;
        };
        // The leader may put a failure down to its member, unless it is the first one and its member is healthy.
        let may_be_excused = |it: &Failure| {
            attempt > 1
                || self.plan.attempts_max == 1
                || may_be_suspect(model, event, it.node, from_us, it.at_us)
        };
        if must_count
            && self.plan.has_several_members(group)
            && event.failures.last().is_some_and(may_be_excused)
        {
            return;
        }
        let is_wanted = event.failures.last().is_some_and(|failure| failure.is_wanted);
        self.stats.must_count_checks += u64::from(must_count);
        self.stats.open_breaker_checks += u64::from(!must_count && !is_wanted);
        if must_count != is_counted {
            let what = if is_counted { "uses an attempt" } else { "uses no attempt" };
            let what = format!("I30: failure {attempt} of {event:?} {what}");
            self.report_violation(group, Err(what));
        }
    }

    /// Checks that no event waits without a reason.
    pub(crate) fn check_progress(&mut self) {
        if !self.admin.is_idle()
            || !self.scheduling.poison_events.is_empty()
            || self.is_repairing_archive()
        {
            self.disturb();
        }
        let Some(from_us) = self.quiet_from_us() else { return };
        // The only replica may have been stopped, while other processes are still running.
        if self.nodes.iter().all(|node| node.replica().is_none()) {
            return self.disturb();
        }
        let buffer_high_us = self.scheduling.buffer_high_us;
        self.check_timers(from_us.max(buffer_high_us));
        let is_throttled = self.is_any_buffer_high() || self.is_state_at_its_quota();
        for group in self.admin.groups().to_vec() {
            let workers = self.workers_of(group);
            let Self { scheduling, plan, stats, now_us, .. } = self;
            let Some(model) = scheduling.groups.get_mut(&group.get()) else { continue };
            if plan.has_state(group) {
                let throttled_us = if is_throttled { *now_us } else { buffer_high_us };
                model.throttled_us = model.throttled_us.max(throttled_us);
            }
            let moment = Moment {
                model,
                workload: &plan.workload,
                promise: MemoryPromise::of(plan),
                workers: &workers,
                has_several_members: plan.has_several_members(group.get()),
                largest_bytes: scheduling.largest_bytes,
                from_us,
                now_us: *now_us,
            };
            let mut result = moment.check(stats);
            if plan.is_healing {
                let resumed = check_resumed(model, plan.workload.outage_us.end, *now_us);
                result = result.and(resumed.map(|n_waiting| stats.resume_checks += n_waiting));
            }
            let result = result.map_err(|what| self.explain_wait(group, &what));
            self.report_violation(group.get(), result);
        }
    }

    /// Notes a write buffer that is half full. It can be flushed before the next check, while the writers that it has
    /// stopped still pause.
    pub(crate) fn watch_buffers(&mut self) {
        if self.is_any_buffer_high() {
            self.scheduling.buffer_high_us = self.now_us + BUFFER_REPORT_US;
        }
    }

    /// Whether a write buffer is half full, so that the leader slows down the writers of rows.
    fn is_any_buffer_high(&self) -> bool {
        let mut replicas = self.nodes.iter().filter_map(|node| node.replica());
        replicas.any(|it| it.store().buffer_bytes() >= self.plan.buffer_bytes_max() / 2)
    }

    /// Adds the leader's view of a group, and the settings that can make its events wait.
    fn explain_wait(&self, group: GroupId, what: &str) -> String {
        let running = self.nodes.iter().flat_map(|node| &node.running);
        let backlogs: Vec<_> =
            running.filter_map(|it| it.process.as_node()?.backlog(group)).collect();
        format!("{what}\nat the leader: {backlogs:?}\n{:?}", self.plan.workload)
    }

    fn workers_of(&self, group: GroupId) -> Vec<WorkerStatus> {
        let mut found = Vec::new();
        for (at, node) in self.nodes.iter().enumerate() {
            let workers = node.running.iter().flat_map(|running| &running.workers);
            let workers = workers.filter(|(key, _)| !key.worker.is_spare());
            for (key, worker) in workers.filter(|(key, it)| key.group == group && it.is_up) {
                let is_idle = worker.batches.running().is_none();
                let name = WorkerName { node: node.id.get(), number: key.worker.get() };
                found.push(WorkerStatus { name, version: self.version(at), is_idle });
            }
        }
        found
    }
}
