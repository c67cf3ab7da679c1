//! The life of an order.
//!
//! ```text
//!   placed ──▶ Unpaid ──payment──▶ Paid ──parcel shipped──▶ Shipped
//!                │                  │
//!   ten minutes or a request  parcel failed: refund
//!                └──▶ Cancelled ◀───┘
//! ```
//!
//! A payment that the order cannot use is refunded, for example because it comes after the timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use tidings::prelude::*;

use crate::events::{
    CancelRequested, Cancellation, Item, OrderAccepted, OrderCancelled, OrderPaid, OrderPlaced,
    ParcelFailed, ParcelShipped, PaymentCaptured, RefundDue,
};

/// The time within which an order must be paid, or it is cancelled.
pub const PAY_WITHIN: Duration = Duration::from_secs(10 * 60);
/// How long after its end an order is forgotten.
pub const KEEP_FOR: Duration = Duration::from_secs(30 * 24 * 3_600);

const UNPAID: &str = "unpaid";

/// The state of one order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub cents: u64,
    pub items: Vec<Item>,
    pub status: Status,
    /// All payments that were used or refunded, so that a repeated report changes nothing.
    pub payment_ids: BTreeSet<String>,
}

/// How far an order has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The state of a new key.
    #[default]
    NotPlaced,
    Unpaid,
    Paid {
        payment_id: String,
    },
    Shipped,
    Cancelled {
        reason: String,
    },
}

/// The service. It has no fields, because its handlers get the order as an argument.
#[derive(Debug)]
pub struct Orders;

impl Service for Orders {
    const NAME: &'static str = "orders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed)
            .on(Self::captured)
            .on(Self::cancel_requested)
            .on(Self::timed_out)
            .on(Self::shipped)
            .on(Self::failed)
    }
}

impl Stateful for Orders {
    type State = Order;
}

impl Orders {
    async fn placed(&mut self, order: &mut Order, event: OrderPlaced, cx: &mut StateCx) -> Handled {
        if order.status != Status::NotPlaced {
            return Err(Failure::skip("the order was placed before"));
        }
        let OrderPlaced { order_id, cents, items } = event;
        order.cents = cents;
        order.items = items;
        order.status = Status::Unpaid;
        cx.emit(OrderAccepted { order_id, cents });
        cx.cancel_expiry();
        cx.set_timer(UNPAID, PAY_WITHIN);
        Ok(())
    }

    async fn captured(
        &mut self,
        order: &mut Order,
        event: PaymentCaptured,
        cx: &mut StateCx,
    ) -> Handled {
        let PaymentCaptured { order_id, payment_id, cents } = event;
        if !order.payment_ids.insert(payment_id.clone()) {
            return Err(Failure::skip("the payment was reported before"));
        }
        if order.status == Status::Unpaid && cents == order.cents {
            order.status = Status::Paid { payment_id };
            cx.cancel_timer(UNPAID);
            cx.emit(OrderPaid { order_id, items: order.items.clone() });
            return Ok(());
        }
        if order.status == Status::NotPlaced {
            cx.expire_in(KEEP_FOR);
        }
        cx.emit(RefundDue { order_id, payment_id, cents });
        Ok(())
    }

    async fn cancel_requested(
        &mut self,
        order: &mut Order,
        event: CancelRequested,
        cx: &mut StateCx,
    ) -> Handled<Cancellation> {
        let rejected = |reason: &str| Cancellation::Rejected { reason: reason.to_owned() };
        Ok(match order.status {
            Status::Unpaid => {
                cx.cancel_timer(UNPAID);
                order.cancel(event.order_id, "the customer has asked for it".to_owned(), cx);
                Cancellation::Accepted
            }
            Status::NotPlaced => rejected("there is no such order"),
            Status::Paid { .. } | Status::Shipped => rejected("the order is paid"),
            Status::Cancelled { .. } => rejected("the order was cancelled before"),
        })
    }

    /// Cancels an order that was not paid in time. A payment cancels the timer, so the order is unpaid here. That holds
    /// also if both come at the same time.
    async fn timed_out(&mut self, order: &mut Order, timer: Timer, cx: &mut StateCx) -> Handled {
        order.cancel(timer.key().to_owned(), "not paid in time".to_owned(), cx);
        Ok(())
    }

    async fn shipped(&mut self, order: &mut Order, _: ParcelShipped, cx: &mut StateCx) -> Handled {
        order.payment_id()?;
        order.status = Status::Shipped;
        cx.expire_in(KEEP_FOR);
        Ok(())
    }

    async fn failed(
        &mut self,
        order: &mut Order,
        event: ParcelFailed,
        cx: &mut StateCx,
    ) -> Handled {
        let payment_id = order.payment_id()?;
        let cents = order.cents;
        cx.emit(RefundDue { order_id: event.order_id.clone(), payment_id, cents });
        order.cancel(event.order_id, event.reason, cx);
        Ok(())
    }
}

impl Order {
    /// The payment of an order that waits for its parcel. News of any other parcel needs a person, so it becomes a
    /// dead letter.
    fn payment_id(&self) -> Result<String, Failure> {
        match &self.status {
            Status::Paid { payment_id } => Ok(payment_id.clone()),
            other => Err(Failure::fatal(format!("the order expects no parcel; it is {other:?}"))),
        }
    }

    fn cancel(&mut self, order_id: String, reason: String, cx: &mut StateCx) {
        self.status = Status::Cancelled { reason: reason.clone() };
        cx.emit(OrderCancelled { order_id, reason });
        cx.expire_in(KEEP_FOR);
    }
}
