//! The OpenTelemetry spans `publish TOPIC` and `process TOPIC`, and the trace context that connects them.
//!
//! The context travels in the headers `traceparent` and `tracestate`. A span that starts for an event takes its parent
//! from these headers, and writes its own context into them. So a handler, its emitted events, a consumer over HTTP and a
//! bridge continue the trace by passing the headers on.
//!
//! Until [`enable`] is called, starting a span only reads one atomic value. With an [`EarlySampler`], an unsampled event
//! gets no span either: its headers only carry that decision.
//!
//! All names of attributes are in this file, because the conventions for messaging are not stable yet.

use std::collections::VecDeque;
use std::fmt::Display;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::OnceLock;

use opentelemetry::global::BoxedTracer;
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator};
use opentelemetry::trace::{
    SpanBuilder, SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceId, TraceState,
};
use opentelemetry::{Context, KeyValue};
use parking_lot::Mutex;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::event::NewEvent;
use tidings_types::layout::acks::{FailureClass, cut_message};
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::headers;
use tidings_types::limits::{EVENT_BYTES_MAX, HEADERS_BYTES_MAX, SECTION_BYTES_MAX};
use tidings_types::sync::section_bytes;

use crate::telemetry::traceparent::{self, TRACEPARENT, TRACESTATE};

/// The tracing of this process. It is global, as the context of OpenTelemetry and the subscriber of `tracing` are.
static TRACING: OnceLock<Tracing> = OnceLock::new();
static EXPORT_ERROR: Mutex<Option<String>> = Mutex::new(None);

struct Tracing {
    tracer: BoxedTracer,
    propagator: Box<dyn TextMapPropagator + Send + Sync>,
    sampler: Option<Box<dyn EarlySampler>>,
}

/// Tells the decisions of the tracer's sampler before a span is built.
pub trait EarlySampler: Send + Sync {
    /// Whether a span of this trace is dropped if its parent is not sampled.
    fn drops_child_of_unsampled(&self, trace: TraceId) -> bool;

    /// Decides about a new trace, and returns the ids of its first span if it is not sampled. Otherwise the next
    /// span without a parent that this thread starts begins the trace.
    fn begin_unsampled_trace(&self) -> Option<(TraceId, SpanId)>;
}

/// Makes this process create spans from now on. Only the first call has an effect. The propagator must implement W3C
/// Trace Context.
pub fn enable(
    tracer: BoxedTracer,
    propagator: Box<dyn TextMapPropagator + Send + Sync>,
    sampler: Option<Box<dyn EarlySampler>>,
) {
    TRACING.get_or_init(|| Tracing { tracer, propagator, sampler });
}

/// Whether this process creates spans.
#[inline]
pub fn is_enabled() -> bool {
    TRACING.get().is_some()
}

/// Records why the last export has failed, or `None` after a success. The nodes of this process report it as a problem.
/// Returns the previous error.
pub fn replace_export_error(error: Option<String>) -> Option<String> {
    std::mem::replace(&mut EXPORT_ERROR.lock(), error)
}

pub fn export_error() -> Option<String> {
    EXPORT_ERROR.lock().clone()
}

/// Headers for the propagator to read. It finds the first header with a name, whatever its case.
struct ReadHeaders<'a>(Vec<(&'a str, &'a str)>);

impl Extractor for ReadHeaders<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        Some(self.0.iter().find(|it| it.0.eq_ignore_ascii_case(name))?.1)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.iter().map(|it| it.0).collect()
    }
}

/// The headers that the propagator has written.
struct WrittenHeaders(Vec<(String, String)>);

impl Injector for WrittenHeaders {
    fn set(&mut self, name: &str, value: String) {
        self.0.push((name.to_owned(), value));
    }
}

/// The encoded headers with which an event passes its trace on.
#[derive(Debug)]
enum TracedHeaders {
    Unchanged,
    New(Vec<u8>),
}

impl TracedHeaders {
    fn apply<'a>(&'a self, event: &NewEvent<'a>) -> NewEvent<'a> {
        match self {
            Self::Unchanged => *event,
            Self::New(headers) => NewEvent { headers, ..*event },
        }
    }
}

impl Tracing {
    /// The headers for an event whose span would be dropped. `None` if the tracer must be asked. `base` is the
    /// parent of an event without a context.
    fn skip_unsampled(&self, base: &Context, encoded: &[u8]) -> Option<TracedHeaders> {
        let sampler = self.sampler.as_ref()?;
        let drops_child = |parent: &SpanContext| {
            parent.is_valid()
                && !parent.is_sampled()
                && sampler.drops_child_of_unsampled(parent.trace_id())
        };
        if let Some(value) = headers::find(encoded, TRACEPARENT) {
            return drops_child(&traceparent::parse(value)?).then_some(TracedHeaders::Unchanged);
        }
        if base.is_telemetry_suppressed() || headers::find(encoded, TRACESTATE).is_some() {
            return None;
        }
        let (trace, span) = if base.has_active_span() {
            let span = base.span();
            let parent = span.span_context();
            let can_skip = drops_child(parent) && *parent.trace_state() == TraceState::NONE;
            can_skip.then(|| (parent.trace_id(), parent.span_id()))?
        } else {
            sampler.begin_unsampled_trace()?
        };
        Some(TracedHeaders::New(traceparent::append_unsampled(encoded, trace, span)))
    }

