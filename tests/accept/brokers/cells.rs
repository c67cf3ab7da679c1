//! Cells of one node each: an event changes the state once, in the cell that owns its key.
//!
//! The state of a key lists the numbers of its events. To show that nothing is repeated, a test sends further
//! numbers the same way, because they arrive after any repeat.

use std::ops::Range;
use std::process::Command;
use std::thread::sleep;

use serde_json::{Value, json};
use tidings_types::cell::Partitioner;

use crate::brokers::route::{PATIENCE, bridge};
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;

/// As many as `broker-load` gives a topic of Kafka.
pub(super) const N_PARTITIONS: u16 = 6;
const N_KEYS: u64 = 12;

pub(super) fn keys() -> impl Iterator<Item = String> {
    (0..N_KEYS).map(|number| format!("k{number}"))
}

pub(super) fn mark(key: &str, number: u64) -> Value {
    json!({ "type": "marks.v1", "key": key, "data": { "key": key, "number": number } })
}

impl Broker {
    /// The command for a cell that runs these services of `test-node`, and shares the topic `marks`. `cell` has its
    /// number and the number of founders, as in `2/3`.
    pub(super) fn cell_command(&self, node: &Node, services: &str, cell: &str) -> Command {
        let mut command = relaxed(test_node(services, node.folder.path()));
        command.env("TIDINGS_CELL__URL", &self.url).env("TIDINGS_CELL__TOPICS", "marks");
        command.env("TIDINGS_CELL__PARTITIONS", N_PARTITIONS.to_string());
        let (number, n_founders) = cell.split_once('/').unwrap();
        command.env("TIDINGS_CELL__NUMBER", number).env("TIDINGS_CELL__FOUNDERS", n_founders);
        command
    }

    pub(super) fn start_cell(&self, cell: &str) -> Node {
        let mut node = Node::new();
        node.start(self.cell_command(&node, "marks", cell));
        node
    }

    pub(super) fn partition_of(&self, key: &str) -> u32 {
        Partitioner::of_url(&self.url).partition_of(key.as_bytes(), N_PARTITIONS)
    }

    /// The keys of one of two founders.
    pub(super) fn keys_of(&self, cell: u32) -> Vec<String> {
        let owned: Vec<_> = keys().filter(|key| self.partition_of(key) % 2 + 1 == cell).collect();
        assert!(!owned.is_empty());
        owned
    }

    /// Publishes as a plain client of the broker does, without headers.
    pub(super) fn put_marks(&self, partition: u32, key: &str, numbers: Range<u64>) {
        let payloads = numbers.map(|number| mark(key, number)["data"].to_string());
        self.load("put", "marks", partition.into()).arg(key).args(payloads).text();
    }
}

/// Returns when the cells have created the stream or topic `marks`, which a plain client needs.
pub(super) fn two_cells(kind: Kind) -> (Broker, [Node; 2]) {
    let broker = Broker::own(kind, "");
    let cells = ["1/2", "2/2"].map(|cell| broker.start_cell(cell));
    for cell in &cells {
        cell.bridge_becomes("cell.marks", json!({ "state": "running" }));
    }
    (broker, cells)
}

/// Publishes each number to all keys.
#[track_caller]
pub(super) fn publish(node: &Node, numbers: Range<u64>) {
    let events = numbers.flat_map(|number| keys().map(move |key| mark(&key, number)));
    node.post_events("marks", events).unwrap();
}

/// All keys of the cell with their states.
fn states(node: &Node) -> Value {
    let page = node.json("/v1/services/marks/state/keys?this_cell=true");
    let rows = page["keys"].as_array().unwrap().iter();
    rows.map(|row| (row["key"].as_str().unwrap(), row["state"].clone())).collect()
}

/// Waits until the cell has exactly these keys, and each of them exactly these numbers.
#[track_caller]
pub(super) fn assert_has(node: &Node, keys: &[String], numbers: impl IntoIterator<Item = u64>) {
    let numbers: Value = numbers.into_iter().collect();
    let expected: Value = keys.iter().map(|key| (key.as_str(), numbers.clone())).collect();
    becomes(PATIENCE, expected, || states(node));
}

#[track_caller]
pub(super) fn assert_both_have(broker: &Broker, [one, two]: [&Node; 2], numbers: Range<u64>) {
    assert_has(one, &broker.keys_of(1), numbers.clone());
    assert_has(two, &broker.keys_of(2), numbers);
}

