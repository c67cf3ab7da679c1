//! A service with a state, a timer and an expiry for each key.

use tidings::prelude::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "items", type = "item.added.v1", key = cart)]
struct Added {
    cart: String,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Cart {
    items: u64,
}

pub(crate) struct Carts;

impl Service for Carts {
    const NAME: &'static str = "carts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::added).on(Self::reminded)
    }
}

impl Stateful for Carts {
    type State = Cart;
}

impl Carts {
    async fn added(&mut self, cart: &mut Cart, added: Added, cx: &mut StateCx) -> Handled {
        cart.items += 1;
        cx.set_timer("remind", if added.cart == "hasty" { 0.secs() } else { 60.mins() });
        cx.expire_in(600.mins());
        Ok(())
    }

    async fn reminded(&mut self, _: &mut Cart, _: Timer, _: &mut Cx) -> Handled {
        Ok(())
    }
}
