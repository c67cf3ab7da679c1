//! The events in a worker's inbox, as its handler takes and finishes them.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tidings_api::payload::is_tombstone;
use tidings_core::retry::{RetryDecision, decide};
use tidings_core::worker_batches::{Delivery, DeliveryResult, WorkerBatches};
use tidings_types::event::ID_BYTES;
use tidings_types::id::{TopicId, WorkerId};
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::entries::EntryWrites;
use tidings_types::name::TopicName;
use tidings_types::seam::{Clock, SplitMix};
use tracing::warn;

use crate::delivery::member_lease::MemberLease;
use crate::delivery::running_file::{self, RunningSlot};
use crate::delivery::worker_inbox::WorkerInbox;
use crate::error::CommandError;
use crate::messages::report_sender::ReportSender;
use crate::process::ProcessHandle;
use crate::publish::RawPublisher;
use crate::service::event_source::EventSource;
use crate::service::policy::{HandlerPolicy, OnMaxAttempts, PolicyLookup, may_block};
use crate::service::row_edits::{apply_checkpoint, row_of};
use crate::status::decode_failures::DecodeFailures;
use crate::status::timeout_streaks::TimeoutStreaks;
use crate::telemetry::spans::{self, AttemptNames, ProcessSpans};

/// Shortest delay that a handler can ask for. Such retries use no attempt, so without it they could spin.
const RETRY_IN_MIN: Duration = Duration::from_millis(100);
/// Longest delay that a handler can ask for. An endless delay would mean a paused key.
const RETRY_IN_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);
/// The delays of an event whose handler emits to a topic without capacity.
const CAPACITY_WAIT_MIN: Duration = Duration::from_secs(1);
const CAPACITY_WAIT_MAX: Duration = Duration::from_secs(30);
/// The delays of an event whose handler needs a system that is down. The circuit breaker limits the load on it.
const OUTAGE_WAIT_MIN: Duration = Duration::from_millis(250);
const OUTAGE_WAIT_MAX: Duration = Duration::from_secs(5);

/// The parts that a worker needs to handle and report events; shared with its supervisor.
#[derive(Clone)]
pub struct WorkerParts {
    pub worker: WorkerId,
    pub inbox: Arc<WorkerInbox>,
    /// Where running events are noted, to be found after a crash.
    pub slot: Arc<RunningSlot>,
    pub reports: ReportSender,
    pub member_lease: Arc<MemberLease>,
    pub policy: PolicyLookup,
    pub is_broadcast: bool,
    pub timeout_streaks: Arc<TimeoutStreaks>,
    pub decode_failures: Arc<DecodeFailures>,
    pub clock: Arc<dyn Clock>,
    pub publisher: RawPublisher,
    /// The generator for retry jitter. A mutex, because the supervisor also uses it after a crash.
    pub rng: Arc<Mutex<SplitMix>>,
    pub source: Option<Arc<dyn EventSource>>,
    pub process: ProcessHandle,
}

impl WorkerParts {
    pub fn policy_of(&self, delivery: &Delivery) -> HandlerPolicy {
        let topic = self.publisher.topic_name(delivery.topic);
        (self.policy)(topic.as_ref().map_or("", TopicName::shown), delivery.event.kind())
    }

    /// Whether an error or a timeout of this delivery would end its retries.
    pub fn is_last_attempt(&self, policy: &HandlerPolicy, delivery: &Delivery) -> bool {
        let n_counted = delivery.n_counted();
        // This check is cheaper, and decides for every healthy event.
        if !policy.retry.is_exhausted_by(n_counted) {
            return false;
        }
        let n_timeouts = self.timeout_streaks.length_with(delivery);
        policy.retry_of(delivery, self.is_broadcast, n_timeouts).is_exhausted_by(n_counted)
    }

    /// Sends the last report of the batch if the batch has ended. Returns whether it has.
    fn report(&self, batches: &mut WorkerBatches, now: Duration) -> bool {
        if let Some(report) = batches.take_report(now) {
            self.reports.send(self.worker, report);
        }
        batches.is_idle()
    }