#[track_caller]
pub(super) fn status_becomes(node: &Node, field: &str, expected: u64) {
    becomes(PATIENCE, json!(expected), || node.json("/v1/status")["cell"][field].take());
}

#[track_caller]
fn assert_start_fails(node: &mut Node, command: Command, reason: &str) {
    let n_old_bytes = node.log().len();
    assert!(!node.spawn(command).wait(PATIENCE).success());
    assert_contains(&node.log()[n_old_bytes..], reason);
}

#[test]
#[ignore = "broker"]
fn events_from_any_cell_handler_or_client_count_once_and_in_order_in_their_owner() {
    assert_events_count_once_in_their_owner(Kind::chosen_with_log());
}

pub(super) fn assert_events_count_once_in_their_owner(kind: Kind) {
    let (broker, [one, two]) = two_cells(kind);
    publish(&one, 0..50);
    assert_both_have(&broker, [&one, &two], 0..50);
    publish(&two, 50..100);
    assert_both_have(&broker, [&one, &two], 0..100);

    let mut passed = mark("k0", 100);
    passed["data"]["pass_to"] = keys().skip(1).collect();
    one.post_events("marks", [passed]).unwrap();
    assert_both_have(&broker, [&one, &two], 0..101);

    [&one, &two].into_iter().for_each(|node| status_becomes(node, "unsent", 0));
    keys().for_each(|key| broker.put_marks(broker.partition_of(&key), &key, 101..103));
    assert_both_have(&broker, [&one, &two], 0..103);
}

