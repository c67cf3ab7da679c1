//! The OpenTelemetry spans `publish TOPIC` and `process TOPIC`, and the trace context that connects them.
//!
//! The context travels in the headers `traceparent` and `tracestate`. A span that starts for an event takes its parent
//! from these headers, and writes its own context into them. So a handler, its emitted events, a consumer over HTTP and a
//! bridge continue the trace by passing the headers on.
//!
//! Until [`enable`] is called, starting a span only reads one atomic value. All names of attributes are in
//! this file, because the conventions for messaging are not stable yet.

use std::collections::{HashMap, VecDeque};
use std::fmt::Display;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Mutex, OnceLock, PoisonError};

use opentelemetry::global::BoxedTracer;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{SpanBuilder, SpanKind, Status, TraceContextExt};
use opentelemetry::{Context, KeyValue};
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::event::NewEvent;
use tidings_types::layout::acks::{FailureClass, cut_message};
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::headers;
use tidings_types::limits::SECTION_BYTES_MAX;
use tidings_types::sync::section_bytes;

/// Global, as the context of OpenTelemetry and the subscriber of `tracing` are.
static TRACING: OnceLock<Tracing> = OnceLock::new();
static EXPORT_ERROR: Mutex<Option<String>> = Mutex::new(None);

struct Tracing {
    tracer: BoxedTracer,
    propagator: Box<dyn TextMapPropagator + Send + Sync>,
}

/// From now on, this process creates spans. Only the first call has an effect.
pub fn enable(tracer: BoxedTracer, propagator: Box<dyn TextMapPropagator + Send + Sync>) {
    TRACING.get_or_init(|| Tracing { tracer, propagator });
}

/// Whether this process creates spans.
#[inline]
pub fn is_enabled() -> bool {
    TRACING.get().is_some()
}

/// Records why the last export has failed, or `None` after a success. The nodes of this process report it as a problem.
/// Returns the previous error.
pub fn replace_export_error(error: Option<String>) -> Option<String> {
    std::mem::replace(&mut EXPORT_ERROR.lock().unwrap_or_else(PoisonError::into_inner), error)
}

pub(crate) fn export_error() -> Option<String> {
    EXPORT_ERROR.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

impl Tracing {
    /// The context in these headers, or `base` if they have no valid context.
    fn extract<'a>(&self, base: &Context, find: impl Fn(&str) -> Option<&'a str>) -> Context {
        let field = |name: &str| Some((name.to_owned(), find(name)?.to_owned()));
        let fields: HashMap<_, _> = self.propagator.fields().filter_map(field).collect();
        self.propagator.extract_with_context(base, &fields)
    }

    fn extract_encoded(&self, base: &Context, encoded: &[u8]) -> Context {
        let all = headers::parse(encoded).unwrap_or_default();
        self.extract(base, |name| Some(all.iter().find(|it| it.0.eq_ignore_ascii_case(name))?.1))
    }

    /// Starts the span of an event. Returns it with the new headers of the event.
    fn start(&self, kind: SpanKind, topic: &str, event: &NewEvent<'_>) -> (Context, Vec<u8>) {
        // A worker's task belongs to no trace, but the caller of a publisher may.
        let (name, operation, base) = match kind {
            SpanKind::Producer => ("publish", "send", Context::current()),
            _ => ("process", "process", Context::new()),
        };
        let parent = self.extract_encoded(&base, event.headers);
        let builder = SpanBuilder::from_name(format!("{name} {topic}")).with_kind(kind);
        let context = parent.with_span(builder.start_with_context(&self.tracer, &parent));
        if context.span().is_recording() {
            let key = String::from_utf8_lossy(event.key).into_owned();
            context.span().set_attributes([
                KeyValue::new("messaging.system", "tidings"),
                KeyValue::new("messaging.operation.name", name),
                KeyValue::new("messaging.operation.type", operation),
                KeyValue::new("messaging.destination.name", topic.to_owned()),
                KeyValue::new("messaging.message.id", event.id.to_owned()),
                KeyValue::new("messaging.tidings.message.type", event.kind.to_owned()),
                KeyValue::new("messaging.tidings.message.key", key),
            ]);
        }
        let mut fields = HashMap::new();
        self.propagator.inject_context(&context, &mut fields);
        (context, headers::replace(event.headers, &Vec::from_iter(fields)))
    }
}

fn fail(context: &Context, error_type: &'static str, message: &str) {
    context.span().set_attribute(KeyValue::new("error.type", error_type));
    context.span().set_status(Status::error(cut_message(message).to_owned()));
}

/// The span of a caller or of an attempt, as the parent of the spans that a future creates.
#[derive(Debug)]
pub struct Parent(Option<Box<Context>>);

impl Parent {
    /// The span in the headers of a request. `find` returns the value of a header.
    pub fn of_request<'a>(find: impl Fn(&str) -> Option<&'a str>) -> Self {
        Self(TRACING.get().map(|tracing| Box::new(tracing.extract(&Context::new(), find))))
    }

    /// The span of the attempt for which this event was delivered.
    #[inline]
    pub fn of_delivery(delivery: &Delivery) -> Self {
        let extract = |it: &Tracing| it.extract_encoded(&Context::new(), delivery.event.headers());
        Self(TRACING.get().map(extract).map(Box::new))
    }

    /// Runs a future with this span as the current span.
    pub fn around<F: Future + Unpin>(self, mut future: F) -> impl Future<Output = F::Output> {
        poll_fn(move |ctx| {
            let _current = self.0.as_deref().map(|context| context.clone().attach());
            Pin::new(&mut future).poll(ctx)
        })
    }
}

