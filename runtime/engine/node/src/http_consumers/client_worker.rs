//! A worker whose handler is a client: it lends its batch to the client, and finishes it with the client's outcomes.
//!
//! It is no actor, because it runs no code of users. The PubSub actor cannot tell it from other workers.

use std::collections::BTreeMap;
use std::mem;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tidings_actors::delivery::activity::RunningCall;
use tidings_actors::delivery::running_file::RunningFile;
use tidings_actors::delivery::worker_inbox::{InboxOwner, WorkerInbox};
use tidings_actors::messages::report_sender::ReportSender;
use tidings_actors::messages::to_pubsub::ToPubSub;
use tidings_actors::process::ProcessHandle;
use tidings_actors::service::row_edits::row_of;
use tidings_actors::service::{HandlerPolicy, WorkerParts};
use tidings_actors::status::registry::{ChildState, ChildStatus};
use tidings_actors::telemetry::spans::{self, AttemptNames, ProcessSpans};
use tidings_core::supervision::Restart;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_core::{Input, member};
use tidings_types::id::{GroupId, WorkerId};
use tidings_types::layout::row::row_hash;
use tidings_types::limits::{BATCH_STACK_TRACE_BYTES_MAX, BATCH_WORK};
use tidings_types::offset::TopicOffset;
use tidings_types::seam::SplitMix;
use tidings_types::stack_trace::StackTrace;

use crate::http_consumers::doorbell::{Doorbell, News};
use crate::http_consumers::request::{Consumer, LeasedEvent, Outcome, RunningHandler};
use crate::http_consumers::rules::Rules;
use crate::http_consumers::run::{LeasedRun, Step};
use crate::http_consumers::token::{GrantPlace, Token, fingerprint};

pub(super) struct ClientWorker {
    parts: WorkerParts,
    consumer: Arc<Consumer>,
    status: ChildStatus,
    /// The batch that the client handles. It has left the inbox, because the node cannot know which of its events have
    /// started.
    run: Option<LeasedRun<Outcome>>,
    lent_at: Duration,
    /// The spans of the leased events by position, if the node traces.
    spans: BTreeMap<usize, ProcessSpans>,
    /// The stack traces of the outcomes that wait for their turn, by position.
    stack_traces: BTreeMap<usize, StackTrace>,
}

/// A batch that a worker could lend.
#[derive(Clone, Copy, Debug)]
pub(super) struct Offer {
    pub(super) first: TopicOffset,
    pub(super) n_events: usize,
    pub(super) is_retry: bool,
}

/// Rings the doorbell once for each batch, for each renewed member lease, and for each cancellation.
#[derive(Debug)]
struct Ringer {
    worker: WorkerId,
    doorbell: Arc<Doorbell>,
}

impl InboxOwner for Ringer {
    fn notify(&self) {
        self.doorbell.ring(News::Ready(self.worker));
    }

    fn cancel(&self, events: &[TopicOffset]) {
        self.doorbell.ring(News::Cancelled(self.worker, events.to_vec()));
    }
}

impl ClientWorker {
    /// Starts a worker of a hosted instance. Its id is sent to `doorbell` whenever it may have a batch.
    pub(super) fn start(
        instance: &ProcessHandle,
        consumer: Arc<Consumer>,
        group: GroupId,
        worker: WorkerId,
        doorbell: Arc<Doorbell>,
        seed: u64,
    ) -> Self {
        let pubsub = instance.pubsub();
        let inbox = Arc::new(WorkerInbox::new());
        inbox.worker_started(Ringer { worker, doorbell });
        let parts = WorkerParts {
            worker,
            inbox: Arc::clone(&inbox),
            // The event of a client cannot crash the node, so it is noted in no file.
            slot: Arc::new(Arc::<RunningFile>::default().slot(group)),
            reports: ReportSender::new(group, pubsub.clone()),
            member_lease: Arc::clone(instance.member_lease()),
            policy: Arc::new(|_, _| HandlerPolicy::default()),
            is_broadcast: consumer.plan.is_broadcast,
            timeout_streaks: instance.registry().timeout_streaks(&consumer.group),
            decode_failures: instance.registry().decode_failures(&consumer.group),
            clock: Arc::clone(instance.clock()),
            publisher: instance.publisher(),
            rng: Arc::new(Mutex::new(SplitMix::new(seed))),
            source: None,
            process: instance.clone(),
        };
        let status = ChildStatus {
            name: match worker.get().checked_sub(WorkerId::FIRST_SPARE.get()) {
                Some(number) => format!("spare worker {number}"),
                None => format!("worker {}", worker.get()),
            },
            restart: Restart::Temporary,
            state: ChildState::Running,
            since: instance.now(),
            n_restarts: 0,
            last_reason: None,
            crashed_keys: Vec::new(),
            inbox: Some(Arc::clone(&inbox)),
        };
        pubsub.address.tell(ToPubSub::WorkerUp { group, worker, inbox });
        Self {
            parts,
            consumer,
            status,
            run: None,
            lent_at: Duration::ZERO,
            spans: BTreeMap::new(),
            stack_traces: BTreeMap::new(),
        }
    }