#[test]
#[ignore = "broker"]
fn a_list_of_keys_covers_all_cells_or_fails() {
    let (broker, [one, mut two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..1);
    assert_both_have(&broker, [&one, &two], 0..1);
    let mut listed = Vec::new();
    let mut cursor = json!("");
    while let Some(from) = cursor.as_str() {
        let mut page = one.json(&format!("/v1/services/marks/state/keys?limit=5&cursor={from}"));
        listed.extend(page["keys"].as_array().unwrap().iter().map(|it| it["key"].clone()));
        cursor = page["cursor"].take();
    }
    let mut expected: Vec<_> = keys().collect();
    expected.sort();
    assert_eq!(listed, expected);

    two.kill();
    assert_contains(&one.command("state ls marks").error(), "cell 2 does not answer");
    assert_eq!(one.list("state ls marks --this-cell").len(), broker.keys_of(1).len());
}

/// Cell 2 has a small disk. While it is down, more clicks reach the broker than its quota of about 60 MiB allows.
#[test]
#[ignore = "broker"]
fn a_full_topic_stops_its_publishers_in_all_cells_and_no_other_topic() {
    let broker = Broker::own(Kind::Nats, "");
    let disk = SmallDisk::with_mib(200);
    let mut cells = [Node::new(), Node::new()];
    cells[1].data = disk.join("data");
    let start = |node: &mut Node, cell| {
        let mut command = broker.cell_command(node, "marks", cell);
        command.env("TIDINGS_CELL__TOPICS", "marks,clicks");
        node.start(command);
    };
    let [one, two] = &mut cells;
    start(one, "1/2");
    start(two, "2/2");
    one.wait_for_cells(2);
    two.kill();
    let key = broker.keys_of(2).remove(0);
    let click = json!({ "type": "click.v1", "key": key, "data": noise(700_000) });
    for _ in 0..105 {
        one.post_events("clicks", [&click]).unwrap();
    }
    start(two, "2/2");
    one.status_shows(&["clicks has used up its disk quota in cell 2"]);
    let refusal =
        eventually(PATIENCE, || one.post_events("clicks", [&click]).err().ok_or("stored"));
    assert_contains(&format!("{refusal:?}"), "disk quota in cell 2");

    publish(one, 0..3);
    assert_both_have(&broker, [one, two], 0..3);
    two.run("topic set clicks --bytes 1MiB --overrun drop");
    eventually(secs(120), || one.post_events("clicks", [&click]));
}

#[test]
#[ignore = "broker"]
fn a_stopped_cell_delays_no_other_cell_and_catches_up_without_a_repeat() {
    let (broker, [one, mut two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..10);
    assert_both_have(&broker, [&one, &two], 0..10);
    two.kill();
    publish(&one, 10..20);
    assert_has(&one, &broker.keys_of(1), 0..20);
    status_becomes(&one, "unsent", 0);
    two.start(broker.cell_command(&two, "marks", "2/2"));
    assert_both_have(&broker, [&one, &two], 0..20);
}

#[test]
#[ignore = "broker"]
fn events_are_acknowledged_while_the_broker_is_away_and_arrive_later() {
    let (mut broker, [one, two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..5);
    assert_both_have(&broker, [&one, &two], 0..5);
    status_becomes(&one, "unsent", 0);
    broker.crash();
    publish(&one, 5..10);
    assert_has(&one, &broker.keys_of(1), 0..10);
    status_becomes(&one, "unsent", 5 * N_KEYS);
    broker.start();
    publish(&one, 10..11);
    assert_both_have(&broker, [&one, &two], 0..11);
}

/// Some keys get the id first in their owner, and the others first through the broker.
#[test]
#[ignore = "broker"]
fn a_chosen_id_that_is_published_to_two_cells_counts_once() {
    let (broker, [one, two]) = two_cells(Kind::chosen_with_log());
    let with_id = |key: String| {
        let mut event = mark(&key, 0);
        event["id"] = format!("click-{key}").into();
        event
    };
    one.publish_all("marks", keys().map(with_id)).unwrap();
    assert_both_have(&broker, [&one, &two], 0..1);
    two.publish_all("marks", keys().map(with_id)).unwrap();
    publish(&two, 1..2);
    assert_both_have(&broker, [&one, &two], 0..2);
}

#[test]
#[ignore = "broker"]
fn a_message_in_a_wrong_partition_is_kept_among_the_refused_messages() {
    let (broker, [one, two]) = two_cells(Kind::chosen_with_log());
    publish(&two, 0..1);
    assert_both_have(&broker, [&one, &two], 0..1);
    broker.put_marks(broker.partition_of(&broker.keys_of(1)[0]), &broker.keys_of(2)[0], 77..78);
    publish(&two, 1..2);
    assert_both_have(&broker, [&one, &two], 0..2);
    let tail = "-o jsonl tail bridge.cell.marks.refused --from start --no-follow";
    one.wait_for_text(tail, "belongs to partition");
    assert_eq!(one.events("bridge.cell.marks.refused").len(), 1);
}

#[test]
#[ignore = "broker"]
fn events_wait_if_the_broker_has_another_number_of_partitions() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let one = broker.start_cell("1/2");
    let mut two = Node::new();
    publish(&one, 0..1);
    status_becomes(&one, "unsent", 0);
    let mut command = broker.cell_command(&two, "marks", "2/2");
    command.env("TIDINGS_CELL__PARTITIONS", "4");
    two.start(command);
    let failing = json!({ "state": "failing", "last_error": "partitions" });
    two.bridge_becomes("cell", failing);
    publish(&two, 1..2);
    status_becomes(&two, "unsent", N_KEYS);
}

#[test]
#[ignore = "broker"]
fn a_data_directory_starts_only_as_the_cell_that_it_was() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let mut one = broker.start_cell("1/2");
    publish(&one, 0..1);
    one.run("topic create t");
    one.publish(1).unwrap();
    one.stop();
    for (setting, value, reason) in [
        ("NUMBER", "2", "belongs to cell 1 (founders: 2"),
        ("FOUNDERS", "3", "belongs to cell 1 (founders: 2"),
        ("PARTITIONS", "4", "belongs to cell 1 (founders: 2"),
        ("TOPICS", "marks,t", "already has events"),
    ] {
        let mut command = broker.cell_command(&one, "marks", "1/2");
        command.env(format!("TIDINGS_CELL__{setting}"), value);
        assert_start_fails(&mut one, command, reason);
    }
    assert_start_fails(&mut one, tidings("serve"), "belongs to cell 1 (founders: 2");
    one.start(broker.cell_command(&one, "marks", "1/2"));
    publish(&one, 1..2);
    assert_has(&one, &broker.keys_of(1), 0..2);
}

#[test]
#[ignore = "broker"]
fn a_new_cell_that_contradicts_the_other_cells_reads_nothing() {
    let (broker, [one, two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..1);
    assert_both_have(&broker, [&one, &two], 0..1);
    for (cell, reason) in [("3/3", "founders"), ("2/2", "another cluster")] {
        let new = broker.start_cell(cell);
        new.bridge_becomes("cell", json!({ "state": "failing", "last_error": reason }));
        assert_eq!(states(&new), json!({}));
    }
    publish(&one, 1..2);
    assert_both_have(&broker, [&one, &two], 0..2);
}

/// A message of the broker has capacity for half of it.
#[test]
#[ignore = "broker"]
fn an_event_of_the_largest_size_reaches_its_owner_in_its_turn() {
    let (broker, [one, two]) = two_cells(Kind::chosen_with_log());
    let foreign = &broker.keys_of(2)[..1];
    let padding = noise((1 << 20) - 1_000);
    let mut large = mark(&foreign[0], 1);
    large["data"]["padding"] = padding.clone().into();
    for event in [mark(&foreign[0], 0), large, mark(&foreign[0], 2)] {
        one.post_events("marks", [event]).unwrap();
    }
    assert_has(&two, foreign, 0..3);
    assert!(two.events("marks")[1]["data"]["padding"] == padding);
}

/// It waits for the next full minute.
#[test]
#[ignore = "broker"]
fn a_declared_schedule_ticks_in_one_cell() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let cells = ["1/2", "2/2"].map(|cell| {
        let mut node = Node::new();
        node.start(broker.cell_command(&node, "marks-and-clock", cell));
        node
    });
    let owner = &cells[broker.partition_of("k0") as usize % 2];
    wait_until(secs(90), || states(owner) != json!({}));
    // The tick of the other cell could be a little later.
    sleep(secs(1));
    for cell in &cells {
        cell.post_events("marks", [mark("k0", 1)]).unwrap();
    }
    assert_has(owner, &["k0".to_owned()], [0, 1, 1]);
}

#[test]
#[ignore = "broker"]
fn the_same_outbound_bridge_in_each_cell_writes_each_event_once() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let settings = bridge("out", &broker.url, "write", "all-marks", "marks") + "create = true\n";
    let cells = ["1/2", "2/2"].map(|cell| {
        let mut node = Node::new();
        let mut command = broker.cell_command(&node, "marks", cell);
        command.env("TIDINGS_CONFIG", node.folder.write("node.toml", &settings));
        node.start(command);
        node
    });
    let n_written = || cells.iter().map(|it| number(&it.run("bridge show out")["copied"])).sum();
    for (node, numbers) in cells.iter().zip([0..5, 5..10]) {
        let events =
            |n: u64| keys().map(move |key| json!({ "type": "a.v1", "key": key, "data": n }));
        node.post_events("marks", numbers.clone().flat_map(events)).unwrap();
        becomes(PATIENCE, numbers.end * N_KEYS, n_written);
    }
    let expected = json!({ "read": 10 * N_KEYS, "missing": 0, "out_of_order": 0, "repeated": 0 });
    assert_eq!(broker.load("check", "all-marks", 10 * N_KEYS).json(), expected);
}

