//! Ordinary bridges and cells keep their positions in the log, and report what the broker has lost.

use std::ops::Range;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::brokers::cells::N_PARTITIONS;
use crate::brokers::nats::{request, try_request};
use crate::brokers::route::{PATIENCE, bridge};
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;

const CELL: &str = "cell.marks";
const BRIDGES: [&str; 2] = ["in", CELL];

/// A node that reads `marks` from a broker of its own, with an ordinary bridge or as cell 1/2.
struct Reader {
    node: Node,
    broker: Broker,
    bridge: &'static str,
}

impl Reader {
    /// Returns when the numbers below 5 are read.
    fn new(kind: Kind, bridge: &'static str) -> Self {
        println!("the bridge {bridge} reads");
        let mut reader = Self { node: Node::new(), broker: Broker::own(kind, ""), bridge };
        reader.create();
        reader.put(0..5);
        reader.start();
        reader.assert_read(0..5);
        reader
    }

    /// A running cell may create the stream or topic at the same moment.
    fn create(&self) {
        if self.broker.kind == Kind::Kafka {
            eventually(PATIENCE, || self.broker.load("fill", "marks", 0).try_text());
            return;
        }
        let subjects: Value = (0..N_PARTITIONS).map(|it| format!("marks.{it}.>")).collect();
        let settings = json!({ "name": "marks", "subjects": subjects }).to_string();
        try_request(&self.broker, "$JS.API.STREAM.CREATE.marks", &[], &settings);
    }

    fn start(&mut self) {
        if self.bridge == CELL {
            self.node.start(self.broker.cell_command(&self.node, "marks", "1/2"));
        } else {
            self.node.serve(&bridge(self.bridge, &self.broker.url, "read", "marks", "marks"));
        }
    }

    fn put(&self, numbers: Range<u64>) {
        self.put_for_cell(1, numbers);
    }

    fn put_for_cell(&self, cell: u32, numbers: Range<u64>) {
        let key = self.broker.keys_of(cell).remove(0);
        self.broker.put_marks(self.broker.partition_of(&key), &key, numbers);
    }

    fn purge(&self, n_kept: u64) {
        request(
            &self.broker,
            "$JS.API.STREAM.PURGE.marks",
            &[],
            &json!({ "keep": n_kept }).to_string(),
        );
    }

    /// Waits until the ingress topic has noted for all its partitions that it has passed the end of the stream.
    fn wait_until_passed(&self) {
        let info = request(&self.broker, "$JS.API.STREAM.INFO.marks", &[], "");
        let end = number(&info["state"]["last_seq"]) + 1;
        let note = format!("It needs no message below the sequence {end}.");
        self.node.bridge_becomes(self.bridge, json!({ "note": note }));
    }

    fn delete_consumers(&self) {
        let listed = request(&self.broker, "$JS.API.CONSUMER.NAMES.marks", &[], "");
        for name in listed["consumers"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            request(&self.broker, &format!("$JS.API.CONSUMER.DELETE.marks.{name}"), &[], "");
        }
    }

    /// The data of all events of a topic, which need not exist.
    fn data_of(&self, topic: &str) -> Vec<Value> {
        let events = self.node.try_events(topic);
        events.unwrap_or_default().iter().map(|event| event["data"].clone()).collect()
    }

    fn reports(&self) -> Value {
        self.data_of(&format!("bridge.{}.refused", self.bridge)).into()
    }

    #[track_caller]
    fn assert_read(&self, numbers: impl Iterator<Item = u64>) {
        let read = || self.data_of("marks").iter().map(|data| data["number"].clone()).collect();
        becomes(PATIENCE, numbers.collect::<Value>(), read);
    }

    #[track_caller]
    fn assert_reported(&self, loss: &str) {
        self.node.bridge_becomes(self.bridge, json!({ "warnings": loss }));
        self.node.status_shows(&[loss]);
        wait_until(PATIENCE, || self.reports().to_string().contains(loss));
    }

    #[track_caller]
    fn assert_no_loss(&self) {
        let shown = self.node.run(&format!("bridge show {}", self.bridge));
        assert_eq!((&shown["recent_loss"], self.reports()), (&Value::Null, json!([])));
    }
}

