//! State that a worker keeps between events, and the results of failed attempts.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::future::poll_fn;
use std::mem;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::cluster::BoxFuture;
#[cfg(feature = "postgres")]
use tidings_actors::delivery::blocking_calls::BlockingCalls;
use tidings_actors::service::WorkerEvents;
use tidings_actors::service::row_edits::diverged;
use tidings_actors::telemetry::handler_journal::{Place, RunningHandler};
use tidings_actors::telemetry::spans::Parent;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::id::TopicId;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::records::emitted_bytes;
use tidings_types::limits::TRANSACTION_BYTES_MAX;
use tidings_types::stack_trace::StackTrace;
use tokio::time::sleep;
use tracing::{debug, error, info, warn};

use crate::codec::DecodeError;
use crate::context::ServiceContext;
use crate::cx::Cx;
use crate::driver::Driver;
use crate::emit::Emitted;
use crate::failure::{Failure, FailureAction, Handled};
use crate::hook::{Call, HookFn, Next};
use crate::kept_row::RowSlot;
use crate::logging::call_span::{CallFields, CallSpan};
use crate::metadata::Metadata;
#[cfg(feature = "postgres")]
use crate::postgres::Postgres;

/// The pause of a worker whose reaction finds a system unavailable, because the leader repeats a reaction at once.
const REACTION_PAUSE: Duration = Duration::from_secs(1);
/// The most unknown fields of states of which a worker warns.
const KEPT_FIELDS_MAX: usize = 256;

/// State that a worker keeps beside the service's value.
pub(crate) struct WorkerContext {
    pub(crate) context: Arc<ServiceContext>,
    /// The name of the group, for the spans of calls.
    group: Arc<str>,
    /// The names of topics, which spare each event the lock of the shared names.
    topics: BTreeMap<TopicId, Arc<str>>,
    /// Number of this worker in the journal.
    worker: u64,
    hook: Option<HookFn>,
    /// Whether the plan has a handler for timers.
    pub(crate) handles_timers: bool,
    /// The unknown fields of states of which this worker has warned.
    kept_fields: BTreeSet<String>,
    /// The row that the last event of a stateful service has left.
    pub(crate) kept_row: RowSlot,
    #[cfg(feature = "postgres")]
    pub(crate) database: Option<Postgres>,
    /// The commit in flight, which extends the timeout of its event.
    #[cfg(feature = "postgres")]
    pub(crate) commits: BlockingCalls,
}

impl WorkerContext {
    pub(crate) fn new(context: ServiceContext, hook: Option<HookFn>, handles_timers: bool) -> Self {
        let worker = context.journal().map_or(0, |journal| journal.add_worker());
        Self {
            group: context.service().into(),
            context: Arc::new(context),
            topics: BTreeMap::new(),
            worker,
            hook,
            handles_timers,
            kept_fields: BTreeSet::new(),
            kept_row: RowSlot::default(),
            #[cfg(feature = "postgres")]
            database: None,
            #[cfg(feature = "postgres")]
            commits: BlockingCalls::default(),
        }
    }

    #[cfg(feature = "postgres")]
    pub(crate) fn with_database(self, database: Option<Postgres>) -> Self {
        Self { database, ..self }
    }

    /// The context for one call of a handler or of a reaction.
    #[inline]
    pub(crate) fn new_cx(
        &mut self,
        events: &WorkerEvents,
        delivery: Delivery,
        emitted: Emitted,
    ) -> Cx {
        let topic = self.topic(delivery.topic, events);
        let step_log = events.step_log(&delivery);
        Cx {
            context: Arc::clone(&self.context),
            metadata: Metadata { topic, delivery },
            emitted,
            step_log,
            steps: OnceLock::new(),
        }
    }

