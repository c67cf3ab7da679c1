//! Rare administrative work. It checks its own results, and must leave those of the services alone.

use futures_util::future::join4;
use serde_json::{Value, json};
use tidings_log::Disk;
use tidings_types::cell::{Cell, CellSettings, Partitioner};
use tidings_types::layout::cell_command::CellCommand;
use tidings_types::layout::command::Command;
use tidings_types::memory_scale::MemoryScale;
use tidings_types::name::TopicName;
use tidings_types::version::ClusterVersion;

use super::cluster::{Cluster, NODES, items};
use super::users::erase;

/// The chores that run during the faults.
pub(super) async fn run(cluster: &Cluster) {
    join4(
        manage_topic(cluster),
        manage_access_and_quotas(cluster),
        expire_events(cluster),
        retire_service(cluster),
    )
    .await;
}

async fn create_topic_with_event(cluster: &Cluster, topic: &str) {
    cluster.ok("POST /v1/topics", json!({"name": topic})).await;
    let event = json!({"id": "first", "type": "a.v1", "key": "k", "data": 1});
    cluster.ok(&format!("POST /v1/topics/{topic}/events"), event).await;
}

async fn delete(cluster: &Cluster, path: &str) {
    cluster.ok_or(404, &format!("DELETE {path}"), Value::Null).await;
    let response = cluster.call(&format!("GET {path}"), &Value::Null).await;
    assert_eq!(response.status, 404, "{path} was deleted: {response:?}");
}

async fn manage_topic(cluster: &Cluster) {
    cluster.pause(0..40_000).await;
    create_topic_with_event(cluster, "scratch").await;
    cluster.ok("PUT /v1/topics/scratch/schemas/a.v1", json!({"type": "integer"})).await;
    cluster.ok_or(404, "DELETE /v1/topics/scratch/schemas/a.v1", Value::Null).await;
    delete(cluster, "/v1/topics/scratch").await;
}

async fn manage_access_and_quotas(cluster: &Cluster) {
    cluster.pause(0..40_000).await;
    cluster.ok_or(409, "POST /v1/credentials", json!({"name": "web", "publish": ["orders"]})).await;
    cluster
        .ok(
            "PUT /v1/services/ledger",
            json!({"state_bytes": "50MiB", "dead_letter_bytes": "60MiB"}),
        )
        .await;
    delete(cluster, "/v1/credentials/web").await;
}

async fn expire_events(cluster: &Cluster) {
    create_topic_with_event(cluster, "brief").await;
    cluster.ok("PUT /v1/topics/brief", json!({"age": "1m"})).await;
    cluster.poll("/v1/topics/brief", |it| it["events"] == 0).await;
}

async fn retire_service(cluster: &Cluster) {
    cluster.pause(0..20_000).await;
    let handlers = json!([{"topic": "orders", "type": "a.v1"}, {"topic": "orders", "type": "b.v1"}, {"topic": "old"}]);
    let request =
        json!({"client": {"id": "retired"}, "plan": {"handlers": handlers}, "wait_ms": 0});
    cluster.ok("POST /v1/services/retired/lease", request).await;
    cluster.ok("POST /v1/clients/retired", json!({"state": "stopped"})).await;
    cluster.poll("/v1/services/retired", |it| it["members"] == json!([])).await;
    cluster.ok_or(404, "POST /v1/services/retired/forget", json!({"type": "b.v1"})).await;
    cluster.ok_or(404, "DELETE /v1/services/retired/topics/old", Value::Null).await;
    cluster.ok_or(404, "POST /v1/services/retired/rename", json!({"name": "renamed"})).await;
    cluster.poll("/v1/services/renamed", |it| it["name"] == "renamed").await;
    delete(cluster, "/v1/services/renamed").await;
}

