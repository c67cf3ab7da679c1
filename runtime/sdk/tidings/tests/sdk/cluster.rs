//! Services on three nodes: no acknowledged event is lost, whichever node fails.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tidings::api::{Membership, ProblemKind};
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
    const NAME: &'static str = "shipping";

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
#[ignore = "takes seconds"]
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
        let nodes = cluster.node(1).admin().cluster().nodes().await.unwrap();
        nodes.into_iter().map(|node| node.member).collect::<Vec<_>>()
    };
    while members().await != [Membership::Voter, Membership::Voter, Membership::Voter] {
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

/// An id must be stored once through any node and an instance, also after the leader has crashed. A node
/// that has restarted reads the events between duplicates from its disk.
#[tokio::test(start_paused = true)]
async fn an_id_is_stored_once_through_any_process() {
    let journal = Journal::default();
    let mut cluster = start(&journal).await;
    let order = |number| OrderPlaced { customer: 0, number }.with_id(format!("order-{number}"));
    let leader = cluster.leader().await;
    let first = cluster.node(leader).publish(order(0)).await;
    assert_eq!((first.id.as_str(), first.is_duplicate), ("order-0", false));
    cluster.crash(leader).await;
    cluster.leader().await;
    let mut duplicate = first.clone();
    duplicate.is_duplicate = true;
    for node in cluster.running() {
        assert_eq!(node.publish(order(0)).await, duplicate);
    }

    let credential = cluster.create_credential("shop", &[], &["orders"]).await;
    let instance = cluster.start_instance(&credential, TestNode::builder()).await.unwrap();
    let mixed = instance.publisher().publish_all(&[1, 0, 2, 1, 3].map(order)).await.unwrap();
    let mixed: Vec<_> = mixed.iter().map(|it| (it.offset.get(), it.is_duplicate)).collect();
    assert_eq!(mixed, [(1, false), (0, true), (2, false), (1, true), (3, false)]);

    let reused = || OrderPlaced { customer: 1, number: 9 }.with_id("order-0");
    let in_use = PublishError::IdInUse { id: first.id };
    assert_eq!(instance.publisher().publish(&reused()).await.unwrap_err(), in_use);
    assert_eq!(instance.publisher().publish_all(&[order(4), reused()]).await.unwrap_err(), in_use);

    cluster.restart(leader).await;
    cluster.wait_until_settled("shipping").await;
    assert_complete(&journal, 4);
    cluster.stop(leader).await;
    cluster.restart(leader).await;
    let stored = cluster.node(leader).published::<OrderPlaced>().await;
    assert_eq!(stored.iter().map(|order| order.number).collect::<Vec<_>>(), [0, 1, 2, 3]);
}

/// Announces each order again as the order 100, under one id.
struct Announcer;

impl Service for Announcer {
    const NAME: &'static str = "announcer";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::order_placed)
    }
}

impl Announcer {
    async fn order_placed(&mut self, order: OrderPlaced, cx: &mut Cx) -> Handled {
        // It has the form of a derived ID, whose key would not count.
        let id = "01a2b4e4-b6f9-7581-917b-16545c0c6905";
        cx.emit(OrderPlaced { number: 100, ..order }.with_id(id));
        Ok(())
    }
}

/// Without the check, the handler would react to its own event for ever.
#[tokio::test(start_paused = true)]
async fn emitted_and_scheduled_ids_are_stored_once() {
    let node = TestNode::start(|| Announcer).await;
    let order = OrderPlaced { customer: 0, number: 1 }.with_id("order-1");
    let time = std::time::UNIX_EPOCH + Duration::from_millis(node.handle().wall_ms() + 1_000);
    for (later, is_duplicate) in [(0, false), (9, true)] {
        let scheduled = node.publisher().publish_at(time + later.secs(), &order).await.unwrap();
        assert_eq!((scheduled.time, scheduled.is_duplicate), (time, is_duplicate));
    }
    let reused = OrderPlaced { customer: 1, number: 2 }.with_id("order-1");
    let rejected = node.publisher().publish_at(time, &reused).await;
    assert!(matches!(rejected, Err(PublishError::IdInUse { .. })), "{rejected:?}");
    tokio::time::sleep(20.secs()).await;
    node.wait_until_settled("announcer").await;
    let stored = node.published::<OrderPlaced>().await;
    assert_eq!(stored.iter().map(|order| order.number).collect::<Vec<_>>(), [1, 100]);

    node.publish(OrderPlaced { customer: 1, number: 2 }).await;
    node.wait_until_settled("announcer").await;
    let stored = node.published::<OrderPlaced>().await;
    let announced = stored.iter().filter(|order| order.number == 100).map(|order| order.customer);
    assert_eq!(announced.collect::<Vec<_>>(), [0, 1], "another key makes it a different event");
}

