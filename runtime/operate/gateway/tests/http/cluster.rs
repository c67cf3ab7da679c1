//! Every node of a cluster answers every request, and no client can tell which node leads.

use std::io::{BufRead, BufReader, Write};

use serde_json::{Value, json};
use tidings_types::layout::command::{Command, GroupStart};
use tidings_types::name::{GroupName, TopicName};

use crate::common::Served;

/// A follower applies a change later than the leader. Its responses after the change must include
/// the change, whichever node made the change.
#[test]
fn clients_read_their_writes_at_any_node() {
    let nodes = Served::start_cluster();
    for (idx, node) in nodes.iter().enumerate() {
        let path = format!("/v1/topics/t{idx}");
        let created = node.post("/v1/topics", &json!({"name": format!("t{idx}")}).to_string());
        assert_eq!(created.status, 201, "{created:?}");
        for other in &nodes {
            let stored = other.post(&format!("{path}/events"), r#"{"type":"a.v1","data":{}}"#);
            assert_eq!(stored.status, 201, "{stored:?}");
        }
        let change = r#"{"overrun":"drop"}"#;
        let changed = node.ask("PUT", &path, "content-type: application/json\r\n", change);
        assert_eq!(changed.json()["overrun"], "drop");
        assert!(nodes.iter().all(|other| other.get(&path).json()["end"] == 3));
    }
}

/// The plain name of a broadcast service must not mean another group at each node: the
/// leader would pause its own.
#[test]
fn a_command_changes_the_group_that_it_names() {
    let nodes = Served::start_cluster();
    let core = nodes[0].core.as_ref().unwrap();
    for node in 1..=3 {
        let name = GroupName::new(format!("sales.n{node}")).unwrap();
        let topics = vec![TopicName::new("orders").unwrap()];
        let create = Command::CreateGroup {
            name,
            topics,
            start: GroupStart::Earliest,
            types: Default::default(),
            credential: None,
        };
        nodes[0].services_runtime.block_on(core.command(create)).unwrap();
    }
    let is_paused = |group: usize| {
        let shown = nodes[0].get(&format!("/v1/services/sales.n{group}"));
        shown.json()["state"] == "paused"
    };
    for (node, group) in nodes.iter().zip(1..) {
        let unclear = node.post("/v1/services/sales/pause", "{}");
        assert_eq!(unclear.code(), "T0301");
        assert!(unclear.text().contains("sales.n1, sales.n2, sales.n3"), "{unclear:?}");
        assert!(!is_paused(group));
        assert_eq!(node.post(&format!("/v1/services/sales.n{group}/pause"), "{}").status, 200);
        assert!(is_paused(group));
    }
}

/// A client knows the address of one node, which need not run the service that it asks about.
#[test]
fn any_node_shows_the_tree_of_a_service() {
    let service = crate::obedient(tokio::sync::watch::channel(true).1);
    let path = format!("/v1/supervisors/{}", service.group);
    let nodes = Served::start_cluster_with(&[service]);
    for node in &nodes {
        // A node that does not answer in time is left out, so a busy machine needs more tries.
        let tree = (0..5).map(|_| node.get(&path)).find(|tree| tree.status == 200);
        let tree = tree.unwrap_or_else(|| node.get(&path)).json();
        assert_eq!(tree[0]["node"], "n1", "{tree}");
        assert!(tree[0]["children"].is_array(), "{tree}");
        assert_eq!(node.get("/v1/supervisors/nothing").code(), "T0301");
    }
}

/// Each node must show the whole cluster, with the same data as `/v1/live`.
#[test]
fn nodes_answer_for_each_other() {
    let nodes = Served::start_cluster();
    for node in &nodes {
        let shown = node.get("/v1/nodes").json();
        let shown = shown.as_array().unwrap();
        let of = |field: &str| shown.iter().map(|node| node[field].clone()).collect::<Vec<_>>();
        assert_eq!(of("name"), ["n1", "n2", "n3"]);
        assert_eq!(of("state"), ["up", "up", "up"]);
        assert_eq!(of("role").iter().filter(|role| **role == "leader").count(), 1);
        assert_eq!(of("safe_to_stop"), [true, true, true], "{shown:?}");

        let mut stream = node.connect();
        let request = format!("GET /v1/live HTTP/1.1\r\nhost: {}\r\n\r\n", node.addr);
        stream.write_all(request.as_bytes()).unwrap();
        let lines = BufReader::new(stream).lines().map(Result::unwrap);
        let tick = lines.filter_map(|line| line.strip_prefix("data:").map(str::to_owned)).next();
        let tick: Value = serde_json::from_str(&tick.unwrap()).unwrap();
        assert_eq!(tick["nodes"].as_array().unwrap().len(), 3);
        assert_eq!(tick["problems"], json!([]));
    }
}
