//! A service that copies the address of a customer to every place that an erasure has to reach.

use tidings::prelude::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "customers", type = "customer.moved.v1", key = customer, reply = String)]
struct Moved {
    customer: String,
    address: String,
    /// `fatal` and `fail` make the handler fail, and `entry` makes it write an entry.
    ending: String,
}

#[derive(Event, Serialize, Deserialize, Clone)]
#[event(topic = "parcels", type = "parcel.sent.v1", key = customer)]
struct Sent {
    customer: String,
    address: String,
}

const ADDRESSES: Map<String, String> = Map::new("addresses");

pub(crate) struct Customers;

impl Service for Customers {
    const GROUP: &'static str = "customers";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::moved).on(Self::reminded)
    }
}

impl Stateful for Customers {
    type State = String;
}

impl Customers {
    async fn moved(
        &mut self,
        state: &mut String,
        moved: Moved,
        cx: &mut StateCx,
    ) -> Handled<String> {
        let Moved { customer, address, ending } = moved;
        match ending.as_str() {
            "fatal" => return Err(Failure::fatal(format!("nobody lives at {address}"))),
            "fail" => Err(format!("cannot reach {address}"))?,
            "entry" => {
                cx.map(ADDRESSES).insert(&customer, &address);
            }
            _ => {}
        }
        // A state of this size is compressed.
        *state += &address.repeat(40);
        cx.set_timer("now", 0.secs());
        cx.set_timer("later", 600.mins());
        let parcel = Sent { customer, address: address.clone() };
        cx.emit(parcel.clone());
        cx.emit_in(600.mins(), parcel);
        Ok(address)
    }

    async fn reminded(&mut self, _: &mut String, _: Timer, _: &mut Cx) -> Handled {
        Ok(())
    }
}