mod slow {
    use tidings_types::duplicate::DuplicateCheck;
    use tidings_types::event::NewEvent;
    use tidings_types::id::{ProducerId, Sequence};
    use tidings_types::layout::command::Command;
    use tidings_types::layout::records::RecordsBuilder;
    use tidings_types::limits::RECENTLY_SCHEDULED_IDS_MAX;
    use tidings_types::name::TopicName;

    use super::*;

    async fn is_window_shortened(node: &TestNode) -> bool {
        let problems = node.admin().health().status().await.expect("the node runs").problems;
        problems.iter().any(|problem| problem.kind == ProblemKind::DuplicateWindow)
    }

    /// Unit tests have less capacity for ids. Here a generation of ids fills up, and a checkpoint brings it back.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_late_retry_is_a_duplicate_after_many_other_ids_and_a_crash() {
        let node = TestNode::builder().start().await;
        let order = |number| OrderPlaced { customer: 0, number }.with_id(number);
        for first in (0..300_000).step_by(10_000) {
            let orders: Vec<_> = (first..first + 10_000).map(order).collect();
            node.publisher().publish_all(&orders).await.unwrap();
        }
        node.core().command(Command::Checkpoint).await.unwrap();
        tokio::time::sleep(9.mins()).await;
        let node = TestNode::builder().start_on(node.crash().await).await;
        for number in [0, 299_999] {
            assert!(node.publish(order(number)).await.is_duplicate);
        }
        assert!(!is_window_shortened(&node).await);
    }

    /// The ids of scheduled events have the least capacity.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn status_reports_a_shortened_duplicate_window() {
        let node = TestNode::builder().start().await;
        node.publish(OrderPlaced { customer: 0, number: 0 }).await;
        let name = TopicName::new("orders").unwrap();
        let topic = node.handle().read_state(move |state| state.topic_id(&name)).await;
        let topic = topic.unwrap().unwrap();
        let schedule = async |numbers: std::ops::Range<usize>| {
            let ids: Vec<_> = numbers.map(|number| number.to_string()).collect();
            let time_ms = node.handle().wall_ms() + 3_600_000;
            let event =
                NewEvent { id: "", kind: "t.v1", key: b"", time_ms, headers: b"", payload: b"{}" };
            let events: Vec<_> = ids.iter().map(|id| NewEvent { id, ..event }).collect();
            let mut records = RecordsBuilder::with_capacity(0);
            records.push_all(&events, &vec![DuplicateCheck::Id; events.len()]);
            records.mark_scheduled();
            let records = records.finish(topic, ProducerId::NONE, Sequence::new(0)).into();
            node.core().command(Command::Schedule { records }).await.unwrap();
        };
        for first in (0..RECENTLY_SCHEDULED_IDS_MAX).step_by(10_000) {
            schedule(first..first + 10_000).await;
        }
        assert!(!is_window_shortened(&node).await);
        schedule(RECENTLY_SCHEDULED_IDS_MAX..RECENTLY_SCHEDULED_IDS_MAX + 1).await;
        assert!(is_window_shortened(&node).await);
        tokio::time::sleep(12.mins()).await;
        assert!(!is_window_shortened(&node).await);
    }
}

/// Without a majority, each way to publish must name the cause and the way out, on a node and in an instance.
#[tokio::test(start_paused = true)]
async fn publish_errors_name_the_cause_of_a_stall() {
    let mut cluster = start(&Journal::default()).await;
    let order = || OrderPlaced { customer: 1, number: 1 };
    let credential = cluster.create_credential("shop", &[], &["orders"]).await;
    let instance = cluster.start_instance(&credential, TestNode::builder()).await.unwrap();
    instance.publisher().publish(&order()).await.unwrap();
    cluster.crash(2).await;
    cluster.crash(3).await;

    let survivor = cluster.running().next().unwrap();
    for publisher in [survivor.publisher(), instance.publisher()] {
        // The first attempt outlasts the time in which the node finds the cause.
        publisher.publish(&order()).await.unwrap_err();
        for error in [
            publisher.publish(&order()).await.unwrap_err(),
            publisher.publish_all(&[order()]).await.unwrap_err(),
            publisher.cancel::<OrderPlaced>("later").await.unwrap_err(),
        ] {
            assert!(matches!(error, PublishError::Stall { .. }), "{error}");
            let text = error.to_string();
            assert!(text.contains("no majority without n2 and n3"), "{text}");
            assert!(text.contains("Start n2 and n3"), "{text}");
        }
    }
}