    /// Prepares the call of a handler with `n_events`, which begin with `first`.
    #[inline]
    pub(crate) fn prepare_call(&self, first: &Metadata, n_events: usize) -> PreparedCall<'_> {
        self.context.count_attempts(n_events);
        let call = || Call { context: Arc::clone(&self.context), first: first.clone(), n_events };
        let hook = self.hook.as_ref().map(|hook| (hook, Box::new(call())));
        PreparedCall {
            spans: self.spans(&first.delivery, n_events),
            hook,
            driver: &self.context.driver,
        }
    }

    /// The spans of one call of a handler or of a reaction.
    pub(crate) fn spans(&self, first: &Delivery, n_events: usize) -> CallSpans {
        let fields = CallFields {
            service: Arc::clone(&self.group),
            first: first.event.clone(),
            attempt: first.attempt,
            n_events,
        };
        CallSpans { span: CallSpan::new(fields), parent: Parent::of_delivery(first) }
    }

    /// Notes in the journal, if there is one, that a handler starts.
    pub(crate) fn started(
        &mut self,
        delivery: &Delivery,
        events: &WorkerEvents,
    ) -> Option<RunningHandler> {
        self.context.journal()?;
        let context = Arc::clone(&self.context);
        let topic = self.topic(delivery.topic, events);
        let place = Place { group: context.service(), worker: self.worker, topic: &topic };
        Some(RunningHandler::start(context.journal()?, place, delivery))
    }

    /// Notes in the journal, if there is one, that the group has no handler for this event.
    pub(crate) fn ignored(&mut self, delivery: &Delivery, events: &WorkerEvents) {
        if let Some(journal) = self.context.journal().cloned() {
            let topic = self.topic(delivery.topic, events);
            let place = Place { group: self.context.service(), worker: self.worker, topic: &topic };
            journal.ignore(place, delivery);
        }
    }

    pub(crate) fn topic(&mut self, topic: TopicId, events: &WorkerEvents) -> Arc<str> {
        if let Some(name) = self.topics.get(&topic) {
            return Arc::clone(name);
        }
        // The name has come with the event, so only a removed topic has none. Its outcomes no longer count.
        let Some(name) = events.topic_name(topic) else { return topic.to_string().into() };
        let name: Arc<str> = name.into();
        self.topics.insert(topic, Arc::clone(&name));
        name
    }

    /// Warns once that a state or an entry has a field which its type does not read.
    pub(crate) fn warn_of_kept_field(&mut self, name: &str) {
        if self.kept_fields.len() < KEPT_FIELDS_MAX && self.kept_fields.insert(name.to_owned()) {
            warn!(
                service = self.context.service(),
                field = name,
                "a state has a field which this version does not know and keeps; that is expected \
                 after a rollback; if the field was renamed, raise `Stateful::VERSION` and convert it \
                 in `Stateful::upgrade`, or use `Map::version` for an entry"
            );
        }
    }

    /// Result of a handler call, with its emitted events if it has succeeded.
    pub(crate) async fn result(
        &self,
        events: &WorkerEvents,
        delivery: &Delivery,
        emitted: &mut Emitted,
        handled: Handled,
    ) -> DeliveryResult {
        let sealed = match handled {
            Ok(()) if emitted.is_unused() => return DeliveryResult::Done,
            Ok(()) => mem::take(emitted).seal(&self.context, delivery).await,
            Err(failure) => Err(failure),
        };
        match sealed {
            Ok(sections) if sections.is_empty() => DeliveryResult::Done,
            Ok(sections) => DeliveryResult::DoneEmitting(sections),
            Err(failure) => self.failed(delivery, &failure, events),
        }
    }

    /// Result of a failed attempt, which is logged here and nowhere else.
    pub(crate) fn failed(
        &self,
        delivery: &Delivery,
        failure: &Failure,
        events: &WorkerEvents,
    ) -> DeliveryResult {
        let message = failure.to_string();
        let result = match failure.action() {
            FailureAction::Fatal => events.fatal(delivery, message),
            FailureAction::Unstorable => events.unstorable(delivery, message),
            FailureAction::StepFailed => events.step_failed(delivery, message),
            FailureAction::Diverged => diverged(delivery, &message),
            FailureAction::Retry => events.failed(delivery, FailureClass::Error, message),
            FailureAction::RetryIn(after) => events.retry_in(delivery, after, message),
            FailureAction::RetryStep(after) => WorkerEvents::retry_step(after, message),
            FailureAction::WaitForCapacity => WorkerEvents::wait_for_capacity(delivery, message),
            FailureAction::Unavailable => WorkerEvents::unavailable(delivery, message),
            FailureAction::Skip => DeliveryResult::Skipped { reason: message },
        };
        // The leader settles this result as cancelled, so error trackers must not see it.
        if failure.action() == FailureAction::Fatal
            && failure.step_failed().is_some_and(|failed| failed.is_cancelled)
        {
            let event_id = delivery.event.id();
            info!(service = self.context.service(), event_id, "the cancelled job has ended");
            return result;
        }
        let trace = if result.is_last_failure() { failure.trace() } else { None };
        let details = Details { text: None, trace: trace.as_ref(), error: failure.error() };
        self.log_with(delivery, &result, details);
        result.with_trace(trace)
    }

    /// Result for an event that is given up: the events that the service emitted are published with
    /// the dead letter. Without them if the reaction failed.
    pub(crate) async fn reaction(
        &self,
        events: &WorkerEvents,
        delivery: &Delivery,
        emitted: Emitted,
        reacted: Handled,
    ) -> DeliveryResult {
        let sealed = match reacted {
            Ok(()) => emitted.seal_reaction(self.context.publisher(), delivery).await,
            Err(failure) if failure.action() == FailureAction::Unavailable => {
                sleep(REACTION_PAUSE.min(events.timeout(delivery) / 4)).await;
                return self.failed(delivery, &failure, events);
            }
            Err(failure) => Err(failure),
        };
        let n_bytes = |sections: &[Bytes]| -> usize {
            delivery.event.encoded_bytes() + emitted_bytes(sections)
        };
        let error = match sealed {
            Ok(sections) if sections.is_empty() || n_bytes(&sections) <= TRANSACTION_BYTES_MAX => {
                return DeliveryResult::Reacted(sections);
            }
            Ok(sections) => format!(
                "dead letter and emitted events of {} bytes exceed {TRANSACTION_BYTES_MAX} bytes",
                n_bytes(&sections)
            ),
            Err(failure) => failure.to_string(),
        };
        let group = self.context.service();
        let event_id = delivery.event.id();
        warn!(
            service = group,
            event_id, error, "on_dead_letter failed; the dead letter is stored without its events"
        );
        DeliveryResult::Reacted(Vec::new())
    }

    /// Result for an event that is given up, and that its reaction cannot decode.
    pub(crate) async fn unfit_reaction(
        &self,
        events: &WorkerEvents,
        delivery: &Delivery,
    ) -> DeliveryResult {
        let failed = Err(Failure::fatal("the event does not fit the type of the reaction"));
        self.reaction(events, delivery, Emitted::default(), failed).await
    }

    /// Result for an event that cannot be decoded. The error text may quote the payload, so it stays out of the log
    /// lines.
    pub(crate) fn undecodable(
        &self,
        delivery: &Delivery,
        error: &DecodeError,
        events: &WorkerEvents,
    ) -> DeliveryResult {
        let result = events.undecodable(delivery, error.to_string());
        self.log_undecodable(delivery, &result);
        result
    }

    pub(crate) fn log_undecodable(&self, delivery: &Delivery, result: &DeliveryResult) {
        let shown = "content cannot be decoded; see `tidings event show` for the reason";
        self.log(delivery, result, Some(shown));
    }

    /// Result for an event whose type has a handler only for another version.
    pub(crate) fn unknown_version(
        &self,
        delivery: &Delivery,
        known: &str,
        events: &WorkerEvents,
    ) -> DeliveryResult {
        let event_type = delivery.event.kind();
        let message = format!("version {event_type} is unknown; {known} is handled");
        let result = events.unknown_version(delivery, message);
        self.log(delivery, &result, None);
        result
    }

    /// Result for an event whose type has a handler only for the topic `declared`.
    pub(crate) fn wrong_topic(
        &self,
        delivery: &Delivery,
        topic: &str,
        declared: &str,
        events: &WorkerEvents,
    ) -> DeliveryResult {
        let event_type = delivery.event.kind();
        let message = format!(
            "publish it to {declared}: the handler of {event_type} does not take it from {topic}"
        );
        let result = events.mismatched(delivery, DeadReason::WrongTopic, message);
        self.log(delivery, &result, None);
        result
    }

    /// Logs a result that is no success, with `shown` in place of its error text.
    pub(crate) fn log(&self, delivery: &Delivery, result: &DeliveryResult, shown: Option<&str>) {
        self.log_with(delivery, result, Details { text: shown, trace: None, error: None });
    }

    fn log_with(&self, delivery: &Delivery, result: &DeliveryResult, details: Details<'_>) {
        if let DeliveryResult::Skipped { reason } = result {
            let group = self.context.service();
            let event_id = delivery.event.id();
            info!(
                service = group,
                event_id,
                event_type = delivery.event.kind(),
                reason,
                "event skipped"
            );
        }
        // The leader does not count a failure that may be the fault of an outage or of this process.
        let unless = match result {
            DeliveryResult::GiveUp { reason: DeadReason::AttemptsExhausted, .. }
            | DeliveryResult::Retry { class: FailureClass::Error, .. } => {
                ", unless the circuit breaker is open or another instance is tried"
            }
            _ => "",
        };
        let (next, error) = match result {
            DeliveryResult::Retry { after: Duration::MAX, message, .. } => {
                (format!("key paused{unless}; run `tidings service retry`"), message)
            }
            DeliveryResult::Retry { after, message, .. } => {
                (format!("retry in {after:.1?}"), message)
            }
            DeliveryResult::DeadLetter { reason, message, .. }
            | DeliveryResult::GiveUp { reason, message, .. } => {
                (format!("dead letter, {}{unless}", reason.as_str()), message)
            }
            _ => return,
        };
        let position = delivery.position();
        macro_rules! log {
            ($level:ident, $text:literal $(, $name:ident = $value:expr)*) => {
                $level!(
                    service = self.context.service(),
                    event_id = delivery.event.id(),
                    event_type = delivery.event.kind(),
                    key = %String::from_utf8_lossy(delivery.event.key()),
                    partition = delivery.event.origin().map(|_| position.partition),
                    offset = position.offset.get(),
                    attempt = delivery.attempt,
                    error = details.text.unwrap_or(error),
                    next,
                    $($name = $value,)*
                    $text
                )
            };
        }
        if result.is_last_failure() {
            let trace = details.trace.map(StackTrace::as_str);
            log!(error, "last attempt failed", exception = details.error, trace = trace);
        } else if delivery.attempt == 1 {
            log!(warn, "attempt failed");
        } else {
            // An outage of minutes would otherwise log thousands of warnings.
            log!(debug, "attempt failed");
        }
    }
}

