//! Checkouts on a whole node in memory, with a paused clock.

use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tokio::time::{sleep, timeout};

use crate::carts::Carts;
use crate::dispatch::Dispatch;
use crate::events::{
    CheckoutRequested, DeliveryRequested, ItemAdded, Line, ParcelsReady, PriceRequested,
    ProductListed, Receipt, SellerOrderChanged, SellerOrderClosed, ShipmentChanged, Status,
};
use crate::orders::Orders;
use crate::payments::Payments;
use crate::prices::PriceLists;
use crate::products::Products;
use crate::sellers::{OPEN, OpenOrder, Sellers, Totals};
use crate::shipments::Shipments;
use crate::stock::{Item, Stock};

const CUSTOMER: u32 = 3;
const SELLER: u32 = 7;
const ORDER: &str = "A-1";

fn carts_and_orders() -> TestNodeBuilder {
    TestNode::builder()
        .service(|| Carts)
        .service(|| Products)
        .service(|| PriceLists)
        .service(|| Orders { reserve_within: 1.secs() })
}

/// Five units of tea are in stock.
async fn start() -> TestNode {
    let services = carts_and_orders()
        .service(|| Stock)
        .service(|| Payments { bank: None })
        .service(|| Shipments)
        .service(|| Dispatch)
        .service(|| Sellers);
    let node = services.start().await;
    node.publish(ProductListed { sku: "tea".to_owned(), seller: SELLER, cents: 100, units: 5 })
        .await;
    node
}

fn two_of(sku: &str) -> Line {
    Line { sku: sku.to_owned(), seller: SELLER, units: 2, cents: 100, version: 0 }
}

async fn check_out(node: &TestNode, skus: &[&str], card: &str) -> Receipt {
    for sku in skus {
        node.publish(ItemAdded { customer: CUSTOMER, line: two_of(sku) }).await;
    }
    let card = card.to_owned();
    node.ask("carts", CheckoutRequested { customer: CUSTOMER, order: ORDER.to_owned(), card }).await
}

async fn tea(node: &TestNode) -> Option<Item> {
    node.wait_until_settled("stock").await;
    node.state::<Stock>("tea").await
}

async fn dashboard(node: &TestNode) -> (Totals, Vec<(String, OpenOrder)>) {
    node.wait_until_settled("sellers").await;
    let open = node.publisher().key::<Sellers>(SELLER).map(OPEN);
    let (totals, orders) = open.range(..).with_state().await.unwrap();
    (totals.unwrap(), orders)
}

