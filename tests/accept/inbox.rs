//! The inbox of Rust services, on a real PostgreSQL: each event changes the tables once.
//!
//! The services are in `test_node/ledger.rs`. The tests hold for PostgreSQL 15.20 and 18.6, PgBouncer 1.18.0 and
//! tokio-postgres 0.7.19, and print the versions that they have met.

mod failures;
mod repeats;
mod steps;
mod tickets;
mod tls;

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::*;
use crate::postgres::Session;

const PATIENCE: Duration = secs(120);
/// While `gate` has a row, a commit with an effect waits for the advisory lock 1.
const TABLES: &str = "
    create table effects (service text, name text);
    create table gate ();
    grant all on effects, gate to public;
    create function wait_at_gate() returns trigger language plpgsql as $$
        begin perform pg_advisory_xact_lock_shared(1) from gate; return null; end $$;
    create constraint trigger gate after insert on effects initially deferred
        for each row execute function wait_at_gate()";
const HOLD_COMMITS: &str = "select pg_advisory_lock(1); insert into gate default values";

/// A node with the services, and a session in their database.
struct Ledger {
    node: Node,
    sql: Session,
    variables: Vec<(&'static str, String)>,
}

impl Ledger {
    fn started(sql: Session, variables: Vec<(&'static str, String)>) -> Self {
        sql.run(TABLES);
        let mut ledger = Self { node: Node::new(), sql, variables };
        ledger.start();
        ledger
    }

    fn start(&mut self) {
        let mut command = relaxed(test_node("ledger", self.node.folder.path()));
        command.envs(self.variables.clone());
        self.node.start(command);
    }

    #[track_caller]
    fn publish(&self, topic: &str, event: &Value) {
        let response = self.node.post_events(topic, [event]).unwrap();
        assert!(response.status < 300, "{}", String::from_utf8_lossy(&response.body));
    }

    #[track_caller]
    fn handle(&self, entry: &Value) {
        self.publish("entries", entry);
        self.node.wait_until_settled();
    }

    /// How often a service has booked the entries with this name.
    fn n_effects(&self, service: &str, name: &str) -> i64 {
        self.sql.number(&format!(
            "select count(*) from effects where (service, name) = ('{service}', '{name}')"
        ))
    }

    /// Waits until at least this many sessions wait for a kind of lock.
    #[track_caller]
    fn wait_for_waiters(&self, n: i64, lock: &str) {
        let count =
            format!("select count(*) from pg_locks where locktype = '{lock}' and not granted");
        wait_until(PATIENCE, || self.sql.number(&count) >= n);
    }

    fn dead_letters(&self) -> Vec<Value> {
        self.node.list("dead ls ledger")
    }
}

fn entry(name: &str) -> Value {
    scripted(name, "", "")
}

/// An entry whose handler also runs `sql`, and then ends as `end` says.
fn scripted(name: &str, sql: &str, end: &str) -> Value {
    json!({"type": "entry.v1", "key": name, "data": {"name": name, "sql": sql, "end": end}})
}

fn with(mut event: Value, field: &str, value: impl Into<Value>) -> Value {
    event[field] = value.into();
    event
}
