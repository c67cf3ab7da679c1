//! An application commits a job to the outbox, and cancels it before the relay has looked for it.

use serde_json::{Value, json};
use tidings_client::JSON;

use crate::harness::*;
use crate::outbox::shop::*;
use crate::postgres::{Postgres, Session};

const LEASE: &str = r#"{"plan": {"handlers": [{"topic": "t"}]}, "wait_ms": 0}"#;

/// Commits a job whose id and key are this name.
fn commit_job(session: &Session, name: &str) {
    session.run(&format!(
        "insert into tidings.outbox (id, topic, type, key, data) values ('{name}', 't', 'a.v1', '{name}', '0')"
    ));
}

fn cancel(node: &Node, target: &Value) -> Value {
    let response = node.post("/v1/groups/jobs/cancellations", JSON, target.to_string());
    response.unwrap().json().unwrap()
}

/// Only the leader relays, so the other nodes must ask it.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_job_that_was_just_committed_is_cancelled_at_any_node() {
    let postgres = Postgres::started();
    let cluster = start_cluster(&postgres);
    let session = postgres.session();
    let nodes = [1, 2, 3].map(|id| cluster.node(id));
    nodes[0].post("/v1/groups/jobs/lease", JSON, LEASE).unwrap();
    commit_job(&session, "first");
    becomes(PATIENCE, json!(1), || nodes[0].json("/v1/topics/t")["end"].take());

    for (idx, node) in nodes.iter().enumerate() {
        let name = format!("by-id-{idx}");
        commit_job(&session, &name);
        assert_eq!(cancel(node, &json!({"topic": "t", "id": name}))["cancelled"], 1);
        let name = format!("by-key-{idx}");
        commit_job(&session, &name);
        assert_eq!(cancel(node, &json!({"key": name}))["cancelled"], 1);
    }
}
