//! The orders, with one key for each. An order asks the stock for its lines, and owes the customer a receipt.
//!
//! ```text
//!   Reserving ──▶ Invoiced ──▶ Paid ──▶ Shipped* ──▶ InTransit ──▶ Delivered
//!       │             │
//!       ▼             ▼
//!    Refused*    PaymentFailed*                        * answers the checkout
//! ```

use std::time::Duration;

use tidings::prelude::*;

use crate::events::{
    InvoiceIssued, Line, OrderPlaced, PaymentEnded, Receipt, ReservationEnded, Reserve,
    SellerOrderChanged, ShipmentChanged, Status, by_seller,
};
use crate::stock::Stock;

/// The state of one order.
#[derive(Serialize, Deserialize, Debug, Default)]
pub struct Order {
    pub customer: u32,
    pub card: String,
    /// The lines of the cart, and from the invoice on only those that are reserved.
    pub lines: Vec<Line>,
    pub history: Vec<Status>,
    /// The products for which the stock has not answered in time.
    pub timed_out: Vec<String>,
    /// Those of them that the stock has reserved later, and that the order has given back.
    pub given_back: Vec<String>,
    pub ticket: Ticket<Receipt>,
}

/// The service that leads a checkout.
#[derive(Debug)]
pub struct Orders {
    /// The time after which an order goes on without the lines for which the stock has not answered.
    pub reserve_within: Duration,
}

impl Service for Orders {
    const NAME: &'static str = "orders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed).on(Self::reserved).on(Self::payment_ended).on(Self::shipment_changed)
    }
}

impl Stateful for Orders {
    type State = Order;
}

impl Orders {
    async fn placed(&mut self, order: &mut Order, event: OrderPlaced, cx: &mut StateCx) -> Handled {
        let OrderPlaced { customer, card, lines, ticket, .. } = event;
        if let Some(&status) = order.history.last() {
            // tidings recognizes a repeated checkout for ten minutes, and this one has come later.
            cx.reply_to(ticket, Receipt { status, lines: order.lines.clone() });
            return Ok(());
        }
        let requests = lines.iter().map(|it| Reserve { sku: it.sku.clone(), units: it.units });
        cx.ask_all(Stock::NAME, requests, self.reserve_within);
        *order = Order { customer, card, lines, ticket, ..Order::default() };
        order.enter(Status::Reserving, cx);
        Ok(())
    }

    /// Goes on with the lines that are in stock. The answers that were missing at the timeout come in later calls.
    async fn reserved(
        &mut self,
        order: &mut Order,
        answers: Answers<Reserve>,
        cx: &mut StateCx,
    ) -> Handled {
        if answers.is_late() {
            order.give_back(answers.all().await?, cx);
            return Ok(());
        }
        let mut reserved = Vec::new();
        for answer in answers.all().await? {
            match answer.outcome {
                Ok(true) => reserved.extend(order.lines.get(answer.index).cloned()),
                Err(NoAnswer::Timeout) => order.timed_out.push(answer.request.sku),
                Ok(false) | Err(_) => {}
            }
        }
        order.lines = reserved;
        if order.lines.is_empty() {
            order.enter(Status::Refused, cx);
        } else {
            order.invoice(answers.key(), cx);
        }
        Ok(())
    }

    async fn payment_ended(
        &mut self,
        order: &mut Order,
        event: PaymentEnded,
        cx: &mut Cx,
    ) -> Handled {
        order.enter(if event.is_paid { Status::Paid } else { Status::PaymentFailed }, cx);
        Ok(())
    }

    /// These events can overtake each other when the order moves to another cell, so each implies the earlier ones.
    async fn shipment_changed(
        &mut self,
        order: &mut Order,
        event: ShipmentChanged,
        cx: &mut Cx,
    ) -> Handled {
        for status in [Status::Shipped, Status::InTransit, Status::Delivered] {
            if status <= event.status && order.history.last() < Some(&status) {
                order.enter(status, cx);
            }
        }
        Ok(())
    }
}

impl Order {
    /// Frees the units that the stock has reserved after the order has gone on without them.
    fn give_back(&mut self, late_answers: Vec<Answer<Reserve>>, cx: &mut Cx) {
        for answer in late_answers {
            if answer.outcome == Ok(true) {
                let Reserve { sku, units } = answer.request;
                self.given_back.push(sku.clone());
                cx.emit(ReservationEnded { sku, units, is_sold: false });
            }
        }
    }

    fn invoice(&mut self, id: &str, cx: &mut Cx) {
        let status = Status::Invoiced;
        for (seller, lines) in by_seller(&self.lines) {
            cx.emit(SellerOrderChanged { seller, order: id.to_owned(), status, lines });
        }
        cx.emit(InvoiceIssued {
            order: id.to_owned(),
            customer: self.customer,
            card: self.card.clone(),
            lines: self.lines.clone(),
        });
        self.enter(status, cx);
    }

    /// Records a status, and answers the checkout if the customer waits for that status.
    fn enter(&mut self, status: Status, cx: &mut Cx) {
        self.history.push(status);
        if matches!(status, Status::Refused | Status::PaymentFailed | Status::Shipped) {
            cx.reply_to(self.ticket, Receipt { status, lines: self.lines.clone() });
        }
    }
}