/// An event that has seen two crashes runs alone. An ordinary failure then clears it of the suspicion.
pub(super) async fn survive_two_crashes(cluster: &Cluster) {
    create_topic_with_event(cluster, "suspects").await;
    for (client, attempt) in [("victim-1", 1), ("victim-2", 1), ("survivor", 2)] {
        let request = json!({"client": {"id": client}, "topics": ["suspects"], "plan": {"workers": 1}, "lease_ms": 2_000});
        let grant = cluster.ok("POST /v1/services/suspects/lease", request).await;
        assert_eq!(
            grant["events"][0]["attempt"], attempt,
            "only the second crash uses an attempt: {grant}"
        );
        if client == "survivor" {
            let outcome = json!({"token": grant["events"][0]["token"], "outcome": "retry", "delay_ms": 3_000_000});
            cluster.ok("POST /v1/services/suspects/report", json!({"outcomes": [outcome]})).await;
        }
    }
}

/// A service passes over an event, and its next version gets it.
pub(super) async fn deploy_handler_late(cluster: &Cluster) {
    create_topic_with_event(cluster, "early").await;
    let lease = async |client: &str, kind: &str, wait_ms: u64| {
        let plan = json!({"handlers": [{"topic": "early", "type": kind}]});
        let request = json!({"client": {"id": client}, "plan": plan, "wait_ms": wait_ms});
        cluster.ok("POST /v1/services/late/lease", request).await
    };
    assert_eq!(lease("old", "b.v1", 2_000).await["events"], json!([]));
    cluster.poll("/v1/services/late", |service| service["lag"] == 0).await;
    let grant = lease("new", "a.v1", 20_000).await;
    assert_eq!(grant["events"][0]["id"], "first", "{grant}");
    let outcome = json!({"token": grant["events"][0]["token"], "outcome": "ack"});
    cluster.ok("POST /v1/services/late/report", json!({"outcomes": [outcome]})).await;
}

/// Publishers get backpressure while the disks are full, and recover afterwards.
pub(super) async fn fill_disks(cluster: &Cluster) {
    create_topic_with_event(cluster, "filler").await;
    let publish = "POST /v1/topics/filler/events";
    let event = json!({"type": "a.v1", "data": 1});
    cluster.set_free_bytes(8 << 20).await;
    let is_rejected =
        async || cluster.send(NODES[0], publish, &event).await.is_none().then_some(());
    cluster.wait_for("backpressure", is_rejected).await;
    cluster.set_free_bytes(1 << 40).await;
    cluster.ok(publish, event).await;
}

/// All nodes lose power, and with it their copy of one topic's archive. Giving it up makes the topic readable again.
pub(super) async fn lose_archive_in_power_failure(cluster: &Cluster) {
    create_topic_with_event(cluster, "lost").await;
    let topic =
        cluster.leader().await.publisher().topic(&TopicName::new("lost").unwrap()).await.unwrap();
    // A wipe moves all events to the archive.
    erase(cluster, "nobody").await;
    cluster.poll("/v1/erasures", |it| it["erasures"] == json!([])).await;
    for (&node, disk) in &cluster.disks {
        cluster.crash(node).await;
        let files = disk.list("archive").unwrap();
        let file =
            files.iter().find(|it| it.contains(&format!("-{:04x}-000000000000-", topic.get())));
        disk.lose(&format!(
            "archive/{}",
            file.unwrap_or_else(|| panic!("{topic} is not in {files:?}"))
        ));
    }
    for node in NODES {
        cluster.start_node(node).await;
    }
    cluster.ok("POST /v1/topics/lost/give-up", json!({"offsets": [{"first": 0, "last": 0}]})).await;
    cluster.poll("/v1/topics/lost/events?from=0", |it| items(&it["events"]).is_empty()).await;
}

/// Proposes the commands that only arise with a newer binary, a broker, a very large backlog or a small machine. Other
/// tests cover their effects; here they only must not harm existing data.
pub(super) async fn propose_deployment_commands(cluster: &Cluster) {
    let leader = cluster.leader().await;
    leader.run(Command::RaiseVersion(ClusterVersion::NEWEST)).await.unwrap();
    leader.run(Command::LoadAsks { rows: Vec::new() }).await.unwrap();
    leader.run(Command::SetMemoryScale(MemoryScale::of_budget(512 << 20))).await.unwrap();
    let cell =
        Cell { number: 1, n_founders: 1, n_partitions: 2, partitioner: Partitioner::Murmur2 };
    let settings = CellSettings { cell, topics: [TopicName::new("shared").unwrap()].into() };
    leader.run(Command::Cell(CellCommand::Join { settings, seed: 1 })).await.unwrap();
}
