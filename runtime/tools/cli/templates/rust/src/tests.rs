//! Tests the service on a node in memory.

use tidings::testkit::TestNode;

use super::*;

#[tokio::test(start_paused = true)]
async fn orders_add_up() {
    let node = TestNode::start(|| Totals).await;
    for cents in [950, 50] {
        node.publish(OrderPlaced { customer: "ada".to_owned(), cents }).await;
    }
    node.wait_until_settled(Totals::GROUP).await;

    let totals = node.published::<TotalChanged>().await;
    assert_eq!(totals.iter().map(|total| total.cents).collect::<Vec<_>>(), [950, 1000]);
}
