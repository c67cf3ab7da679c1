//! Tests that a query about one group or topic gives the answer of the whole list, without its cost.

use std::time::Duration;

use tidings_actors::messages::rpc::Rpc;
use tidings_actors::service::ServiceSpec;
use tidings_node::handle::reports::Scope;
use tidings_node::testkit::{TestNetwork, TestOptions};
use tidings_types::id::NodeId;
use tidings_types::name::{GroupName, TopicName};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::node_test::{TestNode, group, publish, scripted_service};
use crate::rpcs::nodes::DescribeNode;

const TOPICS: [&str; 2] = ["users", "users.unrelated"];

/// Three nodes, each of which runs two services and publishes to their topics. One group has waiting events.
async fn start_cluster() -> Vec<TestNode> {
    let network = TestNetwork::new(3);
    let topics = TOPICS.map(|it| TopicName::new(it).unwrap());
    let start = |node| {
        let group = GroupName::new("readers.unrelated").unwrap();
        let unrelated =
            ServiceSpec { group, topics: vec![topics[1].clone()], ..scripted_service() };
        TestNode::start(TestOptions {
            node: NodeId::new(node),
            network: Some(network.clone()),
            services: vec![scripted_service(), unrelated],
            ..TestOptions::default()
        })
    };
    let nodes = (1..=3).map(start).collect::<JoinSet<_>>().join_all().await;
    sleep(Duration::from_secs(5)).await;
    for handle in nodes.iter().map(|node| &node.core.handle) {
        for topic in &topics {
            let topic = handle.publisher().topic(topic).await.unwrap();
            handle.publisher().add_publisher(topic, &handle.id().to_string());
        }
    }
    for payload in ["good", "hang", "good"] {
        publish(&nodes[0], "key", payload).await;
    }
    sleep(Duration::from_millis(500)).await;
    nodes
}

#[tokio::test(start_paused = true)]
async fn no_node_describes_unrelated_groups_and_topics() {
    let topic = TopicName::new(TOPICS[0]).unwrap();
    for TestNode { admin, .. } in &start_cluster().await {
        for scope in [Scope::Everything, Scope::group(&group()), Scope::topic(&topic)] {
            let rpc = DescribeNode(scope.clone()).to_request();
            let answer = String::from_utf8(admin.serve(&rpc).await.unwrap().into()).unwrap();
            assert_eq!(answer.contains("unrelated"), scope == Scope::Everything, "{answer}");
        }
    }
}

/// An RPC about everything would bring back the views that the test removes.
#[tokio::test(start_paused = true)]
async fn no_query_about_one_thing_asks_for_everything() {
    let topic = TopicName::new(TOPICS[0]).unwrap();
    for TestNode { admin, .. } in &start_cluster().await {
        admin.peer_views.lock().clear();
        admin.groups().get(&group()).await.unwrap();
        admin.topics().get(&topic).await.unwrap();
        admin.schemas().topic_types(Some(&topic)).await.unwrap();
        admin.bridges().list().await.unwrap();
        admin.groups().unsubscribe(&group(), &topic, true).await.unwrap_err();
        admin
            .services()
            .supervision_tree(Some(&GroupName::new("missing").unwrap()))
            .await
            .unwrap_err();
        let known = format!("{:?}", admin.peer_views);
        assert!(known.contains("readers") && !known.contains("unrelated"), "{known}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_group_or_topic_is_described_as_in_the_list_also_while_a_node_is_down() {
    async fn compare(nodes: &[TestNode]) {
        for TestNode { admin, .. } in nodes {
            for listed in admin.groups().list().await.unwrap() {
                assert!(
                    listed.workers_by_node.len() == 3 && listed.backlog.is_some(),
                    "{listed:?}"
                );
                assert_eq!(
                    admin.groups().get(&GroupName::new(&listed.name).unwrap()).await,
                    Ok(listed)
                );
            }
            for listed in admin.topics().list().await.unwrap() {
                assert_eq!((listed.publishers.len(), listed.services.len()), (3, 1));
                assert_eq!(
                    admin.topics().get(&TopicName::new(&listed.name).unwrap()).await,
                    Ok(listed)
                );
            }
        }
    }
    let mut nodes = start_cluster().await;
    compare(&nodes).await;
    nodes.sort_by_key(|node| node.core.handle.is_leader());
    nodes.pop().unwrap().core.crash().await;
    sleep(Duration::from_secs(10)).await;
    compare(&nodes).await;
}
