//! Workers: how their simulated handlers run, end and report.

use std::time::Duration;

use tidings_checker::history::{HandlerOutcome, HistoryEvent};
use tidings_core::retry::{RetryDecision, RetryPolicy, decide};
use tidings_core::worker_batches::{BatchId, BatchReport, Delivery, DeliveryResult, Recall};
use tidings_core::{Input, member};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::limits::EVENT_CRASHES_MAX;

use crate::check::group_model::Place;
use crate::event_queue::{ProcessEvent, SimEvent};
use crate::node::Running;
use crate::payload;
use crate::plan::topic_id;
use crate::simulation::entries::unavailable;
use crate::simulation::stateful::result_without_handler;
use crate::simulation::{MS, Simulation};
use crate::workers::{GroupEvent, HANDLER_TIMEOUT, HandlerEnding, Worker, WorkerKey};
use crate::workload::{EventType, key_text};

/// One event in this number kills every process that handles it.
const OFFSETS_PER_KILLER: u64 = 50;
/// First publisher number for emitted events.
const EMITTERS: u32 = 1 << 24;

impl Simulation {
    pub(crate) fn worker(&mut self, at: usize, key: WorkerKey) -> Option<&mut Worker> {
        self.running_mut(at)?.workers.get_mut(&key)
    }

    /// Delivers a batch to a worker. If the worker has ended, the batch is lost and delivered again
    /// later.
    pub(crate) fn deliver_batch(
        &mut self,
        at: usize,
        key: WorkerKey,
        batch: BatchId,
        deliveries: Vec<Delivery>,
    ) {
        self.check_not_cancelled(at, key.group, &deliveries);
        let Some(running) = self.running_mut(at) else { return };
        running.delivered.extend(deliveries.iter().map(|it| GroupEvent::of(key.group, it)));
        if let Some(worker) = self.worker(at, key).filter(|worker| worker.is_reached()) {
            worker.batches.deliver(batch, deliveries);
            self.notify(at, key);
        }
    }

    pub(crate) fn recall(&mut self, at: usize, key: WorkerKey, batch: BatchId, when: Recall) {
        let now = self.mono(at);
        let report = self.worker(at, key).and_then(|it| it.batches.recall(batch, when, now));
        report.into_iter().for_each(|report| self.send_report(at, key, report));
    }

    /// Notifies a worker. It starts its next event, unless an event is running.
    pub(crate) fn notify(&mut self, at: usize, key: WorkerKey) {
        let now = self.mono(at);
        let Some(running) = self.running_mut(at) else { return };
        let has_member_lease = now < running.member_lease_end;
        let is_free = |worker: &&mut Worker| worker.is_up && worker.batches.running().is_none();
        let Some(worker) = running.workers.get_mut(&key).filter(is_free) else { return };
        let delivered_row = worker.batches.peek().and_then(|next| next.row.clone());
        let next = worker.batches.next(now, has_member_lease);
        if let Some(row) = delivered_row.filter(|_| next.is_some()) {
            worker.begin_key(&row);
        }
        let report = worker.batches.take_report(now);
        if let Some(started) = worker.batches.take_started(key.group) {
            worker.started = started.collect();
        }
        report.into_iter().for_each(|report| self.send_report(at, key, report));
        match next {
            Some(next) if next.given_up.is_some() => self.react(at, key, &next),
            Some(next) if self.plan.deploys_late() => self.start_late_handler(at, key, &next),
            Some(next) if !self.has_handler(at, key.group, &next) => self.ignore(at, key, &next),
            Some(next) if self.is_job(key.group, &next) => {
                self.record_start(at, key, &next);
                self.start_job(at, key, &next);
            }
            Some(next) => self.start_call(at, key, next),
            None => {}
        }
    }

    fn ignore(&mut self, at: usize, key: WorkerKey, delivery: &Delivery) {
        self.stats.ignored += 1;
        let group = key.group.get();
        let topic = delivery.topic.get();
        let offset = delivery.offset.get();
        self.record(HistoryEvent::Ignored { group, topic, offset });
        self.attempt_ended(at, key, delivery, &DeliveryResult::Ignored);
        self.finish_event(at, key, DeliveryResult::Ignored);
    }