/// The `publish` spans of the events of one request. They end when it is dropped.
#[derive(Debug)]
pub struct PublishSpans(Option<Box<Publishing>>);

#[derive(Debug)]
struct Publishing {
    spans: Vec<Context>,
    /// For each event. Empty if the events would then break a limit: tracing must not make a request fail.
    headers: Vec<Vec<u8>>,
}

impl PublishSpans {
    /// Starts a span for each event, unless `topic` returns no name.
    #[inline]
    pub fn start(topic: impl FnOnce() -> Option<String>, events: &[NewEvent<'_>]) -> Self {
        TRACING.get().map_or(Self(None), |tracing| Self::start_with(tracing, topic(), events))
    }

    #[cold]
    fn start_with(tracing: &Tracing, topic: Option<String>, events: &[NewEvent<'_>]) -> Self {
        let Some(topic) = topic else { return Self(None) };
        let start = |event| tracing.start(SpanKind::Producer, &topic, event);
        let (spans, mut headers): (_, Vec<_>) = events.iter().map(start).unzip();
        let traced = with_headers(events, &headers);
        if traced.iter().any(|it| it.check().is_err()) || SECTION_BYTES_MAX < section_bytes(&traced)
        {
            headers.clear();
        }
        Self(Some(Box::new(Publishing { spans, headers })))
    }

    /// The events with the context of their spans in their headers. `None` if they stay as they are.
    #[inline]
    pub fn traced<'a>(&'a self, events: &[NewEvent<'a>]) -> Option<Vec<NewEvent<'a>>> {
        let publishing = self.0.as_ref().filter(|it| !it.headers.is_empty())?;
        Some(with_headers(events, &publishing.headers))
    }

    /// Marks the spans as failed if the result is an error, and returns the result.
    ///
    /// # Errors
    /// The given error.
    pub(crate) fn record<T, E: Display>(&self, result: Result<T, E>) -> Result<T, E> {
        if let (Some(publishing), Err(error)) = (&self.0, &result) {
            publishing.spans.iter().for_each(|span| fail(span, "_OTHER", &error.to_string()));
        }
        result
    }
}

fn with_headers<'a>(events: &[NewEvent<'a>], headers: &'a [Vec<u8>]) -> Vec<NewEvent<'a>> {
    events.iter().zip(headers).map(|(event, headers)| NewEvent { headers, ..*event }).collect()
}

/// The `process` spans of the running events of one worker, in the order in which they have started.
#[derive(Debug)]
pub(crate) struct ProcessSpans(VecDeque<Context>);

impl ProcessSpans {
    pub(crate) const fn new() -> Self {
        Self(VecDeque::new())
    }

    /// Starts the span of an attempt, and writes its context into the headers of the delivered event.
    pub(crate) fn start(&mut self, group: String, topic: &str, delivery: &mut Delivery) {
        let Some(tracing) = TRACING.get() else { return };
        let (context, headers) = tracing.start(SpanKind::Consumer, topic, &delivery.event.as_new());
        context.span().set_attributes([
            KeyValue::new("messaging.consumer.group.name", group),
            KeyValue::new("messaging.tidings.position", delivery.position().to_string()),
            KeyValue::new("messaging.tidings.attempt", i64::from(delivery.attempt)),
        ]);
        if let Some(event) = delivery.event.with_headers(&headers) {
            delivery.event = event;
        }
        self.0.push_back(context);
    }

    /// Ends the oldest span.
    #[inline]
    pub(crate) fn end(&mut self, result: &DeliveryResult) {
        if let Some(context) = self.0.pop_front() {
            record_outcome(&context, result);
        }
    }
}

/// A panic or a timeout drops the worker together with its running events.
impl Drop for ProcessSpans {
    fn drop(&mut self) {
        let message = "the handler has panicked, has timed out or was stopped";
        self.0.iter().for_each(|context| fail(context, "interrupted", message));
    }
}

#[cold]
fn record_outcome(context: &Context, result: &DeliveryResult) {
    use DeliveryResult::{DeadLetter, GiveUp, Retry};
    // As in the log, an error text that may quote a payload or a state is left out.
    let (outcome, error) = match result {
        DeliveryResult::Done | DeliveryResult::DoneEmitting(_) => ("done", None),
        DeliveryResult::Skipped { .. } => ("skipped", None),
        DeliveryResult::Ignored => ("ignored", None),
        DeliveryResult::Reacted(_) => ("reacted", None),
        DeliveryResult::NotStarted => ("not_started", None),
        Retry { class: FailureClass::RetryIn, .. } => ("waiting", None),
        Retry { class: FailureClass::UnreadableState, .. } => {
            ("failed", Some("the state cannot be read"))
        }
        Retry { message, .. } => ("failed", Some(message.as_str())),
        DeadLetter { reason: DeadReason::Undecodable, .. }
        | GiveUp { reason: DeadReason::Undecodable, .. } => {
            ("dead", Some("the event cannot be decoded"))
        }
        DeadLetter { message, .. } | GiveUp { message, .. } => ("dead", Some(message.as_str())),
    };
    context.span().set_attribute(KeyValue::new("messaging.tidings.outcome", outcome));
    if let Some(message) = error {
        fail(context, outcome, message);
    }
}
