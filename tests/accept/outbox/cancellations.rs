//! An application commits a job to the outbox, and cancels it before the relay has looked for it.

use serde_json::{Value, json};
use tidings_client::{Connection, JSON};

use crate::harness::*;
use crate::outbox::shop::*;
use crate::postgres::{Postgres, Session};

/// Commits a job whose id and key are this name.
fn commit_job(session: &Session, name: &str) {
    session.run(&format!(
        "insert into tidings.outbox (id, topic, type, key, data) values ('{name}', 't', 'a.v1', '{name}', '0')"
    ));
}

/// Sends a request to a route of the service.
fn post(port: u16, route: &str, body: &Value) -> Value {
    let path = format!("/v1/groups/jobs/{route}");
    let mut connection = Connection::local(port);
    let response = RUNTIME.block_on(connection.post(&path, JSON, body.to_string().into_bytes()));
    serde_json::from_slice(&response.unwrap().body).unwrap()
}

/// Only the leader relays, so the other nodes must ask it.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_job_that_was_just_committed_is_cancelled_at_any_node() {
    let postgres = Postgres::started();
    let cluster = start_cluster(&postgres);
    let session = postgres.session();
    let ports = ["n1", "n2", "n3"].map(|node| cluster.port(node));
    let cancel = |port, target: &Value| post(port, "cancellations", target);
    post(ports[0], "lease", &json!({"plan": {"handlers": [{"topic": "t"}]}, "wait_ms": 0}));
    // The relay may not have connected yet.
    commit_job(&session, "first");
    let first = json!({"topic": "t", "id": "first"});
    becomes(PATIENCE, json!(1), || cancel(ports[0], &first)["cancelled"].take());

    for port in ports {
        let name = format!("by-id-{port}");
        commit_job(&session, &name);
        assert_eq!(cancel(port, &json!({"topic": "t", "id": name}))["cancelled"], 1);
        let name = format!("by-key-{port}");
        commit_job(&session, &name);
        assert_eq!(cancel(port, &json!({"key": name}))["cancelled"], 1);
    }

    // The rows of a paused outbox are out of reach, and the caller must learn that.
    cluster.run("bridge pause shop");
    let by_key = json!({"key": "paused"});
    becomes(PATIENCE, json!(true), || cancel(ports[0], &by_key)["is_outbox_behind"].take());
    commit_job(&session, "paused");
    cluster.run("bridge resume shop");
    becomes(PATIENCE, json!(1), || cancel(ports[0], &by_key)["cancelled"].take());
}
