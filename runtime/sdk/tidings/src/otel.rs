//! Exports the spans `publish TOPIC` and `process TOPIC` with OpenTelemetry.
//!
//! A program with the `otel` feature needs no extra code: set `OTEL_EXPORTER_OTLP_ENDPOINT`, such as
//! `http://localhost:4318`. Without that variable, no span is created. `docs/recipes/tracing.md` describes the spans.

mod http_client;
mod sampling;

use std::sync::LazyLock;

use opentelemetry::Key;
use opentelemetry::global::{self, BoxedTracer};
use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::{SpanExporter, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Config, SdkTracerProvider};
use tidings_actors::telemetry::spans;
use tracing::{Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::registry::LookupSpan;

use crate::otel::http_client::CollectorClient;
use crate::otel::sampling::{ChosenIds, StandardSampler};

/// The name of the instrumentation scope.
const SCOPE: &str = "tidings";

/// The provider that exports the spans. `None` if the variables ask for no export, or if the program has its own
/// provider.
static PROVIDER: LazyLock<Result<Option<SdkTracerProvider>, String>> = LazyLock::new(provider);

/// The layer that exports your own `tracing` spans, and the spans of libraries, as children of tidings spans. Returns
/// `None`, which is also a layer, if no endpoint is set or the variables are invalid; a node then reports the error.
///
/// [`Node::run`](crate::Node::run) adds it automatically, unless the program has set up its own logging:
///
/// ```no_run
/// use tracing_subscriber::prelude::*;
///
/// tracing_subscriber::registry().with(tracing_subscriber::fmt::layer()).with(tidings::otel::layer()).init();
/// ```
pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> Option<impl Layer<S>> {
    let tracer = PROVIDER.as_ref().ok()?.as_ref()?.tracer(SCOPE);
    // The first span only labels log lines, and the span of an actor lasts as long as the actor.
    let is_exported =
        |it: &Metadata<'_>| it.target() != "tidings::event" && !it.target().starts_with("ractor");
    Some(tracing_opentelemetry::layer().with_tracer(tracer).with_filter(filter_fn(is_exported)))
}

/// Creates tidings spans with the global tracer provider of `opentelemetry` 0.33, for a program that sets up its own
/// export. Call it after `opentelemetry::global::set_tracer_provider`, and before the node starts.
pub fn use_global_provider() {
    spans::enable(global::tracer(SCOPE), Box::new(TraceContextPropagator::new()), None);
}

/// Starts the export that the variables ask for, once in a process.
pub(crate) fn start() -> Result<(), String> {
    PROVIDER.as_ref().map(|_| ()).map_err(String::clone)
}

/// Exports the spans that have ended. The SDK waits at most 5 s for the collector.
pub(crate) async fn flush() {
    if let Ok(Some(provider)) = &*PROVIDER {
        // A failed export is in the log already.
        let _ = tokio::task::spawn_blocking(|| provider.force_flush()).await;
    }
}

fn provider() -> Result<Option<SdkTracerProvider>, String> {
    if spans::is_enabled() {
        return Ok(None);
    }
    let Some(endpoint) = tidings_config::otel::endpoint()? else { return Ok(None) };
    let client = CollectorClient::new(endpoint.starts_with("https://"));
    let client = client.map_err(|error| error.to_string())?;
    let exporter = SpanExporter::builder().with_http().with_http_client(client).build();
    let exporter = exporter.map_err(|error| error.to_string())?;
    let sampler = Config::default().sampler;
    let provider = SdkTracerProvider::builder()
        .with_sampler(sampler.clone())
        .with_id_generator(ChosenIds)
        .with_resource(resource())
        .with_batch_exporter(exporter)
        .build();
    let tracer = BoxedTracer::new(Box::new(provider.tracer(SCOPE)));
    let sampler = Box::new(StandardSampler::new(sampler));
    spans::enable(tracer, Box::new(TraceContextPropagator::new()), Some(sampler));
    Ok(Some(provider))
}

/// The resource that describes this process to the collector. Without a name in the variables, the service has the name
/// of its program.
fn resource() -> Resource {
    let detected = Resource::builder().build();
    let name = detected.get(&Key::new("service.name")).map(|name| name.to_string());
    match name.as_deref().and_then(|name| name.strip_prefix("unknown_service:")) {
        Some(program) => Resource::builder().with_service_name(program.to_owned()).build(),
        None => detected,
    }
}
