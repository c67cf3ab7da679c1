//! The bytes that events take in the log, and the bytes that a replay reads.

#[path = "../../benches/jetstream/orders.rs"]
#[expect(dead_code, reason = "the benchmark also keeps a table of orders")]
mod orders;

use std::ops::Range;

use serde_json::{Value, json};

use crate::harness::*;

fn order(number: u64) -> Value {
    let id = format!("order-{number}");
    let key = format!("customer-{number}");
    json!({ "id": id, "type": "order.placed.v1", "key": key, "data": orders::order(number) })
}

fn payload_bytes(numbers: Range<u64>) -> u64 {
    numbers.map(|number| orders::order(number).get().len() as u64).sum()
}

#[track_caller]
fn assert_has_orders(node: &Node, topic: &str, numbers: Range<u64>) {
    let stored = node.events(topic).into_iter().map(|mut event| event["data"].take());
    assert!(stored.eq(numbers.map(|number| order(number)["data"].take())));
}

#[test]
fn batches_are_compressed_and_are_read_without_their_duplicates() {
    let mut node = Node::started(tidings("serve"));
    node.run("topic create orders");
    node.post_events("orders", (0..30).map(order)).unwrap();
    node.post_events("orders", (30..45).chain(7..9).chain(45..60).map(order)).unwrap();
    let topic = node.run("topic show orders");
    assert!(number(&topic["uncompressed_bytes"]) > payload_bytes(0..60), "{topic}");
    assert!(number(&topic["bytes"]) < payload_bytes(0..60) * 2 / 3, "{topic}");
    assert_has_orders(&node, "orders", 0..60);
    // After a start, no event is in memory.
    node.start(tidings("serve"));
    assert_has_orders(&node, "orders", 0..60);
}

mod slow {
    use super::*;

    /// Each event is a section of its own, which also makes the index files as large as they can be.
    #[test]
    #[ignore = "slow"]
    fn the_replay_of_a_quiet_topic_reads_little_else() {
        const N_QUIET: u64 = 200;
        let mut node = Node::started(tidings("serve"));
        node.run("topic create quiet");
        node.run("topic create busy");
        for number in 0..100 * N_QUIET {
            let (topic, number) =
                if number % 100 == 0 { ("quiet", number / 100) } else { ("busy", number) };
            node.post_events(topic, [order(number)]).unwrap();
        }
        node.start(tidings("serve"));
        let counters = format!("/proc/{}/io", node.process().pid());
        let read_bytes =
            || -> u64 { text_of(&counters).split_whitespace().nth(1).unwrap().parse().unwrap() };
        let before = read_bytes();
        assert_has_orders(&node, "quiet", 0..N_QUIET);
        let ratio = (read_bytes() - before) as f64 / payload_bytes(0..N_QUIET) as f64;
        println!("{ratio:.1} bytes were read for each byte of payload");
        assert!((1.0..12.0).contains(&ratio));
    }
}
