//! A handler that is not `async`.

use tidings::prelude::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", unordered)]
struct Placed;

struct Shop;

impl Shop {
    fn placed(&mut self, _: Placed, _: &mut Cx) -> Handled {
        Ok(())
    }
}

fn plan(plan: Plan<Shop>) -> Plan<Shop> {
    plan.on(Shop::placed)
}

fn main() {}
