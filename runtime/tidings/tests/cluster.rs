//! Services on three nodes: no acknowledged event is lost, whichever node fails.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tidings::prelude::*;
use tidings::testkit::{TestCluster, TestNode};
use tidings_admin::NodeInternals;

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "orders", type = "order.placed.v1", key = customer)]
struct OrderPlaced {
    customer: u64,
    number: u64,
}

/// The orders that were handled, by customer.
#[derive(Clone, Debug, Default)]
struct Journal(Arc<Mutex<BTreeMap<u64, Vec<u64>>>>);

impl Journal {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<u64>>> {
        self.0.lock().expect("nobody panics while holding the lock")
    }
}

struct Shipping(Journal);

impl Service for Shipping {
    const GROUP: &'static str = "shipping";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(2).on(Self::order_placed)
    }
}

impl Shipping {
    async fn order_placed(&mut self, order: OrderPlaced, _: &mut Cx) -> Handled {
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.0.lock().entry(order.customer).or_default().push(order.number);
        Ok(())
    }
}

async fn start(journal: &Journal) -> TestCluster {
    let journal = journal.clone();
    TestNode::builder().service(move || Shipping(journal.clone())).start_cluster(3).await
}

/// Publishes by each running node in turn.
async fn publish(cluster: &TestCluster, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let n_running = cluster.running().count() as u64;
        let mut turn = cluster.running().zip(0..);
        let node = turn.find(|(_, idx)| *idx == number % n_running).map(|(node, _)| node);
        node.expect("a node is running")
            .publish(OrderPlaced { customer: number % 5, number })
            .await;
    }
}

/// Each customer's orders must be handled in order, all of them. Repetitions are allowed after a
/// crash.
fn assert_complete(journal: &Journal, n_orders: u64) {
    let mut n_handled = 0;
    for (customer, handled) in &*journal.lock() {
        let mut first_times: Vec<u64> = Vec::new();
        for number in handled {
            if !first_times.contains(number) {
                first_times.push(*number);
            }
        }
        assert!(first_times.is_sorted(), "customer {customer}: {handled:?}");
        n_handled += first_times.len() as u64;
    }
    assert_eq!(n_handled, n_orders);
}

#[tokio::test(start_paused = true)]
async fn each_node_can_fail() {
    let journal = Journal::default();
    let mut cluster = start(&journal).await;
    publish(&cluster, 0..50).await;
    let leader = cluster.leader().await;
    for (idx, node) in [leader, leader % 3 + 1, (leader + 1) % 3 + 1].into_iter().enumerate() {
        cluster.crash(node).await;
        let first = 50 + 50 * idx as u64;
        publish(&cluster, first..first + 50).await;
        cluster.restart(node).await;
        cluster.leader().await;
    }
    cluster.wait_until_settled("shipping").await;
    assert_complete(&journal, 200);
    for node in cluster.running() {
        assert_eq!(node.published::<OrderPlaced>().await.len(), 200);
        assert!(node.dead_letters().await.is_empty());
    }
}

/// Without faults, each event is handled once, on any node.
#[tokio::test(start_paused = true)]
async fn all_nodes_share_the_work() {
    let journal = Journal::default();
    let cluster = start(&journal).await;
    publish(&cluster, 0..100).await;
    cluster.wait_until_settled("shipping").await;
    assert_complete(&journal, 100);
    assert_eq!(journal.lock().values().map(Vec::len).sum::<usize>(), 100);
}

/// A node without the others accepts nothing, and works again when they are back.
#[tokio::test(start_paused = true)]
async fn an_isolated_node_stores_nothing() {
    let journal = Journal::default();
    let cluster = start(&journal).await;
    publish(&cluster, 0..10).await;
    let leader = cluster.leader().await;
    cluster.isolate(leader);
    let order = OrderPlaced { customer: 0, number: 10 };
    let refused = cluster.node(leader).publisher().publish(&order).await;
    assert!(refused.is_err(), "{refused:?}");
    cluster.reconnect(leader);
    cluster.leader().await;
    publish(&cluster, 11..20).await;
    cluster.wait_until_settled("shipping").await;
    let read = cluster.node(leader).published::<OrderPlaced>().await;
    assert!([19, 20].contains(&read.len()), "{}", read.len());
}

/// Each node in turn is stopped for an update and starts again, while events are published. Nothing
/// fails, so nothing may be handled twice, and the other nodes must take over at once.
#[tokio::test(start_paused = true)]
async fn a_rolling_restart_repeats_nothing() {
    let journal = Journal::default();
    let mut cluster = start(&journal).await;
    publish(&cluster, 0..40).await;
    for node in 1..=3 {
        let first = 100 * u64::from(node);
        publish(&cluster, first..first + 40).await;
        cluster.stop(node).await;
        let stopped = tokio::time::Instant::now();
        publish(&cluster, first + 40..first + 80).await;
        cluster.wait_until_settled("shipping").await;
        let took = stopped.elapsed();
        assert!(took < Duration::from_millis(400), "{took:?} without node {node}");
        cluster.restart(node).await;
    }
    cluster.wait_until_settled("shipping").await;
    assert_complete(&journal, 280);
    assert_eq!(journal.lock().values().map(Vec::len).sum::<usize>(), 280);
}

/// A lone node grows to three while events are published. From then on any of them can fail, also the
/// first one.
#[tokio::test(start_paused = true)]
async fn one_node_grows_to_three() {
    let journal = Journal::default();
    let services = journal.clone();
    let mut cluster =
        TestNode::builder().service(move || Shipping(services.clone())).start_cluster(1).await;
    publish(&cluster, 0..50).await;
    for first in [50, 100] {
        cluster.add_node().await;
        publish(&cluster, first..first + 50).await;
    }
    let members = async || {
        let nodes = cluster.node(1).admin().nodes().await.unwrap();
        nodes.into_iter().map(|node| node.member).collect::<Vec<_>>()
    };
    while members().await != ["voter", "voter", "voter"] {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cluster.wait_until_settled("shipping").await;
    assert_eq!(journal.lock().values().map(Vec::len).sum::<usize>(), 150, "nothing has failed");

    cluster.crash(1).await;
    publish(&cluster, 150..200).await;
    cluster.wait_until_settled("shipping").await;
    assert_complete(&journal, 200);
    assert_eq!(cluster.node(3).published::<OrderPlaced>().await.len(), 200);
}
