//! The carts, with one key for each customer. A checkout takes a ticket here, and its order answers it.

use std::mem;

use tidings::prelude::*;

use crate::events::{CheckoutRequested, ItemAdded, Line, OrderPlaced, Receipt};
use crate::orders::Orders;
use crate::prices;

/// The service whose state is the lines of a cart.
#[derive(Debug)]
pub struct Carts;

impl Service for Carts {
    const NAME: &'static str = "carts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::added).on(Self::check_out)
    }
}

impl Stateful for Carts {
    type State = Vec<Line>;
}

impl Carts {
    async fn added(&mut self, cart: &mut Vec<Line>, event: ItemAdded, _: &mut Cx) -> Handled {
        cart.push(event.line);
        Ok(())
    }

    async fn check_out(
        &mut self,
        cart: &mut Vec<Line>,
        request: CheckoutRequested,
        cx: &mut Cx,
    ) -> Handled<Ticket<Receipt>> {
        let CheckoutRequested { customer, order, card } = request;
        let mut lines = mem::take(cart);
        prices::update(&mut lines, cx.publisher().clone()).await.unavailable()?;
        let ticket = cx.ticket_for([Orders::NAME], 1.hours());
        cx.emit(OrderPlaced { order, customer, card, lines, ticket });
        Ok(ticket)
    }
}
