//! A handler with another result.

use tidings::prelude::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", unordered)]
struct Placed;

struct Shop;

impl Shop {
    async fn placed(&mut self, _: Placed, _: &mut Cx) -> Result<(), String> {
        Ok(())
    }
}

fn plan(plan: Plan<Shop>) -> Plan<Shop> {
    plan.on(Shop::placed)
}

fn main() {}
