//! A flood of other ids, which only an optimized node takes within the window of ids.

use serde_json::json;

use crate::harness::*;
use crate::outbox::shop::*;

/// A relay that publishes and then deletes doubles its last batch here. PostgreSQL 15.20 and 18.6.
#[test]
#[ignore = "release"]
fn a_relay_that_returns_after_the_topic_has_forgotten_its_ids_doubles_nothing() {
    const N_IDS_PER_ROUND: u64 = 1_000_000;
    /// Ten minutes of 10,000 ids a second.
    const N_IDS_PROMISED: u64 = 6_000_000;

    let mut shop = Shop::started();
    shop.sql(&insert_all(1..=100));
    shop.assert_published(1..=100);
    shop.node.start(tidings("serve"));

    // When the first of the other ids is stored twice, the topic has forgotten it, and all older ids.
    let other = |id: u64| json!({"id": format!("other-{id}"), "type": "a.v1", "data": 0});
    let end = |shop: &Shop| number(&shop.node.run("topic show t")["end"]);
    let mut n_others = 0;
    while end(&shop) == 100 + n_others {
        assert!(n_others < 5 * N_IDS_PROMISED, "the topic remembers {n_others} ids");
        let ids = n_others..n_others + N_IDS_PER_ROUND;
        shop.node.publish_all("t", ids.chain([0]).map(other)).unwrap();
        n_others += N_IDS_PER_ROUND;
    }
    let offset = end(&shop);
    assert_eq!(offset, 100 + n_others + 1);
    assert!(n_others > N_IDS_PROMISED, "the topic has forgotten an id after {n_others} others");

    shop.restart_node();
    shop.sql(&insert(101));
    let tail = format!("tail t --from {offset} --no-follow");
    becomes(PATIENCE, vec![101], || numbers(&shop.node.list(&tail)));
}
