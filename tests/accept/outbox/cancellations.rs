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
    let path = format!("/v1/services/jobs/{route}");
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
}

/// Stored events are cancelled and rows are not. Every result says so, and a repeat after the pause reaches the rows.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_cancellation_reports_that_a_paused_outbox_is_out_of_reach() {
    let shop = Shop::started();
    let insert_job = |id: &str, key: &str| {
        format!(
            "insert into tidings.outbox (id, topic, type, key, data) values ('{id}', 't', 'a.v1', '{key}', '0');"
        )
    };
    let insert_reminder = |id: &str| {
        format!(
            "insert into tidings.outbox (id, topic, type, data, deliver_at)
             values ('{id}', 'reminders', 'a.v1', '0', now() + interval '1 day');"
        )
    };
    let lease = json!({"plan": {"handlers": [{"topic": "t"}]}, "max_events": 10, "wait_ms": 100});
    post(shop.node.port, "lease", &lease);
    shop.sql(&insert_reminder("stored"));
    becomes(PATIENCE, json!("stored"), || {
        shop.node.json("/v1/scheduled")["events"][0]["id"].clone()
    });
    shop.node.run("bridge pause shop");
    becomes(PATIENCE, json!("paused"), || shop.bridge()["state"].take());

    shop.sql(&(insert_job("by-id", "bob") + &insert_job("by-key", "ann")));
    shop.sql(&insert_reminder("row"));
    let targets = [json!({"topic": "t", "id": "by-id"}), json!({"key": "ann"})];
    for target in &targets {
        let result = post(shop.node.port, "cancellations", target);
        assert_eq!(result["outcome"], "outbox_behind");
        assert_eq!(result["is_outbox_behind"], true);
    }
    for what in ["row", "row --topic reminders", "--key ann --service jobs"] {
        let text = shop.node.command(&format!("event cancel {what}")).text();
        assert_contains(&text, "its rows were not cancelled");
    }
    let partial = json!({"outcome": "cancelled", "cancelled": 1, "is_outbox_behind": true});
    assert_eq!(shop.node.run("event cancel stored"), partial);

    shop.node.run("bridge resume shop");
    becomes(PATIENCE, json!("row"), || shop.node.json("/v1/scheduled")["events"][0]["id"].clone());
    for target in &targets {
        assert_eq!(post(shop.node.port, "cancellations", target)["cancelled"], 1);
    }
    assert_eq!(shop.node.run("event cancel row")["cancelled"], 1);
}