    fn finish(&self, batches: &mut WorkerBatches, mut result: DeliveryResult, now: Duration) {
        if let Some(running) = batches.running() {
            // A possible poison event is alone in its batch. Its report starts the next such event, which may crash
            // the process before this thread runs again.
            if running.delivery.n_crashes > 0 {
                self.slot.clear();
            }
            self.decode_failures.record(&running.delivery.event, &result, &*self.clock);
            result = self.recorded_result(&running.delivery, result);
        }
        batches.finish(result, now);
    }

    /// Result of a failed attempt by the policy of the event's type: retry, dead letter or paused
    /// key.
    pub(crate) fn failure_result(
        &self,
        delivery: &Delivery,
        class: FailureClass,
        message: String,
    ) -> DeliveryResult {
        if delivery.given_up.is_some() {
            let event_id = delivery.event.id();
            warn!(
                event_id,
                error = message,
                "on_dead_letter failed; the dead letter is stored without its events"
            );
            return DeliveryResult::Reacted(Vec::new());
        }
        let n_timeouts = if class == FailureClass::Timeout {
            self.timeout_streaks.extend(delivery)
        } else {
            self.timeout_streaks.end(delivery);
            0
        };
        let retry = self.policy_of(delivery).retry_of(delivery, self.is_broadcast, n_timeouts);
        let mut rng = self.rng.lock();
        match decide(&retry, delivery.n_counted(), &mut *rng) {
            RetryDecision::Again { after } => DeliveryResult::Retry { after, class, message },
            RetryDecision::Dead => {
                self.stop_retrying(delivery, DeadReason::AttemptsExhausted, class, message)
            }
        }
    }

    /// Result of an event that gets no further attempt: a dead letter or a paused key.
    fn stop_retrying(
        &self,
        delivery: &Delivery,
        reason: DeadReason,
        class: FailureClass,
        message: String,
    ) -> DeliveryResult {
        match self.policy_of(delivery).last_resort(delivery) {
            OnMaxAttempts::DeadLetter => self.give_up(delivery, reason, class, message),
            // Only an operator can retry it.
            OnMaxAttempts::PauseKey => {
                DeliveryResult::Retry { after: Duration::MAX, class, message }
            }
        }
    }

    /// Result of an event that becomes a dead letter, after its handler could react.
    fn give_up(
        &self,
        delivery: &Delivery,
        reason: DeadReason,
        class: FailureClass,
        message: String,
    ) -> DeliveryResult {
        let source_reacts = self.source.as_ref().is_some_and(|source| source.reacts_to(delivery));
        if source_reacts || self.policy_of(delivery).reacts {
            DeliveryResult::GiveUp { reason, class, message, trace: None }
        } else {
            DeliveryResult::DeadLetter { reason, message, trace: None }
        }
    }

    /// Whether this process may still handle the event.
    fn try_start(&self, delivery: &Delivery) -> bool {
        self.source.as_ref().is_none_or(|source| source.try_start(delivery))
    }

    /// Whether the next event must wait, because its source does not let it start. While other events run, no event can
    /// be left out: results keep the order of delivery.
    fn must_wait(&self, batches: &mut WorkerBatches) -> bool {
        self.source.is_some()
            && batches.running().is_some()
            && batches.peek().is_some_and(|next| !self.try_start(next))
    }

    /// The result that the log records for a delivery.
    pub(crate) fn recorded_result(
        &self,
        delivery: &Delivery,
        result: DeliveryResult,
    ) -> DeliveryResult {
        match &self.source {
            Some(source) => source.finish(delivery, result, &self.publisher),
            None => result,
        }
    }
}

/// Gives a handler its events one by one.
pub struct WorkerEvents {
    parts: WorkerParts,
    /// The note of the last batch, to reuse its memory.
    note: Vec<u8>,
    /// Whether the batch has ended. The next batch comes with its own message, and gets its own deadline.
    has_ended: bool,
    spans: ProcessSpans,
    /// The parts for the logs of steps. Only this worker counts their references, which keeps that cheap.
    shared_parts: OnceLock<Arc<WorkerParts>>,
}

