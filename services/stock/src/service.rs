//! The events and their handlers, which know nothing of gRPC.

use tidings::prelude::*;

/// A delivery has arrived. The reply is the level of the item after it.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "stock", type = "item.restocked.v1", key = item, reply = i64)]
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

impl Item {
    /// The number of items in stock.
    pub const fn level(&self) -> i64 {
        self.delivered - self.sold
    }
}

/// Counts each item.
#[derive(Debug)]
pub struct Stock;

impl Stateful for Stock {
    type State = Item;
}

impl Service for Stock {
    const NAME: &'static str = "stock";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::restocked).on(Self::sold)
    }
}

impl Stock {
    async fn restocked(
        &mut self,
        item: &mut Item,
        event: ItemRestocked,
        _: &mut Cx,
    ) -> Handled<i64> {
        item.delivered += i64::from(event.count);
        Ok(item.level())
    }

    async fn sold(&mut self, item: &mut Item, event: ItemSold, _: &mut Cx) -> Handled {
        item.sold += i64::from(event.count);
        Ok(())
    }
}
