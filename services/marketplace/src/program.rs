//! All services and routes of the marketplace, as parts of one program.

use std::time::Duration;

use tidings::prelude::*;

use crate::carts::Carts;
use crate::customers::Customers;
use crate::dispatch::Dispatch;
use crate::orders::Orders;
use crate::payments::Payments;
use crate::prices::PriceLists;
use crate::products::Products;
use crate::routes::routes;
use crate::sellers::Sellers;
use crate::shipments::Shipments;
use crate::stock::Stock;

/// Adds them to a node or an instance. [`Payments`] and [`Orders`] explain the two settings.
pub fn add_to(node: Node, bank: Option<String>, reserve_within: Duration) -> Node {
    node.service(|| Products)
        .service(|| PriceLists)
        .service(|| Stock)
        .service(move || Orders { reserve_within })
        .service(move || Payments { bank: bank.clone() })
        .service(|| Shipments)
        .service(|| Dispatch)
        .service(|| Sellers)
        .service(|| Customers)
        .service(|| Carts)
        .routes(routes)
}