    /// The context in these encoded headers, or `base` if they have no valid context.
    fn extract(&self, base: Context, encoded: &[u8]) -> Context {
        let Some(value) = headers::find(encoded, TRACEPARENT) else { return base };
        if headers::find(encoded, TRACESTATE).is_none()
            && let Some(parent) = traceparent::parse(value)
        {
            return base.with_remote_span_context(parent);
        }
        let headers = ReadHeaders(headers::parse(encoded).unwrap_or_default());
        self.propagator.extract_with_context(&base, &headers)
    }

    /// Returns encoded headers that have this context instead of their own.
    fn inject(&self, context: &Context, encoded: &[u8]) -> TracedHeaders {
        let mut written = WrittenHeaders(Vec::new());
        self.propagator.inject_context(context, &mut written);
        TracedHeaders::New(headers::replace(encoded, &written.0))
    }

    /// Starts the span of an event.
    fn start(
        &self,
        kind: SpanKind,
        topic: &str,
        event: &NewEvent<'_>,
        parent: &Context,
    ) -> Context {
        let (name, operation) = match kind {
            SpanKind::Producer => ("publish", "send"),
            _ => ("process", "process"),
        };
        let builder = SpanBuilder::from_name([name, " ", topic].concat()).with_kind(kind);
        let context = parent.with_span(builder.start_with_context(&self.tracer, parent));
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
        context
    }

    /// Starts the span of an attempt. In an unsampled trace, the event keeps the context of its publisher.
    fn start_attempt(
        &self,
        AttemptNames { group, topic }: AttemptNames,
        delivery: &Delivery,
    ) -> (Context, TracedHeaders) {
        let parent = self.extract(Context::new(), delivery.event.headers());
        let context = self.start(SpanKind::Consumer, &topic, &delivery.event.as_new(), &parent);
        if continues_unsampled_trace(&context, &parent) {
            return (Context::new(), TracedHeaders::Unchanged);
        }
        context.span().set_attributes([
            KeyValue::new("messaging.consumer.group.name", group),
            KeyValue::new("messaging.tidings.position", delivery.position().to_string()),
            KeyValue::new("messaging.tidings.attempt", i64::from(delivery.attempt)),
        ]);
        let headers = self.inject(&context, delivery.event.headers());
        (context, headers)
    }
}

/// Whether a span continues the unsampled trace of its parent, and adds nothing that a later span needs to know.
fn continues_unsampled_trace(context: &Context, parent: &Context) -> bool {
    let span = context.span();
    let parent = parent.span();
    let own = span.span_context();
    let inherited = parent.span_context();
    !span.is_recording()
        && inherited.is_valid()
        && !inherited.is_sampled()
        && own.trace_state() == inherited.trace_state()
}

fn fail(context: &Context, error_type: &'static str, message: &str) {
    context.span().set_attribute(KeyValue::new("error.type", error_type));
    context.span().set_status(Status::error(cut_message(message).to_owned()));
}

/// The span of a caller or of an attempt, as the parent of the spans that a future creates.
#[derive(Debug)]
pub struct Parent(Option<Context>);

impl Parent {
    /// The span in the headers of a request. `find` returns the value of a header.
    pub fn of_request<'a>(find: impl Fn(&str) -> Option<&'a str>) -> Self {
        let extract = |Tracing { propagator, .. }: &Tracing| {
            let found = propagator.fields().filter_map(|name| Some((name, find(name)?)));
            propagator.extract_with_context(&Context::new(), &ReadHeaders(found.collect()))
        };
        Self(TRACING.get().map(extract))
    }

    /// The span of the attempt for which this event was delivered.
    #[inline]
    pub fn of_delivery(delivery: &Delivery) -> Self {
        let extract = |it: &Tracing| it.extract(Context::new(), delivery.event.headers());
        Self(TRACING.get().map(extract))
    }

    /// Runs a future with this span as the current span.
    pub fn around<F: Future + Unpin>(self, mut future: F) -> impl Future<Output = F::Output> {
        poll_fn(move |ctx| self.in_scope(|| Pin::new(&mut future).poll(ctx)))
    }

    /// Calls a function with this span as the current span.
    pub fn in_scope<T>(&self, call: impl FnOnce() -> T) -> T {
        let _current = self.0.clone().map(Context::attach);
        call()
    }
}

