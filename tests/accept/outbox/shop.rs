//! The fixture of these tests: the database of a shop, and a node with `[outbox.shop]`.

use std::ops::RangeInclusive;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::harness::*;
use crate::postgres::{Postgres, Session};

pub(super) const PATIENCE: Duration = secs(120);
pub(super) const REFUSED: &str = "bridge.shop.refused";
/// A topic drops an event that it has got a moment ago, which would hide a repeated batch. It never drops a report.
pub(super) const INSERT_REFUSED: &str =
    "insert into tidings.outbox (topic, type, data) values ('No Topic', 'a.v1', '0');";
/// Changes the row of the service that the events of [`insert`] are about.
pub(super) const UPDATE_STOCK: &str = "update stock set version = version + 1;";

/// The SQL that inserts an event for the topic `t`. All these events have the same key, and a number as their data.
pub(super) fn insert(number: u64) -> String {
    insert_all(number..=number)
}

pub(super) fn insert_all(numbers: RangeInclusive<u64>) -> String {
    let (first, last) = numbers.into_inner();
    format!(
        "insert into tidings.outbox (topic, type, key, data)
         select 't', 'a.v1', 'k', to_json(n) from generate_series({first}, {last}) n;"
    )
}

pub(super) struct Shop {
    pub(super) node: Node,
    pub(super) postgres: Postgres,
}

impl Shop {
    pub(super) fn started() -> Self {
        Self::with_settings("")
    }

    /// The settings are further lines of `[outbox.shop]`.
    pub(super) fn with_settings(settings: &str) -> Self {
        let postgres = Postgres::started();
        Self::at(&postgres.url(), postgres, settings)
    }

    /// The relay reaches the database at this URL.
    pub(super) fn at(url: &str, postgres: Postgres, settings: &str) -> Self {
        postgres.session().run("create table stock as select 0 as version");
        Self { node: start_node(&(table("shop", url) + settings)), postgres }
    }

    /// Runs SQL in a new session.
    #[track_caller]
    pub(super) fn sql(&self, sql: &str) -> Vec<String> {
        self.postgres.session().run(sql)
    }

    /// Runs SQL in a transaction that stays open. It fails if it has to wait for another such transaction.
    #[track_caller]
    pub(super) fn begin(&self, sql: &str) -> Session {
        let session = self.postgres.session();
        session.run(&format!("begin; set local lock_timeout = '30s'; {sql}"));
        session
    }

    #[track_caller]
    pub(super) fn wait_for_rows(&self, sql: &str, expected: &[&str]) {
        let session = self.postgres.session();
        becomes(PATIENCE, expected.join("\n"), || session.run(sql).join("\n"));
    }

    /// Waits until the topic `t` has as many events as expected, which must have these numbers in this order.
    #[track_caller]
    pub(super) fn assert_published(&self, expected: impl IntoIterator<Item = u64>) {
        let expected = Vec::from_iter(expected);
        assert_eq!(numbers(&wait_for_events(&self.node, "t", expected.len())), expected);
    }

    /// The status of the only outbox.
    pub(super) fn bridge(&self) -> Value {
        self.node.json("/v1/bridges")[0].take()
    }

    /// Kills the node if it runs, and starts it.
    pub(super) fn restart_node(&mut self) {
        self.node.start(serve(&self.node));
    }

    pub(super) fn back_up(&self) {
        self.node.command("backup").arg(self.node.folder.join("backups")).text();
    }

    pub(super) fn restore(&mut self) {
        self.node.kill();
        self.node.data = self.node.folder.join("restored");
        tidings("backup restore backups --data restored")
            .current_dir(self.node.folder.path())
            .text();
        self.restart_node();
    }
}

/// The settings of an outbox.
pub(super) fn table(name: &str, url: &str) -> String {
    format!("[outbox.{name}]\nurl = {url:?}\n")
}

pub(super) fn start_node(settings: &str) -> Node {
    let mut node = Node::new();
    node.folder.write("tidings.toml", settings);
    node.start(serve(&node));
    node
}

pub(super) fn serve(node: &Node) -> Command {
    let mut command = tidings("serve --config");
    command.arg(node.folder.join("tidings.toml"));
    command
}

/// Three nodes with `[outbox.shop]`.
pub(super) fn start_cluster(postgres: &Postgres) -> Cluster {
    Cluster::started(&[RELAXED, ("TIDINGS_OUTBOX__SHOP__URL", postgres.url().leak())])
}

/// Waits until a topic has at least so many events, and returns all its events.
#[track_caller]
pub(super) fn wait_for_events(node: &Node, topic: &str, n_events: usize) -> Vec<Value> {
    eventually(PATIENCE, || {
        let shown = node.get(&format!("/v1/topics/{topic}")).and_then(|it| it.json::<Value>());
        let end = shown.unwrap_or_default()["end"].as_u64();
        (end >= Some(n_events as u64)).then_some(()).ok_or(format!("{topic} ends at {end:?}"))
    });
    node.events(topic)
}

pub(super) fn numbers(events: &[Value]) -> Vec<u64> {
    events.iter().map(|event| number(&event["data"])).collect()
}

/// Waits until the status has a problem that names this outbox and this cause.
#[track_caller]
pub(super) fn wait_for_problem(node: &Node, outbox: &str, cause: &str) {
    eventually(PATIENCE, || {
        let problems = problems_of(node, outbox);
        problems.iter().any(|it| it.contains(cause)).then_some(()).ok_or((outbox, cause, problems))
    });
}

pub(super) fn problems_of(node: &Node, outbox: &str) -> Vec<String> {
    let status = node.json("/v1/status");
    let problems = status["problems"].as_array().unwrap().iter().map(Value::to_string);
    problems.filter(|problem| problem.contains(&format!("bridge show {outbox}"))).collect()
}