    pub(super) fn status(&self) -> ChildStatus {
        self.status.clone()
    }

    /// The batch that the worker could lend; `None` if its batch was recalled, or if the leader has not confirmed the
    /// instance as a member.
    pub(super) fn offer(&self, now: Duration) -> Option<Offer> {
        self.parts.inbox.with_batches(|batches| {
            let first = batches.peek().filter(|_| self.parts.member_lease.is_valid(now))?;
            Some(Offer {
                first: first.address(),
                n_events: batches.n_held(),
                is_retry: first.attempt > 1,
            })
        })
    }

    /// Takes the batch out of the inbox, and returns the events that need a handler. Further events return to the
    /// leader. Without such events, the batch has ended.
    pub(super) fn lend(
        &mut self,
        first: GrantPlace,
        n_events_max: usize,
        now: Duration,
    ) -> Vec<LeasedEvent> {
        let batches = self.parts.inbox.with_batches(mem::take);
        let rules = Rules { consumer: &self.consumer, parts: &self.parts };
        let mut leased = Vec::new();
        let mut position = 0;
        // The current key, its row until an event is leased with it, and whether its further events must return.
        let mut key = None;
        let mut row = None;
        let mut hash = None;
        let mut has_row = false;
        let mut is_blocked = false;
        let first_step = |delivery: &Delivery| {
            if key.replace(delivery.event.key_hash) != Some(delivery.event.key_hash) {
                has_row = delivery.row.is_some();
                row = has_row.then(|| row_of(delivery));
                hash = delivery.row.as_deref().map(|row| row_hash(row));
                is_blocked = false;
            }
            let step = match rules.admit(delivery, row.as_ref()) {
                _ if is_blocked || leased.len() == n_events_max => Step::Released,
                Ok(topic) => {
                    let handler = self.consumer.plan.handler(&topic, delivery.event.kind()).ok();
                    let row_hash = hash.take();
                    let token = Token {
                        client: self.consumer.token_client(),
                        place: GrantPlace { idx: first.idx + leased.len() as u16, ..first },
                        event: delivery.address(),
                        key_hash: delivery.event.key_hash,
                        attempt: delivery.attempt,
                        epoch: delivery.epoch,
                        fingerprint: fingerprint(self.parts.slot.group, delivery, row_hash),
                        lacks_row: has_row && row_hash.is_none(),
                    };
                    leased.push(LeasedEvent {
                        token,
                        topic: topic.into(),
                        delivery: delivery.clone(),
                        row: row.take(),
                        worker: self.parts.worker,
                        position,
                        is_last_attempt: delivery.given_up.is_none()
                            && handler.is_some_and(|handler| {
                                self.parts.is_last_attempt(&handler.policy, delivery)
                            }),
                        is_routed: delivery.given_up.is_none()
                            && handler.is_some_and(|handler| handler.is_routed),
                        open_run: OnceLock::new(),
                        max_silence: handler.map_or(Duration::ZERO, |it| it.max_silence),
                    });
                    Step::Leased
                }
                Err(ending) if ending.result == DeliveryResult::NotStarted => Step::Released,
                Err(ending) => Step::Decided(ending),
            };
            is_blocked = match &step {
                Step::Decided(ending) => !ending.result.is_success() || ending.change.is_some(),
                // The client does not learn what the workflow engine changes.
                Step::Leased => leased.last().is_some_and(|event| event.is_routed),
                step => matches!(step, Step::Released),
            };
            position += 1;
            step
        };
        self.run = (!batches.is_idle()).then(|| LeasedRun::new(batches, first_step));
        self.lent_at = now;
        for event in leased.iter_mut().take_while(|_| spans::is_enabled()) {
            let span = self.spans.entry(event.position).or_default();
            let names = || AttemptNames {
                group: self.consumer.group.to_string(),
                topic: event.topic.to_string(),
            };
            span.start(names, &mut event.delivery);
        }
        self.advance(now);
        leased
    }

    /// Shows operators that the handler of a leased event runs.
    pub(super) fn note_running(&self, event: &LeasedEvent, handler: RunningHandler, now: Duration) {
        let call =
            RunningCall { ran_before: handler.duration, ..RunningCall::new(&event.delivery, now) };
        self.parts.inbox.activity().note_lent(call, handler.activity, now);
    }

