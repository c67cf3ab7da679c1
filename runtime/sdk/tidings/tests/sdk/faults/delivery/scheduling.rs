//! Slow handlers, hot keys and backlogs must not leave workers idle.

use super::*;

/// After fast events, batches are large. Slow events in one of them must still reach all workers.
#[tokio::test(start_paused = true)]
async fn slow_events_after_fast_ones_use_all_workers() {
    let calls = Calls::default();
    let node = calls.service::<Plain>().start().await;
    publish::<Job>(&node, keys("fast", 3_000, 0, Ending::Done)).await;
    calls.until_done("fast", 3_000).await;
    publish::<Job>(&node, keys("slow", 64, 300, Ending::Done)).await;
    let took = calls.until_done("slow", 64).await;
    assert!(took < 2_667.millis(), "{took:?} is less than 90 % of the ideal of 2.4 s");
}

#[tokio::test(start_paused = true)]
async fn one_slow_event_holds_up_no_other_key() {
    let calls = Calls::default();
    let node = calls.service::<Plain>().start().await;
    publish::<Job>(&node, keys("fast", 3_000, 0, Ending::Done)).await;
    calls.until_done("fast", 3_000).await;
    publish::<Job>(&node, one_key("slow", 1, 10_000).chain(keys("quiet", 50, 0, Ending::Done)))
        .await;
    let took = calls.until_done("quiet", 50).await;
    assert!(took < 200.millis(), "{took:?}");
}

/// Each key has an event in one topic and then one in another. A backlog must not swap them.
#[tokio::test(start_paused = true)]
async fn a_backlog_of_two_topics_keeps_the_order_per_key() {
    version!(Both, |plan| plan.on(Jobs::one::<Job>).on(Jobs::one::<NewTopic>));
    let node = TestNode::builder().start().await;
    publish::<Job>(&node, keys("filler", 1_000, 0, Ending::Done)).await;
    publish::<Job>(&node, keys("a", 250, 0, Ending::Done)).await;
    publish::<NewTopic>(&node, keys("b", 250, 0, Ending::Done)).await;
    let second = |prefix| keys(prefix, 250, 0, Ending::Done).map(|it| Task { number: 1, ..it });
    publish::<NewTopic>(&node, second("a")).await;
    publish::<Job>(&node, second("b")).await;
    let calls = Calls::default();
    let _node = calls.service::<Both>().start_on(node.stop().await).await;
    calls.until_done("", 2_000).await;
    assert_eq!(calls.keys_out_of_order().len(), 0);
}

/// A node that stops must hand its unstarted events to the others at once, and no event may run twice.
#[tokio::test(start_paused = true)]
async fn a_drain_gives_up_unstarted_events_and_repeats_nothing() {
    let calls = Calls::default();
    let mut cluster = calls.service::<Plain>().start_cluster(3).await;
    let tasks = (0..100).flat_map(|key| one_key(&format!("key{key}"), 4, 500).collect::<Vec<_>>());
    publish::<Job>(cluster.node(1), tasks).await;
    calls.until_done("key", 24).await;
    let leader = cluster.leader().await;
    let began = Instant::now();
    cluster.stop(leader).await;
    assert!(began.elapsed() < 2.secs(), "{:?}", began.elapsed());
    calls.until_done("key", 400).await;
    cluster.wait_until_settled(GROUP).await;
    assert_eq!((calls.of("key").len(), calls.keys_out_of_order()), (400, BTreeSet::new()));
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_burst_on_one_key_holds_up_no_other_key() {
        let calls = Calls::default();
        let node = calls.service::<Plain>().start().await;
        publish::<Job>(&node, one_key("hot", 3_000, 10)).await;
        publish::<Job>(&node, keys("quiet", 20, 10, Ending::Done)).await;
        let took = calls.until_done("quiet", 20).await;
        assert!(took < 200.millis(), "{took:?}");
        node.wait_until_settled(GROUP).await;
        assert_eq!((calls.of("hot").len(), calls.keys_out_of_order()), (3_000, BTreeSet::new()));
    }

    /// The most workers that a process may have must all be busy, be summarised in the tree, and stop.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn thousands_of_workers_are_kept_busy() {
        version!(Many, |plan| plan.workers(4_096).on(Jobs::one::<Job>));
        let calls = Calls::default();
        let node = calls.service::<Many>().start().await;
        publish::<Job>(&node, keys("key", 2 * 4_096, 2_000, Ending::Done)).await;
        sleep(1.secs()).await;
        let tree = node.admin().services().list().remove(0);
        assert_eq!((tree.busy, tree.children.len(), tree.omitted), (4_096, 64, 4_032));
        let took = 1.secs() + calls.until_done("key", 2 * 4_096).await;
        assert!(took < 4_444.millis(), "{took:?} is less than 90 % of the ideal of 4 s");
        node.stop().await;
    }
}
