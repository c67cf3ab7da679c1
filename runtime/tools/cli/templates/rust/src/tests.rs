//! Tests the service on in-memory nodes, in virtual time.

use tidings::testkit::TestNode;

use super::*;

#[tokio::test(start_paused = true)]
async fn orders_add_up() {
    let node = TestNode::start(|| Totals).await;
    for cents in [950, 50] {
        node.publish(OrderPlaced { customer: "ada".to_owned(), cents }).await;
    }
    node.wait_until_settled(Totals::NAME).await;

    let totals = node.published::<TotalChanged>().await;
    assert_eq!(totals.iter().map(|total| total.cents).collect::<Vec<_>>(), [950, 1000]);
}

#[tokio::test(start_paused = true)]
async fn each_order_counts_once_when_the_leader_is_killed() {
    let mut cluster = TestNode::builder().service(|| Totals).start_cluster(3).await;
    for number in 0..100 {
        cluster.publish(OrderPlaced { customer: "ada".to_owned(), cents: 10 }).await;
        if number == 50 {
            let leader = cluster.leader().await;
            cluster.crash(leader).await;
        }
    }
    cluster.wait_until_settled(Totals::NAME).await;

    let total = cluster.state::<Totals>("ada").await.expect("ada has ordered");
    assert_eq!(total.cents, 1_000);
    assert_eq!(cluster.published::<TotalChanged>().await.len(), 100);
}