/// What the log says about a failure, besides its result.
#[derive(Clone, Copy)]
struct Details<'a> {
    /// Replaces the error text.
    text: Option<&'a str>,
    trace: Option<&'a StackTrace>,
    /// Error trackers take the exception of their report from a field of this type.
    error: Option<&'a (dyn Error + 'static)>,
}

/// The spans of one call.
pub(crate) struct CallSpans {
    /// The span for log lines.
    span: CallSpan,
    /// The parent of the spans for OpenTelemetry.
    parent: Parent,
}

impl CallSpans {
    /// Runs the call within both spans.
    pub(crate) fn around<F: Future + Unpin>(
        &mut self,
        mut call: F,
    ) -> impl Future<Output = F::Output> {
        let Self { span, parent } = self;
        poll_fn(move |ctx| span.in_scope(|| parent.in_scope(|| Pin::new(&mut call).poll(ctx))))
    }
}

/// The spans and the hook of one call of a handler.
pub(crate) struct PreparedCall<'a> {
    spans: CallSpans,
    /// The hook with its call. The call is in a box, so that a call without a hook has fewer bytes to move.
    hook: Option<(&'a HookFn, Box<Call>)>,
    driver: &'a Driver,
}

impl PreparedCall<'_> {
    /// Runs the handler once, and returns its value. There is none if the hook succeeds although the handler has not.
    ///
    /// It borrows `self`, because an async function would copy an owned argument twice.
    pub(crate) async fn run<R: Send>(
        &mut self,
        handler: BoxFuture<'_, Handled<R>>,
    ) -> Handled<Option<R>> {
        let handler = self.driver.run(handler);
        let Some((hook, call)) = self.hook.take() else {
            return self.spans.around(handler).await.map(Some);
        };
        let mut value = None;
        {
            let keeping = pin!(async { handler.await.map(|returned| value = Some(returned)) });
            self.spans.around(hook(*call, Next(keeping))).await?;
        }
        Ok(value)
    }
}
