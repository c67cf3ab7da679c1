//! Old and new versions of a service side by side must skip nothing.

use tidings::testkit::TestCluster;
use tidings_types::filter::EventFilter;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;

use super::*;

version!(New, |plan| plan
    .on(Jobs::one::<Job>)
    .on(Jobs::one::<JobV2>)
    .on(Jobs::one::<NewType>)
    .on(Jobs::one::<NewTopic>));

/// Publishes four events for each of 20 keys: an old type, a new version, a new type and a new topic.
async fn publish_round(node: &TestNode, round: u32) {
    let tasks = |idx| {
        keys("key", 20, 20, Ending::Done).map(move |it| Task { number: 4 * round + idx, ..it })
    };
    publish::<Job>(node, tasks(0)).await;
    publish::<JobV2>(node, tasks(1)).await;
    publish::<NewType>(node, tasks(2)).await;
    publish::<NewTopic>(node, tasks(3)).await;
}

/// Waits until the new version runs, and so has declared its types.
async fn deploy<P: Version>(cluster: &mut TestCluster, node: u16, calls: &Calls) {
    cluster.deploy(node, calls.service::<P>()).await;
    cluster.leader().await;
}

/// Each node is killed in turn, also the only one with the new version, and then the deploy goes on.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn a_rolling_deploy_with_kills_skips_nothing() {
    let calls = Calls::default();
    let mut cluster = calls.service::<Plain>().start_cluster(3).await;
    deploy::<New>(&mut cluster, 1, &calls).await;
    for node in 1..=3 {
        publish_round(cluster.node(node), 2 * u32::from(node - 1)).await;
        cluster.crash(node).await;
        cluster.leader().await;
        publish_round(cluster.node(node % 3 + 1), 2 * u32::from(node - 1) + 1).await;
        sleep(2.secs()).await;
        cluster.restart(node).await;
        cluster.leader().await;
    }
    for node in 2..=3 {
        publish_round(cluster.node(1), u32::from(node) + 4).await;
        deploy::<New>(&mut cluster, node, &calls).await;
    }
    cluster.wait_until_settled(GROUP).await;
    assert_eq!((calls.n_done("key"), calls.keys_out_of_order()), (8 * 80, BTreeSet::new()));
    assert_eq!(cluster.node(1).dead_letters().await.len(), 0);
}

/// After a rollback to a version that ignores the type, the corrected version is deployed.
#[tokio::test(start_paused = true)]
async fn a_node_that_handles_a_type_gets_it_before_nodes_that_ignore_it() {
    version!(Ignores, |plan| plan.on(Jobs::one::<Job>).ignore(NewType::TYPE));
    let calls = Calls::default();
    let mut cluster = calls.service::<Ignores>().start_cluster(3).await;
    deploy::<New>(&mut cluster, 1, &calls).await;
    sleep(1.secs()).await;
    publish::<NewType>(cluster.node(2), keys("key", 100, 20, Ending::Done)).await;
    cluster.wait_until_settled(GROUP).await;
    assert_eq!(calls.n_done("key"), 100);
}

/// A cluster after a rollback. One key waits behind an event of the new type, and another key goes on.
async fn rolled_back(calls: &Calls) -> TestCluster {
    let mut cluster = calls.service::<Plain>().start_cluster(3).await;
    deploy::<New>(&mut cluster, 1, calls).await;
    deploy::<Plain>(&mut cluster, 1, calls).await;
    publish::<NewType>(cluster.node(1), one_key("blocked", 1, 0)).await;
    publish::<Job>(cluster.node(1), one_key("blocked", 2, 0).skip(1)).await;
    publish::<Job>(cluster.node(1), one_key("free", 1, 0)).await;
    sleep(5.secs()).await;
    assert_eq!(calls.state().done, [("free".to_owned(), 0)]);
    cluster
}

#[tokio::test(start_paused = true)]
async fn after_a_rollback_a_plan_that_ignores_the_type_releases_its_keys() {
    version!(Ignores, |plan| plan.on(Jobs::one::<Job>).ignore(NewType::TYPE));
    let calls = Calls::default();
    let mut cluster = rolled_back(&calls).await;
    deploy::<Ignores>(&mut cluster, 2, &calls).await;
    cluster.wait_until_settled(GROUP).await;
    assert_eq!(calls.state().done[1..], [("blocked".to_owned(), 1)]);
}

#[tokio::test(start_paused = true)]
async fn after_a_rollback_forgetting_the_type_releases_its_keys() {
    let calls = Calls::default();
    let cluster = rolled_back(&calls).await;
    let forget = Command::ForgetType {
        group: GroupId::new(1),
        filters: vec![EventFilter::new(NewType::TOPIC.parse().unwrap(), NewType::TYPE)].into(),
        n_unsettled: 0,
    };
    cluster.node(1).core().command(forget).await.expect("the group remembers the type");
    cluster.wait_until_settled(GROUP).await;
    assert_eq!(calls.state().done[1..], [("blocked".to_owned(), 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_new_version_that_arrives_before_its_handler_keeps_its_place() {
    let calls = Calls::default();
    let node = calls.service::<Plain>().start().await;
    publish::<JobV2>(&node, one_key("key", 1, 0)).await;
    publish::<Job>(&node, one_key("key", 2, 0).skip(1)).await;
    sleep(4.mins()).await;
    let node = calls.service::<New>().start_on(node.stop().await).await;
    node.wait_until_settled(GROUP).await;
    assert_eq!(calls.state().done, [("key".to_owned(), 0), ("key".to_owned(), 1)]);
}

#[tokio::test(start_paused = true)]
async fn an_ignored_version_is_no_dead_letter() {
    version!(OnlyV2, |plan| plan.on(Jobs::one::<JobV2>).ignore(Job::TYPE));
    let calls = Calls::default();
    let node = calls.service::<OnlyV2>().start().await;
    publish::<Job>(&node, one_key("key", 1, 0)).await;
    publish::<JobV2>(&node, one_key("key", 2, 0).skip(1)).await;
    node.wait_until_settled(GROUP).await;
    assert_eq!(node.dead_letters().await.len(), 0);
    assert_eq!(calls.state().done, [("key".to_owned(), 1)]);
}
