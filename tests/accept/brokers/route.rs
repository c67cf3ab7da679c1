//! Nodes with bridges, and the route of most tests: from the broker into a topic, and back out.

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::brokers::server::{Broker, new_place};
use crate::harness::*;

/// How many messages one crash or suspension may repeat.
pub(super) const DUPLICATES_PER_FAULT: u64 = 10_000;
/// How long a test waits for a state of a bridge or a broker.
pub(super) const PATIENCE: Duration = secs(60);

/// The settings of a bridge. `direction` is `read` or `write`. Further lines may be appended.
pub(super) fn bridge(name: &str, url: &str, direction: &str, place: &str, topic: &str) -> String {
    format!("[bridge.{name}]\nurl = {url:?}\n{direction} = {place:?}\ntopic = {topic:?}\n")
}

impl Node {
    /// Starts the node with these settings. A process that still runs is killed first.
    #[track_caller]
    pub(super) fn serve(&mut self, settings: &str) {
        self.start(self.with_settings(tidings("serve --quiet"), settings));
    }

    #[track_caller]
    pub(super) fn serving(settings: &str) -> Self {
        let mut node = Self::new();
        node.serve(settings);
        node
    }

    /// Starts the service `payment`, which reads the topic `orders`, with these settings.
    #[track_caller]
    pub(super) fn start_payment(&mut self, settings: &str) {
        let mut command = relaxed(test_node("payment-with-bridges", self.folder.path()));
        command.env("TIDINGS_CONFIG", self.folder.write("node.toml", settings));
        self.start(command);
    }

    pub(super) fn with_settings(&self, mut command: Command, settings: &str) -> Command {
        command.arg("--config").arg(self.folder.write("node.toml", settings));
        command
    }

    pub(super) fn back_up(&self) {
        self.command("backup").arg(self.folder.join("backups")).text();
    }

    /// Kills the node. Its next start has the data of its backup.
    pub(super) fn restore_backup(&mut self) {
        self.kill();
        self.data = self.folder.join("restored");
        tidings("backup restore")
            .arg(self.folder.join("backups"))
            .arg("--data")
            .arg(&self.data)
            .text();
    }

    /// Publishes events of the type `a.v1` that have these further fields, and the data 1 by default.
    #[track_caller]
    pub(super) fn publish_fields<const N: usize>(&self, topic: &str, events: [Value; N]) {
        let complete = |mut event: Value| {
            event["type"] = "a.v1".into();
            event.as_object_mut().unwrap().entry("data").or_insert(1.into());
            event
        };
        self.publish_all(topic, events.map(complete)).unwrap();
    }

    /// Waits until the bridge shows these fields, and returns all its fields. For `last_error` and
    /// `warnings`, an expected string only has to be a part of the text.
    #[track_caller]
    pub(super) fn bridge_becomes(&self, name: &str, expected: Value) -> Value {
        eventually(PATIENCE, || {
            let bridge = self.try_run(&format!("bridge show {name}"))?;
            let matches = |(field, value): (&String, &Value)| match (field.as_str(), value) {
                ("last_error" | "warnings", Value::String(part)) => {
                    bridge[field].to_string().contains(part)
                }
                _ => bridge[field] == *value,
            };
            let is_there = expected.as_object().unwrap().iter().all(matches);
            if is_there { Ok(bridge) } else { Err(format!("expected {expected}, found {bridge}")) }
        })
    }

    /// Waits until the output of `tidings status` contains all these texts.
    #[track_caller]
    pub(super) fn status_shows(&self, parts: &[&str]) {
        eventually(PATIENCE, || {
            let status = self.status().to_string();
            if parts.iter().all(|part| status.contains(part)) { Ok(()) } else { Err(status) }
        });
    }
}

/// Numbered messages go from `source` through the bridge `in`, the topic `orders` and the bridge
/// `out` to `target`.
pub(super) struct Route {
    pub(super) broker: Broker,
    pub(super) source: String,
    pub(super) target: String,
    pub(super) n_messages: u64,
}

