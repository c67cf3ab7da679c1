//! The saga on whole nodes in memory. The clock is paused, so ten minutes pass in seconds.

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tokio::time::sleep;

use crate::events::{
    CancelRequested, Cancellation, OrderAccepted, OrderCancelled, OrderPaid, OrderPlaced,
    ParcelFailed, ParcelShipped, PaymentCaptured, RefundDue,
};
use crate::{Order, Orders, PAY_WITHIN, Status};

const ID: &str = "A-1";

fn placed() -> OrderPlaced {
    OrderPlaced { order_id: ID.to_owned(), cents: 950, items: Vec::new() }
}

fn payment(payment_id: &str) -> PaymentCaptured {
    PaymentCaptured { order_id: ID.to_owned(), payment_id: payment_id.to_owned(), cents: 950 }
}

fn refund(payment_id: &str) -> RefundDue {
    RefundDue { order_id: ID.to_owned(), payment_id: payment_id.to_owned(), cents: 950 }
}

/// Publishes an event, and returns the order once the event is handled.
async fn order_after(node: &TestNode, event: impl Event) -> Option<Order> {
    node.publish(event).await;
    node.wait_until_settled("orders").await;
    node.state::<Orders>(ID).await
}

fn status(order: Option<Order>) -> Status {
    order.expect("the order exists").status
}

fn cancelled(reason: &str) -> Status {
    Status::Cancelled { reason: reason.to_owned() }
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn payment_after_the_timeout_is_refunded() {
    let node = TestNode::start(|| Orders).await;
    node.publish(placed()).await;
    sleep(PAY_WITHIN + 1.secs()).await;
    assert_eq!(status(node.state::<Orders>(ID).await), cancelled("not paid in time"));

    order_after(&node, payment("P-1")).await;
    assert_eq!(node.published::<RefundDue>().await, [refund("P-1")]);
    assert_eq!(node.published::<OrderPaid>().await, []);
}

#[tokio::test(start_paused = true)]
async fn failed_parcel_is_compensated_by_a_refund() {
    let node = TestNode::start(|| Orders).await;
    node.publish(placed()).await;
    node.publish(payment("P-1")).await;
    let failed = ParcelFailed { order_id: ID.to_owned(), reason: "out of stock".to_owned() };

    assert_eq!(status(order_after(&node, failed).await), cancelled("out of stock"));
    assert_eq!(node.published::<RefundDue>().await, [refund("P-1")]);
}

#[tokio::test(start_paused = true)]
async fn repeated_report_changes_nothing_and_second_payment_is_refunded() {
    let node = TestNode::start(|| Orders).await;
    node.publish(placed()).await;
    for payment_id in ["P-1", "P-1", "P-2", "P-2"] {
        node.publish(payment(payment_id)).await;
    }
    let order = order_after(&node, placed()).await;

    assert_eq!(status(order), Status::Paid { payment_id: "P-1".to_owned() });
    assert_eq!(node.published::<RefundDue>().await, [refund("P-2")]);
    assert_eq!(node.published::<OrderAccepted>().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn double_click_is_accepted_twice_and_another_request_is_rejected() {
    let node = TestNode::start(|| Orders).await;
    node.publish(placed()).await;
    let cancel = |id| node.ask("orders", CancelRequested { order_id: ID.to_owned() }.with_id(id));

    let replies = tokio::join!(cancel("C-1"), cancel("C-1"));
    assert_eq!(replies, (Cancellation::Accepted, Cancellation::Accepted));
    assert!(matches!(cancel("C-2").await, Cancellation::Rejected { .. }));
    assert_eq!(node.published::<OrderCancelled>().await.len(), 1);
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn timeout_comes_once_although_the_leader_crashes() {
        let mut cluster = TestNode::builder().service(|| Orders).start_cluster(3).await;
        cluster.publish(placed()).await;
        cluster.wait_until_settled("orders").await;
        let leader = cluster.leader().await;
        cluster.crash(leader).await;
        sleep(PAY_WITHIN + 1.secs()).await;
        cluster.restart(leader).await;

        assert_eq!(status(cluster.state::<Orders>(ID).await), cancelled("not paid in time"));
        assert_eq!(cluster.node(leader).published::<OrderCancelled>().await.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn paid_order_is_shipped_and_never_times_out() {
        let node = TestNode::start(|| Orders).await;
        assert_eq!(status(order_after(&node, placed()).await), Status::Unpaid);
        sleep(PAY_WITHIN - 1.secs()).await;
        node.publish(payment("P-1")).await;
        sleep(PAY_WITHIN).await;
        let order = order_after(&node, ParcelShipped { order_id: ID.to_owned() }).await;

        assert_eq!(status(order), Status::Shipped);
        assert_eq!(node.published::<OrderPaid>().await.len(), 1);
        assert_eq!(node.published::<OrderCancelled>().await, []);
    }
}
