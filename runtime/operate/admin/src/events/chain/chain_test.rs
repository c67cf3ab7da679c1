//! Tests of chains, on events whose headers say that a handler has emitted them.

use tidings_node::testkit::TestOptions;
use tidings_types::event::NewEvent;
use tidings_types::layout::headers::{self, CAUSE, SOURCE};
use tokio::time::sleep;

use super::*;
use crate::node_test::TestNode;

async fn publish(node: &TestNode, topic: &str, id: &str, key: &str, cause: Option<&str>) {
    let publisher = node.core.handle.publisher();
    let topic = publisher.topic(&TopicName::new(topic).unwrap()).await.unwrap();
    let pairs = cause.into_iter().flat_map(|cause| [(CAUSE, cause), (SOURCE, "shop")]);
    let headers = &headers::encode(pairs).unwrap();
    let key = key.as_bytes();
    let event = NewEvent { id, kind: "a.v1", key, time_ms: 0, headers, payload: b"1" };
    publisher.publish_all(topic, &[event], &[]).await.unwrap();
}

/// The ids of the chain, each after the id of its cause, and then its gaps.
async fn chain(node: &TestNode, of: ChainOf) -> Vec<String> {
    let ChainInfo { events, gaps } = node.admin.chains().get(&of).await.unwrap();
    let line = |event: &ChainEventInfo| match &event.cause {
        Some(cause) => format!("{}>{}", events[cause.index].id, event.id),
        None => event.id.clone(),
    };
    events.iter().map(line).chain(gaps).collect()
}

fn id(id: &str) -> ChainOf {
    ChainOf::Id(id.to_owned())
}

/// The chain returns to an earlier topic, has an event that came minutes later, and is read after a crash.
#[tokio::test(start_paused = true)]
async fn every_event_of_a_chain_leads_to_the_whole_chain() {
    let node = TestNode::start(TestOptions::default()).await;
    publish(&node, "orders", "cart", "ada", None).await;
    publish(&node, "orders", "other", "bob", None).await;
    publish(&node, "orders", "placed", "A-1", Some("cart")).await;
    publish(&node, "mail", "offer", "ada", Some("cart")).await;
    publish(&node, "payments", "paid", "P-1", Some("placed")).await;
    sleep(Duration::from_secs(70)).await;
    publish(&node, "parcels", "shipped", "A-1", Some("paid")).await;
    publish(&node, "orders", "closed", "A-1", Some("shipped")).await;
    let whole =
        ["cart", "cart>placed", "placed>paid", "paid>shipped", "shipped>closed", "cart>offer"];

    let disk = node.core.crash().await;
    let node = TestNode::start(TestOptions { disk, ..TestOptions::default() }).await;
    publish(&node, "orders", "later", "bob", None).await;
    for event in ["cart", "paid", "closed", "offer"] {
        assert_eq!(chain(&node, id(event)).await, whole, "from {event}");
    }
    let position = ChainOf::Position(TopicName::new("payments").unwrap(), Offset::ZERO);
    assert_eq!(chain(&node, position).await, whole);
    assert_eq!(chain(&node, ChainOf::Key("A-1".to_owned())).await, whole[..5]);
    assert_eq!(chain(&node, ChainOf::Key("bob".to_owned())).await, ["other", "later"]);
    assert_eq!(chain(&node, ChainOf::Key("eve".to_owned())).await, [""; 0]);
}

/// A chain that lacks events must not look complete.
#[tokio::test(start_paused = true)]
async fn a_chain_names_its_gaps() {
    let node = TestNode::start(TestOptions::default()).await;
    publish(&node, "orders", "import", "", Some("deleted")).await;
    assert_eq!(
        chain(&node, id("import")).await,
        ["import", "the cause of import is not in the log"]
    );
    for n in 0..EVENTS_MAX {
        publish(&node, "orders", &format!("e-{n}"), "ada", Some("import")).await;
    }
    let all = chain(&node, id("e-99")).await;
    assert_eq!(all[EVENTS_MAX + 1], "the chain has more than 100 events");
    assert!(all.contains(&"import>e-99".to_owned()));
    let of_key = chain(&node, ChainOf::Key("ada".to_owned())).await;
    assert_eq!(of_key[1], "import>e-80");
    assert_eq!(of_key.last().unwrap(), "the key has more than 20 events");
}

#[test]
fn repeated_ids_and_circles_lose_no_event() {
    let link = |id, cause| ChainLink { id, cause: Some(Cause { id: cause, group: "shop" }) };
    let repeated = [ChainLink { id: "a", cause: None }, link("a", "a"), link("b", "a")];
    assert_eq!(tree_order(&repeated), [(0, None), (1, Some(0)), (2, Some(1))]);
    let circle = [link("a", "b"), link("b", "a"), link("c", "c")];
    assert_eq!(tree_order(&circle), [(2, None), (0, None), (1, Some(1))]);
}

#[test]
fn no_time_is_searched_twice() {
    let times = [9_000, 2_000, 3_500].into_iter();
    assert_eq!(windows(times.clone(), 1_000), [1_000..=4_500, 8_000..=10_000]);
    assert_eq!(windows(times, u64::MAX), [1_000..=u64::MAX]);
}