    /// A service reacts to a dead letter, sometimes with an event or with the answer to a ticket.
    fn react(&mut self, at: usize, key: WorkerKey, delivery: &Delivery) {
        let is_emitter = self.admin.groups().first() == Some(&key.group);
        let emits = is_emitter && self.rng.percent(50);
        let mut emitted: Vec<_> =
            emits.then(|| self.unanswered_event(None).1).into_iter().collect();
        emitted.iter().for_each(|section| self.count_emitted(section));
        emitted.extend(self.answer_in_reaction(key.group, delivery));
        self.finish_event(at, key, DeliveryResult::Reacted(emitted));
    }

    /// Ends the running event. The worker continues with the next event.
    pub(crate) fn finish_event(&mut self, at: usize, key: WorkerKey, result: DeliveryResult) {
        if self.plan.has_state(key.group) {
            self.change_state(at, key, &result);
        }
        let now = self.mono(at);
        let Some(worker) = self.worker(at, key) else { return };
        worker.batches.finish(result, now);
        if let Some(report) = worker.batches.take_report(now) {
            self.send_report(at, key, report);
        }
        self.notify(at, key);
    }

    pub(crate) fn send_report(
        &mut self,
        at: usize,
        WorkerKey { group, worker }: WorkerKey,
        report: BatchReport,
    ) {
        self.send_input(at, Input::Member(member::Input::Report { group, worker, report }));
    }

    /// Calls a handler with this event. A batch handler also gets the next events of its type.
    fn start_call(&mut self, at: usize, key: WorkerKey, first: Delivery) {
        let mut endings = Vec::new();
        let mut takes_us = 0;
        let mut next = Some(first);
        while let Some(delivery) = next {
            self.record_start(at, key, &delivery);
            let (ending, ends_us) = self.handler_ending(at, key.group, &delivery);
            takes_us = takes_us.max(ends_us);
            next = self.next_of_call(at, key, &delivery);
            endings.push((delivery, ending));
        }
        let Some(worker) = self.worker(at, key) else { return };
        worker.run += 1;
        worker.endings = endings;
        let run = worker.run;
        self.schedule(at, takes_us, ProcessEvent::Handled { worker: key, run });
    }

    fn next_of_call(&mut self, at: usize, key: WorkerKey, last: &Delivery) -> Option<Delivery> {
        if !self.plan.workload.is_batched(EventType::of(last.event.kind())) {
            return None;
        }
        let now = self.mono(at);
        let batches = &mut self.worker(at, key)?.batches;
        batches.peek().filter(|next| next.event.kind() == last.event.kind())?;
        let next = batches.next(now, true);
        self.stats.batched_attempts += 1;
        next
    }

    fn record_start(&mut self, at: usize, key: WorkerKey, delivery: &Delivery) {
        if delivery.attempt > 1 {
            self.first_attempt_failed(key.group, Place::of(delivery.topic, delivery.offset));
        }
        self.stats.deliveries += 1;
        let content = payload::decode(delivery.event.payload());
        let node = self.id(at).get();
        self.trace.note(content.event << 20 | delivery.offset.get());
        self.trace.line(self.now_us, || {
            let WorkerKey { group, worker } = key;
            format!(
                "n{node} ({group:?}, {worker:?}) starts {} attempt {}",
                content.event, delivery.attempt
            )
        });
        self.record(HistoryEvent::Started {
            group: key.group.get(),
            node,
            worker: worker_name(at, key),
            topic: delivery.topic.get(),
            offset: delivery.offset.get(),
            event: content.event,
            key: content.key,
            is_whole: content.is_whole,
            attempt: delivery.attempt,
            // A claimed attempt keeps its old epoch, which I64 checks.
            epoch: (!delivery.is_claimed).then_some(u64::from(delivery.epoch.get())),
        });
        self.check_claim(at, key.group, delivery);
        self.attempt_started(at, key, delivery);
    }