impl WorkerEvents {
    pub const fn new(parts: WorkerParts) -> Self {
        Self {
            parts,
            note: Vec::new(),
            has_ended: false,
            spans: ProcessSpans::new(),
            shared_parts: OnceLock::new(),
        }
    }

    pub(crate) const fn begin_batch(&mut self) {
        self.has_ended = false;
    }

    /// Starts the next event. Returns `None` if there is none left, or if this process has no member lease
    /// from the leader. Then the worker is notified once it has a member lease.
    ///
    /// After a failed event, later events of its key in the same batch are left out. They are
    /// redelivered after it.
    #[expect(clippy::should_implement_trait, reason = "no iterator: each event must be ended")]
    pub fn next(&mut self) -> Option<Delivery> {
        self.start_next(None)
    }

    /// Finishes the running event, and starts the next event as [`WorkerEvents::next`] does.
    #[must_use = "the next event has started"]
    pub fn finish(&mut self, result: DeliveryResult) -> Option<Delivery> {
        self.spans.end(&result);
        self.start_next(Some(result))
    }

    /// Finishes the running event with `last`, and starts the next event. It reads the clock and locks the inbox only
    /// once per event, because both cost as much as a short handler.
    fn start_next(&mut self, mut last: Option<DeliveryResult>) -> Option<Delivery> {
        while !self.has_ended {
            let WorkerParts { inbox, slot, member_lease, clock, .. } = &self.parts;
            let now = clock.now();
            let has_member_lease = member_lease.is_valid(now);
            let (next, has_started, is_alone) = inbox.with_batches(|batches| {
                if let Some(result) = last.take() {
                    self.parts.finish(batches, result, now);
                }
                let is_alone = batches.running().is_none();
                if self.parts.must_wait(batches) {
                    return (None, false, is_alone);
                }
                let next = batches.next(now, has_member_lease);
                self.has_ended = next.is_none() && self.parts.report(batches, now);
                let started = batches.take_started(slot.group);
                let started = started.map(|events| running_file::encode(events, &mut self.note));
                (next, started.is_some(), is_alone)
            });
            if has_started {
                slot.write(&self.note);
            }
            let mut next = next?;
            // An event that runs alone asks here whether it may start. An event that runs together
            // with other events has already got this permission.
            if is_alone && !self.parts.try_start(&next) {
                let settled = match next.given_up {
                    Some(_) => DeliveryResult::Reacted(Vec::new()),
                    None => DeliveryResult::Skipped {
                        reason: "this process has lost its partition".to_owned(),
                    },
                };
                inbox.with_batches(|batches| batches.finish(settled, now));
            } else if next.given_up.is_some()
                && let Some(result) = self.parts.policy_of(&next).result_without_reaction(&next)
            {
                last = Some(result);
            } else {
                if spans::is_enabled() {
                    self.start_span(&mut next);
                }
                return Some(next);
            }
        }
        None
    }

    fn start_span(&mut self, delivery: &mut Delivery) {
        let WorkerParts { publisher, slot, .. } = &self.parts;
        let topic = delivery.topic;
        let names = || {
            let topic = publisher.topic_name(topic).map(|name| name.shown().to_owned());
            AttemptNames {
                group: publisher.group_name(slot.group),
                topic: topic.unwrap_or_default(),
            }
        };
        self.spans.start(names, delivery);
    }

    /// Sets the encoded row that the running event of a stateful group leaves, and its writes to the entries of its
    /// key. Both count only if its result is a success.
    pub fn change_row(&self, row: Bytes, entries: EntryWrites) {
        self.parts.inbox.with_batches(|batches| batches.change_row(row, entries));
    }

    /// Result of a stateful handler that stores only these entries, and then wants its event again.
    pub fn checkpoint(&self, delivery: &Delivery, writes: EntryWrites) -> DeliveryResult {
        let mut row = row_of(delivery);
        match apply_checkpoint(&mut row, delivery, writes) {
            Ok(writes) => {
                self.change_row(row.encode_compressed(), writes);
                DeliveryResult::Checkpoint
            }
            Err(error) => self.unstorable(delivery, error),
        }
    }

