//! The operator cancels events and keys, and workers interrupt their handlers.
//!
//! I52: an event is either acked or cancelled, as the operator is told. I53: a cancelled event has no effect, and no
//! leader delivers it any more. The models of [state](crate::check::keyed_state) and [asks](crate::check::asks) take it
//! for an event without a success, so they find its changes and its replies.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tidings_checker::history::HistoryEvent;
use tidings_core::worker_batches::{BatchId, Delivery, DeliveryResult};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::cancellation::{CancelCounts, CancelEvents, CancelledEvent};
use tidings_types::layout::command::Command;
use tidings_types::layout::records::Event;
use tidings_types::layout::row::RowTimer;
use tidings_types::limits::GROUP_CANCELLATIONS_MAX;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::timer::FiredTimer;

use crate::check::group_model::{GroupModel, Place};
use crate::event_queue::ProcessEvent;
use crate::simulation::admin::AdminRequest;
use crate::simulation::stateful::first_emitted;
use crate::simulation::{MS, Simulation};
use crate::workers::{GroupEvent, WorkerKey};
use crate::workload::EventType;

/// The share of the operator's turns in which it cancels.
const TURNS_PERCENT: u64 = 10;
/// The most events of one command.
const EVENTS_MAX: usize = 40;

/// What the simulator knows of the cancellations of a run.
#[derive(Debug, Default)]
pub(crate) struct Cancellations {
    /// The cancelled events, each with the [order](GroupModel::order) of its group's last event before the cancellation.
    cancelled: BTreeMap<GroupEvent, u64>,
    /// The events that have been cancelling.
    cancelling: BTreeSet<GroupEvent>,
    /// For each machine and group, the highest order of an event that a worker has got.
    delivered: BTreeMap<(usize, GroupId), u64>,
    /// The events that handlers have emitted and that are not stored, each with the event of its handler.
    emitted: BTreeMap<u64, GroupEvent>,
    /// The events of which an emitted event is stored.
    effective: BTreeSet<GroupEvent>,
    /// The last command and its reply, until they are checked.
    replied: Option<(CancelEvents, CancelCounts)>,
}

impl Cancellations {
    pub(crate) fn is_cancelling(&self, event: GroupEvent) -> bool {
        self.cancelling.contains(&event)
    }

    pub(crate) fn contains(&self, group: GroupId, place: Place) -> bool {
        self.cancelled.contains_key(&place.in_group(group))
    }
}

/// An event as a part of a command.
fn cancelled_event(place: Place, event: &Event) -> CancelledEvent {
    let timer = EventType::of(event.kind()).is_timer().then(|| {
        let fired: FiredTimer = serde_json::from_slice(event.payload()).expect("a leader wrote it");
        Box::new(RowTimer::from(fired))
    });
    let event = TopicOffset::new(TopicId::new(place.topic), Offset::new(place.offset));
    CancelledEvent { event, is_running: false, timer }
}

/// The operator.
impl Simulation {
    /// From time to time, cancels an event or the events of its key.
    pub(crate) fn operate_cancellations(&mut self) {
        if let Some((command, told)) = self.cancellations.replied.take() {
            self.require(self.check_reply(&command, told));
        }
        let may_cancel = self.plan.cancels && !self.is_steady() && self.admin.is_idle();
        if !may_cancel || !self.rng.percent(TURNS_PERCENT) {
            return;
        }
        let Some(group) = self.rng.pick(self.admin.groups()) else { return };
        let Some(target) = self.random_target(group) else { return };
        let mut places = vec![target];
        if self.rng.percent(30)
            && let Some(model) = self.group_model(group)
            && let Some(event) = model.get(target)
        {
            places = model.places_of_key(event.key).take(EVENTS_MAX).collect();
        }
        let read = |place: Place| {
            let offset = Offset::new(place.offset);
            let blocks =
                self.leading_replica()?.reader().read(TopicId::new(place.topic), offset, 1);
            Some((place, blocks.ok()?.first()?.event(offset)?))
        };
        let found: Vec<(Place, Event)> = places.into_iter().filter_map(read).collect();
        let Some((_, first)) = found.first() else { return };
        let events: Vec<_> =
            found.iter().map(|(place, event)| cancelled_event(*place, event)).collect();
        let has_timer = events.iter().any(|it| it.timer.is_some());
        let timer_key = if has_timer { Bytes::copy_from_slice(first.key()) } else { Bytes::new() };
        let is_forced = self.rng.percent(30);
        let command = CancelEvents {
            group,
            by: None,
            is_forced,
            key_hash: first.key_hash,
            timer_key,
            events,
        };
        self.admin.request(AdminRequest::Command(Command::Cancel(command)));
    }