    /// Chooses how a handler ends, and how long it takes.
    pub(crate) fn handler_ending(
        &mut self,
        at: usize,
        group: GroupId,
        delivery: &Delivery,
    ) -> (HandlerEnding, u64) {
        if self.plan.has_state(group)
            && let Some(result) = result_without_handler(delivery)
        {
            return (HandlerEnding::Returns(result), 0);
        }
        let takes = match self.rng.below(100) {
            7.. if self.plan.handlers.are_fast => self.rng.below(30),
            // The final phase must finish soon.
            _ if self.is_calm => self.rng.below(2 * MS),
            0..4 => 100 * MS + self.rng.below(700 * MS),
            4..30 => self.rng.below(20 * MS),
            _ => self.rng.below(2 * MS),
        };
        let handlers = self.plan.handlers;
        let roll = self.rng.below(1_000);
        if self.is_calm {
            return (HandlerEnding::Returns(self.succeed(at, group, delivery)), takes);
        }
        if handlers.kill > 0 && delivery.offset.get() % OFFSETS_PER_KILLER == 3 {
            return (HandlerEnding::EndsProcess, takes);
        }
        if let Some(ending) =
            self.broken_ending(at, delivery).or_else(|| self.troubled_ending(delivery))
        {
            return ending;
        }
        let mut bound = handlers.fail;
        if roll < bound {
            return (HandlerEnding::Returns(self.failed(delivery, FailureClass::Error)), takes);
        }
        bound += handlers.fatal;
        if roll < bound {
            let message = "it can never work".to_owned();
            return (
                HandlerEnding::Returns(DeliveryResult::DeadLetter {
                    reason: DeadReason::Fatal,
                    message,
                    trace: None,
                }),
                takes,
            );
        }
        bound += handlers.panic;
        if roll < bound {
            return (HandlerEnding::Crashes, takes);
        }
        bound += handlers.hang;
        if roll < bound {
            return (HandlerEnding::Crashes, HANDLER_TIMEOUT.as_micros() as u64);
        }
        bound += handlers.kill;
        if roll < bound {
            return (HandlerEnding::EndsProcess, takes);
        }
        bound += handlers.emit;
        if roll < bound && self.admin.groups().first() == Some(&group) {
            let later_ms = self.rng.percent(30).then(|| self.later_ms());
            let (_, section) = self.unanswered_event(later_ms);
            return (HandlerEnding::Returns(self.emit(at, delivery, section)), takes);
        }
        (HandlerEnding::Returns(self.succeed(at, group, delivery)), takes)
    }

    /// Result of a failed attempt: a retry or a dead letter.
    pub(crate) fn failed(&mut self, delivery: &Delivery, class: FailureClass) -> DeliveryResult {
        let policy = RetryPolicy {
            min: Duration::from_millis(self.plan.retry_min_ms),
            max: Duration::from_secs(1),
            attempts: Some(self.plan.attempts_max),
        };
        let message = "it failed".to_owned();
        match decide(&policy, delivery.attempt - delivery.n_uncounted, &mut self.rng.generator()) {
            RetryDecision::Again { after } => DeliveryResult::Retry { after, class, message },
            RetryDecision::Dead => DeliveryResult::GiveUp {
                reason: DeadReason::AttemptsExhausted,
                class,
                message,
                trace: None,
            },
        }
    }

    /// Creates a section with one new event for the last topic, to be published at `later_ms` if that
    /// is given.
    pub(crate) fn unanswered_event(&mut self, later_ms: Option<u64>) -> (u64, bytes::Bytes) {
        self.unanswered_event_for(topic_id(self.plan.n_topics - 1), later_ms)
    }

    /// As [`Self::unanswered_event`], for the topic with this id.
    pub(crate) fn unanswered_event_for(
        &mut self,
        topic: u32,
        later_ms: Option<u64>,
    ) -> (u64, bytes::Bytes) {
        let event = self.calls.event();
        let key = self.rng.below(self.plan.n_keys);
        let id = format!("event-{event}");
        let key_text = key_text(key);
        let n_filler_max = if event.is_multiple_of(4) { 1_000 } else { 100 };
        let content = payload::encode(event, key, self.rng.below(n_filler_max) as usize);
        let mut builder = RecordsBuilder::with_capacity(0);
        builder.push(&NewEvent {
            id: &id,
            kind: self.plan.workload.event_type(event).name(),
            key: key_text.as_bytes(),
            time_ms: later_ms.unwrap_or_default(),
            headers: &[],
            payload: &content,
        });
        if later_ms.is_some() {
            builder.mark_scheduled();
        }
        // The event gets no result of its own: it is committed with the ack, or published later.
        self.record_unanswered(event, key, topic);
        let section = builder.finish_compressed(TopicId::new(topic));
        (event, section)
    }