    /// Takes the outcome of a leased event. [`Self::advance`] applies it.
    pub(super) fn set_outcome(
        &mut self,
        event: &LeasedEvent,
        outcome: Outcome,
        duration: Option<Duration>,
        now: Duration,
    ) {
        let lent_for = now.saturating_sub(self.lent_at);
        let step = match outcome {
            // The leader must learn that a workflow's function may have run.
            Outcome::Release if event.is_routed && duration.is_some() => {
                Step::Reported(Outcome::Release, lent_for.max(Duration::from_nanos(1)))
            }
            Outcome::Release => Step::Released,
            outcome => Step::Reported(outcome, duration.map_or(lent_for, |it| it.min(lent_for))),
        };
        self.set_step(event, step);
    }

    /// Takes an outcome that the node has found without the client.
    pub(super) fn set_settled(&mut self, event: &LeasedEvent, outcome: Outcome) {
        let is_release = matches!(outcome, Outcome::Release);
        self.set_step(event, if is_release { Step::Released } else { Step::Settled(outcome) });
    }

    /// Releases a cancelled event. If its handler has run, the leader learns for how long.
    pub(super) fn set_cancelled(&mut self, event: &LeasedEvent, now: Duration) {
        let calls = self.parts.inbox.running_calls();
        let call = calls.iter().find(|call| call.event == event.delivery.address());
        let duration = call.map(|it| it.ran_before.saturating_add(now.saturating_sub(it.since)));
        let step = duration.map_or(Step::Released, |it| Step::Reported(Outcome::Release, it));
        self.set_step(event, step);
    }

    fn set_step(&mut self, event: &LeasedEvent, step: Step<Outcome>) {
        self.run.as_mut().expect("a run lasts while an event is leased").set(event.position, step);
    }

    /// Tells the retry policy that a leased event's handler uses steps.
    pub(super) fn note_steps(&mut self, event: &LeasedEvent) {
        if let Some(run) = &mut self.run {
            run.note_steps(event.delivery.address());
        }
    }

    /// Makes the attempt of a leased event the first one for the retry policy.
    pub(super) fn renew_attempts(&mut self, event: &LeasedEvent) {
        self.run.iter_mut().for_each(|run| run.renew_attempts(event.delivery.address()));
    }

    /// Takes the stack trace that comes with the outcome of a leased event. The waiting traces get no more capacity than
    /// those of a report.
    pub(super) fn set_trace(&mut self, event: &LeasedEvent, mut trace: StackTrace) {
        let held_bytes: usize = self.stack_traces.values().map(StackTrace::n_bytes).sum();
        trace.shorten(BATCH_STACK_TRACE_BYTES_MAX.saturating_sub(held_bytes));
        self.stack_traces.insert(event.position, trace);
    }

    /// Reports the outcomes whose turn has come. Returns whether the batch has ended.
    pub(super) fn advance(&mut self, now: Duration) -> bool {
        let (Some(run), parts) = (&mut self.run, &self.parts) else { return true };
        let rules = Rules { consumer: &self.consumer, parts };
        let end = |position, delivery: &Delivery, outcome| {
            let mut ending = rules.end(delivery, outcome);
            if let Some(trace) = self.stack_traces.remove(&position) {
                ending.result = ending.result.with_trace(Some(trace));
            }
            parts.decode_failures.record(&delivery.event, &ending.result, &*parts.clock);
            self.spans.remove(&position).iter_mut().for_each(|span| span.end(&ending.result));
            ending
        };
        let report = run.advance(end);
        let next = run.first_leased().map(|delivery| RunningCall::new(delivery, now));
        parts.inbox.activity().follow_lent(|event| run.is_leased(event), next);
        let Some(mut report) = report else { return false };
        // The leader sizes the next batches by this duration.
        if report.n_returned > 0 {
            report.duration = now.saturating_sub(self.lent_at);
        } else if self.consumer.plan.workers.is_none() && !report.duration.is_zero() {
            report.duration = report.duration.max(BATCH_WORK * report.outcomes.len() as u32);
        }
        if report.is_last {
            self.run = None;
            self.stack_traces.clear();
            mem::take(&mut self.spans)
                .values_mut()
                .for_each(|it| it.end(&DeliveryResult::NotStarted));
        }
        parts.reports.send(parts.worker, report);
        self.run.is_none()
    }

    /// The hash of the row that the handler of a leased event sees, if the node knows that row.
    pub(super) fn row_hash(&self, event: &LeasedEvent) -> Option<u64> {
        let own = event.delivery.row.as_deref();
        own.or_else(|| self.run.as_ref()?.row_at(event.position)).map(|row| row_hash(row))
    }

    /// Stops a worker that has no run. The batch in its inbox returns to the leader.
    pub(super) fn stop(self, instance: &ProcessHandle) {
        let WorkerParts { worker, inbox, reports, slot, .. } = self.parts;
        let ended = inbox.worker_ended(instance.now(), |_, _| DeliveryResult::NotStarted);
        ended.report.into_iter().for_each(|report| reports.send(worker, report));
        instance
            .pubsub()
            .tell(Input::Member(member::Input::WorkerDown { group: slot.group, worker }));
    }
}
