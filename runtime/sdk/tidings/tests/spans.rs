//! A program with its own tracer provider gets the spans of slow and failing handlers.
//!
//! The provider is global, so this is a test program of its own.

use std::sync::Mutex;
use std::time::Duration;

use opentelemetry::{Context, global};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider, Span, SpanData, SpanProcessor};
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tokio::time::sleep;

const SAMPLED: &str = "00-11111111111111111111111111111111-aaaaaaaaaaaaaaaa-01";
const UNSAMPLED: &str = "00-22222222222222222222222222222222-bbbbbbbbbbbbbbbb-00";

static ENDED: Mutex<Vec<SpanData>> = Mutex::new(Vec::new());
/// The header `traceparent` of each handled `Shipped`.
static CONTEXTS: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Recorder;

impl SpanProcessor for Recorder {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        ENDED.lock().expect("no test panics with the lock").push(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", unordered)]
struct Placed;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parcels", type = "parcel.shipped.v1", unordered)]
struct Shipped;

struct Shop;

impl Service for Shop {
    const NAME: &'static str = "shop";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed.timeout(10.secs())).on(Self::shipped)
    }
}

impl Shop {
    /// Fails, then exceeds its timeout, and then succeeds slowly.
    async fn placed(&mut self, _: Placed, cx: &mut Cx) -> Handled {
        match cx.attempt() {
            1 => return Err("the warehouse is closed".into()),
            2 => sleep(60.mins()).await,
            _ => sleep(5.secs()).await,
        }
        cx.emit(Shipped);
        Ok(())
    }

    async fn shipped(&mut self, _: Shipped, cx: &mut Cx) -> Handled {
        let context = cx.header("traceparent").unwrap_or_default().to_owned();
        CONTEXTS.lock().expect("no test panics with the lock").push(context);
        Ok(())
    }
}

/// The spans below `parent`, each with its outcome or the type of its error.
fn tree(spans: &[SpanData], parent: &str, indent: &str) -> Vec<String> {
    let children = spans.iter().filter(|span| span.parent_span_id.to_string() == parent);
    let lines = children.flat_map(|span| {
        let keys = ["messaging.tidings.outcome", "error.type"];
        let outcome = span.attributes.iter().find(|it| keys.contains(&it.key.as_str()));
        let outcome = outcome.map(|it| format!(": {}", it.value)).unwrap_or_default();
        let below = tree(spans, &span.span_context.span_id().to_string(), &format!("{indent}  "));
        [format!("{indent}{}{outcome}", span.name)].into_iter().chain(below)
    });
    lines.collect()
}

#[tokio::test]
async fn each_attempt_of_a_sampled_event_has_a_span_and_an_unsampled_trace_has_none() {
    let sampler = Sampler::ParentBased(Box::new(Sampler::AlwaysOn));
    let provider = SdkTracerProvider::builder().with_sampler(sampler).with_span_processor(Recorder);
    global::set_tracer_provider(provider.build());
    tidings::otel::use_global_provider();

    let node = TestNode::start(|| Shop).await;
    for context in [SAMPLED, UNSAMPLED] {
        node.publish(Placed.with_header("traceparent", context)).await;
        node.wait_until_settled("shop").await;
    }

    let spans = ENDED.lock().expect("no test panics with the lock").clone();
    let expected = [
        "publish orders",
        "  process orders: failed",
        "  process orders: interrupted",
        "  process orders: done",
        "    publish parcels",
        "      process parcels: done",
    ];
    assert_eq!(tree(&spans, "aaaaaaaaaaaaaaaa", ""), expected);
    assert_eq!(spans.len(), expected.len(), "{spans:#?}");

    // Both traces reach the last handler with their ids and their flags.
    let without_span = |context: &str| {
        let parts = context.split('-').enumerate().filter(|(idx, _)| *idx != 2);
        parts.map(|(_, part)| part.to_owned()).collect::<Vec<_>>()
    };
    let contexts = CONTEXTS.lock().expect("no test panics with the lock").clone();
    let contexts: Vec<_> = contexts.iter().map(|context| without_span(context)).collect();
    assert_eq!(contexts, [SAMPLED, UNSAMPLED].map(without_span));
}