    /// Records an event with its key, for which the history gets no result.
    pub(crate) fn record_unanswered(&mut self, event: u64, key: u64, topic: u32) {
        self.n_emitted += 1;
        let publisher = EMITTERS + self.n_emitted;
        let op = self.calls.emitting();
        self.record(HistoryEvent::Publish {
            op,
            publisher,
            events: vec![(event, key)],
            topic,
            place: None,
        });
    }

    /// Ends a handler call, in the way that was chosen at its start.
    pub(crate) fn handled(&mut self, at: usize, key: WorkerKey, run: u64) {
        let Some(worker) = self.worker(at, key).filter(|worker| worker.run == run) else {
            return;
        };
        let endings = std::mem::take(&mut worker.endings);
        let is_last = !worker.batches.has_unstarted();
        if is_last
            && let [(delivery, HandlerEnding::Returns(DeliveryResult::Done))] = endings.as_slice()
            && delivery.attempt == 1
            && let Some(topic) = self.tries_private_topic(at)
        {
            return self.emit_forbidden(at, key, delivery, topic);
        }
        let killer = endings.iter().find(|(_, it)| matches!(it, HandlerEnding::EndsProcess));
        if let Some((culprit, _)) = killer {
            return self.process_crashed(at, key.group, culprit);
        }
        let has_crashed = endings.iter().any(|(_, it)| matches!(it, HandlerEnding::Crashes));
        let mut results = Vec::new();
        let mut failed_keys = Vec::new();
        for (delivery, ending) in endings {
            let result = match ending {
                _ if failed_keys.contains(&delivery.event.key_hash) => DeliveryResult::NotStarted,
                HandlerEnding::Returns(result) if !has_crashed => {
                    self.complete_call(at, key, &delivery, result, is_last)
                }
                _ => self.failed(&delivery, FailureClass::Panic),
            };
            failed_keys.extend((!result.is_success()).then_some(delivery.event.key_hash));
            self.record_end(at, key, &delivery, &result);
            results.push(result);
        }
        if has_crashed {
            return self.worker_crashed(at, key, results);
        }
        results.into_iter().for_each(|result| self.finish_event(at, key, result));
    }

    /// Lets a handler that is about to succeed use entries, asks and tickets. It does so at its end, when its node has
    /// had the most time to change. `is_last` says that its batch has no further event.
    fn complete_call(
        &mut self,
        at: usize,
        key: WorkerKey,
        delivery: &Delivery,
        result: DeliveryResult,
        is_last: bool,
    ) -> DeliveryResult {
        let event_type = EventType::of(delivery.event.kind());
        let emitted = match &result {
            DeliveryResult::Done if event_type != EventType::Expiry => Vec::new(),
            DeliveryResult::DoneEmitting(emitted) => emitted.clone(),
            _ => return result,
        };
        let has_entries = self.plan.has_entries && self.plan.has_state(key.group);
        if (has_entries && self.use_entries(at, key, delivery).is_none())
            || (event_type == EventType::Answers && self.use_answers(at, delivery).is_none())
        {
            self.stats.stale_reads += 1;
            // The checks of scheduling do not know this kind of failure.
            self.disturb();
            return unavailable();
        }
        if self.plan.asks {
            self.ask_and_answer(at, key, delivery, emitted, is_last)
        } else {
            result
        }
    }

    /// A handler emits to a topic that its credential does not allow. The leader must turn that into a failed
    /// attempt, so the history records one.
    fn emit_forbidden(&mut self, at: usize, key: WorkerKey, delivery: &Delivery, topic: TopicId) {
        let after = Duration::from_secs(1);
        let class = FailureClass::Error;
        let message = String::new();
        self.record_end(at, key, delivery, &DeliveryResult::Retry { after, class, message });
        if self.plan.has_state(key.group) {
            // The earlier successes of its run have given their change to this outcome.
            self.invalidate(Some(payload::decode(delivery.event.payload()).key));
        }
        let section = self.forbidden_section(topic);
        self.finish_event(at, key, DeliveryResult::DoneEmitting(vec![section]));
    }