#[test]
#[ignore = "broker"]
fn nothing_is_repeated_when_the_broker_loses_its_consumers() {
    for bridge in BRIDGES {
        let mut reader = Reader::new(Kind::Nats, bridge);
        reader.delete_consumers();
        reader.put(5..10);
        reader.assert_read(0..10);
        reader.node.kill();
        reader.delete_consumers();
        reader.put(10..15);
        reader.start();
        reader.assert_read(0..15);
        reader.assert_no_loss();
    }
}

#[test]
#[ignore = "broker"]
fn a_restored_cluster_reads_the_messages_that_came_after_its_backup() {
    for bridge in BRIDGES {
        let mut reader = Reader::new(Kind::chosen_with_log(), bridge);
        reader.node.back_up();
        reader.put(5..10);
        reader.assert_read(0..10);
        reader.node.stop();
        reader.node.restore_backup();
        reader.start();
        reader.put(10..11);
        reader.assert_read(0..11);
        reader.assert_no_loss();
    }
}

/// All messages have the same key, and the broker keeps them.
#[test]
#[ignore = "broker"]
fn a_restored_cluster_does_not_read_the_messages_of_an_erased_key_again() {
    let mut reader = Reader::new(Kind::chosen_with_log(), "in");
    reader.node.back_up();
    reader.put(5..10);
    reader.assert_read(0..10);
    let key = reader.node.events("marks")[0]["key"].take();
    reader.node.command("erase --topic * --key").arg(key.as_str().unwrap()).text();
    reader.put(10..12);
    reader.assert_read(10..12);
    reader.node.command("backup export").arg(reader.node.folder.join("backups")).text();
    reader.node.stop();
    reader.node.restore_backup();
    reader.start();
    reader.assert_read(10..12);
    reader.assert_no_loss();
}

/// Replaces the five messages of the stream or topic by `n_new` messages, between two actions.
fn assert_follows_new_stream(n_new: u64, before: fn(&mut Reader), after: fn(&mut Reader)) {
    for bridge in BRIDGES {
        let mut reader = Reader::new(Kind::chosen_with_log(), bridge);
        before(&mut reader);
        reader.broker.load("delete", "marks", 0).text();
        reader.create();
        reader.put(5..5 + n_new);
        after(&mut reader);
        reader.assert_read(0..5 + n_new);
        reader.assert_reported("was created again");
    }
}

#[test]
#[ignore = "broker"]
fn a_shorter_new_stream_is_reported_and_read_after_a_stop() {
    assert_follows_new_stream(2, |it| it.node.stop(), Reader::start);
}

#[test]
#[ignore = "broker"]
fn a_longer_new_stream_is_reported_and_read_after_a_stop() {
    assert_follows_new_stream(9, |it| it.node.stop(), Reader::start);
}

#[test]
#[ignore = "broker"]
fn a_shorter_new_stream_is_reported_and_read_while_connected() {
    assert_follows_new_stream(2, |_| {}, |_| {});
}

/// The node is suspended, so it keeps its connection, and never sees the stream missing or shorter.
#[test]
#[ignore = "broker"]
fn a_longer_new_stream_is_reported_and_read_while_connected() {
    assert_follows_new_stream(
        9,
        |it| signal(it.node.process().pid(), Signal::STOP),
        |it| signal(it.node.process().pid(), Signal::CONT),
    );
}

#[test]
#[ignore = "broker"]
fn messages_that_were_deleted_unread_are_reported() {
    for bridge in BRIDGES {
        let mut reader = Reader::new(Kind::Nats, bridge);
        reader.node.stop();
        reader.put(5..15);
        reader.purge(3);
        reader.start();
        reader.assert_read((0..5).chain(12..15));
        reader.assert_reported("deleted up to 7 messages");
    }
}

/// At NATS, all partitions share one sequence, so the stream starts far after the last message of a quiet cell.
#[test]
#[ignore = "broker"]
fn a_quiet_cell_reports_no_loss_when_the_messages_of_its_neighbour_are_purged() {
    let mut reader = Reader::new(Kind::Nats, CELL);
    for (number, is_restarted) in [(5, false), (6, true)] {
        reader.put_for_cell(2, 100..110);
        // A running cell needs no time to notice the messages, but only a running cell can tell that none was its own.
        if is_restarted {
            reader.wait_until_passed();
        }
        reader.purge(0);
        if is_restarted {
            reader.start();
        }
        reader.wait_until_passed();
        reader.put(number..number + 1);
        reader.assert_read(0..=number);
        reader.assert_no_loss();
    }
}
