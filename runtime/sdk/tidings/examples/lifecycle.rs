//! A service with an asynchronous start, a stop hook, headers, `anyhow` and a hook for metrics.
//!
//! Run it with `cargo run -p tidings -F examples --example lifecycle`.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, bail};
use tidings::prelude::*;
use tidings::testkit::TestNode;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", key = order_id)]
struct OrderPlaced {
    order_id: u64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "receipts", type = "receipt.sent.v1", key = order_id)]
struct ReceiptSent {
    order_id: u64,
}

/// Stands for the client of a mail provider. Its first request fails.
struct Client {
    n_requests: u32,
}

impl Client {
    async fn connect() -> anyhow::Result<Self> {
        tokio::time::sleep(50.millis()).await;
        Ok(Self { n_requests: 0 })
    }

    async fn post(&mut self, tenant: &str, idempotency_key: &str) -> anyhow::Result<()> {
        self.n_requests += 1;
        if self.n_requests == 1 {
            bail!("503 Service Unavailable");
        }
        tracing::info!(tenant, idempotency_key, "receipt sent");
        Ok(())
    }
}

struct Receipts {
    client: Client,
}

impl Service for Receipts {
    const NAME: &'static str = "receipts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1)
            .on(Self::placed.timeout(5.secs()))
            .propagate("tenant")
            .around(count_failures)
    }

    async fn stop(&mut self) {
        tracing::info!(n_requests = self.client.n_requests, "closing the client");
    }
}

impl Receipts {
    async fn start(_: ServiceContext) -> Result<Self, Failure> {
        Ok(Self { client: Client::connect().await.context("cannot reach the mail provider")? })
    }

    async fn placed(&mut self, order: OrderPlaced, cx: &mut Cx) -> Handled {
        let tenant = cx.header("tenant").context("the event has no tenant").fatal()?;
        self.client.post(tenant, cx.event_id()).await.context("the receipt was not sent")?;
        // It inherits the headers `tenant` and `traceparent`.
        cx.emit(ReceiptSent { order_id: order.order_id }.with_header("channel", "mail"));
        Ok(())
    }
}

static N_FAILURES: AtomicU64 = AtomicU64::new(0);

async fn count_failures(call: Call, next: Next<'_>) -> Handled {
    next.run().await.inspect_err(|failure| {
        N_FAILURES.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(event_type = call.event_type(), %failure, "reporting an error");
    })
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() {
    let node = TestNode::builder().service_with(Receipts::start).start().await;
    node.publish(OrderPlaced { order_id: 1 }.with_header("tenant", "acme")).await;
    node.wait_until_settled("receipts").await;
    assert_eq!(node.published::<ReceiptSent>().await.len(), 1);
    assert_eq!(N_FAILURES.load(Ordering::Relaxed), 1, "the first request has failed");
    node.stop().await;
}