#[test]
#[ignore = "broker"]
fn any_cell_shows_all_cells_with_their_partitions_and_a_cell_that_is_down() {
    let (broker, [one, mut two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..2);
    assert_both_have(&broker, [&one, &two], 0..2);
    let expected = json!([[1, [0, 2, 4], 0, 0], [2, [1, 3, 5], 0, 0]]);
    for cell in [&one, &two] {
        let fields = |row: &Value| {
            json!(["number", "partitions", "unread", "unsent"].map(|it| &row["cell"][it]))
        };
        let rows =
            || cell.json("/v1/cells")["cells"].as_array().unwrap().iter().map(fields).collect();
        becomes(PATIENCE, expected.clone(), rows);
    }
    one.wait_for_text("status --all-cells", "cell 2");
    two.kill();
    one.wait_for_text("status --all-cells", "does not answer");
}

/// Nothing is wrong in cell 1, but the events that it has acknowledged are not handled.
#[test]
#[ignore = "broker"]
fn an_old_lag_at_the_broker_is_a_problem() {
    let (broker, [one, two]) = two_cells(Kind::Nats);
    two.run("bridge pause cell");
    two.bridge_becomes("cell", json!({ "state": "paused" }));
    publish(&one, 0..1);
    let has_problem = || two.status()["problems"].to_string().contains("cell_lag");
    wait_until(secs(120), has_problem);
    two.run("bridge resume cell");
    assert_both_have(&broker, [&one, &two], 0..1);
    wait_until(PATIENCE, || !has_problem());
}

#[test]
#[ignore = "broker"]
fn a_topic_that_is_no_longer_listed_is_a_problem_and_its_events_wait() {
    let (broker, [mut one, two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..1);
    assert_both_have(&broker, [&one, &two], 0..1);
    let mut command = broker.cell_command(&one, "marks", "1/2");
    command.env("TIDINGS_CELL__TOPICS", "other");
    one.start(command);
    publish(&one, 1..2);
    one.status_shows(&["marks is cut off"]);
    one.start(broker.cell_command(&one, "marks", "1/2"));
    assert_both_have(&broker, [&one, &two], 0..2);
}
