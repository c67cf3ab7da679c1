//! The events of an order. All of them have the order as their key, so they share its state and keep their order.

use tidings::prelude::*;

/// A customer has placed an order.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[event(topic = "orders", type = "order.placed.v1", key = order_id)]
pub struct OrderPlaced {
    pub order_id: String,
    pub cents: u64,
    #[serde(default)]
    pub items: Vec<Item>,
}

/// One line of an order.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub sku: String,
    pub quantity: u16,
}

/// A customer wants to cancel an order.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[event(topic = "orders", type = "order.cancel_requested.v1", key = order_id, reply = Cancellation)]
pub struct CancelRequested {
    pub order_id: String,
}

/// The reply to one [`CancelRequested`]. The state of the order cannot tell which request has cancelled it.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum Cancellation {
    Accepted,
    Rejected { reason: String },
}

/// The payment provider has taken money for an order. Providers can report one payment several times.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[event(topic = "payments", type = "payment.captured.v1", key = order_id)]
pub struct PaymentCaptured {
    pub order_id: String,
    pub payment_id: String,
    pub cents: u64,
}

/// The warehouse has sent the parcel of a paid order.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[event(topic = "parcels", type = "parcel.shipped.v1", key = order_id)]
pub struct ParcelShipped {
    pub order_id: String,
}

/// The warehouse cannot send the parcel of a paid order.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[event(topic = "parcels", type = "parcel.failed.v1", key = order_id)]
pub struct ParcelFailed {
    pub order_id: String,
    pub reason: String,
}

/// An order waits for its payment. This comes once, however often the customer has sent the order.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[event(topic = "order-results", type = "order.accepted.v1", key = order_id)]
pub struct OrderAccepted {
    pub order_id: String,
    pub cents: u64,
}

/// An order is paid, so the warehouse may ship it.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[event(topic = "order-results", type = "order.paid.v1", key = order_id)]
pub struct OrderPaid {
    pub order_id: String,
    pub items: Vec<Item>,
}

/// An order will not be shipped.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[event(topic = "order-results", type = "order.cancelled.v1", key = order_id)]
pub struct OrderCancelled {
    pub order_id: String,
    pub reason: String,
}

/// A payment has to be given back. This is the compensation of the saga.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[event(topic = "refunds", type = "refund.due.v1", key = order_id)]
pub struct RefundDue {
    pub order_id: String,
    pub payment_id: String,
    pub cents: u64,
}
