//! The events of the marketplace, and the values in them. The key of an event chooses the actor that gets it.

use std::collections::BTreeMap;

use tidings::prelude::*;

/// Some units of one product, in a cart or an order.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub sku: String,
    pub seller: u32,
    pub units: u32,
    /// The price of one unit.
    pub cents: u64,
    /// The number of changes that have led to this price.
    pub version: u32,
}

/// The price of all these lines.
pub fn total_cents(lines: &[Line]) -> u64 {
    lines.iter().map(|line| line.cents * u64::from(line.units)).sum()
}

/// The lines of each seller.
pub fn by_seller(lines: &[Line]) -> BTreeMap<u32, Vec<Line>> {
    let mut sellers = BTreeMap::<u32, Vec<Line>>::new();
    for line in lines {
        sellers.entry(line.seller).or_default().push(line.clone());
    }
    sellers
}

/// How far an order has come. A later status compares as greater.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    Reserving,
    /// None of its lines is in stock.
    Refused,
    Invoiced,
    PaymentFailed,
    Paid,
    Shipped,
    /// Its first parcel has arrived.
    InTransit,
    Delivered,
}

/// The result of a checkout. It has only the lines that were in stock.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub status: Status,
    pub lines: Vec<Line>,
}

/// A seller offers a product. After the reply, it can be ordered in any cell.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "products", type = "product.listed.v1", key = sku, reply = ())]
pub struct ProductListed {
    pub sku: String,
    pub seller: u32,
    pub cents: u64,
    pub units: u32,
}

/// Changes a price. The reply is its new version, and comes when carts get it.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "products", type = "product.price_requested.v1", key = sku, reply = u32)]
pub struct PriceRequested {
    pub sku: String,
    pub cents: u64,
}

/// Ends the sale of a product. The reply says whether it was on sale.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "products", type = "product.delete_requested.v1", key = sku, reply = bool)]
pub struct DeleteRequested {
    pub sku: String,
}

/// A product has a new price. The key is the seller, so that carts see the changes of one seller in their order.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "prices", type = "price.changed.v1", key = seller)]
pub struct PriceChanged {
    pub seller: u32,
    pub sku: String,
    pub cents: u64,
    pub version: u32,
    pub ticket: Ticket<u32>,
}

/// A customer has put a line into their cart, with the price that they have seen.
///
/// A checkout in another cell could overtake it, so the customer waits for its reply.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "carts", type = "cart.item_added.v1", key = customer, reply = ())]
pub struct ItemAdded {
    pub customer: u32,
    pub line: Line,
}

/// Orders all lines of a cart. The reply comes when the order is shipped or has failed.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "carts", type = "cart.checkout_requested.v1", key = customer, reply = Receipt)]
pub struct CheckoutRequested {
    pub customer: u32,
    pub order: String,
    pub card: String,
}

/// A cart has become an order, which owes the customer a receipt.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "orders", type = "order.placed.v1", key = order)]
pub struct OrderPlaced {
    pub order: String,
    pub customer: u32,
    pub card: String,
    pub lines: Vec<Line>,
    pub ticket: Ticket<Receipt>,
}

/// Sets units aside until a [`ReservationEnded`]. The reply says whether they were in stock.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "stock", type = "stock.reserve.v1", key = sku, reply = bool)]
pub struct Reserve {
    pub sku: String,
    pub units: u32,
}

/// Reserved units are sold, or free again.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "stock", type = "stock.reservation_ended.v1", key = sku)]
pub struct ReservationEnded {
    pub sku: String,
    pub units: u32,
    pub is_sold: bool,
}

/// These lines are reserved, and have to be paid.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "invoices", type = "invoice.issued.v1", key = order)]
pub struct InvoiceIssued {
    pub order: String,
    pub customer: u32,
    pub card: String,
    pub lines: Vec<Line>,
}

/// The bank has paid an invoice, or has refused it.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "payments", type = "payment.ended.v1", key = order)]
pub struct PaymentEnded {
    pub order: String,
    pub customer: u32,
    pub lines: Vec<Line>,
    pub is_paid: bool,
}

/// The parcels of an order have come further.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "shipments", type = "shipment.changed.v1", key = order)]
pub struct ShipmentChanged {
    pub order: String,
    pub status: Status,
}

/// One parcel of each of these sellers has arrived at the depot of its customer.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "dispatch", type = "parcels.ready.v1", key = shard)]
pub struct ParcelsReady {
    /// The number of the depot.
    pub shard: u32,
    pub order: String,
    pub sellers: Vec<u32>,
}

/// Starts a round of deliveries. The reply has the order and the seller of each parcel.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "dispatch", type = "delivery.requested.v1", key = shard, reply = Vec<(String, u32)>)]
pub struct DeliveryRequested {
    /// The number of the depot.
    pub shard: u32,
}

/// The customer has got the parcel of one seller.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "deliveries", type = "parcel.delivered.v1", key = order)]
pub struct ParcelDelivered {
    pub order: String,
    pub seller: u32,
}

/// A seller's part of an order is invoiced, paid or shipped.
///
/// It has the lines each time, because any of these events can be the first that the seller gets.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "sellers", type = "seller.order_changed.v1", key = seller)]
pub struct SellerOrderChanged {
    pub seller: u32,
    pub order: String,
    pub status: Status,
    pub lines: Vec<Line>,
}

/// A seller's part of an order is delivered, or its payment has failed.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "sellers", type = "seller.order_closed.v1", key = seller)]
pub struct SellerOrderClosed {
    pub seller: u32,
    pub order: String,
    pub cents: u64,
    pub is_delivered: bool,
}

/// A payment of a customer has succeeded or failed.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "customers", type = "customer.charged.v1", key = customer)]
pub struct CustomerCharged {
    pub customer: u32,
    pub is_paid: bool,
}

/// A customer has got a parcel.
#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "customers", type = "customer.served.v1", key = customer)]
pub struct CustomerServed {
    pub customer: u32,
}
