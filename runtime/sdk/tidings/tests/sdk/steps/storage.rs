//! Step results on disk: the history of finished jobs, dead letters and erasures.

use std::sync::Arc;

use tidings::api::EraseRequest;
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::{DeadLetterSelection, NodeInternals};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::time::{sleep, timeout};

use super::{Script, Settled, gives, order, shop};

const HOUR_MS: i64 = 3_600_000;

fn ticket() -> String {
    "gate 12A ".repeat(99)
}

fn reason() -> String {
    "the hotel is full ".repeat(9)
}

/// Books a flight, and gives the hotel up.
const TRIP: Script = |_, _, cx| {
    Box::pin(async move {
        cx.step("flight", |_| gives(ticket())).await?;
        let hotel: Handled = cx.step("hotel", |_| async { Err(Failure::fatal(reason())) }).await;
        assert!(hotel.is_err());
        Ok(())
    })
};

/// Books a flight, and becomes a dead letter.
const DOOMED: Script = |_, _, cx| {
    Box::pin(async move {
        assert_eq!(cx.step("flight", |_| gives(ticket())).await?, ticket());
        Err(Failure::fatal("no passport"))
    })
};

/// The result or the error of each step, as an operator sees them.
async fn shown(node: &TestNode, offset: u64) -> Vec<String> {
    let topic = TopicName::new("orders").unwrap();
    let history = node.admin().deliveries().history_at(&topic, Offset::new(offset), false).await;
    let mut texts = Vec::new();
    for step in history.unwrap().services.remove(0).steps {
        texts.extend(step.result.map(|json| serde_json::from_str::<String>(json.get()).unwrap()));
        texts.extend(step.error);
    }
    texts
}

/// Moves the wall clock, which a lone node follows after five minutes.
async fn skip(node: &TestNode, by_ms: i64) {
    node.set_wall_clock(by_ms);
    sleep(6.mins()).await;
}

async fn disk_bytes(node: &TestNode) -> u64 {
    let read = node.handle().read_state(|state| {
        state.groups().all().map(|group| state.steps().disk_bytes(group.id)).sum()
    });
    read.await.unwrap()
}

async fn wait_for_disk_bytes(node: &TestNode, n_bytes: u64) {
    let swept = async {
        while disk_bytes(node).await != n_bytes {
            sleep(1.secs()).await;
        }
    };
    timeout(1.mins(), swept).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_finished_job_keeps_its_results_and_errors_for_a_day() {
    let Settled { node, world } = Settled::after(TRIP).await;
    let node = shop(&world, TRIP).start_on(node.crash().await).await;
    let job_bytes = disk_bytes(&node).await;
    assert_eq!(shown(&node, 0).await, [ticket(), reason()]);

    skip(&node, 2 * HOUR_MS).await;
    node.publish(order("bob", 1)).await;
    node.wait_until_settled("shop").await;
    skip(&node, 23 * HOUR_MS + HOUR_MS / 2).await;
    wait_for_disk_bytes(&node, job_bytes).await;
    assert!(shown(&node, 0).await.is_empty());
    assert_eq!(shown(&node, 1).await, [ticket(), reason()]);
}

#[tokio::test(start_paused = true)]
async fn every_node_has_the_history() {
    let cluster = shop(&Arc::default(), TRIP).start_cluster(3).await;
    let first = cluster.leader().await;
    cluster.node(first).publish(order("ann", 1)).await;
    cluster.node(first).wait_until_settled("shop").await;
    cluster.isolate(first);
    while cluster.leader().await == first {
        sleep(1.secs()).await;
    }
    assert_eq!(shown(cluster.node(cluster.leader().await), 0).await, [ticket(), reason()]);
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_keeps_its_results_until_it_is_discarded() {
    let Settled { node, .. } = Settled::after(DOOMED).await;
    let group = GroupName::new("shop").unwrap();
    let job_bytes = disk_bytes(&node).await;
    node.publish(order("bob", 1)).await;
    node.wait_until_settled("shop").await;
    skip(&node, 48 * HOUR_MS).await;

    let of_bob = vec![(TopicName::new("orders").unwrap(), Offset::new(1).into())];
    node.admin().dead_letters().discard(&group, DeadLetterSelection::These(of_bob)).await.unwrap();
    wait_for_disk_bytes(&node, job_bytes).await;

    node.admin().dead_letters().redrive(&group, DeadLetterSelection::All).await.unwrap();
    node.wait_until_settled("shop").await;
    assert_eq!((node.attempts(), node.step_calls("flight")), (3, 2));
    assert_eq!(node.dead_letters().await[0].message, "no passport");
    assert_eq!(shown(&node, 0).await, [ticket()]);
    assert_eq!(disk_bytes(&node).await, job_bytes);
}

#[tokio::test(start_paused = true)]
async fn an_erasure_removes_the_results_of_finished_jobs_and_dead_letters() {
    for script in [TRIP, DOOMED] {
        let Settled { node, .. } = Settled::after(script).await;
        let job_bytes = disk_bytes(&node).await;
        node.publish(order("bob", 1)).await;
        node.wait_until_settled("shop").await;
        let request = EraseRequest {
            keys: vec!["ann".to_owned()],
            topics: Some(vec!["*".to_owned()]),
            ..EraseRequest::default()
        };
        let erased = node.admin().erasures().erase(request, None).await.unwrap();
        assert!(erased.found.iter().any(|it| it.kind.to_string() == "steps" && it.count == 1));
        assert_eq!(disk_bytes(&node).await, job_bytes);
        assert_eq!(shown(&node, 1).await[0], ticket());
    }
}

/// The history of a removed topic has no name to select it by, which must not put it into every scope.
#[tokio::test(start_paused = true)]
async fn an_erasure_in_another_topic_spares_the_history_of_a_removed_one() {
    let Settled { node, .. } = Settled::after(TRIP).await;
    let node = TestNode::builder().start_on(node.stop().await).await;
    let [orders, customers] = ["orders", "customers"].map(|name| TopicName::new(name).unwrap());
    let group = GroupName::new("shop").unwrap();
    // The leader first has to notice that the node no longer runs the service.
    sleep(2.mins()).await;
    node.admin().groups().unsubscribe(&group, &orders, false).await.unwrap();
    node.admin().topics().remove(&orders, false).await.unwrap();
    node.admin().topics().create(customers, None).await.unwrap();
    for (topics, services, is_kept) in
        [(Some("customers"), None, true), (None, Some("shop"), false)]
    {
        let list = |name: Option<&str>| name.map(|name| vec![name.to_owned()]);
        let request = EraseRequest {
            keys: vec!["ann".to_owned()],
            topics: list(topics),
            services: list(services),
            ..EraseRequest::default()
        };
        node.admin().erasures().erase(request, None).await.unwrap();
        assert_eq!(disk_bytes(&node).await > 0, is_kept);
    }
}
