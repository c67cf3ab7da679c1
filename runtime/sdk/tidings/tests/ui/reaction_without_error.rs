//! A reaction to a dead letter without its error.

use tidings::prelude::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", unordered)]
struct Placed;

struct Shop;

impl Shop {
    async fn cancel(&mut self, _: Placed, _: &mut Cx) -> Handled {
        Ok(())
    }
}

fn plan(plan: Plan<Shop>) -> Plan<Shop> {
    plan.on_dead_letter(Shop::cancel)
}

fn main() {}
