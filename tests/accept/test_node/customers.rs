//! A service that copies the address of a customer to every place that an erasure has to reach.

use tidings::prelude::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "customers", type = "customer.moved.v1", key = customer, reply = String)]
struct Moved {
    customer: String,
    address: String,
    /// `fatal` and `fail` make the handler fail, and `entry` makes it write an entry.
    /// With `step`, it records the reversed address in a step, and then fails.
    ending: String,
}

#[derive(Event, Serialize, Deserialize, Clone)]
#[event(topic = "parcels", type = "parcel.sent.v1", key = customer)]
struct Sent {
    customer: String,
    address: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "customers", type = "customer.doubted.v1", key = customer)]
struct Doubted {
    customer: String,
    address: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "customers", type = "address.check.v1", key = customer, reply = String)]
struct Check {
    customer: String,
    address: String,
    /// Whether its handler takes a ticket, which nobody answers.
    is_slow: bool,
}

const ADDRESSES: Map<String, String> = Map::new("addresses");

pub(crate) struct Customers;

impl Service for Customers {
    const NAME: &'static str = "customers";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::moved).on(Self::reminded).on(Self::doubted).on(Self::check).on(Self::checked)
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
            "step" => {
                let reversed: String = address.chars().rev().collect();
                // The padding makes the result a row of the store.
                let reversed = format!("{reversed:99}");
                let _: String =
                    cx.step("look up", |_| async { Ok::<_, Failure>(reversed.clone()) }).await?;
                Err("the courier is away".to_owned())?;
            }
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

    /// Leaves an open ask, with the address in its context, its requests and a reply. The key gets no row.
    async fn doubted(&mut self, _: &mut String, doubted: Doubted, cx: &mut StateCx) -> Handled {
        let Doubted { customer, address } = doubted;
        let check =
            |is_slow| Check { customer: customer.clone(), address: address.clone(), is_slow };
        cx.ask_all("customers", [false, true].map(check), 600.mins()).with_context(&address);
        Ok(())
    }

    async fn check(
        &mut self,
        _: &mut String,
        check: Check,
        cx: &mut StateCx,
    ) -> Handled<Reply<String>> {
        Ok(if check.is_slow {
            Reply::Later(cx.ticket(600.mins()))
        } else {
            Reply::Now(check.address)
        })
    }

    async fn checked(&mut self, _: &mut String, _: Answers<Check>, _: &mut StateCx) -> Handled {
        Ok(())
    }
}