    /// An event of a group that is running, any unsettled event, or an event that is settled already.
    fn random_target(&mut self, group: GroupId) -> Option<Place> {
        let roll = self.rng.below(100);
        let model = self.group_model(group)?;
        let places: Vec<Place> = match roll {
            0..50 => model.running.iter().map(|attempt| attempt.place).collect(),
            50..90 => model.places().collect(),
            _ => {
                let of_group = self.settled.range((group.get(), 0, 0)..(group.get() + 1, 0, 0));
                let last = of_group.rev().take(EVENTS_MAX);
                last.map(|&(_, topic, offset)| Place { topic, offset }).collect()
            }
        };
        self.rng.pick(&places)
    }

    /// Takes the reply to a command. It is checked in the operator's next turn, after the effects of its entry.
    pub(crate) fn cancellation_replied(&mut self, command: CancelEvents, counts: CancelCounts) {
        let CancelCounts { n_events, was_running, .. } = counts;
        self.stats.late_cancellations += u64::from(n_events == 0);
        self.stats.running_cancellations += u64::from(was_running);
        self.stats.waiting_cancellations += u64::from(n_events > 0 && !was_running);
        self.cancellations.replied = Some((command, counts));
    }

    fn check_reply(&self, command: &CancelEvents, told: CancelCounts) -> Result<(), String> {
        let group = command.group;
        let mut n_cancelled = 0;
        // These were cancelling at some time, so they may have ended in any way since the reply.
        let mut n_undecided = 0;
        for CancelledEvent { event, .. } in &command.events {
            let place = Place::of(event.topic, event.offset);
            if !command.is_forced && self.cancellations.cancelling.contains(&place.in_group(group))
            {
                n_undecided += 1;
                continue;
            }
            if !self.settled.contains(&(group.get(), place.topic, place.offset)) {
                return Err(format!("I52: {place:?} is unsettled after the reply to {command:?}"));
            }
            n_cancelled += u32::from(self.cancellations.contains(group, place));
        }
        // The reply to a repeat needs the record of the first cancellation.
        let may_forget =
            self.plan.erases || self.cancellations.cancelled.len() > GROUP_CANCELLATIONS_MAX;
        if told.n_cancelling > n_undecided {
            return Err(format!("I52: {told:?} counts too many cancelling events of {command:?}"));
        }
        let n_told = told.n_events;
        if n_told <= n_cancelled + n_undecided
            && (may_forget || n_told >= n_cancelled + told.n_cancelling)
        {
            return Ok(());
        }
        Err(format!("I52: {n_cancelled} events are cancelled, and not {n_told}, of {command:?}"))
    }
}

/// The workers.
impl Simulation {
    /// Tells a worker that events of its batch are settled. Some handlers block, so that nothing interrupts them.
    pub(crate) fn cancel_in_batch(
        &mut self,
        at: usize,
        key: WorkerKey,
        batch: BatchId,
        events: &[TopicOffset],
    ) {
        let now = self.mono(at);
        let Some(worker) = self.worker(at, key) else { return };
        let run = worker.run;
        if let Some(report) = worker.batches.cancel(batch, events, now) {
            self.send_report(at, key, report);
        }
        if self.plan.cancels && self.rng.percent(80) {
            let delay_us = self.rng.below(MS);
            self.schedule(at, delay_us, ProcessEvent::Interrupt { worker: key, run });
        }
    }