    /// Takes back the crashes that were not reported. Only the leader that has delivered the events of an instance can
    /// report its crash.
    pub(crate) fn forgive_unreported_crashes(&mut self) {
        for (_, event) in std::mem::take(&mut self.unreported_crashes) {
            self.crashes
                .entry(event)
                .and_modify(|n_crashes| *n_crashes = n_crashes.saturating_sub(1));
        }
    }

    /// A handler crashes its process. Each node may do that three times for one event: twice before
    /// the other nodes know, and once alone.
    fn process_crashed(&mut self, at: usize, group: GroupId, culprit: &Delivery) {
        self.trace.line(self.now_us, || format!("a handler crashes node {at}"));
        self.stats.kills += 1;
        let event = GroupEvent { group, topic: culprit.topic, offset: culprit.offset };
        if self.node(at).is_instance() {
            self.unreported_crashes.push((self.id(at), event));
        }
        let n_crashes = self.crashes.entry(event).or_default();
        *n_crashes += 1;
        let n_crashes = *n_crashes;
        let n_max = EVENT_CRASHES_MAX * self.nodes.len() as u32;
        if n_crashes > n_max {
            let event = payload::decode(culprit.event.payload()).event;
            self.fail(format!("event {event} of {group} has killed {n_crashes} processes"));
        }
        self.kill(at);
        let down_us = 50 * MS + self.rng.below(1_000 * MS);
        self.after(down_us, SimEvent::Start(at));
    }

    pub(crate) fn record_end(
        &mut self,
        at: usize,
        key: WorkerKey,
        delivery: &Delivery,
        result: &DeliveryResult,
    ) {
        let outcome = match result {
            DeliveryResult::Retry { .. } => HandlerOutcome::Again,
            DeliveryResult::DeadLetter { .. } | DeliveryResult::GiveUp { .. } => {
                HandlerOutcome::Dead
            }
            DeliveryResult::Done
            | DeliveryResult::DoneEmitting(_)
            | DeliveryResult::Skipped { .. }
            | DeliveryResult::Ignored => HandlerOutcome::Done,
            DeliveryResult::NotStarted
            | DeliveryResult::Checkpoint
            | DeliveryResult::Reacted(_) => HandlerOutcome::Lost,
        };
        self.attempt_ended(at, key, delivery, result);
        self.note_emitted(GroupEvent::of(key.group, delivery), result);
        self.stats.failures += u64::from(outcome != HandlerOutcome::Done);
        self.record(HistoryEvent::Ended {
            group: key.group.get(),
            node: self.id(at).get(),
            worker: worker_name(at, key),
            topic: delivery.topic.get(),
            offset: delivery.offset.get(),
            outcome,
        });
    }

    /// Crashes a worker. Its running events fail with these results, the other events are returned,
    /// and the worker restarts.
    fn worker_crashed(&mut self, at: usize, key: WorkerKey, results: Vec<DeliveryResult>) {
        let now = self.mono(at);
        let mut results = results.into_iter();
        let group = key.group.get();
        let node = self.id(at).get();
        let worker = worker_name(at, key);
        self.record(HistoryEvent::WorkerGone { group, node, worker });
        let Some(worker) = self.worker(at, key) else { return };
        worker.run += 1;
        worker.is_up = false;
        let report =
            worker.batches.crash(|_| results.next().expect("each running event has a result"), now);
        if let Some(report) = report {
            self.send_report(at, key, report);
        }
        let WorkerKey { group, worker } = key;
        self.send_input(at, Input::Member(member::Input::WorkerDown { group, worker }));
        let delay = 100 + self.rng.below(5 * MS);
        self.schedule(at, delay, ProcessEvent::WorkerUp { worker: key });
    }

    /// Number of events delivered to workers of this process and not settled. Each may be
    /// redelivered.
    pub(crate) fn in_flight(&self, running: &Running) -> u64 {
        let is_open = |GroupEvent { group, topic, offset }: &&GroupEvent| {
            !self.settled.contains(&(group.get(), topic.get(), offset.get()))
        };
        running.delivered.iter().filter(is_open).count() as u64
    }
}

/// Encodes node, group and worker in one number for the history.
fn worker_name(at: usize, WorkerKey { group, worker }: WorkerKey) -> u64 {
    (at as u64) << 32 | u64::from(group.get()) << 8 | u64::from(worker.get())
}