    /// The parts of this worker, for a value that outlives the borrow of its events.
    pub(super) fn shared_parts(&self) -> Arc<WorkerParts> {
        Arc::clone(self.shared_parts.get_or_init(|| Arc::new(self.parts.clone())))
    }

    /// A delivery as the retry policy must see it: its handler may have opened its steps, or renewed its attempts.
    fn renewed(&self, delivery: &Delivery) -> Delivery {
        self.parts.inbox.with_batches(|batches| {
            let running = batches.running().map(|running| &running.delivery);
            running.filter(|it| it.address() == delivery.address()).unwrap_or(delivery).clone()
        })
    }

    /// Ends the batch of a handler that was interrupted, because its events are cancelled. They use no attempt.
    pub(crate) fn finish_interrupted(&mut self) {
        // The cancellation has taken all unstarted events away.
        let n_running = self.parts.inbox.with_batches(|batches| batches.n_held());
        self.finish_all(vec![DeliveryResult::NotStarted; n_running]);
    }

    /// Returns the next event without starting it.
    pub fn peek(&self) -> Option<Delivery> {
        self.parts.inbox.with_batches(|batches| batches.peek().cloned())
    }

    /// Finishes all started events, in start order.
    ///
    /// # Panics
    /// If the number of results differs from the number of started events.
    pub fn finish_all(&mut self, results: Vec<DeliveryResult>) {
        results.iter().for_each(|result| self.spans.end(result));
        let now = self.parts.clock.now();
        self.has_ended = self.parts.inbox.with_batches(|batches| {
            for result in results {
                self.parts.finish(batches, result, now);
            }
            assert!(batches.running().is_none(), "each started event needs a result");
            self.parts.report(batches, now)
        });
    }

    /// Result of a failed attempt by the policy of the event's type: retry, dead letter or paused
    /// key.
    pub fn failed(
        &self,
        delivery: &Delivery,
        class: FailureClass,
        message: String,
    ) -> DeliveryResult {
        self.parts.failure_result(&self.renewed(delivery), class, message)
    }

    /// Result of an attempt whose handler asked to wait: a retry that uses no attempt, until the wait
    /// limit of the event's type.
    pub fn retry_in(
        &self,
        delivery: &Delivery,
        after: Duration,
        message: String,
    ) -> DeliveryResult {
        let class = FailureClass::RetryIn;
        let delivery = &self.renewed(delivery);
        if delivery.failing_for >= self.parts.policy_of(delivery).wait_limit {
            return self.parts.stop_retrying(delivery, DeadReason::WaitedTooLong, class, message);
        }
        DeliveryResult::Retry { after: after.clamp(RETRY_IN_MIN, RETRY_IN_MAX), class, message }
    }

    /// Result of an attempt whose emitted events have found no capacity. The event waits for as long as that takes.
    pub fn wait_for_capacity(delivery: &Delivery, message: String) -> DeliveryResult {
        let after = (delivery.failing_for / 2).clamp(CAPACITY_WAIT_MIN, CAPACITY_WAIT_MAX);
        DeliveryResult::Retry { after, class: FailureClass::RetryIn, message }
    }

    /// Result of an attempt whose step waits for its backoff. The step's own policy limits these retries.
    pub fn retry_step(after: Duration, message: String) -> DeliveryResult {
        let after = after.clamp(RETRY_IN_MIN, RETRY_IN_MAX);
        DeliveryResult::Retry { after, class: FailureClass::RetryIn, message }
    }

    /// Result of an attempt that needs a system that is down. The event waits for as long as that takes.
    pub fn unavailable(delivery: &Delivery, message: String) -> DeliveryResult {
        let after = (delivery.failing_for / 2).clamp(OUTAGE_WAIT_MIN, OUTAGE_WAIT_MAX);
        DeliveryResult::Retry { after, class: FailureClass::Unavailable, message }
    }

