//! The stock, with one key for each product. It replies to reservations without knowing who has asked.

use tidings::prelude::*;

use crate::events::{DeleteRequested, ProductListed, ReservationEnded, Reserve};

/// The units of one product.
#[derive(Serialize, Deserialize, Debug, Default, PartialEq, Eq)]
pub struct Item {
    pub free: u32,
    pub reserved: u32,
    pub sold: u32,
    pub is_active: bool,
}

/// The service that sells no unit twice.
#[derive(Debug)]
pub struct Stock;

impl Service for Stock {
    const NAME: &'static str = "stock";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::listed.without_reply())
            .on(Self::deleted.without_reply())
            .on(Self::reserve)
            .on(Self::ended)
    }
}

impl Stateful for Stock {
    type State = Item;
}

impl Stock {
    async fn listed(&mut self, item: &mut Item, event: ProductListed, _: &mut Cx) -> Handled {
        item.free = event.units;
        item.is_active = true;
        Ok(())
    }

    /// A deletion has another topic than the reservations, but no reservation that arrives later overtakes it.
    async fn deleted(&mut self, item: &mut Item, _: DeleteRequested, _: &mut Cx) -> Handled {
        item.is_active = false;
        Ok(())
    }

    async fn reserve(&mut self, item: &mut Item, request: Reserve, _: &mut Cx) -> Handled<bool> {
        let is_in_stock = item.is_active && request.units <= item.free;
        if is_in_stock {
            item.free -= request.units;
            item.reserved += request.units;
        }
        Ok(is_in_stock)
    }

    async fn ended(&mut self, item: &mut Item, event: ReservationEnded, _: &mut Cx) -> Handled {
        item.reserved -= event.units;
        if event.is_sold {
            item.sold += event.units;
        } else {
            item.free += event.units;
        }
        Ok(())
    }
}