/// The `publish` spans of the events of one request, and the headers that name them.
#[derive(Debug, Default)]
pub struct PublishSpans {
    pub(crate) open: OpenSpans,
    /// The headers of each event. Empty if the events would then break a limit: tracing must not make a request fail.
    headers: Vec<TracedHeaders>,
}

impl PublishSpans {
    /// Starts a span for each sampled event. `topic` returns the name of their topic.
    #[inline]
    pub fn start(topic: impl Fn() -> String, events: &[NewEvent<'_>]) -> Self {
        TRACING
            .get()
            .map_or_else(Self::default, |tracing| Self::start_with(tracing, &topic, events))
    }

    fn start_with(tracing: &Tracing, topic: &dyn Fn() -> String, events: &[NewEvent<'_>]) -> Self {
        let current = Context::current();
        let mut open = Vec::new();
        let start = |event: &NewEvent<'_>| {
            tracing.skip_unsampled(&current, event.headers).unwrap_or_else(|| {
                let parent = tracing.extract(current.clone(), event.headers);
                let span = tracing.start(SpanKind::Producer, &topic(), event, &parent);
                let headers = tracing.inject(&span, event.headers);
                open.push(span);
                headers
            })
        };
        let mut headers: Vec<_> = events.iter().map(start).collect();
        if !has_capacity(events, &headers) {
            headers.clear();
        }
        Self { open: OpenSpans(open), headers }
    }

    /// The events with the context of their spans in their headers. `None` if they stay as they are.
    #[inline]
    pub fn traced<'a>(&'a self, events: &[NewEvent<'a>]) -> Option<Vec<NewEvent<'a>>> {
        let traced = self.headers.iter().zip(events).map(|(headers, event)| headers.apply(event));
        (!self.headers.is_empty()).then(|| traced.collect())
    }

    /// As [`PublishSpans::traced`], for the only event of a request.
    #[inline]
    pub fn traced_one<'a>(&'a self, event: &NewEvent<'a>) -> NewEvent<'a> {
        self.headers.first().map_or(*event, |headers| headers.apply(event))
    }
}

/// Whether the events of a request keep all limits with these headers.
fn has_capacity(events: &[NewEvent<'_>], headers: &[TracedHeaders]) -> bool {
    let mut n_bytes = section_bytes(events);
    for (event, headers) in events.iter().zip(headers) {
        let traced = headers.apply(event);
        if traced.headers.len() > HEADERS_BYTES_MAX || traced.encoded_bytes() > EVENT_BYTES_MAX {
            return false;
        }
        n_bytes = n_bytes + traced.headers.len() - event.headers.len();
    }
    n_bytes <= SECTION_BYTES_MAX
}

/// The `publish` spans that wait for the result of their request. They end when it is dropped.
#[derive(Debug, Default)]
pub(crate) struct OpenSpans(Vec<Context>);

impl OpenSpans {
    /// Marks the spans as failed if the result is an error, and returns the result.
    ///
    /// # Errors
    /// The given error.
    pub(crate) fn record<T, E: Display>(&self, result: Result<T, E>) -> Result<T, E> {
        if let Err(error) = &result {
            self.0.iter().for_each(|span| fail(span, "_OTHER", &error.to_string()));
        }
        result
    }
}

/// The names by which the span of an attempt refers to its group and its topic.
pub struct AttemptNames {
    pub group: String,
    pub topic: String,
}

/// The `process` spans of the running events of one worker, in the order in which they have started. An
/// unsampled event has an empty context.
#[derive(Debug, Default)]
pub struct ProcessSpans(VecDeque<Context>);

impl ProcessSpans {
    pub const fn new() -> Self {
        Self(VecDeque::new())
    }

    /// Starts the span of an attempt, and writes its context into the headers of the delivered event. `names`
    /// returns the names of the group and the topic.
    pub fn start(&mut self, names: impl FnOnce() -> AttemptNames, delivery: &mut Delivery) {
        let Some(tracing) = TRACING.get() else { return };
        // A worker's task belongs to no trace.
        let (context, headers) =
            match tracing.skip_unsampled(&Context::new(), delivery.event.headers()) {
                Some(headers) => (Context::new(), headers),
                None => tracing.start_attempt(names(), delivery),
            };
        if let TracedHeaders::New(headers) = headers
            && let Some(event) = delivery.event.with_headers(&headers)
        {
            delivery.event = event;
        }
        self.0.push_back(context);
    }

    /// Ends the oldest span.
    #[inline]
    pub fn end(&mut self, result: &DeliveryResult) {
        if let Some(context) = self.0.pop_front().filter(Context::has_active_span) {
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
        DeliveryResult::Checkpoint => ("checkpoint", None),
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