    /// Result of a fatal error: the event becomes a dead letter.
    pub fn fatal(&self, delivery: &Delivery, message: String) -> DeliveryResult {
        self.parts.give_up(delivery, DeadReason::Fatal, FailureClass::Error, message)
    }

    /// Result of a handler whose state, emitted events or reply cannot be stored. A retry would not help, and the
    /// author has not chosen a dead letter, so the policy decides between a dead letter and a paused key.
    pub fn unstorable(&self, delivery: &Delivery, message: String) -> DeliveryResult {
        let delivery = self.renewed(delivery);
        // Each probe of a circuit breaker would repeat the call of a step whose result cannot be recorded.
        let class =
            if delivery.has_steps() { FailureClass::StepFailed } else { FailureClass::Error };
        self.parts.stop_retrying(&delivery, DeadReason::Unstorable, class, message)
    }

    /// Result of a handler that passed on a step's final failure without compensating: a paused key or a dead letter,
    /// as the policy says.
    pub fn step_failed(&self, delivery: &Delivery, message: String) -> DeliveryResult {
        let delivery = self.renewed(delivery);
        self.parts.stop_retrying(&delivery, DeadReason::Fatal, FailureClass::StepFailed, message)
    }

    /// Result of an event that does not fit the type of its handler: a dead letter or a paused key, as the policy
    /// says. A tombstone is skipped, because it has nothing to decode.
    pub fn undecodable(&self, delivery: &Delivery, message: String) -> DeliveryResult {
        if is_tombstone(delivery.event.payload(), delivery.event.headers()) {
            let reason = "the event is a tombstone, which its handler does not accept".to_owned();
            return DeliveryResult::Skipped { reason };
        }
        self.mismatched(delivery, DeadReason::Undecodable, message)
    }

    /// Result of an event whose type has a handler only for another version. Its publisher was probably deployed first,
    /// so it is retried until its handler follows.
    pub fn unknown_version(&self, delivery: &Delivery, message: String) -> DeliveryResult {
        if may_block(delivery, self.parts.is_broadcast) {
            self.parts.failure_result(delivery, FailureClass::Error, message)
        } else {
            self.mismatched(delivery, DeadReason::Undecodable, message)
        }
    }

    /// Result of an event that no handler can take, for example because its type has a handler only for another topic:
    /// a dead letter or a paused key, as the policy says.
    pub fn mismatched(
        &self,
        delivery: &Delivery,
        reason: DeadReason,
        message: String,
    ) -> DeliveryResult {
        match self.parts.policy_of(delivery).last_resort(delivery) {
            OnMaxAttempts::DeadLetter => {
                DeliveryResult::DeadLetter { reason, message, trace: None }
            }
            OnMaxAttempts::PauseKey => {
                DeliveryResult::Retry { after: Duration::MAX, class: FailureClass::Error, message }
            }
        }
    }

    /// The timeout of the event's handler.
    pub fn timeout(&self, delivery: &Delivery) -> Duration {
        self.parts.policy_of(delivery).timeout
    }

    /// The name by which users know a topic, if this node knows its id.
    pub fn topic_name(&self, topic: TopicId) -> Option<String> {
        Some(self.parts.publisher.topic_name(topic)?.shown().to_owned())
    }

    /// The id of a topic, which is created if it does not exist.
    ///
    /// # Errors
    /// If creating the topic fails.
    pub async fn topic(&self, name: &TopicName) -> Result<TopicId, CommandError> {
        self.parts.publisher.topic(name).await
    }

    /// Writes a new event id into the buffer.
    pub fn new_id<'b>(&self, buffer: &'b mut [u8; ID_BYTES]) -> &'b str {
        self.parts.publisher.new_id(self.wall_ms(), buffer)
    }

    /// Wall time in milliseconds since 1970.
    pub fn wall_ms(&self) -> u64 {
        self.parts.clock.wall_ms()
    }
}

impl fmt::Debug for WorkerEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerEvents").field("worker", &self.parts.worker).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod worker_events_test;
