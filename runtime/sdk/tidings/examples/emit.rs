//! A handler that publishes a follow-up event, which is stored together with the ack or not at all.
//!
//! Run it with `cargo run -p tidings -F examples --example emit`.

use tidings::prelude::*;
use tidings::testkit::TestNode;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", key = order_id)]
struct OrderPlaced {
    order_id: u64,
}

#[derive(Event, Serialize, Deserialize, Debug, PartialEq)]
#[event(topic = "invoices", type = "invoice.created.v1", key = order_id)]
struct InvoiceCreated {
    order_id: u64,
    attempt: u32,
}

struct Invoices;

impl Service for Invoices {
    const NAME: &'static str = "invoices";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::order_placed)
    }
}

impl Invoices {
    async fn order_placed(&mut self, order: OrderPlaced, cx: &mut Cx) -> Handled {
        cx.emit(InvoiceCreated { order_id: order.order_id, attempt: cx.attempt() });
        if cx.attempt() == 1 {
            return Err(Failure::retryable("printer is offline")); // drops the emitted event
        }
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() {
    let node = TestNode::start(|| Invoices).await;
    node.publish(OrderPlaced { order_id: 7 }).await;

    node.wait_until_settled("invoices").await;
    let invoices = node.published::<InvoiceCreated>().await;
    assert_eq!(invoices, [InvoiceCreated { order_id: 7, attempt: 2 }]);
}
