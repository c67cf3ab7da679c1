//! Events of a type without a handler must never look like handled ones.

use std::time::Duration;

use tidings::api::{ServiceInfo, SettledAs};
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "parcels", type = "parcel.booked.v1", unordered)]
enum Booked {
    Paid,
    Free,
    Broken,
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "parcels", type = "parcel.scanned.v1", unordered)]
struct Scanned;

const HANDLER_TIME: Duration = Duration::from_millis(200);

struct Billing;

impl Service for Billing {
    const NAME: &'static str = "billing";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::booked)
    }
}

impl Billing {
    async fn booked(&mut self, booked: Booked, _: &mut Cx) -> Handled {
        tokio::time::sleep(HANDLER_TIME).await;
        match booked {
            Booked::Paid => Ok(()),
            Booked::Free => Err(Failure::skip("it is free")),
            Booked::Broken => Err(Failure::fatal("the bank is away")),
        }
    }
}

async fn billing(node: &TestNode) -> ServiceInfo {
    node.admin().groups().list().await.expect("the node runs").swap_remove(0)
}

async fn settled_as(node: &TestNode, ids: &[String]) -> Vec<Option<SettledAs>> {
    let mut all = Vec::new();
    for id in ids {
        let history = node.admin().deliveries().history(id, false).await.expect("it is stored");
        all.extend(history.services.iter().map(|group| group.settled_as.clone()));
    }
    all
}

/// The history must tell handled, skipped and ignored events apart, also after a restart.
#[tokio::test(start_paused = true)]
async fn the_history_says_how_an_event_was_settled() {
    use SettledAs::{Handled, Ignored, Skipped};
    let node = TestNode::start(|| Billing).await;
    let ids = [
        node.publish(Booked::Paid).await.id.to_string(),
        node.publish(Booked::Free).await.id.to_string(),
        node.publish(Scanned).await.id.to_string(),
    ];
    node.wait_until_settled("billing").await;
    assert_eq!(settled_as(&node, &ids).await, [Handled, Skipped, Ignored].map(Some));

    let node = TestNode::builder().service(|| Billing).start_on(node.stop().await).await;
    assert_eq!(settled_as(&node, &ids).await, [Handled, Skipped, Ignored].map(Some));
}

/// Ten ignored events for each handled one must change neither the handler's time nor its rate, on any
/// node of a cluster.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn ignored_events_count_neither_as_handled_nor_in_handler_times() {
    let cluster = TestNode::builder().service(|| Billing).start_cluster(3).await;
    let mut each_second = tokio::time::interval(1.secs());
    for _ in 0..25 {
        each_second.tick().await;
        cluster.publish(Booked::Paid).await;
        for _ in 0..10 {
            cluster.publish(Scanned).await;
        }
    }
    cluster.wait_until_settled("billing").await;
    let is_near = |rate: f64, expected: f64| (rate / expected - 1.0).abs() < 0.25;
    for node in cluster.running() {
        let group = billing(node).await;
        assert!(group.handler_ms.unwrap().p50 >= 200.0, "{group:?}");
        assert!(is_near(group.handled_per_second, 1.0), "{group:?}");
        assert!(is_near(group.ignored_per_second, 10.0), "{group:?}");
        let handled = node.admin().health().history().totals.handled;
        assert!(is_near(*handled.last().unwrap(), 1.0), "{handled:?}");
    }
    let metrics = cluster.node(cluster.leader().await).admin().gauges().metrics();
    let ignored: Vec<_> = metrics.lines().filter(|line| line.contains("\"ignored\"")).collect();
    assert_eq!(ignored, [r#"tidings_attempts_total{service="billing",outcome="ignored"} 250"#]);
    assert!(!metrics.contains("\"skipped\""), "{metrics}");
}

/// An ignored event between two failures is no sign that the handler works again.
#[tokio::test(start_paused = true)]
async fn ignored_events_do_not_hide_a_failing_handler() {
    let node = TestNode::start(|| Billing).await;
    for _ in 0..3 {
        node.publish(Booked::Broken).await;
        node.wait_until_settled("billing").await;
        node.publish(Scanned).await;
        node.wait_until_settled("billing").await;
    }
    let group = billing(&node).await;
    assert_eq!((group.consecutive_failures, group.handled_per_second), (3, 0.0));
}

#[tokio::test(start_paused = true)]
async fn skipped_events_have_their_own_rate() {
    let node = TestNode::start(|| Billing).await;
    node.publish(Booked::Free).await;
    node.wait_until_settled("billing").await;
    tokio::time::sleep(2.secs()).await;
    let group = billing(&node).await;
    assert_eq!((group.handled_per_second, group.handler_ms), (0.0, None));
    assert!(group.skipped_per_second > 0.0, "{group:?}");
}