impl Route {
    /// A route whose source does not exist yet.
    pub(super) fn new(broker: Broker) -> Self {
        let n_messages = sized(20_000, 300_000);
        Self { broker, source: new_place(), target: new_place(), n_messages }
    }

    /// A route whose messages wait at the source.
    pub(super) fn filled(broker: Broker) -> Self {
        Self::filled_with(broker, sized(20_000, 300_000))
    }

    pub(super) fn filled_with(broker: Broker, n_messages: u64) -> Self {
        let route = Self { n_messages, ..Self::new(broker) };
        route.broker.fill(&route.source, n_messages);
        route
    }

    pub(super) fn bridge_in(&self) -> String {
        bridge("in", &self.broker.url, "read", &self.source, "orders")
    }

    pub(super) fn bridge_out(&self) -> String {
        bridge("out", &self.broker.url, "write", &self.target, "orders") + "create = true\n"
    }

    pub(super) fn bridges(&self) -> String {
        self.bridge_in() + &self.bridge_out()
    }

    /// Waits until a counter has grown or has reached all messages.
    #[track_caller]
    pub(super) fn wait_for_progress<C: Cli>(&self, nodes: &C, counter: fn(&C) -> u64) {
        let before = counter(nodes);
        eventually(secs(60), || match counter(nodes) {
            now if now > before || now >= self.n_messages => Ok(()),
            now => Err(format!("the bridge is stuck at {now}")),
        });
    }

    /// Waits until everything is copied, and checks that the target has every message, in order per
    /// key. Returns the number of duplicates at the target.
    #[track_caller]
    pub(super) fn assert_copied(&self, nodes: &impl Cli, duplicates_max: u64) -> u64 {
        self.wait_until_copied(nodes);
        let found = self.broker.load("check", &self.target, self.n_messages).json();
        let repeated_in_topic = n_read(nodes) - self.n_messages;
        println!("at the target: {found}; repeated in the topic: {repeated_in_topic}");
        assert!(found["missing"] == 0 && found["out_of_order"] == 0);
        assert_eq!(nodes.list("dead ls bridge.out"), Vec::<Value>::new());
        assert!(repeated_in_topic.max(number(&found["repeated"])) <= duplicates_max);
        number(&found["repeated"])
    }

    #[track_caller]
    fn wait_until_copied(&self, nodes: &impl Cli) {
        let mut n_before = n_written(nodes);
        let mut changed = Instant::now();
        loop {
            sleep(secs(1));
            let n_now = n_written(nodes);
            if n_now != n_before {
                n_before = n_now;
                changed = Instant::now();
                continue;
            }
            // Duplicates can fill the topic before the last messages are read.
            let is_caught_up = || lag(nodes) == Some(json!(0)) || changed.elapsed() > secs(15);
            if n_now >= self.n_messages && n_now == n_read(nodes) && is_caught_up() {
                return;
            }
            assert!(changed.elapsed() < secs(120), "stuck: {:?}", nodes.try_run("bridge ls"));
        }
    }
}

/// The number of events in the topic, or 0 if no node answers.
pub(super) fn n_read(nodes: &impl Cli) -> u64 {
    nodes.try_run("topic show orders").map_or(0, |topic| number(&topic["end"]))
}

/// The number of events of the topic that the broker has confirmed, or 0 if no node answers.
pub(super) fn n_written(nodes: &impl Cli) -> u64 {
    let group = nodes.try_run("service show bridge.out").unwrap_or_default();
    group["subscriptions"][0]["ack_floor"].as_u64().unwrap_or(0)
}

/// The lag that the bridge `in` shows, if a node answers.
pub(super) fn lag(nodes: &impl Cli) -> Option<Value> {
    nodes.try_run("bridge show in").ok()?.get("lag").cloned()
}
