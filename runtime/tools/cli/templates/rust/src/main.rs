//! Adds up each customer's orders.

use tidings::prelude::*;

/// Events with the same key are handled in order.
/// With `JsonSchema`, nodes validate incoming events and fill in their keys.
#[derive(Event, Serialize, Deserialize, JsonSchema)]
#[event(topic = "orders", type = "order.placed.v1", key = customer)]
struct OrderPlaced {
    customer: String,
    cents: u64,
}

#[derive(Event, Serialize, Deserialize, JsonSchema)]
#[event(topic = "totals", type = "total.changed.v1", key = customer)]
struct TotalChanged {
    customer: String,
    cents: u64,
}

/// The state of one customer. A new field needs `#[serde(default)]`, because stored states lack it.
#[derive(Default, Serialize, Deserialize)]
struct Total {
    cents: u64,
}

struct Totals;

impl Service for Totals {
    const NAME: &'static str = "my-service";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed)
    }
}

impl Stateful for Totals {
    type State = Total;
    /// A new field only needs a default. For any other change, raise this and write `upgrade`.
    const VERSION: u32 = 1;
}

impl Totals {
    /// The new state and the emitted event are stored together, so each order counts once.
    async fn placed(&mut self, total: &mut Total, order: OrderPlaced, cx: &mut Cx) -> Handled {
        if order.cents == 0 {
            return Err(Failure::fatal("the order is empty"));
        }
        total.cents += order.cents;
        cx.emit(TotalChanged { customer: order.customer, cents: total.cents });
        Ok(())
    }
}

#[tokio::main]
async fn main() -> tidings::Result<()> {
    Node::from_env()?.service(|| Totals).run().await
}

#[cfg(test)]
mod tests;
