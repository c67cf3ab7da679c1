//! A handler whose argument is not an event.

use tidings::prelude::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", unordered)]
struct Placed;

struct Shop;

impl Shop {
    async fn placed(&mut self, _: String, _: &mut Cx) -> Handled {
        Ok(())
    }
}

fn plan(plan: Plan<Shop>) -> Plan<Shop> {
    plan.on(Shop::placed)
}

fn main() {}