    /// Ends a handler that runs only for cancelled events.
    pub(crate) fn interrupt(&mut self, at: usize, key: WorkerKey, run: u64) {
        let worker = self.worker(at, key).filter(|it| it.run == run && it.batches.must_interrupt());
        let Some(worker) = worker else { return };
        worker.run += 1;
        worker.job = None;
        worker.endings.clear();
        let running: Vec<_> = worker.batches.all_running().map(|it| it.delivery.clone()).collect();
        self.stats.interruptions += 1;
        for delivery in &running {
            self.record_end(at, key, delivery, &DeliveryResult::NotStarted);
        }
        running.iter().for_each(|_| self.finish_event(at, key, DeliveryResult::NotStarted));
    }

    /// Checks a batch that a worker gets. Batches reach the workers of a process in their order. So once a process has
    /// got an event that follows a cancellation in the log, the cancelled events are no longer on their way to it.
    pub(crate) fn check_not_cancelled(&mut self, at: usize, group: GroupId, batch: &[Delivery]) {
        let Some(model) = self.group_model(group).filter(|_| self.plan.cancels) else { return };
        let highest = batch.iter().map(|it| model.order(Place::of(it.topic, it.offset))).max();
        let Cancellations { cancelled, delivered, .. } = &mut self.cancellations;
        let newest = delivered.entry((at, group)).or_default();
        let mut events = batch.iter().map(|delivery| GroupEvent::of(group, delivery));
        let late = events.find(|event| cancelled.get(event).is_some_and(|&last| *newest > last));
        *newest = highest.unwrap_or_default().max(*newest);
        if let Some(event) = late {
            let what = format!("I53: {} gets {event:?} after its cancellation", self.id(at));
            self.require(Err(what));
        }
    }

    /// Records the event that a handler has emitted, if there is one.
    pub(crate) fn note_emitted(&mut self, cause: GroupEvent, result: &DeliveryResult) {
        if self.plan.cancels {
            self.cancellations.emitted.extend(first_emitted(result).map(|event| (event, cause)));
        }
    }
}

/// The log.
impl Simulation {
    /// Records that a replica has marked an event as cancelling.
    pub(crate) fn event_cancelling(&mut self, group: GroupId, place: Place) {
        if self.cancellations.cancelling.insert(place.in_group(group)) {
            self.stats.cancelling_events += 1;
        }
        // The checks of scheduling know neither interruptions nor skipped backoffs.
        self.disturb();
    }

    /// Records that a replica has cancelled an event. It reports the event as settled afterwards.
    pub(crate) fn event_cancelled(&mut self, group: GroupId, place: Place) {
        if self.cancellations.contains(group, place) {
            return;
        }
        let event = place.in_group(group);
        let Place { topic, offset } = place;
        if self.settled.contains(&(group.get(), topic, offset)) {
            self.require(Err(format!("I52: {event:?} is cancelled, although it was settled")));
        }
        if self.cancellations.effective.contains(&event) {
            self.require(Err(format!("I53: {event:?} is cancelled, and has emitted an event")));
        }
        let last = self.group_model(group).map_or(0, GroupModel::last_order);
        self.cancellations.cancelled.insert(event, last);
        self.record(HistoryEvent::Cancelled { group: group.get(), topic, offset });
    }

    /// Checks an event that a replica has appended to its topic.
    pub(crate) fn check_cause(&mut self, event: u64) {
        let Some(cause) = self.cancellations.emitted.remove(&event) else { return };
        self.cancellations.effective.insert(cause);
        if self.cancellations.cancelled.contains_key(&cause) {
            self.require(Err(format!("I53: the cancelled {cause:?} has emitted event {event}")));
        }
    }
}
