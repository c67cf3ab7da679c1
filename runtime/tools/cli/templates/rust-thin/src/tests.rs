//! Tests the service with a real node: `tidings` on the `PATH`, or the binary in `TIDINGS_BIN`.

use tidings::testkit::TestServer;

use super::*;

#[tokio::test]
async fn orders_add_up() {
    let node = TestServer::start(|| Totals).await;
    for cents in [950, 50] {
        node.publish(OrderPlaced { customer: "ada".to_owned(), cents }).await;
    }
    node.wait_until_settled(Totals::NAME).await;

    let totals = node.published::<TotalChanged>().await;
    assert_eq!(totals.iter().map(|total| total.cents).collect::<Vec<_>>(), [950, 1000]);
}