#[tokio::test(start_paused = true)]
async fn the_lines_in_stock_are_paid_shipped_and_delivered() {
    let node = start().await;
    let receipt = check_out(&node, &["unknown", "tea"], "good").await;
    assert_eq!(receipt, Receipt { status: Status::Shipped, lines: vec![two_of("tea")] });
    assert_eq!(tea(&node).await, Some(Item { free: 3, reserved: 0, sold: 2, is_active: true }));
    let open = vec![(ORDER.to_owned(), OpenOrder { status: receipt.status, lines: receipt.lines })];
    let totals = Totals { n_open: 1, open_cents: 200, delivered_cents: 0 };
    assert_eq!(dashboard(&node).await, (totals, open));

    let parcels = node.ask("dispatch", DeliveryRequested { shard: CUSTOMER }).await;
    assert_eq!(parcels, [(ORDER.to_owned(), SELLER)]);
    node.wait_until_settled("shipments").await;
    let totals = Totals { delivered_cents: 200, ..Totals::default() };
    assert_eq!(dashboard(&node).await, (totals, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn a_failed_payment_frees_the_stock_and_a_late_repeat_orders_nothing() {
    let node = start().await;
    let receipt = check_out(&node, &["tea"], "bad").await;
    assert_eq!(receipt.status, Status::PaymentFailed);
    assert_eq!(check_out(&node, &["tea"], "good").await, receipt);

    assert_eq!(tea(&node).await, Some(Item { free: 5, reserved: 0, sold: 0, is_active: true }));
    assert_eq!(dashboard(&node).await, (Totals::default(), Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn a_checkout_has_each_price_that_was_confirmed_before() {
    let node = start().await;
    assert_eq!(node.ask("products", PriceRequested { sku: "tea".to_owned(), cents: 120 }).await, 1);
    let receipt = check_out(&node, &["tea"], "good").await;
    assert_eq!(receipt.lines, [Line { cents: 120, version: 1, ..two_of("tea") }]);
}

/// The events of two orders come last to first, as they can from several cells.
#[tokio::test(start_paused = true)]
async fn a_seller_needs_no_order_of_events() {
    let node = TestNode::start(|| Sellers).await;
    let order = "A-2".to_owned();
    node.publish(SellerOrderClosed { seller: SELLER, order, cents: 200, is_delivered: true }).await;
    for status in [Status::Shipped, Status::Paid, Status::Invoiced] {
        for order in [ORDER, "A-2"].map(str::to_owned) {
            let lines = vec![two_of("tea")];
            node.publish(SellerOrderChanged { seller: SELLER, order, status, lines }).await;
        }
    }
    let open = OpenOrder { status: Status::Shipped, lines: vec![two_of("tea")] };
    let totals = Totals { n_open: 1, open_cents: 200, delivered_cents: 200 };
    assert_eq!(dashboard(&node).await, (totals, vec![(ORDER.to_owned(), open)]));
}

#[tokio::test(start_paused = true)]
async fn an_order_passes_each_step_once_if_a_delivery_overtakes() {
    let node = start().await;
    check_out(&node, &["tea"], "good").await;
    for status in [Status::Delivered, Status::InTransit] {
        node.publish(ShipmentChanged { order: ORDER.to_owned(), status }).await;
    }
    node.wait_until_settled("orders").await;
    let history = node.state::<Orders>(ORDER).await.unwrap().history;
    assert_eq!(history[3..], [Status::Shipped, Status::InTransit, Status::Delivered]);
}

/// The stock is down during the checkout, and reserves the tea when it is back.
#[tokio::test(start_paused = true)]
async fn a_reservation_after_the_timeout_is_given_back() {
    let node = carts_and_orders().start_on(start().await.stop().await).await;
    assert_eq!(check_out(&node, &["tea"], "good").await.status, Status::Refused);
    assert_eq!(node.state::<Orders>(ORDER).await.unwrap().timed_out, ["tea"]);

    let node = carts_and_orders().service(|| Stock).start_on(node.stop().await).await;
    let given_back = async {
        while node.state::<Orders>(ORDER).await.unwrap().given_back != ["tea"] {
            sleep(10.millis()).await;
        }
    };
    timeout(1.mins(), given_back).await.unwrap();
    assert_eq!(tea(&node).await, Some(Item { free: 5, reserved: 0, sold: 0, is_active: true }));
}

/// The parcels of seller 0 fill more than a page, and eleven other sellers have one parcel each.
#[tokio::test(start_paused = true)]
async fn sellers_take_turns_with_their_oldest_parcels() {
    let node = TestNode::start(|| Dispatch).await;
    let ready = |number: u32| {
        let sellers = if number == 59 { (0..12).collect() } else { vec![0] };
        ParcelsReady { shard: 0, order: format!("A-{number}"), sellers }
    };
    node.publisher().publish_all(&Vec::from_iter((0..60).map(ready))).await.unwrap();
    let parcel = |number: u32, seller: u32| (format!("A-{number}"), seller);
    let deliver = || node.ask("dispatch", DeliveryRequested { shard: 0 });

    let mut first = vec![parcel(0, 0)];
    first.extend((1..10).map(|seller| parcel(59, seller)));
    assert_eq!(deliver().await, first);
    assert_eq!(deliver().await, [parcel(59, 10), parcel(59, 11)]);
    assert_eq!(deliver().await, [parcel(1, 0)]);
}
