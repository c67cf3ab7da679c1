//! The events and their handlers, which know nothing of gRPC.

use tidings::prelude::*;

/// A delivery has arrived.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "stock", type = "item.restocked.v1", key = item)]
pub struct ItemRestocked {
    pub item: String,
    pub count: u32,
}

/// Another service has sold items.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "sales", type = "item.sold.v1", key = item)]
pub struct ItemSold {
    pub item: String,
    pub count: u32,
}

/// The state of one item.
#[derive(Default, Serialize, Deserialize, Debug)]
pub struct Item {
    pub delivered: i64,
    pub sold: i64,
}

/// Counts each item.
#[derive(Debug)]
pub struct Stock;

impl Stateful for Stock {
    type State = Item;
}

impl Service for Stock {
    const GROUP: &'static str = "stock";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::restocked).on(Self::sold)
    }
}

impl Stock {
    async fn restocked(&mut self, item: &mut Item, event: ItemRestocked, _: &mut Cx) -> Handled {
        item.delivered += i64::from(event.count);
        Ok(())
    }

    async fn sold(&mut self, item: &mut Item, event: ItemSold, _: &mut Cx) -> Handled {
        item.sold += i64::from(event.count);
        Ok(())
    }
}
