//! The typed handlers of `brokers/formats.rs` in Rust. Each writes its event to the journal.

use tidings::prelude::*;
use tidings_config::quantity::parse_time_ms;

use crate::Journal;

/// Declares an event with the columns of the table `items`, and its handler.
macro_rules! row_event {
    ($name:ident, $kind:tt, $handler:ident) => {
        #[derive(Event, Serialize, Deserialize, JsonSchema)]
        #[event(topic = "shop", type = $kind, key = id)]
        struct $name {
            id: i64,
            name: String,
            price: String,
            changed_at: String,
        }

        impl Shop {
            async fn $handler(&mut self, row: $name, _: &mut Cx) -> Handled {
                let $name { id, name, price, changed_at } = row;
                let time_ms = parse_time_ms(&changed_at).expect("the column has a time");
                self.note(&format!("{} {id} {name} {price} {time_ms}", stringify!($handler)))
            }
        }
    };
}

row_event!(Item, "shop.Item.v1", item);
row_event!(Read, "items.read.v1", read);
row_event!(Created, "items.created.v1", created);
row_event!(Updated, "items.updated.v1", updated);

#[derive(Event, Serialize, Deserialize, JsonSchema)]
#[event(topic = "shop", type = "items.deleted.v1", key = id)]
struct Deleted {
    id: i64,
}

#[derive(Event, Serialize, Deserialize, JsonSchema)]
#[event(topic = "shop", type = "OrderPlaced.v1", key = id)]
struct OrderPlaced {
    id: i64,
    total: String,
}

pub(crate) struct Shop(pub(crate) Journal);

impl Service for Shop {
    const NAME: &'static str = "shop-rs";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.on(Self::item).on(Self::read).on(Self::created).on(Self::updated);
        plan.on(Self::deleted).on(Self::placed)
    }
}

impl Shop {
    async fn deleted(&mut self, Deleted { id }: Deleted, _: &mut Cx) -> Handled {
        self.note(&format!("deleted {id}"))
    }

    async fn placed(&mut self, OrderPlaced { id, total }: OrderPlaced, _: &mut Cx) -> Handled {
        self.note(&format!("placed {id} {total}"))
    }

    fn note(&self, line: &str) -> Handled {
        Ok(self.0.add(format_args!("handled {line}"))?)
    }
}
